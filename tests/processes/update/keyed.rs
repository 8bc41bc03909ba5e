//! A `Keyed<T>` keeps each acknowledged write while its released program is replaced by today's.

use std::net::SocketAddr;
use std::path::Path;

use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess};
use mandoline_tests::command::command_of;
use mandoline_tests::http::ask;
use mandoline_tests::paths::{program, released_program};
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

use super::writer::Writer;
use super::{assigners, bind_released_store, released_cluster, restart_node, stop};

/// An example that both versions have.
struct Service {
    example: &'static str,
    job: &'static str,
    /// The value of `MANDOLINE_STORE`.
    store: String,
    /// A path that only reads.
    probe: &'static str,
}

impl Service {
    async fn start_proxy(&self, cluster: &Cluster, key: &str) -> ProxyProcess {
        let flags = ["--job", self.job, "--key", key].map(String::from).to_vec();
        let options = ProxyOptions { flags, ..ProxyOptions::default() };
        cluster.start_proxy("proxy", options).await.unwrap()
    }

    /// Starts the example that was built with this binary, and waits until it responds.
    fn start(&self, cluster: &Cluster, name: &str, binary: &Path) -> Process {
        let address = free_address();
        let mut command = command_of(&binary.with_file_name("examples").join(self.example), &[]);
        command.env("MANDOLINE_ASSIGNERS", assigners(cluster)).env("MANDOLINE_STORE", &self.store);
        command.env("MANDOLINE_LISTEN", address.to_string()).env("MANDOLINE_NAME", name);
        let task = Process::spawn_logged(command, name, cluster.dir()).unwrap();
        until("the task to respond", || {
            ask(address, "GET", self.probe, "").filter(|response| response.status == 200)
        });
        task
    }

    /// Stops the tasks with these indexes in turn, and starts each with the example of its binary.
    async fn restart(&self, cluster: &Cluster, tasks: &mut [Process], turns: [(usize, &Path); 3]) {
        for (index, binary) in turns {
            stop(&mut tasks[index]).await;
            tasks[index] = self.start(cluster, NAMES[index], binary);
            // A task responds before it has registered, because it can forward requests.
            cluster.served(self.job, tasks.len(), TEST_TIMEOUT).await.unwrap();
        }
    }

    /// Starts two released tasks, and replaces them and the assigners while `write` runs. Returns
    /// the tasks and the number of rounds.
    async fn update_under_writes(
        &self,
        cluster: &mut Cluster,
        write: impl Fn(usize) + Send + 'static,
    ) -> ([Process; 2], usize) {
        let old = &*released_program();
        let new = program();
        let mut tasks = NAMES.map(|name| self.start(cluster, name, old));
        cluster.served(self.job, 2, TEST_TIMEOUT).await.unwrap();
        let writer = Writer::start(write);

        // The values go to a new task and back, first under old assigners and then under new ones.
        self.restart(cluster, &mut tasks, [(0, new), (1, old), (0, new)]).await;
        for node in 0..3 {
            restart_node(cluster, node, new).await;
        }
        self.restart(cluster, &mut tasks, [(1, old), (0, new), (1, new)]).await;
        (tasks, writer.finish())
    }
}

const NAMES: [&str; 2] = ["a", "b"];

/// Enough for both tasks to have some.
const KEYS: usize = 30;

/// Sends a request that must succeed, and returns the line of its response.
fn call(proxy: SocketAddr, method: &str, path: &str, body: &str) -> String {
    let response = ask(proxy, method, path, body).unwrap();
    assert_eq!(response.status, 200, "{method} {path}: {response:?}");
    response.body.trim_end().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released examples"]
async fn a_map_in_memory_loses_no_write() {
    let mut cluster = released_cluster("carts").await;
    let store = "memory".to_owned();
    let carts = Service { example: "backhaul", job: "carts", store, probe: "/carts/ann" };
    let proxy = carts.start_proxy(&cluster, "path:1").await;

    let address = proxy.address;
    let add_to_all = move |round| {
        for path in (0..KEYS).map(|user| format!("/carts/{user}")) {
            call(address, "POST", &path, "x");
            assert_eq!(call(address, "GET", &path, ""), vec!["x"; round].join(", "), "{path}");
        }
    };
    carts.update_under_writes(&mut cluster, add_to_all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released examples"]
async fn a_map_with_a_store_loses_no_write_and_has_saved_all() {
    let mut cluster = released_cluster("counters").await;
    let store = bind_released_store(&cluster, "counters");
    let counters = Service { example: "stored_counter", job: "counters", store, probe: "/ann" };
    let proxy = counters.start_proxy(&cluster, "path:0").await;

    let address = proxy.address;
    let expect_all = move |method, count: usize| {
        for path in (0..KEYS).map(|name| format!("/{name}")) {
            assert_eq!(call(address, method, &path, ""), count.to_string(), "{path}");
        }
    };
    let count_all = move |round| expect_all("POST", round);
    let (tasks, rounds) = counters.update_under_writes(&mut cluster, count_all).await;

    // This kills the tasks, so only the store can have the counts.
    drop(tasks);
    let _tasks = NAMES.map(|name| counters.start(&cluster, name, program()));
    expect_all("GET", rounds);
}
