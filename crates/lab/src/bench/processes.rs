//! A cluster of real processes on loopback: assigner nodes, tasks of the sample service, and
//! proxies. Each can be killed or stopped, and restarted with its data on disk. Dropping a handle
//! kills its process.
//!
//! The benches and the tests with processes share it.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use mandoline_core::task::Address;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// The paths of Debian's packages, since /usr/sbin is not on every user's PATH.
pub const NGINX: &str = "/usr/sbin/nginx";
pub const HAPROXY: &str = "/usr/sbin/haproxy";

/// A process of the binary under test. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `program` with `args`, and appends its log to `DIR/NAME.log`.
    pub fn start(program: &Path, name: &str, args: &[String], dir: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::spawn(command, name, dir)
    }

    /// Starts a command, without the environment variables that would configure it.
    pub fn spawn(mut command: Command, name: &str, dir: &Path) -> anyhow::Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot write {}", log.display()))?;
        for (variable, _) in std::env::vars_os() {
            // The user may set the log level.
            let ours = variable.to_string_lossy().starts_with("MANDOLINE_");
            if ours && variable != "MANDOLINE_LOG" {
                command.env_remove(variable);
            }
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {:?} as {name}", command.get_program()))?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    /// Kills the process as a power failure would, and returns at once.
    pub fn kill(&mut self) {
        // Fails only if the process has ended already.
        drop(self.child.kill());
    }

    /// Asks the process to shut down (SIGTERM).
    pub fn terminate(&self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.with_context(|| format!("{} has no process id", self.name))?;
        kill_process(pid, signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits until the process has ended.
    pub async fn wait_ended(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let end = Instant::now() + within;
        loop {
            if let Some(status) = self.ended() {
                return Ok(status);
            }
            if Instant::now() >= end {
                bail!("{} is still running after {within:?}:\n{}", self.name, self.log_tail());
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns the log, with that of earlier processes of this name.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        // The killed process ends at once; this removes the zombie.
        drop(self.child.wait());
    }
}

/// One assigner node. It keeps its addresses and its data while it is down.
#[derive(Debug)]
pub struct NodeProcess {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data: PathBuf,
    pub process: Option<Process>,
    admin: AdminClient<Channel>,
}

/// A task of the sample service.
#[derive(Debug)]
pub struct TaskProcess {
    pub name: String,
    pub address: SocketAddr,
    /// The address for watches.
    pub watch: SocketAddr,
    pub process: Process,
}

/// A task that forwards requests for keys of other tasks.
#[derive(Debug)]
pub struct EchoProcess {
    pub name: String,
    pub address: SocketAddr,
    pub process: Process,
}

/// A proxy.
#[derive(Debug)]
pub struct ProxyProcess {
    pub address: SocketAddr,
    pub admin: SocketAddr,
    /// The address for watches.
    pub watch: SocketAddr,
    pub process: Process,
}

/// Additional sources of assignments for a proxy.
#[derive(Debug, Default)]
pub struct ProxyOptions {
    pub peers: Vec<SocketAddr>,
    pub cache: Option<PathBuf>,
    /// Further flags.
    pub flags: Vec<String>,
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeadingNode {
    /// Index among the nodes.
    pub index: usize,
    pub term: u64,
}

/// What the processes of a cluster show each other. The default is nothing.
#[derive(Debug, Default)]
pub struct ClusterAccess {
    /// Flags of the next assigners.
    pub node_flags: Vec<String>,
    /// Flags of the next tasks.
    pub task_flags: Vec<String>,
    /// The header `authorization` of own calls.
    pub authorization: Option<MetadataValue<Ascii>>,
}

/// The assigner nodes. Starts tasks and proxies for them, too. `MANDOLINE_KEEP=1` keeps their logs
/// and data.
#[derive(Debug)]
pub struct Cluster {
    /// The binary for the next processes. Tests change it to mix versions in one cluster.
    pub program: PathBuf,
    pub nodes: Vec<NodeProcess>,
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
        let seats = self.nodes.iter().map(|node| format!("{}/{}", node.client, node.peer.port()));
        let node = &self.nodes[index];
        let words = [
            "assigner".to_owned(),
            "--peers".to_owned(),
            seats.collect::<Vec<_>>().join(","),
            "--listen".to_owned(),
            node.client.to_string(),
            "--peer-listen".to_owned(),
            node.peer.to_string(),
            "--data-dir".to_owned(),
            node.data.display().to_string(),
        ];
        [&words[..], &self.access.node_flags].concat()
    }

    /// Starts a node, with its old data if it ran before.
    pub fn start_node(&mut self, index: usize) -> anyhow::Result<()> {
        let args = self.node_args(index);
        let name = format!("node-{}", index + 1);
        let process = Process::start(&self.program, &name, &args, self.dir.path())?;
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
        if let Some(shown) = &self.access.authorization {
            request.metadata_mut().insert("authorization", shown.clone());
        }
        request
    }

    /// Asks a node for its status.
    pub async fn status(&self, index: usize) -> Result<pb::StatusReply, Status> {
        let mut request = self.request(pb::StatusRequest {});
        request.set_timeout(CALL_WITHIN);
        let mut admin = self.admin(index);
        let asked = timeout(CALL_WITHIN, admin.status(request)).await;
        let silent = |_| Status::deadline_exceeded(format!("no answer within {CALL_WITHIN:?}"));
        Ok(asked.map_err(silent)??.into_inner())
    }

    /// Waits until a running node reports that it leads.
    pub async fn leader(&self, within: Duration) -> anyhow::Result<LeadingNode> {
        let end = Instant::now() + within;
        // All nodes are asked at the same time, so that a slow one does not delay the leader's
        // answer.
        let asked = self.running().into_iter().map(|index| {
            let look = async move {
                while Instant::now() < end {
                    if let Some(term) = self.term_led(index).await {
                        return Ok(LeadingNode { index, term });
                    }
                    sleep(POLL_EVERY).await;
                }
                Err(anyhow!("waited {within:?} for a leader{}", self.logs()))
            };
            Box::pin(look)
        });
        let (leader, _) = futures_util::future::select_ok(asked).await?;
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
        let look = async |cluster: &Self| {
            let leader = cluster.leader(CALL_WITHIN).await.ok()?;
            let known = cluster.status(leader.index).await.ok()?;
            // The leader was asked first, so later changes do not matter here.
            for index in cluster.running() {
                let status = cluster.status(index).await.ok()?;
                let same = status.leader == known.node && status.term == leader.term;
                if !same || status.applied < known.applied {
                    return None;
                }
            }
            Some(leader)
        };
        self.until("all running nodes to follow one leader and have its log", within, look).await
    }

    /// Waits until a job has `tasks` registered tasks, and they serve every slice.
    pub async fn served(
        &self,
        job: &str,
        tasks: usize,
        within: Duration,
    ) -> anyhow::Result<pb::JobStatus> {
        let look = async |cluster: &Self| {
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
        self.until(&what, within, look).await
    }

    /// Creates or updates a job through any node. Retries, since applying a spec twice does no
    /// harm. Returns the last error if no node accepts the spec in time.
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

    /// Starts a task at these addresses, such as those of an earlier task.
    pub fn start_task_at(
        &self,
        name: &str,
        address: SocketAddr,
        watch: SocketAddr,
    ) -> anyhow::Result<TaskProcess> {
        let mut args = words("demo task");
        args.extend(["--name".to_owned(), name.to_owned()]);
        args.extend(["--listen".to_owned(), address.to_string()]);
        args.extend(["--watch-listen".to_owned(), watch.to_string()]);
        args.extend(["--assigners".to_owned(), self.assigners()]);
        args.extend(self.access.task_flags.clone());
        let process = Process::start(&self.program, name, &args, self.dir.path())?;
        Ok(TaskProcess { name: name.to_owned(), address, watch, process })
    }

    /// Starts a task of job `kv` that forwards requests for keys of other tasks.
    pub fn start_echo(&self, name: &str) -> anyhow::Result<EchoProcess> {
        let address = free_port()?;
        let mut args = words("bench echo");
        args.extend(["--name".to_owned(), name.to_owned()]);
        args.extend(["--listen".to_owned(), address.to_string()]);
        args.extend(["--assigners".to_owned(), self.assigners()]);
        let process = Process::start(&self.program, name, &args, self.dir.path())?;
        Ok(EchoProcess { name: name.to_owned(), address, process })
    }

    /// Starts a proxy for job `kv`, and waits until it has the job's assignment.
    pub async fn start_proxy(
        &self,
        name: &str,
        knows: ProxyOptions,
    ) -> anyhow::Result<ProxyProcess> {
        let listen = free_port()?;
        let admin = free_port()?;
        let watch = free_port()?;
        let mut args = words("proxy --workers 1");
        args.extend(["--listen".to_owned(), listen.to_string()]);
        args.extend(["--admin".to_owned(), admin.to_string()]);
        args.extend(["--watch-listen".to_owned(), watch.to_string()]);
        args.extend(["--assigners".to_owned(), self.assigners()]);
        let peers: Vec<String> = knows.peers.iter().map(SocketAddr::to_string).collect();
        if !peers.is_empty() {
            args.extend(["--watch-peers".to_owned(), peers.join(",")]);
        }
        if let Some(cache) = knows.cache {
            args.extend(["--cache".to_owned(), cache.display().to_string()]);
        }
        args.extend(knows.flags);
        let process = Process::start(&self.program, name, &args, self.dir.path())?;
        let mut proxy = ProxyProcess { address: listen, admin, watch, process };
        let end = Instant::now() + START_WITHIN;
        while !is_ready(admin).await {
            let ended = proxy.process.ended();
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

    /// Polls until `look` returns something. The error names `what`, and has the last lines of the
    /// nodes' logs.
    pub async fn until<T>(
        &self,
        what: &str,
        within: Duration,
        look: impl AsyncFn(&Self) -> Option<T>,
    ) -> anyhow::Result<T> {
        let end = Instant::now() + within;
        loop {
            if let Some(found) = look(self).await {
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

/// Returns true if `/readyz` answers 200.
pub async fn is_ready(admin: SocketAddr) -> bool {
    page(admin, "/readyz").await.is_some_and(|page| page.starts_with("HTTP/1.1 200"))
}

/// Fetches a page, and returns the answer with its head.
pub async fn page(address: SocketAddr, path: &str) -> Option<String> {
    let asked = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut answer = vec![];
        stream.read_to_end(&mut answer).await.ok()?;
        String::from_utf8(answer).ok()
    };
    timeout(CALL_WITHIN, asked).await.ok().flatten()
}

/// Converts a socket address.
pub fn address(socket: SocketAddr) -> Address {
    socket.to_string().parse().expect("a socket's address is an address")
}

/// Returns a figure from `/proc/PID/status`, such as `VmRSS:`.
pub fn memory_kib(process: u32, line: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))
        .context("cannot read the memory of a process: this needs Linux")?;
    let found = status.lines().find_map(|said| said.strip_prefix(line));
    let found = found.with_context(|| format!("process {process} has ended"))?;
    Ok(found.trim().trim_end_matches(" kB").parse()?)
}

fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

/// Finds a free port of loopback.
pub fn free_port() -> anyhow::Result<SocketAddr> {
    free_ports_in_a_row(1).map(loopback)
}

/// Returns the first of `count` free ports in a row. Other benches and test runs leave them alone,
/// even while nothing listens there.
pub fn free_ports_in_a_row(count: u16) -> anyhow::Result<u16> {
    static BLOCKS: Mutex<VecDeque<PortBlock>> = Mutex::new(VecDeque::new());
    let mut blocks = BLOCKS.lock().expect("nothing panics with this lock");
    // Each process begins elsewhere, so it seldom gets the ports of one that has just ended.
    let firsts = PORTS.step_by(BLOCK_PORTS.into());
    let total = firsts.len();
    let mut firsts = firsts.cycle().skip(std::process::id() as usize % total).take(total);
    loop {
        if let Some(first) = blocks.back_mut().and_then(|block| block.take(count)) {
            return Ok(first);
        }
        let block = firsts.find_map(PortBlock::claim);
        blocks.push_back(block.with_context(|| format!("the ports {PORTS:?} are all taken"))?);
        if blocks.len() > BLOCKS_MAX {
            blocks.pop_front();
        }
    }
}

/// TCP ports that only this process hands out.
struct PortBlock {
    unused: Range<u16>,
    /// The UDP port with the block's first number is a lock that ends with the process.
    _lock: UdpSocket,
}

impl PortBlock {
    fn claim(first: u16) -> Option<Self> {
        let lock = UdpSocket::bind(loopback(first)).ok()?;
        Some(Self { unused: first..first + BLOCK_PORTS, _lock: lock })
    }

    fn take(&mut self, count: u16) -> Option<u16> {
        let mut firsts = self.unused.start..=self.unused.end - count;
        let first = firsts.find(|first| (*first..first + count).all(is_free))?;
        self.unused.start = first + count;
        Some(first)
    }
}

/// Binds without listening. A child that another thread is starting shares the socket for a moment,
/// and would keep a listener alive.
fn is_free(port: u16) -> bool {
    TcpSocket::new_v4().is_ok_and(|socket| {
        socket.set_reuseaddr(true).is_ok() && socket.bind(loopback(port)).is_ok()
    })
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Linux uses the ports from 32,768 for outgoing connections. Such a connection could take a port
/// while its process restarts.
const PORTS: Range<u16> = 18_432..32_768;
/// More than the longest row, which `mandoline dev` needs.
const BLOCK_PORTS: u16 = 64;
/// A long bench gives its oldest blocks back, so that three of them fit on one machine.
const BLOCKS_MAX: usize = 64;
/// A start takes a second or two, and several times as long on a busy machine. After this time
/// something is wrong, and more waiting does not help.
pub const START_WITHIN: Duration = Duration::from_secs(120);
/// Timeout of a status call. A busy machine may stall for some seconds.
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// Interval of polling.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// Pause between two attempts of a change: short against an election, long against a call.
const RETRY_EVERY: Duration = Duration::from_millis(2);
/// How much of a log an error shows.
const LOG_LINES: usize = 12;
