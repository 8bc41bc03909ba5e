//! The released server with `--carry` keeps its memory behind today's gates, and while released
//! gates are replaced by today's.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc::{self, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

use axum::routing::get;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_lab::bench::processes::{Cluster, Process, ProxyOptions};
use mandoline_tests::command::{command_of, json};
use mandoline_tests::http::{ask, metrics_page, until_ready};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::{program, released_program};
use mandoline_tests::ports::free_address;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use tokio::task::JoinSet;

use super::agents::{AgentOptions, bind_server};
use super::read_released;
use super::server_8b30d465::{HOOK, SharedMemory, routes};
use super::update::{assigners, restart_node};
use crate::alarms::raised;

/// A gate with `--carry`, and its servers.
struct Gate {
    name: &'static str,
    agent: Process,
    address: SocketAddr,
    admin: SocketAddr,
    /// The memory of the newest server.
    memory: SharedMemory,
    /// One server for each start of the gate's command.
    servers: JoinSet<std::io::Result<()>>,
}

impl Gate {
    async fn start(cluster: &Cluster, name: &'static str, program: &Path) -> Self {
        let admin = free_address();
        let assigners = assigners(cluster);
        let flags =
            &format!("--job kv --carry --idle-after 24h --admin {admin} --assigners {assigners}");
        let options = AgentOptions { program, is_gate: true, flags, log_folder: cluster.dir() };
        let (agent, address) = options.spawn(name, HOOK);
        let memory = SharedMemory::default();
        let mut gate = Self { name, agent, address, admin, memory, servers: JoinSet::new() };
        gate.start_server().await;
        until_ready(admin);
        gate
    }

    /// Stops the gate, so that the other one gets all keys, and starts it with this program.
    async fn restart(&mut self, cluster: &Cluster, program: &Path) {
        self.agent.terminate().unwrap();
        let ended = self.agent.wait_ended(TEST_TIMEOUT).await.unwrap();
        assert!(ended.success(), "{ended}: {}", self.agent.log_tail());
        *self = Self::start(cluster, self.name, program).await;
    }

    /// Replaces the server, by the command `reload` of this program.
    async fn reload(&mut self, cluster: &Cluster, program: &Path) {
        let command = command_of(program, &["reload", &self.address.to_string()]);
        let mut reload = Process::spawn(command, "reload", cluster.dir()).unwrap();
        let old_memory = std::mem::take(&mut self.memory);
        self.start_server().await;
        let ended = reload.wait_ended(TEST_TIMEOUT).await.unwrap();
        assert!(ended.success(), "{ended}: {}", reload.log_tail());
        assert!(old_memory.borrow().texts.is_empty());
    }

    async fn start_server(&mut self) {
        let listener = bind_server(&mut self.agent, self.address, self.servers.len()).await;
        let routes = routes(self.memory.clone()).route("/up", get(async || ""));
        self.servers.spawn(axum::serve(listener, routes).into_future());
    }
}

/// A client that appends to its keys in turn. Each response must have all earlier writes.
struct Writer {
    /// The writer stops when this is dropped, so it also ends with a test that fails.
    running: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Writer {
    /// Returns when each key has been written once.
    fn start(proxy: SocketAddr) -> Self {
        let mut expected = String::new();
        let mut write_all = move || {
            expected.push('x');
            for number in 0..KEYS_PER_WRITER {
                // The gates have to encode this key for their calls.
                let key = format!("%C3%A4+%20%26{}.{number}", proxy.port());
                assert_eq!(append(proxy, &key, "x"), expected, "{key}");
            }
        };
        write_all();
        let (running, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                write_all();
            }
            write_all();
        });
        Self { running, thread }
    }

    /// Checks each key once more.
    fn finish(self) {
        drop(self.running);
        self.thread.join().expect("no write failed or was lost");
    }
}

/// Appends to a key's text, and returns the whole text.
fn append(proxy: SocketAddr, key: &str, text: &str) -> String {
    let response = ask(proxy, "POST", &format!("/kv/{key}"), text).unwrap();
    assert_eq!(response.status, 200, "{key}: {response:?}");
    response.body
}

fn exclusive_job() -> JobSpec {
    JobSpec {
        consistency: Consistency::Exclusive,
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(2),
        ..JobSpec::new("kv".parse().unwrap())
    }
}

