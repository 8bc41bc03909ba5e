//! A node with the service for tasks, and a task that does not read its stream.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_access::caller_list::{CallerList, NamedCaller};
use mandoline_control_port::access_config::AccessConfig;
use mandoline_control_port::access_file::AccessFile;
use mandoline_control_port::guard::AccessGuard;
use mandoline_core::balance::plan::{Edit, Plan};
use mandoline_core::log::command::Command;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_distributor::hub::Hub;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as SessionMessage;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::pb::tasks_server::TasksServer;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Streaming;

use super::session::SessionContext;
use super::{PortKind, SharedUpdates, TaskService};
use crate::leader_loop::{LeaderHandle, UnseenChanges, apply_listener};
use crate::raft::Consensus;
use crate::raft::config::{Bootstrap, PeerTransport, RaftConfig, SnapshotSchedule, Timings};
use crate::raft::disk::Storage;
use crate::raft::types::ClusterMember;
use crate::sessions::Sessions;

/// Longer than any wait in these tests, also on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster of one node, which serves tasks.
struct TestNode {
    address: String,
    consensus: Consensus,
    sessions: Sessions,
    streams: TaskTracker,
    stop: CancellationToken,
    leader_loop: JoinHandle<()>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    _data: tempfile::TempDir,
}

impl TestNode {
    async fn start(read_timeout: Duration, access: &AccessConfig) -> Self {
        let data = tempfile::tempdir().unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let config = RaftConfig {
            storage: Storage::Dir(data.path().to_owned()),
            member: ClusterMember { client: address.clone(), peer: "127.0.0.1:1".to_owned() },
            bootstrap: Bootstrap::Alone,
            timings: Timings::default(),
            snapshots: SnapshotSchedule::default(),
            transport: PeerTransport::plain(),
            features: &[],
            access_file: None,
        };
        let hub = Hub::new();
        let changes = UnseenChanges::default();
        let stop = CancellationToken::new();
        let listener = apply_listener(hub.clone(), changes.clone());
        let consensus = Consensus::start(config, listener, stop.clone()).await.unwrap();
        consensus.role().wait_for(|role| role.leader_term().is_some()).await.unwrap();
        let sessions = Sessions::default();
        let streams = TaskTracker::new();
        let (leader, leader_loop) = LeaderHandle::new(consensus.clone(), sessions.clone(), changes);
        let context = SessionContext {
            consensus: consensus.clone(),
            hub,
            leader,
            sessions: sessions.clone(),
            guard: AccessGuard::new(access),
            stop: stop.clone(),
            read_timeout,
        };
        let service = TaskService {
            context: Arc::new(context),
            streams: streams.clone(),
            port: PortKind::Clients,
            broken_links: <_>::default(),
        };
        let server = tonic::transport::Server::builder()
            .add_service(SharedUpdates(TasksServer::new(service)))
            .serve_with_incoming_shutdown(
                TcpListenerStream::new(socket),
                stop.clone().cancelled_owned(),
            );
        let leader_loop = tokio::spawn(leader_loop.run(stop.clone()));
        let server = tokio::spawn(server);
        Self { address, consensus, sessions, streams, stop, leader_loop, server, _data: data }
    }

    /// Creates a job whose assignment is larger than any window of HTTP/2, and whose tasks may be
    /// silent for an hour.
    async fn create_large_job(&self, job: &JobName) {
        let heartbeat = Duration::from_secs(3_600);
        let spec = JobSpec { heartbeat, ..JobSpec::new(job.clone()) };
        self.consensus.propose(Command::ApplyJob { spec, if_version: None }).await.unwrap();
        let base = self.consensus.state().job(job).unwrap().assignment.generation;
        let split = |nth: u64| Edit::Split { at: SliceKey(nth << 48), low: Load::ZERO };
        let edits = (1..20_000).map(split).collect();
        let none = Ratio::from_millionths(0);
        let plan = Plan { base, edits, imbalance: (none, none), total: Load::ZERO, patience: 0 };
        self.consensus.propose(Command::ApplyPlan { job: job.clone(), plan }).await.unwrap();
    }

    async fn stop(self) {
        self.stop.cancel();
        timeout(TEST_TIMEOUT, self.leader_loop).await.expect("the loop never stopped").unwrap();
        self.server.abort();
    }
}

fn message(request: SessionMessage) -> pb::SessionRequest {
    pb::SessionRequest { request: Some(request) }
}

