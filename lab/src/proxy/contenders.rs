//! The proxies that are compared, their configurations, and how to start them on their own core.

use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use clap::ValueEnum;
use mandoline_core::model::user_error::UserError;
use mandoline_tests::http::is_ready;
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::programs::{HAPROXY, NGINX};
use crate::proxy::cpu::{LOAD_CORE, PROXY_CORE, on_core};
use crate::proxy::load::{self, LoadKind};

/// A proxy that is compared, with its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum ProxyContender {
    Haproxy,
    HaproxyMap,
    Nginx,
    NginxLua,
    Bare,
    Script,
    Shield,
    Full,
    #[value(skip)]
    Other,
    HaproxyBrowser,
    Browser,
    HaproxyTls,
    Tls,
    HaproxyNew,
    New,
    #[value(name = "nginx-64k")]
    Nginx64k,
    #[value(name = "64k")]
    Ours64k,
    #[value(name = "nginx-10m")]
    Nginx10m,
    #[value(name = "10m")]
    Ours10m,
    NginxGzip,
    Gzip,
    NginxCache,
    Cache,
    #[value(name = "nginx-cache-64k")]
    NginxCache64k,
    #[value(name = "cache-64k")]
    Cache64k,
    HaproxyGrpc,
    NginxGrpc,
    Grpc,
}

/// The program, configuration and load of a contender.
struct ContenderProfile {
    name: &'static str,
    program: ProxyProgram,
    configuration: &'static str,
    load: LoadKind,
}

/// Names a file of `lab/proxy`.
macro_rules! configuration {
    ($file:literal) => {
        include_str!(concat!("../../proxy/", $file))
    };
}

impl ProxyContender {
    pub(crate) const ALL: [Self; 28] = [
        Self::Haproxy,
        Self::HaproxyMap,
        Self::Nginx,
        Self::NginxLua,
        Self::Bare,
        Self::Script,
        Self::Shield,
        Self::Full,
        Self::Other,
        Self::HaproxyBrowser,
        Self::Browser,
        Self::HaproxyTls,
        Self::Tls,
        Self::HaproxyNew,
        Self::New,
        Self::Nginx64k,
        Self::Ours64k,
        Self::Nginx10m,
        Self::Ours10m,
        Self::NginxGzip,
        Self::Gzip,
        Self::NginxCache,
        Self::Cache,
        Self::NginxCache64k,
        Self::Cache64k,
        Self::HaproxyGrpc,
        Self::NginxGrpc,
        Self::Grpc,
    ];

    #[rustfmt::skip]
    const fn profile(self) -> ContenderProfile {
        use LoadKind::{Browser, Cached, CachedMedium, Grpc, Large, Medium, New, Small, Text, Tls};
        use ProxyProgram::{Haproxy, Nginx, Ours};
        let (name, program, configuration, load) = match self {
            Self::Haproxy => ("haproxy", Haproxy, configuration!("haproxy.cfg"), Small),
            Self::HaproxyMap => ("haproxy-map", Haproxy, configuration!("haproxy-map.cfg"), Small),
            Self::Nginx => ("nginx", Nginx, configuration!("nginx.conf"), Small),
            Self::NginxLua => ("nginx-lua", Nginx, configuration!("nginx-lua.conf"), Small),
            Self::Bare => ("bare", Ours, configuration!("bare.yaml"), Small),
            Self::Script => ("script", Ours, configuration!("script.yaml"), Small),
            Self::Shield => ("shield", Ours, configuration!("shield.yaml"), Small),
            Self::Full => ("full", Ours, configuration!("full.yaml"), Small),
            Self::Other => ("other", Ours, configuration!("bare.yaml"), Small),
            Self::HaproxyBrowser => ("haproxy-browser", Haproxy, configuration!("haproxy-browser.cfg"), Browser),
            Self::Browser => ("browser", Ours, configuration!("browser.yaml"), Browser),
            Self::HaproxyTls => ("haproxy-tls", Haproxy, configuration!("haproxy-tls.cfg"), Tls),
            Self::Tls => ("tls", Ours, configuration!("tls.yaml"), Tls),
            Self::HaproxyNew => ("haproxy-new", Haproxy, configuration!("haproxy-map.cfg"), New),
            Self::New => ("new", Ours, configuration!("bare.yaml"), New),
            Self::Nginx64k => ("nginx-64k", Nginx, configuration!("nginx.conf"), Medium),
            Self::Ours64k => ("64k", Ours, configuration!("bare.yaml"), Medium),
            Self::Nginx10m => ("nginx-10m", Nginx, configuration!("nginx.conf"), Large),
            Self::Ours10m => ("10m", Ours, configuration!("bare.yaml"), Large),
            Self::NginxGzip => ("nginx-gzip", Nginx, configuration!("nginx-gzip.conf"), Text),
            Self::Gzip => ("gzip", Ours, configuration!("gzip.yaml"), Text),
            Self::NginxCache => ("nginx-cache", Nginx, configuration!("nginx-cache.conf"), Cached),
            Self::Cache => ("cache", Ours, configuration!("cache.yaml"), Cached),
            Self::NginxCache64k => ("nginx-cache-64k", Nginx, configuration!("nginx-cache.conf"), CachedMedium),
            Self::Cache64k => ("cache-64k", Ours, configuration!("cache.yaml"), CachedMedium),
            Self::HaproxyGrpc => ("haproxy-grpc", Haproxy, configuration!("haproxy-grpc.cfg"), Grpc),
            Self::NginxGrpc => ("nginx-grpc", Nginx, configuration!("nginx-grpc.conf"), Grpc),
            Self::Grpc => ("grpc", Ours, configuration!("bare.yaml"), Grpc),
        };
        ContenderProfile { name, program, configuration, load }
    }

