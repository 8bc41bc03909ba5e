//! Assigner nodes as `mandoline assigner` runs them. Each has its own runtime, so that a test can
//! kill one.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use mandoline_assigner::assigner::{Assigner, Listeners};
use mandoline_assigner::config::{AssignerConfig, StartMode};
use mandoline_assigner::raft::{Consensus, ProposeError, RaftRole};
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::log::command::Command;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::JobSpec;
use mandoline_distributor::node_address::NodeAddress;
use mandoline_tests::wait::{TEST_TIMEOUT, eventually};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub(crate) fn kv() -> JobName {
    "kv".parse().unwrap()
}

/// Returns a spec with frequent heartbeats, which keeps the tests quick.
pub(crate) fn quick() -> JobSpec {
    JobSpec {
        heartbeat: Duration::from_millis(200),
        report_every: Duration::from_millis(200),
        balance_every: Duration::from_millis(500),
        ..JobSpec::new(kv())
    }
}

/// Returns the same with the default heartbeat, for scripted tasks that are silent for a moment.
pub(crate) fn default_heartbeat() -> JobSpec {
    JobSpec { heartbeat: JobSpec::new(kv()).heartbeat, ..quick() }
}

pub(crate) struct Node {
    pub(crate) address: String,
    pub(crate) consensus: Consensus,
    stop: CancellationToken,
    finished: Option<oneshot::Receiver<()>>,
    runtime: Option<Runtime>,
    _data: tempfile::TempDir,
}

impl Node {
    fn start(listeners: Listeners, start: StartMode) -> Self {
        let data = tempfile::tempdir().unwrap();
        let config = AssignerConfig {
            listen: listeners.client.local_addr().unwrap(),
            peer_listen: listeners.peer.local_addr().unwrap(),
            advertise: None,
            data: data.path().to_owned(),
            start,
            access: AccessConfig::default(),
            operator_token: None,
            autosharding: false,
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let stop = CancellationToken::new();
        let (started, assigner) = std::sync::mpsc::channel();
        let (finished_sender, finished) = oneshot::channel();
        let stopping = stop.clone();
        runtime.spawn(async move {
            let assigner = Assigner::start(config, listeners, stopping).await.unwrap();
            let about = (assigner.client_address().to_string(), assigner.consensus().clone());
            started.send(about).unwrap();
            assigner.finished().await.unwrap();
            finished_sender.send(()).unwrap();
        });
        let (address, consensus) = assigner.recv_timeout(TEST_TIMEOUT).expect("the node starts");
        let finished = Some(finished);
        let runtime = Some(runtime);
        Self { address, consensus, stop, finished, runtime, _data: data }
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(*self.consensus.role().borrow(), RaftRole::Leader { .. })
    }

    /// Ends the node like SIGKILL.
    pub(crate) fn kill(mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }

    /// Shuts the node down.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let finished = tokio::time::timeout(TEST_TIMEOUT, self.finished.take().unwrap()).await;
        finished.expect("the node stops").unwrap();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) struct InProcessCluster {
    pub(crate) nodes: Vec<Node>,
}

impl InProcessCluster {
    /// Starts nodes, and waits until one leads and has stored the cluster's id. Before that, a task
    /// may be told to ask again.
    pub(crate) async fn start(count: usize) -> Self {
        let socket = || TcpListener::bind("127.0.0.1:0").unwrap();
        let sockets: Vec<Listeners> =
            (0..count).map(|_| Listeners { client: socket(), peer: socket() }).collect();
        let address =
            |socket: &TcpListener| socket.local_addr().unwrap().to_string().parse().unwrap();
        let member =
            |it: &Listeners| NodeAddress { client: address(&it.client), peer: address(&it.peer) };
        let members: Vec<NodeAddress> = sockets.iter().map(member).collect();
        let start = if count == 1 { StartMode::Init } else { StartMode::Peers(members) };
        let nodes = sockets.into_iter().map(|it| Node::start(it, start.clone())).collect();
        let cluster = Self { nodes };
        let is_ready = |node: &Node| node.leads() && node.consensus.state().cluster.is_some();
        eventually("a founded cluster", || cluster.nodes.iter().any(is_ready).then_some(())).await;
        cluster
    }

    /// Starts nodes with a job.
    pub(crate) async fn with_job(count: usize) -> Self {
        let cluster = Self::start(count).await;
        cluster.propose(Command::ApplyJob { spec: quick(), if_version: None }).await;
        cluster
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Waits until a node leads.
    pub(crate) async fn leader(&self) -> &Node {
        eventually("a leader", || self.nodes.iter().find(|node| node.leads())).await
    }

    pub(crate) async fn follower(&self) -> &Node {
        self.leader().await;
        self.nodes.iter().find(|node| !node.leads()).unwrap()
    }

    /// Removes the leader from the cluster, and returns it.
    pub(crate) async fn take_leader(&mut self) -> Node {
        let address = self.leader().await.address.clone();
        let index = self.nodes.iter().position(|node| node.address == address).unwrap();
        self.nodes.swap_remove(index)
    }

    /// Has the leader apply a command. On a busy machine, another node may lead by the time that it
    /// is asked.
    pub(crate) async fn propose(&self, command: Command) {
        let applied = async {
            while let Err(error) = self.leader().await.consensus.propose(command.clone()).await {
                assert!(matches!(error, ProposeError::NotLeader { .. }), "{error}");
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, applied).await.expect("a leader stays for long enough");
    }

    /// Returns the leader's assignment of the job.
    pub(crate) async fn assignment(&self) -> Arc<Assignment> {
        Arc::clone(&self.leader().await.consensus.state().jobs[&kv()].assignment)
    }
}
