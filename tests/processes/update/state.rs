//! Gates keep each acknowledged write while released programs are replaced by today's.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;

use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess};
use mandoline_tests::command::{command_of, run, text};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::paths::{program, released_program};
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

use super::writer::Writer;
use super::{assigners, bind_released_store, released_cluster, restart_node, stop};
use crate::alarms::raised;
use crate::hooked_agents::{AgentOptions, Server};
use crate::hooked_server::Hook;

/// A gate with a store or with `--carry`, and its server.
struct Gate {
    name: &'static str,
    store_url: Option<String>,
    agent: Process,
    server: Server,
}

impl Gate {
    async fn start(
        cluster: &Cluster,
        name: &'static str,
        store_url: Option<String>,
        program: &Path,
    ) -> Self {
        let admin = free_address();
        let assigners = assigners(cluster);
        let mode = if store_url.is_some() { "--store" } else { "--carry --idle-after 24h" };
        let options = AgentOptions {
            program,
            hook: Some(Hook::Handlers),
            flags: &format!("--job kv {mode} --admin {admin} --assigners {assigners}"),
            store_url: store_url.as_deref(),
            log_folder: cluster.dir(),
        };
        let (agent, server) = options.start(name).await;
        until_ready(admin);
        Self { name, store_url, agent, server }
    }

    /// Stops the gate, so that the other one gets all keys, and starts it with this program.
    async fn restart(&mut self, cluster: &Cluster, program: &Path) {
        self.make_a_key_busy();
        stop(&mut self.agent).await;
        assert!(self.server.memory.lock().unwrap().is_empty());
        *self = Self::start(cluster, self.name, self.store_url.clone(), program).await;
    }

    /// Replaces the server, by the command `reload` of this program.
    async fn reload(&mut self, cluster: &Cluster, program: &Path) {
        self.make_a_key_busy();
        let command = command_of(program, &["reload", &self.server.address.to_string()]);
        let mut reload = Process::spawn_logged(command, "reload", cluster.dir()).unwrap();
        let old_memory = Arc::clone(&self.server.memory);
        self.server.start_next(&mut self.agent).await;
        let ended = reload.wait_ended(TEST_TIMEOUT).await.unwrap();
        assert!(ended.success(), "{ended}: {}", reload.log_tail());
        assert!(old_memory.lock().unwrap().is_empty());
    }

    /// Starts a background job on one of the server's keys, so that its move has to wait.
    fn make_a_key_busy(&self) {
        until("the server to have a key", || {
            let mut memory = self.server.memory.lock().unwrap();
            memory.values_mut().next().map(|entry| entry.is_busy = true)
        });
    }
}

/// Appends to each key of this proxy. Each response must have the writes of all earlier rounds.
fn append_to_all(proxy: SocketAddr, round: usize) {
    for path in paths(proxy) {
        let response = ask(proxy, "POST", &path, "x").unwrap();
        assert_eq!((response.status, response.body), (200, "x".repeat(round)), "{path}");
    }
}

/// Returns the paths of the keys that the writer at this proxy uses.
fn paths(proxy: SocketAddr) -> impl Iterator<Item = String> {
    // The gates have to encode these keys for their calls.
    (0..KEYS_PER_WRITER).map(move |number| format!("/kv/%C3%A4+%20%26{}.{number}", proxy.port()))
}

/// Enough for both gates to have some.
const KEYS_PER_WRITER: usize = 30;

fn upgrade_store(cluster: &Cluster, url: &str) -> Output {
    let mut upgrade =
        command_of(program(), &["store", "upgrade", "--assigners", &assigners(cluster)]);
    upgrade.env("MANDOLINE_STORE", url).output().unwrap()
}

/// Starts two released gates, and updates them and the assigners under writes through proxies of
/// both versions. Returns the gates, and each proxy with the number of its rounds.
async fn update_under_writes(
    cluster: &mut Cluster,
    store_url: Option<String>,
) -> ([Gate; 2], Vec<(ProxyProcess, usize)>) {
    let old = &*released_program();
    let new = program();
    let mut a = Gate::start(cluster, "a", store_url.clone(), old).await;
    let mut b = Gate::start(cluster, "b", store_url.clone(), old).await;
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let mut proxies = Vec::new();
    for (name, program) in [("old-proxy", old), ("new-proxy", new)] {
        program.clone_into(&mut cluster.program);
        proxies.push(cluster.start_proxy(name, ProxyOptions::default()).await.unwrap());
    }
    let writers: Vec<Writer> = (proxies.iter().map(|proxy| proxy.address))
        .map(|proxy| Writer::start(move |round| append_to_all(proxy, round)))
        .collect();

    // A newer package restarts nothing, so its `reload` meets the old gate.
    a.reload(cluster, new).await;

    // The keys go to a new gate and back, first under old assigners and then under new ones.
    a.restart(cluster, new).await;
    b.restart(cluster, old).await;
    a.restart(cluster, new).await;
    if let Some(url) = &store_url {
        let refusal = text(&upgrade_store(cluster, url).stderr);
        assert!(refusal.contains("the leader runs 0.1.1"), "{refusal}");
    }
    restart_node(cluster, 0, new).await;
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    raised(&cluster.nodes[leader].client.to_string(), "versions_differ");
    restart_node(cluster, 1, new).await;
    restart_node(cluster, 2, new).await;
    b.restart(cluster, old).await;
    a.restart(cluster, new).await;
    until("status to show which gate is old", || {
        let status = text(&run(&["status", "--assigners", &assigners(cluster)]).stdout);
        let shows = |task, version| {
            status.lines().any(|line| line.starts_with(task) && line.ends_with(version))
        };
        (shows("a ", env!("CARGO_PKG_VERSION")) && shows("b ", "unknown")).then_some(())
    });
    if let Some(url) = &store_url {
        let refusal = text(&upgrade_store(cluster, url).stderr);
        assert!(refusal.contains("have not reported that they can use format 2"), "{refusal}");
    }
    b.restart(cluster, new).await;
    if let Some(url) = &store_url {
        until("the upgrade", || upgrade_store(cluster, url).status.success().then_some(()));
    }

    // After a return to the old package, the old `reload` meets the new gate.
    a.reload(cluster, old).await;
    ([a, b], proxies.into_iter().zip(writers.into_iter().map(Writer::finish)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn gates_with_carry_lose_no_write() {
    update_under_writes(&mut released_cluster("kv").await, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn gates_with_a_store_lose_no_write_and_have_saved_all() {
    let mut cluster = released_cluster("kv").await;
    let url = bind_released_store(&cluster, "kv");
    let (gates, proxies) = update_under_writes(&mut cluster, Some(url.clone())).await;

    // This kills the gates, so only the store can have the texts.
    drop(gates);
    let gate = Gate::start(&cluster, "c", Some(url), program()).await;
    for (proxy, rounds) in proxies {
        for path in paths(proxy.address) {
            let read = || ask(gate.server.address, "POST", &path, "").filter(|it| it.status == 200);
            assert_eq!(until("the key to be served", read).body, "x".repeat(rounds), "{path}");
        }
    }
}