    const fn program(self) -> ProxyProgram {
        self.profile().program
    }

    /// Returns how it is loaded.
    pub(crate) const fn load(self) -> LoadKind {
        self.profile().load
    }
}

impl fmt::Display for ProxyContender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.profile().name)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProxyProgram {
    Haproxy,
    Nginx,
    Ours,
}

/// Checks that the necessary programs are installed, and names the missing packages.
pub(crate) fn check(contenders: &[ProxyContender]) -> Result<(), UserError> {
    let has = |kind| contenders.iter().any(|one| one.program() == kind);
    let lua = contenders.contains(&ProxyContender::NginxLua);
    let needs = [
        (has(ProxyProgram::Nginx), NGINX, "nginx-light"),
        (lua, LUA_MODULE, "libnginx-mod-http-lua"),
        (lua, "/usr/share/lua/5.1/resty/core.lua", "lua-resty-core"),
        (has(ProxyProgram::Haproxy), HAPROXY, "haproxy"),
        (true, "/usr/bin/wrk", "wrk"),
        (true, "/usr/bin/h2load", "nghttp2-client"),
        (true, "/usr/bin/taskset", "util-linux"),
    ];
    let missing = needs.iter().filter(|(needed, file, _)| *needed && !Path::new(file).exists());
    let packages: Vec<&str> = missing.map(|(_, _, package)| *package).collect();
    if !packages.is_empty() {
        return Err(UserError::new("the benchmark needs more programs")
            .because(format!("not installed: {}", packages.join(", ")))
            .try_this(format!("apt-get install --no-install-recommends {}", packages.join(" "))));
    }
    if !Path::new("/proc/self/schedstat").exists() {
        return Err(UserError::new("the benchmark cannot read the CPU time of a process")
            .because("there is no /proc/self/schedstat")
            .try_this("run it on Linux, with a kernel that has schedstat"));
    }
    match std::thread::available_parallelism() {
        Ok(cores) if cores.get() > usize::from(LOAD_CORE) => Ok(()),
        _ => Err(UserError::new("the benchmark needs two cores")
            .because("on one core, the proxies and the load would slow each other down")),
    }
}

/// The paths and addresses that a contender needs to start.
pub(crate) struct ContenderSetup {
    pub(crate) dir: PathBuf,
    pub(crate) ports: [SocketAddr; 4],
    pub(crate) assigner: SocketAddr,
    pub(crate) program: PathBuf,
    pub(crate) other: Option<PathBuf>,
}

/// A running contender.
pub(crate) struct RunningContender {
    pub(crate) contender: ProxyContender,
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
}

impl ContenderSetup {
    /// Writes the files that several contenders read.
    pub(crate) fn write(&self) -> anyhow::Result<()> {
        load::write(&self.dir)?;
        let lines = (0..1_000).map(|n| format!("{n} m{}\n", n * 7_919 % 4));
        fs::write(self.dir.join("slices.map"), lines.collect::<String>())?;
        fs::write(self.dir.join("key.lua"), configuration!("key.lua"))?;
        // Each second network of 256 addresses from 128.0.0.0 on.
        let networks = (0..NETWORKS).map(|n| {
            let [a, b, c, _] = (0x8000_0000_u32 + n * 0x200).to_be_bytes();
            format!("{a}.{b}.{c}.0/24\n")
        });
        fs::write(self.dir.join("networks.txt"), networks.collect::<String>())?;
        Ok(())
    }

    /// Starts a contender, and waits until it accepts requests.
    pub(crate) async fn start(
        &self,
        contender: ProxyContender,
    ) -> anyhow::Result<RunningContender> {
        let address = free_port()?;
        let admin = free_port()?;
        let dir = self.dir.display().to_string();
        let mut text = contender
            .profile()
            .configuration
            .replace("@listen@", &address.to_string())
            .replace("@admin@", &admin.to_string())
            .replace("@assigner@", &self.assigner.to_string())
            .replace("@dir@", &dir);
        for (n, port) in self.ports.iter().enumerate() {
            text = text.replace(&format!("@port{n}@"), &port.port().to_string());
        }
        let file = self.dir.join(format!("{contender}.conf"));
        fs::write(&file, text)?;
        let file = file.display().to_string();

        let command = match contender.program() {
            ProxyProgram::Haproxy => on_core(PROXY_CORE, Path::new(HAPROXY), ["-db", "-f", &file]),
            ProxyProgram::Nginx => {
                let args = ["-e", "stderr", "-p", &dir, "-c", &file];
                on_core(PROXY_CORE, Path::new(NGINX), args)
            }
            ProxyProgram::Ours => {
                let program = match &self.other {
                    Some(other) if contender == ProxyContender::Other => other,
                    _ => &self.program,
                };
                on_core(PROXY_CORE, program, ["proxy", "--config", &file])
            }
        };
        let mut process = Process::spawn_logged(command, &contender.to_string(), &self.dir)?;

        let end = Instant::now() + START_WITHIN;
        loop {
            let is_serving = match contender.program() {
                ProxyProgram::Ours => is_ready(admin).await,
                ProxyProgram::Haproxy | ProxyProgram::Nginx => {
                    TcpStream::connect(address).await.is_ok()
                }
            };
            if is_serving {
                return Ok(RunningContender { contender, address, process });
            }
            if process.exit_status().is_some() || Instant::now() >= end {
                bail!("{contender} does not serve at {address}:\n{}", process.log_tail());
            }
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// The length of the list of networks.
const NETWORKS: u32 = 1_000_000;
const LUA_MODULE: &str = "/usr/lib/nginx/modules/ngx_http_lua_module.so";
/// A start takes a moment. After this time something is wrong.
const START_WITHIN: Duration = Duration::from_secs(30);
