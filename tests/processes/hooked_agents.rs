//! Agents and gates of any build, for servers of `hooked_server` that run inside the test.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::routing::get;
use http::StatusCode;
use mandoline_tests::command::command_of;
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::hooked_server::{HOOK, Hook, Memory, routes};

/// How to start an agent.
pub(crate) struct AgentOptions<'a> {
    pub(crate) program: &'a Path,
    /// With a hook, the agent is a gate.
    pub(crate) hook: Option<Hook>,
    /// The job, the assigners, and any others.
    pub(crate) flags: &'a str,
    /// The value of `MANDOLINE_STORE`.
    pub(crate) store_url: Option<&'a str>,
    pub(crate) log_folder: &'a Path,
}

/// The server of an agent.
pub(crate) struct Server {
    /// The address for callers.
    pub(crate) address: SocketAddr,
    /// The memory of the newest server.
    pub(crate) memory: Memory,
    hook: Hook,
    is_healthy: Arc<AtomicBool>,
    /// One server for each start of the agent's command.
    serving: JoinSet<std::io::Result<()>>,
}

impl AgentOptions<'_> {
    /// Starts an agent whose command only says where its server should listen, and then waits. The
    /// server starts after the agent, as its child would.
    pub(crate) async fn start(&self, name: &str) -> (Process, Server) {
        let address = free_port().unwrap();
        let (role, listen) = match self.hook {
            Some(_) => {
                (format!("--gate {address} --key path:1 --hook {HOOK}"), "$HOST:$PORT".to_owned())
            }
            None => (format!("--for {address}"), address.to_string()),
        };
        let line = format!("agent --name {name} {role} --health /up --every 250ms {}", self.flags);
        let prefix = listen_prefix(address);
        // Only a gate takes its child along when it is killed, so the child watches its parent.
        let script = format!("echo {prefix}{listen} >&2; exec tail --pid=$PPID -f /dev/null");

        // `Process` removes our variables from its command, so `env` sets the one for the store.
        let mut command = command_of(Path::new("env"), &[]);
        command.args(self.store_url.map(|url| format!("MANDOLINE_STORE={url}")));
        command.arg(self.program).args(line.split_whitespace()).args(["--", "sh", "-c", &script]);
        let mut agent = Process::spawn_logged(command, name, self.log_folder).unwrap();

        let mut server = Server {
            address,
            memory: Memory::default(),
            hook: self.hook.unwrap_or(Hook::OnlyPost),
            is_healthy: Arc::new(AtomicBool::new(true)),
            serving: JoinSet::new(),
        };
        server.start_next(&mut agent).await;
        (agent, server)
    }
}

impl Server {
    /// Waits until the agent has started its command once more, and listens in that command's
    /// place, with an empty memory.
    pub(crate) async fn start_next(&mut self, agent: &mut Process) {
        let prefix = listen_prefix(self.address);
        let listen: SocketAddr = until("the agent's command", || {
            assert!(agent.exit_status().is_none(), "{}", agent.log_tail());
            let log = agent.stderr();
            let mut starts = log.lines().filter_map(|it| it.strip_prefix(&prefix)?.parse().ok());
            starts.nth(self.serving.len())
        });
        let listener = TcpListener::bind(listen).await.unwrap();

        let is_healthy = Arc::clone(&self.is_healthy);
        let check = async move || match is_healthy.load(Ordering::Relaxed) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        self.memory = Memory::default();
        let routes = routes(self.hook, Arc::clone(&self.memory)).route("/up", get(check));
        self.serving.spawn(axum::serve(listener, routes).into_future());
    }

    /// Sets the result of health checks. The server answers other requests either way.
    pub(crate) fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }
}

fn listen_prefix(address: SocketAddr) -> String {
    format!("the server for {address} listens at ")
}
