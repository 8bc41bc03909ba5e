//! Starts assigner nodes, tasks and proxies as processes, and waits for states of their cluster.
//!
//! Each process can be killed or stopped, and restarted with its data on disk. The lab starts its
//! clusters here too, so nothing in this module panics when a process fails.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use mandoline_core::model::task::Address;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::http::{CALL_WITHIN, is_ready, page};
use crate::paths::echo_task;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::POLL_EVERY;

/// The assigner nodes. Starts tasks and proxies for them, too. `MANDOLINE_KEEP=1` keeps their logs
/// and data.
#[derive(Debug)]
pub struct Cluster {
    /// The binary for the next processes. Tests change it to mix versions in one cluster.
    pub program: PathBuf,
    /// All assigner nodes, running or not.
    pub nodes: Vec<NodeProcess>,
    /// The credentials of the processes.
    pub access: ClusterAccess,
    // Dropped last: the processes write into it.
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Founds a cluster of `count` nodes, and waits until one leads and the others follow.
    pub async fn start(program: &Path, count: usize) -> anyhow::Result<Self> {
        Self::describe(program, count)?.start_nodes().await
    }

    /// Starts all nodes, and waits until one leads and the others follow.
    pub async fn start_nodes(mut self) -> anyhow::Result<Self> {
        for index in 0..self.nodes.len() {
            self.start_node(index)?;
        }
        self.settled(START_WITHIN).await?;
        Ok(self)
    }

    /// Chooses addresses for nodes, and starts none of them.
    pub fn describe(program: &Path, count: usize) -> anyhow::Result<Self> {
        let mut dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        if std::env::var_os("MANDOLINE_KEEP").is_some_and(|keep| keep == "1") {
            dir.disable_cleanup(true);
            eprintln!("keeping logs and data in {}", dir.path().display());
        }
        let node = |index: usize| -> anyhow::Result<NodeProcess> {
            let client = free_port()?;
            let peer = free_port()?;
            let endpoint = Endpoint::from_shared(format!("http://{client}"))?;
            let admin = AdminClient::new(endpoint.connect_timeout(CALL_WITHIN).connect_lazy());
            let data = dir.path().join(format!("node-{}", index + 1));
            Ok(NodeProcess { client, peer, data, process: None, admin })
        };
        let nodes = (0..count).map(node).collect::<Result<_, _>>()?;
        let access = ClusterAccess::default();
        Ok(Self { program: program.to_owned(), nodes, access, dir })
    }

    /// Returns the nodes' addresses for callers.
    pub fn addresses(&self) -> Vec<Address> {
        let clients = self.nodes.iter().map(|node| node.client);
        clients.map(address).collect()
    }

    /// Returns the directory of logs and data. It is deleted with `self`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the arguments that start a node.
    pub fn node_args(&self, index: usize) -> Vec<String> {
        let peers = self.nodes.iter().map(|node| format!("{}/{}", node.client, node.peer.port()));
        let node = &self.nodes[index];
        let args = [
            "assigner".to_owned(),
            "--peers".to_owned(),
            peers.collect::<Vec<_>>().join(","),
            "--listen".to_owned(),
            node.client.to_string(),
            "--peer-listen".to_owned(),
            node.peer.to_string(),
            "--data-dir".to_owned(),
            node.data.display().to_string(),
        ];
        [&args[..], &self.access.node_flags].concat()
    }

    /// Starts a node, with its old data if it ran before.
    pub fn start_node(&mut self, index: usize) -> anyhow::Result<()> {
        let args = self.node_args(index);
        let name = format!("node-{}", index + 1);
        let process = Process::start_logged(&self.program, &name, &args, self.dir.path())?;
        self.nodes[index].process = Some(process);
        Ok(())
    }

    /// Kills a node and waits until it is gone.
    pub fn kill_node(&mut self, index: usize) {
        self.nodes[index].process = None;
    }

