//! Nodes for tests: real ones, over real sockets, each on a runtime of its own so that it can be
//! killed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ApplyResult, CommandReply};
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::{Band, JobSpec, Ratio};
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

use super::faulty_disk::{DiskFaults, FaultyDisk};
use super::relay::Network;
use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::{Bootstrap, PeerTransport, RaftConfig, SnapshotSchedule, Timings};
use crate::raft::disk::{DiskError, Storage};
use crate::raft::state_machine::ApplyEvent;
use crate::raft::types::ClusterMember;
use crate::raft::{Consensus, ProposeError, RaftRole};

/// Longer than any wait in these tests, also on a busy machine. It only ends a test that hangs.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Shorter than the defaults, for fast tests.
pub(crate) const TIMINGS: Timings = Timings {
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_millis(200),
    election_max: Duration::from_millis(400),
    proposal_timeout: Duration::from_secs(10),
};

/// With these timeouts, no follower stands for election during a test. The long heartbeat allows
/// slow answers. Nodes would take a busy machine for a great distance otherwise, and their leader
/// steps down to change the timeouts.
const NO_ELECTIONS: Timings = Timings {
    heartbeat: Duration::from_secs(1),
    election_min: Duration::from_secs(1_000),
    election_max: Duration::from_secs(2_000),
    ..TIMINGS
};

/// Waits until `condition` returns true. After a timeout, fails with the text `what`.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    until_found(what, || condition().then_some(())).await;
}

/// Waits until `find` gives something, and returns that. A second call might not find it again.
pub(crate) async fn until_found<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) fn job(name: &str) -> JobName {
    JobName::new(name).unwrap()
}

/// A command that creates a job, or raises its version.
pub(crate) fn apply(name: &str) -> Command {
    // The defaults of the first release, as in the bytes in `golden/`.
    let spec = JobSpec {
        band: Band::Adaptive(Ratio::percent(10)),
        churn_budget: Ratio::percent(5),
        ..JobSpec::new(job(name))
    };
    Command::ApplyJob { spec, if_version: None }
}

pub(crate) fn version(applied: &ApplyResult) -> u64 {
    match applied.reply {
        CommandReply::Version(version) => version,
        other => panic!("a job was applied, and gave {other:?}"),
    }
}

/// The address and the directory of a node. They outlive the node, so that it can restart.
pub(crate) struct TestHost {
    pub(crate) member: ClusterMember,
    pub(crate) dir: PathBuf,
    /// Held until the node takes it, so that no other process gets the port.
    listener: Option<std::net::TcpListener>,
}

impl TestHost {
    pub(crate) fn new(dir: &Path, name: &str) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap().to_string();
        let member = ClusterMember { client: format!("client-of-{name}:1"), peer };
        Self { member, dir: dir.join(name), listener: Some(listener) }
    }
}

/// A running node.
pub(crate) struct RunningNode {
    pub(crate) consensus: Consensus,
    pub(crate) events: Arc<Mutex<Vec<ApplyEvent>>>,
    runtime: Option<Runtime>,
}

pub(crate) struct NodeOptions {
    pub(crate) bootstrap: Bootstrap,
    pub(crate) storage: Option<Storage>,
    pub(crate) snapshots: SnapshotSchedule,
    pub(crate) transport: PeerTransport,
    /// The features that the node reports; by default none, so that the log has few entries.
    pub(crate) features: &'static [Feature],
    pub(crate) timings: Timings,
}

impl NodeOptions {
    pub(crate) fn new(bootstrap: Bootstrap) -> Self {
        Self {
            bootstrap,
            storage: None,
            snapshots: SnapshotSchedule::default(),
            transport: PeerTransport::plain(),
            features: &[],
            timings: TIMINGS,
        }
    }
}

/// Starts a node on its host, on a runtime of its own.
pub(crate) async fn start(
    host: &mut TestHost,
    options: NodeOptions,
) -> Result<RunningNode, RaftStartError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("node")
        .enable_all()
        .build()
        .unwrap();
    let address: SocketAddr = host.member.peer.parse().unwrap();
    let listener = host.listener.take();
    let events: Arc<Mutex<Vec<ApplyEvent>>> = Arc::default();
    let recorded = events.clone();
    let NodeOptions { bootstrap, storage, snapshots, transport, features, timings } = options;
    let config = |storage| RaftConfig {
        storage,
        member: host.member.clone(),
        bootstrap: bootstrap.clone(),
        timings,
        snapshots,
        transport: transport.clone(),
        features,
        access_file: None,
    };
    let deadline = Instant::now() + TEST_TIMEOUT;
    let mut storage = storage;
    let consensus = loop {
        let config = config(storage.take().unwrap_or_else(|| Storage::Dir(host.dir.clone())));
        let recorded = recorded.clone();
        let listener = Box::new(move |event| recorded.lock().unwrap().push(event));
        let started = runtime
            .spawn(Consensus::start(config, listener, CancellationToken::new()))
            .await
            .unwrap();
        match started {
            // The killed node releases its file once its last thread has ended.
            Err(RaftStartError::Disk(DiskError::InUse { .. })) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => {
                runtime.shutdown_background();
                return Err(error);
            }
            Ok(consensus) => break consensus,
        }
    };
    let service = consensus.service();
    runtime.spawn(async move {
        let listener = match listener {
            Some(listener) => {
                listener.set_nonblocking(true).unwrap();
                tokio::net::TcpListener::from_std(listener).unwrap()
            }
            None => loop {
                match tokio::net::TcpListener::bind(address).await {
                    Ok(listener) => break listener,
                    // The killed runtime has not closed its socket yet.
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            },
        };
        let server = tonic::transport::Server::builder().add_service(service);
        server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
    });
    Ok(RunningNode { consensus, events, runtime: Some(runtime) })
}