/// Enough for both gates to have some.
const KEYS_PER_WRITER: usize = 30;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_server_keeps_its_memory_in_a_reload_and_in_a_drain_with_busy_keys() {
    let cluster = cluster_with_job(1, &(&exclusive_job()).into()).await;
    let mut a = Gate::start(&cluster, "a", program()).await;
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let options = ProxyOptions { flags: vec!["--new-key".to_owned()], ..ProxyOptions::default() };
    let proxy = cluster.start_proxy("proxy", options).await.unwrap();
    let created = ask(proxy.address, "POST", "/kv", "").unwrap();
    assert_eq!(created.status, 200, "{created:?}");
    let keys = ["ann", "bob", &created.body];
    for key in keys {
        assert_eq!(append(proxy.address, key, "1"), "1");
    }
    assert_eq!(ask(a.address, "GET", &format!("{HOOK}?key=ann"), "").unwrap().status, 404);

    a.reload(&cluster, program()).await;
    a.memory.send_modify(|memory| {
        memory.busy_for_get.insert("ann".to_owned());
        memory.busy_for_post.insert("bob".to_owned());
    });
    let _b = Gate::start(&cluster, "b", program()).await;
    let assigners = assigners(&cluster);
    json(&["task", "drain", "a", "--json", "--assigners", &assigners]);
    until("the drain to wait for both keys", || {
        let tasks = json(&["task", "list", "--json", "--assigners", &assigners]);
        tasks.to_string().contains("2 busy keys").then_some(())
    });

    a.memory.send_modify(|memory| {
        memory.busy_for_get.clear();
        memory.busy_for_post.clear();
    });
    until("all keys to leave", || a.memory.borrow().texts.is_empty().then_some(()));
    for key in keys {
        assert_eq!(append(proxy.address, key, "2"), "12");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gate_has_its_released_probes_and_metrics() {
    let cluster = cluster_with_job(1, &(&exclusive_job()).into()).await;
    let gate = Gate::start(&cluster, "a", program()).await;
    for path in ["/livez", "/readyz"] {
        // The released chart runs this command in the gate's image.
        let mut probe = command_of(program(), &["--version", "probe", path]);
        let output = probe.env("MANDOLINE_AGENT_ADMIN", gate.admin.to_string()).output().unwrap();
        assert!(output.status.success(), "{path}: {output:?}");
    }
    let page = metrics_page(gate.admin);
    let released = read_released("8b30d465/agent-metrics.txt");
    for metric in released.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = metric.split(' ').collect();
        let [name, kind, labels @ ..] = &words[..] else { panic!("{metric} has no kind") };
        assert!(page.contains(&format!("# TYPE {name} {kind}\n")), "{metric}: {page}");
        let sample = page.lines().find(|line| line.starts_with(name)).unwrap();
        assert!(labels.iter().all(|label| sample.contains(&format!("{label}=\""))), "{sample}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the program of 8b30d465"]
async fn every_acknowledged_write_outlasts_an_update_from_8b30d465() {
    let old = &*released_program("8b30d465");
    let new = program();
    let mut cluster = Cluster::start(old, 3).await.unwrap();
    cluster.apply(&(&exclusive_job()).into(), TEST_TIMEOUT).await.unwrap();
    let mut a = Gate::start(&cluster, "a", old).await;
    let mut b = Gate::start(&cluster, "b", old).await;
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let mut proxies = Vec::new();
    for (name, program) in [("old-proxy", old), ("new-proxy", new)] {
        program.clone_into(&mut cluster.program);
        proxies.push(cluster.start_proxy(name, ProxyOptions::default()).await.unwrap());
    }
    let writers: Vec<Writer> = proxies.iter().map(|proxy| Writer::start(proxy.address)).collect();

    // A newer package restarts nothing, so its `reload` meets the old gate.
    a.reload(&cluster, new).await;

    // The memory goes to a new gate and back, first under old assigners and then under new ones.
    a.restart(&cluster, new).await;
    b.restart(&cluster, old).await;
    a.restart(&cluster, new).await;
    restart_node(&mut cluster, 0, new).await;
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    raised(&cluster.nodes[leader].client.to_string(), "versions_differ");
    restart_node(&mut cluster, 1, new).await;
    restart_node(&mut cluster, 2, new).await;
    b.restart(&cluster, old).await;
    a.restart(&cluster, new).await;
    b.restart(&cluster, new).await;

    // After a return to the old package, the old `reload` meets the new gate.
    a.reload(&cluster, old).await;
    writers.into_iter().for_each(Writer::finish);
}
