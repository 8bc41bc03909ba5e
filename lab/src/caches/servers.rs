//! The processes of `mandoline-lab caches`: nginx as a cache, and the balancers in front of it.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::bail;
use mandoline_core::model::spec::{JobSpec, Ratio, Spill};
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, START_WITHIN};
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;
use tempfile::TempDir;

use crate::programs::{HAPROXY, NGINX};

/// A running nginx or HAProxy, with its files.
pub(super) struct Server {
    address: SocketAddr,
    _process: Process,
    _dir: TempDir,
}

impl Server {
    /// Starts a cache that serves this many requests a second.
    pub(super) async fn cache(number: usize, capacity: f64) -> anyhow::Result<Self> {
        let http = include_str!("../../caches/cache.conf")
            .replace("@name@", &format!("cache-{number}"))
            .replace("@capacity@", &format!("{:.0}", capacity * 60.0))
            .replace("@queue@", &QUEUE.to_string());
        Self::nginx(&http).await
    }

    async fn ring(caches: &[Self]) -> anyhow::Result<Self> {
        let servers: Vec<_> = caches.iter().map(|it| format!("server {};", it.address)).collect();
        let http = include_str!("../../caches/ring.conf");
        Self::nginx(&http.replace("@servers@", &servers.join(" "))).await
    }

    async fn bounded_ring(caches: &[Self]) -> anyhow::Result<Self> {
        let line =
            |(number, cache): (usize, &Self)| format!("  server s{number} {}", cache.address);
        let servers: Vec<_> = caches.iter().enumerate().map(line).collect();
        let configuration = include_str!("../../caches/haproxy.cfg");
        Self::start(HAPROXY, "-f", &configuration.replace("@servers@", &servers.join("\n"))).await
    }

    async fn nginx(http: &str) -> anyhow::Result<Self> {
        let frame = include_str!("../../caches/nginx.conf");
        Self::start(NGINX, "-c", &frame.replace("@http@", http)).await
    }

    /// Starts a program that takes its configuration after `flag`, and waits until it listens.
    async fn start(program: &str, flag: &str, configuration: &str) -> anyhow::Result<Self> {
        // A cache has a file for each page. On a disk, each stall would make requests fail.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
        let address = free_port()?;
        let configuration = configuration
            .replace("@dir@", &dir.path().to_string_lossy())
            .replace("@listen@", &address.to_string());
        let file = dir.path().join("configuration");
        fs::write(&file, configuration)?;
        let mut command = Command::new(program);
        command.arg(flag).arg(file);
        let mut process = Process::spawn_logged(command, "server", dir.path())?;
        if !process.wait_listening(address, START_WITHIN).await {
            bail!("{program} does not listen at {address}:\n{}", process.log_tail());
        }
        Ok(Self { address, _process: process, _dir: dir })
    }
}

/// A way to spread keys over the caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BalancerKind {
    Mandoline,
    MandolineSpill,
    Nginx,
    Haproxy,
}

impl BalancerKind {
    pub(super) const ALL: [Self; 4] =
        [Self::Mandoline, Self::MandolineSpill, Self::Nginx, Self::Haproxy];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Mandoline => "mandoline",
            Self::MandolineSpill => "mandoline+spill",
            Self::Nginx => "nginx",
            Self::Haproxy => "haproxy",
        }
    }
}

/// A running balancer.
pub(super) enum Balancer {
    Mandoline(Box<Sharder>),
    Nginx(Server),
    Haproxy(Server),
}

impl Balancer {
    pub(super) async fn start(
        kind: BalancerKind,
        program: &Path,
        caches: &[Server],
    ) -> anyhow::Result<Self> {
        let sharder = async |spill| Sharder::start(program, spill, caches).await.map(Box::new);
        Ok(match kind {
            BalancerKind::Mandoline => Self::Mandoline(sharder(None).await?),
            BalancerKind::MandolineSpill => Self::Mandoline(sharder(Some(SPILL)).await?),
            BalancerKind::Nginx => Self::Nginx(Server::ring(caches).await?),
            BalancerKind::Haproxy => Self::Haproxy(Server::bounded_ring(caches).await?),
        })
    }

    /// Changes the list of caches. A ring has no state, so a new process does what a reload would.
    pub(super) async fn set_caches(&mut self, caches: &[Server]) -> anyhow::Result<()> {
        match self {
            Self::Mandoline(sharder) => write_server_list(sharder.cluster.dir(), caches)?,
            Self::Nginx(server) => *server = Server::ring(caches).await?,
            Self::Haproxy(server) => *server = Server::bounded_ring(caches).await?,
        }
        Ok(())
    }

    pub(super) fn address(&self) -> SocketAddr {
        match self {
            Self::Mandoline(sharder) => sharder.proxy.address,
            Self::Nginx(server) | Self::Haproxy(server) => server.address,
        }
    }
}

/// An assigner, an agent and a proxy, with default settings.
pub(super) struct Sharder {
    proxy: ProxyProcess,
    _agent: Process,
    cluster: Cluster,
}

impl Sharder {
    async fn start(
        program: &Path,
        spill: Option<Spill>,
        caches: &[Server],
    ) -> anyhow::Result<Self> {
        let cluster = Cluster::start(program, 1).await?;
        cluster
            .apply(&(&JobSpec { spill, ..JobSpec::new("kv".parse()?) }).into(), START_WITHIN)
            .await?;
        write_server_list(cluster.dir(), caches)?;
        let mut command = Command::new(program);
        command.args(["agent", "--job", "kv", "--assigners", cluster.addresses()[0].as_str()]);
        command.arg("--file").arg(cluster.dir().join(LIST));
        let agent = Process::spawn_logged(command, "agent", cluster.dir())?;
        cluster.served("kv", caches.len(), START_WITHIN).await?;
        let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await?;
        Ok(Self { proxy, _agent: agent, cluster })
    }
}

/// Writes the agent's list of servers.
fn write_server_list(dir: &Path, caches: &[Server]) -> std::io::Result<()> {
    let line = |(number, cache): (usize, &Server)| format!("cache-{number}={}\n", cache.address);
    fs::write(dir.join(LIST), caches.iter().enumerate().map(line).collect::<String>())
}

const LIST: &str = "caches";
/// The requests that may wait at a cache: half a second of work, at the default capacity.
const QUEUE: u32 = 25;
/// The same cap as HAProxy's, whose manual recommends 125 to 200.
const SPILL: Spill = Spill { cap: Ratio::percent(125) };
