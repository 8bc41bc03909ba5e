//! Agents and gates of any version, for servers that run inside the test. The server behind a gate
//! is the released one.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::routing::get;
use http::StatusCode;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_lab::bench::processes::{Process, free_port};
use mandoline_tests::command::json;
use mandoline_tests::http::ask;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::server_a80eeecd::{HOOK, Unloads, routes};

/// The server of an agent.
pub(super) struct Server {
    /// The address for callers.
    address: SocketAddr,
    is_healthy: Arc<AtomicBool>,
    unloads: Unloads,
    _serving: JoinSet<std::io::Result<()>>,
}

/// How to start an agent.
pub(super) struct AgentOptions<'a> {
    pub(super) program: &'a Path,
    pub(super) is_gate: bool,
    /// The job, the assigners, and any others.
    pub(super) flags: &'a str,
    pub(super) log_folder: &'a Path,
}

impl AgentOptions<'_> {
    /// Starts an agent. The server starts after it, as its child would.
    pub(super) async fn start(&self, name: &str) -> (Process, Server) {
        let (mut agent, address) = self.spawn(name, HOOK);
        let unloads = Unloads::default();
        let routes = match self.is_gate {
            true => routes(unloads.clone()),
            false => Router::new().fallback(async || ""),
        };

        let is_healthy = Arc::new(AtomicBool::new(true));
        let health = Arc::clone(&is_healthy);
        let check = async move || match health.load(Ordering::Relaxed) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        let listener = bind_server(&mut agent, address, 0).await;
        let mut serving = JoinSet::new();
        serving.spawn(axum::serve(listener, routes.route("/up", get(check))).into_future());
        (agent, Server { address, is_healthy, unloads, _serving: serving })
    }

    /// Starts an agent whose command only says where its server should listen, and then waits.
    /// Returns the address for callers, too.
    pub(super) fn spawn(&self, name: &str, hook: &str) -> (Process, SocketAddr) {
        let address = free_port().unwrap();
        let (role, listen) = if self.is_gate {
            (format!("--gate {address} --key path:1 --hook {hook}"), "$HOST:$PORT".to_owned())
        } else {
            (format!("--for {address}"), address.to_string())
        };
        let line = format!("agent --name {name} {role} --health /up --every 250ms {}", self.flags);
        let prefix = listen_prefix(address);
        // Only a gate takes its child along when it is killed, so the child watches its parent.
        let script = format!("echo {prefix}{listen} >&2; exec tail --pid=$PPID -f /dev/null");
        let words = line.split_whitespace().chain(["--", "sh", "-c", &script]);
        let args: Vec<String> = words.map(str::to_owned).collect();
        (Process::start(self.program, name, &args, self.log_folder).unwrap(), address)
    }
}

/// Waits until the agent for `address` has started its command after so many reloads, and listens
/// in that command's place.
pub(super) async fn bind_server(
    agent: &mut Process,
    address: SocketAddr,
    reloads: usize,
) -> TcpListener {
    let prefix = listen_prefix(address);
    let listen: SocketAddr = until("the agent's command", || {
        assert!(agent.ended().is_none(), "{}", agent.log_tail());
        agent.log().lines().filter_map(|line| line.strip_prefix(&prefix)?.parse().ok()).nth(reloads)
    });
    TcpListener::bind(listen).await.unwrap()
}

fn listen_prefix(address: SocketAddr) -> String {
    format!("the server for {address} listens at ")
}

impl Server {
    /// Sets the result of health checks. The server answers other requests either way.
    pub(super) fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    /// Waits until the gate passes on a request for the key `notes`, and returns its headers.
    pub(super) fn gate_headers(&self) -> Value {
        let response = until("the key to be served", || {
            ask(self.address, "GET", "/rooms/notes", "").filter(|response| response.status == 200)
        });
        serde_json::from_str(&response.body).unwrap()
    }

    fn until_unloaded(&self, call: &str) {
        until(call, || self.unloads.borrow().iter().any(|seen| seen == call).then_some(()));
    }
}

/// Asserts that a server with the `later` headers has taken the key from one with the `earlier`.
pub(super) fn assert_new_owner(earlier: &Value, later: &Value) {
    let tokens = [earlier, later].map(|it| it["mandoline-fencing-token"].as_str().unwrap());
    assert!(tokens[0] < tokens[1], "{tokens:?}");
    assert_ne!(earlier["mandoline-since"], later["mandoline-since"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_server_gets_its_headers_and_each_reason_of_the_hook() {
    let spec =
        JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new("rooms".parse().unwrap()) };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let assigner = cluster.nodes[0].client.to_string();
    let start = async |name, more| {
        let flags = &format!("--job rooms --assigners {assigner} {more}");
        let log_folder = cluster.dir();
        AgentOptions { program: program(), is_gate: true, flags, log_folder }.start(name).await
    };
    let (_agent_a, a) = start("a", "").await;
    let (agent_b, b) = start("b", "").await;
    let (_agent_c, c) = start("c", "--idle-after 200ms").await;
    cluster.served("rooms", 3, TEST_TIMEOUT).await.unwrap();
    let move_to = |name, server: &Server| {
        let pin = ["assignment", "pin", "rooms", "key:notes", name, "--json"];
        json(&[&pin[..], &["--assigners", &assigner]].concat());
        server.gate_headers()
    };

    let first = move_to("a", &a);
    let second = move_to("b", &b);
    assert_new_owner(&first, &second);
    a.until_unloaded("moved notes");

    agent_b.signal(Signal::STOP).unwrap();
    assert_new_owner(&second, &move_to("c", &c));
    agent_b.signal(Signal::CONT).unwrap();
    b.until_unloaded("lost notes");
    c.until_unloaded("idle notes");
}