impl RunningNode {
    pub(crate) fn leads(&self) -> bool {
        matches!(*self.consensus.role().borrow(), RaftRole::Leader { .. })
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<ApplyResult, ProposeError> {
        let consensus = self.consensus.clone();
        self.spawn(async move { consensus.propose(command).await }).await
    }

    /// Runs a future on the node's own runtime.
    pub(crate) async fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        self.runtime.as_ref().expect("it runs").spawn(task).await.unwrap()
    }

    /// Ends the node like SIGKILL: without any cleanup.
    pub(crate) fn kill(mut self) {
        self.runtime.take().expect("it runs").shutdown_background();
    }

    /// Ends the node with a proper shutdown.
    pub(crate) async fn stop(mut self) {
        let consensus = self.consensus.clone();
        self.spawn(async move { consensus.stop().await }).await;
        self.runtime.take().expect("it runs").shutdown_background();
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A cluster of Raft nodes in this process, without the rest of the assigner. A node has the index
/// of its host. `None` is a node that is down.
pub(crate) struct RaftTestCluster {
    pub(crate) hosts: Vec<TestHost>,
    pub(crate) nodes: Vec<Option<RunningNode>>,
    pub(crate) snapshots: SnapshotSchedule,
    pub(crate) features: &'static [Feature],
    pub(crate) timings: Timings,
    /// The network between the nodes. `None`: they reach each other directly.
    pub(crate) network: Option<Network>,
    /// The disks of the nodes, in memory. `None`: each node has a directory.
    disks: Option<Vec<FaultyDisk>>,
    pub(crate) dir: tempfile::TempDir,
}

impl RaftTestCluster {
    /// Starts this number of nodes for the first time, with the same list of peers.
    pub(crate) async fn start(count: usize, snapshots: SnapshotSchedule) -> Self {
        let mut cluster = Self::prepare(count, snapshots);
        cluster.all_up().await;
        cluster
    }

    /// Starts nodes that stand for election only when they found the cluster. So each later leader
    /// got the lead from the one before.
    pub(crate) async fn start_without_elections(count: usize) -> Self {
        let mut cluster = Self::prepare(count, SnapshotSchedule::default());
        cluster.timings = NO_ELECTIONS;
        cluster.keep_disks_in_memory();
        cluster.all_up().await;
        cluster
    }

    /// Gives each host a disk in memory. So no node has to wait for the syncs of other programs.
    pub(crate) fn keep_disks_in_memory(&mut self) {
        self.disks = Some(self.hosts.iter().map(|_| FaultyDisk::default()).collect());
    }

    /// Makes each sync of a disk in memory take this much longer.
    pub(crate) fn slow_down_disk(&self, at: usize, sync_delay: Duration) {
        self.disks.as_ref().expect("the disks are in memory")[at].slow_down(sync_delay);
    }

    pub(crate) async fn all_up(&mut self) {
        for at in 0..self.hosts.len() {
            self.up(at).await;
        }
        self.leader().await;
    }

    /// Creates hosts for this number of nodes, without starting them.
    pub(crate) fn prepare(count: usize, snapshots: SnapshotSchedule) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let hosts: Vec<_> =
            (1..=count).map(|n| TestHost::new(dir.path(), &format!("n{n}"))).collect();
        let nodes = (0..count).map(|_| None).collect();
        Self {
            hosts,
            nodes,
            snapshots,
            features: &[],
            timings: TIMINGS,
            network: None,
            disks: None,
            dir,
        }
    }

    pub(crate) fn list(&self) -> Bootstrap {
        Bootstrap::Together(self.hosts.iter().map(|host| host.member.clone()).collect())
    }

    /// Starts the node on a host.
    pub(crate) async fn up(&mut self, at: usize) {
        let transport = self
            .network
            .as_ref()
            .map_or_else(PeerTransport::plain, |network| network.transport(at));
        let storage = self.disks.as_ref().map(|disks| disks[at].storage(DiskFaults::default()));
        let options = NodeOptions {
            storage,
            snapshots: self.snapshots,
            features: self.features,
            timings: self.timings,
            transport,
            ..NodeOptions::new(self.list())
        };
        self.nodes[at] = Some(start(&mut self.hosts[at], options).await.unwrap());
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].take().expect("it is up").kill();
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (usize, &RunningNode)> {
        self.nodes.iter().enumerate().filter_map(|(at, node)| Some((at, node.as_ref()?)))
    }

    pub(crate) fn node(&self, at: usize) -> &RunningNode {
        self.nodes[at].as_ref().expect("it is up")
    }

    /// Waits for a leader that may propose, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        until_found("a leader", || self.running().find(|(_, node)| node.leads())).await.0
    }

    /// Proposes at the leader, and retries until the command is applied.
    pub(crate) async fn propose(&self, command: Command) -> ApplyResult {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let at = self.leader().await;
            match self.node(at).propose(command.clone()).await {
                Ok(applied) => return applied,
                Err(error) => assert!(
                    Instant::now() < deadline,
                    "waited for a command to be accepted: {error}"
                ),
            }
        }
    }

    /// Waits until all running nodes have the job at this version.
    pub(crate) async fn all_have(&self, name: &str, version: u64) {
        for (at, node) in self.running() {
            let has = || {
                node.consensus
                    .state()
                    .jobs
                    .get(&job(name))
                    .is_some_and(|job| job.version >= version)
            };
            until(&format!("n{} to have {name} at version {version}", at + 1), has).await;
        }
    }
}