fn register(job: &JobName) -> pb::SessionRequest {
    let info =
        pb::TaskInfo { name: "t".to_owned(), address: "h:1".to_owned(), ..pb::TaskInfo::default() };
    message(SessionMessage::Register(pb::Register {
        job: job.to_string(),
        info: Some(info),
        ..pb::Register::default()
    }))
}

#[tokio::test]
async fn a_task_that_does_not_read_is_cut_off() {
    let node = TestNode::start(Duration::from_millis(200), &AccessConfig::default()).await;
    let job: JobName = "kv".parse().unwrap();
    node.create_large_job(&job).await;

    let (requests, queue) = mpsc::channel(64);
    requests.try_send(register(&job)).unwrap();
    let mut client = TasksClient::connect(format!("http://{}", node.address)).await.unwrap();
    let unread = client.session(ReceiverStream::new(queue)).await.unwrap();
    node.streams.close();
    let cut_off = async {
        // Each resync adds replies that the task does not read.
        while !node.streams.is_empty() {
            drop(requests.try_send(message(SessionMessage::Resync(pb::Resync {}))));
            tokio::task::yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT, cut_off).await.expect("the stream was never cut off");
    assert_eq!(node.sessions.count(), 0);
    drop((unread, client));
    node.stop().await;
}

/// Returns the callers of a cluster. Only the one with this name may follow the job `kv`, apart
/// from nodes.
fn callers(able: &str) -> CallerList {
    let caller = |name: &str, may: &str| NamedCaller {
        name: name.to_owned(),
        certificates: vec![name.parse().unwrap()],
        tokens: vec![],
        may: vec![may.parse().unwrap()],
    };
    let others = ["ann", "bob"]
        .map(|name| caller(name, if name == able { "call kv" } else { "call other" }));
    CallerList::new(others.into_iter().chain([caller("nodes", "peer")])).unwrap()
}

/// Registers a task, and returns its requests and the replies.
async fn open_session(
    node: &TestNode,
    first: pb::SessionRequest,
) -> (mpsc::Sender<pb::SessionRequest>, Streaming<pb::SessionReply>) {
    let (requests, queue) = mpsc::channel(64);
    requests.try_send(first).unwrap();
    let mut client = TasksClient::connect(format!("http://{}", node.address)).await.unwrap();
    (requests, client.session(ReceiverStream::new(queue)).await.unwrap().into_inner())
}

async fn next(replies: &mut Streaming<pb::SessionReply>) -> Reply {
    let reply = timeout(TEST_TIMEOUT, replies.message()).await.expect("a reply");
    reply.unwrap().unwrap().reply.unwrap()
}

#[tokio::test]
async fn a_task_learns_who_may_follow_its_job() {
    let content = Arc::new(Mutex::new(callers("ann")));
    let read = Arc::clone(&content);
    let file = AccessFile::new(callers("ann"), move || Ok(read.lock().unwrap().clone()));
    let access = AccessConfig { callers: Some(file.clone()), ..AccessConfig::default() };
    let node = TestNode::start(TEST_TIMEOUT, &access).await;
    let job: JobName = "kv".parse().unwrap();
    let spec = JobSpec::new(job.clone());
    node.consensus.propose(Command::ApplyJob { spec, if_version: None }).await.unwrap();

    let mut first = register(&job);
    let Some(SessionMessage::Register(task)) = &mut first.request else { unreachable!() };
    task.takes_callers = true;
    let (requests, mut replies) = open_session(&node, first).await;
    for able in ["ann", "bob"] {
        *content.lock().unwrap() = callers(able);
        file.reload();
        let job_callers = loop {
            if let Reply::Callers(job_callers) = next(&mut replies).await {
                break job_callers;
            }
        };
        let names: Vec<_> = job_callers.callers.iter().map(|caller| &*caller.name).collect();
        assert_eq!((job_callers.are_named, &*names), (true, &[able, "nodes"][..]));
    }
    drop((requests, replies));

    // A task that does not ask for the callers gets none.
    let (requests, mut replies) = open_session(&node, register(&job)).await;
    assert!(matches!(next(&mut replies).await, Reply::Attached(_)));
    *content.lock().unwrap() = callers("ann");
    file.reload();
    requests
        .try_send(message(SessionMessage::Heartbeat(pb::Heartbeat { request: 1, work: None })))
        .unwrap();
    loop {
        match next(&mut replies).await {
            Reply::Callers(job_callers) => panic!("{job_callers:?}"),
            Reply::Grant(_) => break,
            _ => {}
        }
    }
    drop((requests, replies));
    node.stop().await;
}
