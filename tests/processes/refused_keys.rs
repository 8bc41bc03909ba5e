//! Tasks refuse a key by the newest assignment that the proxy knows. The proxy holds requests until
//! a task takes them, or says why none does.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_tests::cluster::{ProxyOptions, TaskProcess};
use mandoline_tests::command::run;
use mandoline_tests::http::{HttpResponse, ask};
use mandoline_tests::jobs::{cluster_with_job, cluster_with_task};
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;

const KEY: &str = "/kv/a";
const ALL: &str = "0000000000000000..ffffffffffffffff";

/// Sends a request through a proxy, and calls `meanwhile` once the proxy holds it.
fn ask_held(proxy: SocketAddr, admin: SocketAddr, meanwhile: impl FnOnce()) -> HttpResponse {
    let request = thread::spawn(move || ask(proxy, "PUT", KEY, "1"));
    until("the proxy to hold the request", || {
        let page = ask(admin, "GET", "/metrics", "")?.body;
        page.lines().any(|line| line == "mandoline_proxy_requests_held 1").then_some(())
    });
    meanwhile();
    request.join().unwrap().expect("the proxy answers")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exclusive_key_is_held_while_no_assigner_answers_and_then_the_cause_is_named() {
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        lease: Duration::from_secs(2),
        heartbeat: Duration::from_millis(500),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let (mut cluster, task) = cluster_with_task(&(&spec).into()).await;
    let patient = cluster.start_proxy("patient", ProxyOptions::default()).await.unwrap();
    let flags = vec!["--hold-wait".to_owned(), "1s".to_owned()];
    let hasty = ProxyOptions { flags, ..ProxyOptions::default() };
    let hasty = cluster.start_proxy("hasty", hasty).await.unwrap();
    let is_refused = || ask(task.address, "GET", KEY, "").filter(|response| response.status == 503);

    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.signal(Signal::STOP);
    until("the lease to end", is_refused);
    let response = ask_held(patient.address, patient.admin, || node.signal(Signal::CONT));
    assert!(response.status < 300, "{response:?}");

    cluster.kill_nodes();
    until("the lease to end again", is_refused);
    let response = ask(hasty.address, "GET", KEY, "").unwrap();
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.body.contains("no assigner answers"), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_affinity_key_is_served_also_if_the_proxy_learns_late_that_it_has_moved() {
    // Unlike `kv()`, this job has rounds, which carry out pins.
    let cluster = cluster_with_job(1, &(&JobSpec::new("kv".parse().unwrap())).into()).await;
    let assigner = cluster.addresses()[0].to_string();
    let pin = |to: &TaskProcess| {
        let pinned = run(&["assignment", "pin", "kv", ALL, &to.name, "--assigners", &assigner]);
        assert!(pinned.status.success(), "{pinned:?}");
        until("the task to serve the key", || {
            ask(to.address, "PUT", KEY, "1").filter(|response| response.status < 300)
        });
    };

    // The pin comes before the second task, so that its join does not move the key.
    let first = cluster.start_task("kv-0").unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    pin(&first);
    let second = cluster.start_task("kv-1").unwrap();
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();

    // The proxy gets assignments only from this distributor.
    let [between, listen, admin] = free_addresses();
    let address = between.to_string();
    let mut distributor = Process::start(&[
        "distributor",
        "--job",
        "kv",
        "--upstream",
        &assigner,
        "--listen",
        &address,
    ]);
    distributor.line("distributor: serving kv");
    let at = listen.to_string();
    let operators = admin.to_string();
    let proxy = ["proxy", "--assigners", &address, "--listen", &at, "--admin", &operators];
    let _proxy = Process::start(&proxy);
    until("the proxy to serve the key", || {
        ask(listen, "PUT", KEY, "1").filter(|response| response.status < 300)
    });

    distributor.signal(Signal::STOP);
    pin(&second);
    let response = ask_held(listen, admin, || distributor.signal(Signal::CONT));
    assert!(response.status < 300, "{response:?}");
}