    /// Kills all nodes at the same time.
    pub fn kill_nodes(&mut self) {
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                process.kill();
            }
        }
        for node in &mut self.nodes {
            node.process = None;
        }
    }

    /// Returns a client of one node. It keeps its connection, and reconnects when that breaks.
    pub fn admin(&self, index: usize) -> AdminClient<Channel> {
        self.nodes[index].admin.clone()
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.access.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    /// Asks a node for its status.
    pub async fn status(&self, index: usize) -> Result<pb::StatusReply, Status> {
        let mut request = self.request(pb::StatusRequest {});
        request.set_timeout(CALL_WITHIN);
        let mut admin = self.admin(index);
        let result = timeout(CALL_WITHIN, admin.status(request)).await;
        let timed_out = |_| Status::deadline_exceeded(format!("no answer within {CALL_WITHIN:?}"));
        Ok(result.map_err(timed_out)??.into_inner())
    }

    /// Waits until a running node reports that it leads.
    pub async fn leader(&self, within: Duration) -> anyhow::Result<LeadingNode> {
        let end = Instant::now() + within;
        // All nodes are asked at the same time, so that a slow one does not delay the leader's
        // answer.
        let polls = self.running().into_iter().map(|index| {
            let poll = async move {
                while Instant::now() < end {
                    if let Some(term) = self.term_led(index).await {
                        return Ok(LeadingNode { index, term });
                    }
                    sleep(POLL_EVERY).await;
                }
                Err(anyhow!("waited {within:?} for a leader{}", self.logs()))
            };
            Box::pin(poll)
        });
        let (leader, _) = futures_util::future::select_ok(polls).await?;
        Ok(leader)
    }

    /// Returns the term in which a node leads. Asks for its page, which costs the node far less
    /// than a `Status` call.
    async fn term_led(&self, index: usize) -> Option<u64> {
        let page = page(self.nodes[index].client, "/readyz?verbose").await?;
        let (_, term) = page.split_once("this node leads, term ")?;
        term.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    }

    /// Waits until one node leads, and all other running nodes follow it and have applied its log.
    pub async fn settled(&self, within: Duration) -> anyhow::Result<LeadingNode> {
        let poll = async |cluster: &Self| {
            let leader = cluster.leader(CALL_WITHIN).await.ok()?;
            let leader_status = cluster.status(leader.index).await.ok()?;
            // The leader was asked first, so later changes do not matter here.
            for index in cluster.running() {
                let status = cluster.status(index).await.ok()?;
                let same = status.leader == leader_status.node && status.term == leader.term;
                if !same || status.applied < leader_status.applied {
                    return None;
                }
            }
            Some(leader)
        };
        self.until("all running nodes to follow one leader and have its log", within, poll).await
    }

    /// Waits until a job has `tasks` registered tasks, and they serve every slice.
    pub async fn served(
        &self,
        job: &str,
        tasks: usize,
        within: Duration,
    ) -> anyhow::Result<pb::JobStatus> {
        let poll = async |cluster: &Self| {
            for index in cluster.running() {
                let Ok(status) = cluster.status(index).await else { continue };
                let found = status
                    .jobs
                    .into_iter()
                    .find(|status| status.spec.as_ref().is_some_and(|spec| spec.name == job));
                return found.filter(|job| job.unserved == 0 && job.tasks.len() == tasks);
            }
            None
        };
        let what = format!("{tasks} tasks to serve every slice of job {job}");
        self.until(&what, within, poll).await
    }

    /// Creates or updates a job through any node. Retries, since applying a spec is idempotent.
    /// Returns the last error if no node accepts the spec in time.
    pub async fn apply(&self, spec: &pb::JobSpec, within: Duration) -> anyhow::Result<u64> {
        let end = Instant::now() + within;
        let mut error = None;
        let running = self.running();
        for index in running.iter().cycle() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let mut request =
                self.request(pb::ApplyJobRequest { spec: Some(spec.clone()), if_version: None });
            request.set_timeout(left);
            match timeout(left, self.admin(*index).apply_job(request)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner().version),
                Ok(Err(status)) => error = Some(status),
                Err(_) => {}
            }
            sleep(RETRY_EVERY).await;
        }
        let why = error.map_or_else(String::new, |status| format!(": {status}"));
        bail!("no node accepted job {} within {within:?}{why}{}", spec.name, self.logs())
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].process.is_some()).collect()
    }

    /// Starts a task of the sample service for job `kv`. Use `served` to wait for its slices.
    pub fn start_task(&self, name: &str) -> anyhow::Result<TaskProcess> {
        self.start_task_at(name, free_port()?, free_port()?)
    }

    /// Starts `count` tasks of the sample service, named `kv-0`, `kv-1` and so on.
    pub fn start_tasks(&self, count: usize) -> anyhow::Result<Vec<TaskProcess>> {
        (0..count).map(|index| self.start_task(&format!("kv-{index}"))).collect()
    }

    /// Starts a task at these addresses, such as those of an earlier task.
    pub fn start_task_at(
        &self,
        name: &str,
        address: SocketAddr,
        watch: SocketAddr,
    ) -> anyhow::Result<TaskProcess> {
        let mut args = split_args("demo task");
        args.extend(["--name".to_owned(), name.to_owned()]);
        args.extend(["--listen".to_owned(), address.to_string()]);
        args.extend(["--watch-listen".to_owned(), watch.to_string()]);
        args.extend(["--assigners".to_owned(), self.assigners()]);
        args.extend(self.access.task_flags.clone());
        let process = Process::start_logged(&self.program, name, &args, self.dir.path())?;
        Ok(TaskProcess { name: name.to_owned(), address, watch, process })
    }

    /// Starts a task of job `kv` that forwards requests for keys of other tasks.
    pub fn start_echo(&self, name: &str) -> anyhow::Result<EchoProcess> {
        let address = free_port()?;
        let args = [name.to_owned(), address.to_string(), self.assigners()];
        let process = Process::start_logged(&echo_task(), name, &args, self.dir.path())?;
        Ok(EchoProcess { name: name.to_owned(), address, process })
    }

    /// Starts a proxy for job `kv`, and waits until it has the job's assignment.
    pub async fn start_proxy(
        &self,
        name: &str,
        options: ProxyOptions,
    ) -> anyhow::Result<ProxyProcess> {
        let listen = free_port()?;
        let admin = free_port()?;
        let watch = free_port()?;
        let mut args = split_args("proxy --workers 1");
        args.extend(["--listen".to_owned(), listen.to_string()]);
        args.extend(["--admin".to_owned(), admin.to_string()]);
        args.extend(["--watch-listen".to_owned(), watch.to_string()]);
        args.extend(["--assigners".to_owned(), self.assigners()]);
        let peers: Vec<String> = options.peers.iter().map(SocketAddr::to_string).collect();
        if !peers.is_empty() {
            args.extend(["--watch-peers".to_owned(), peers.join(",")]);
        }
        if let Some(cache) = options.cache {
            args.extend(["--cache".to_owned(), cache.display().to_string()]);
        }
        args.extend(options.flags);
        let process = Process::start_logged(&self.program, name, &args, self.dir.path())?;
        let mut proxy = ProxyProcess { address: listen, admin, watch, process };
        let end = Instant::now() + START_WITHIN;
        while !is_ready(admin).await {
            let ended = proxy.process.exit_status();
            if ended.is_some() || Instant::now() >= end {
                bail!(
                    "{name} is not ready at {listen}, ended: {ended:?}\n{}",
                    proxy.process.log_tail()
                );
            }
            sleep(POLL_EVERY).await;
        }
        Ok(proxy)
    }

    fn assigners(&self) -> String {
        let clients: Vec<String> = self.nodes.iter().map(|node| node.client.to_string()).collect();
        clients.join(",")
    }

    /// Polls until `poll` returns something. The error names `what`, and has the last lines of the
    /// nodes' logs.
    pub async fn until<T>(
        &self,
        what: &str,
        within: Duration,
        poll: impl AsyncFn(&Self) -> Option<T>,
    ) -> anyhow::Result<T> {
        let end = Instant::now() + within;
        loop {
            if let Some(found) = poll(self).await {
                return Ok(found);
            }
            if Instant::now() >= end {
                return Err(anyhow!("waited {within:?} for {what}{}", self.logs()));
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns the last lines of all nodes' logs.
    pub fn logs(&self) -> String {
        let of_node = |(index, node): (usize, &NodeProcess)| match &node.process {
            Some(process) => format!("\n-- node {}\n{}", index + 1, process.log_tail()),
            None => format!("\n-- node {} is not running", index + 1),
        };
        self.nodes.iter().enumerate().map(of_node).collect()
    }
}

/// One assigner node. It keeps its addresses and its data while it is down.
#[derive(Debug)]
pub struct NodeProcess {
    /// The address for tasks, callers and operators.
    pub client: SocketAddr,
    /// The address for other nodes.
    pub peer: SocketAddr,
    /// The data directory.
    pub data: PathBuf,
    /// `None` while the node is down.
    pub process: Option<Process>,
    admin: AdminClient<Channel>,
}

/// A task of the sample service.
#[derive(Debug)]
pub struct TaskProcess {
    /// The name under which the task registers.
    pub name: String,
    /// The address for requests.
    pub address: SocketAddr,
    /// The address for watches.
    pub watch: SocketAddr,
    /// The handle that signals or kills the process.
    pub process: Process,
}

/// A task that forwards requests for keys of other tasks.
#[derive(Debug)]
pub struct EchoProcess {
    /// The name under which the task registers.
    pub name: String,
    /// The address for requests.
    pub address: SocketAddr,
    /// The handle that signals or kills the process.
    pub process: Process,
}

/// A proxy.
#[derive(Debug)]
pub struct ProxyProcess {
    /// The address for requests.
    pub address: SocketAddr,
    /// The address of `/readyz` and `/metrics`.
    pub admin: SocketAddr,
    /// The address for watches.
    pub watch: SocketAddr,
    /// The handle that signals or kills the process.
    pub process: Process,
}

/// Additional sources of assignments for a proxy.
#[derive(Debug, Default)]
pub struct ProxyOptions {
    /// Tasks or proxies that pass assignments on (`--watch-peers`).
    pub peers: Vec<SocketAddr>,
    /// The file for the last assignment (`--cache`).
    pub cache: Option<PathBuf>,
    /// Further flags.
    pub flags: Vec<String>,
}

impl ProxyOptions {
    /// Returns the options for callers that always write the same value to a key. Their PUTs may
    /// run twice even in an exclusive job, so none fails when a task closes its connections.
    pub fn repeating_puts() -> Self {
        Self { flags: split_args("--idempotent-methods PUT"), ..Self::default() }
    }
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeadingNode {
    /// Index among the nodes.
    pub index: usize,
    /// The Raft term in which the node leads.
    pub term: u64,
}

/// The credentials of a cluster's processes. By default there are none.
#[derive(Debug, Default)]
pub struct ClusterAccess {
    /// Flags of the next assigners.
    pub node_flags: Vec<String>,
    /// Flags of the next tasks.
    pub task_flags: Vec<String>,
    /// The header `authorization` of the calls that `Cluster` makes.
    pub authorization: Option<MetadataValue<Ascii>>,
}

/// Converts a socket address.
pub fn address(socket: SocketAddr) -> Address {
    socket.to_string().parse().expect("a socket's address is an address")
}

fn split_args(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

/// A start takes a second or two, and several times as long on a busy machine. After this time
/// something is wrong, and more waiting does not help.
pub const START_WITHIN: Duration = Duration::from_secs(120);
/// Pause between two attempts of a change: short against an election, long against a call.
const RETRY_EVERY: Duration = Duration::from_millis(2);
