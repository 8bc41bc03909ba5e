//! gRPC through the proxy, with the real clients and servers of the control plane. Covers single
//! calls, long streams, and errors that consist only of trailers, in plain text and with TLS.

use std::net::SocketAddr;

use mandoline::Clerk;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{run, text};
use mandoline_tests::http::{metrics_page, until_ready};
use mandoline_tests::jobs::apply_job;
use mandoline_tests::paths::{program, tls_file};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;
use tokio::time::timeout;

/// Returns the sum of a family of the proxy's metrics.
fn number(admin: SocketAddr, begins: &str) -> u64 {
    let metrics = metrics_page(admin);
    let of_it = metrics.lines().filter(|line| line.starts_with(begins));
    of_it.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_goes_through_the_proxy_from_end_to_end() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let assigner = cluster.addresses()[0].to_string();
    let [clear, tls, admin] = free_addresses();
    let config = cluster.dir().join("proxy.yaml");
    let yaml = format!(
        "admin: {admin}
assigners: ['{assigner}']
listeners:
  - address: {clear}
  - address: {tls}
    tls: {{certificates: [{{chain: {}, key: {}}}]}}
routes:
  - {{name: control, path: /mandoline.v1.Admin/*, pool: control}}
  - {{name: watches, pool: control}}
pools:
  control: {{servers: ['{assigner}'], health: {{check: tcp}}}}
",
        tls_file("node.pem"),
        tls_file("node.key")
    );
    std::fs::write(&config, yaml).unwrap();
    let _proxy = Process::start(&["proxy", "--config", config.to_str().unwrap()]);
    until_ready(admin);
    let clear = clear.to_string();
    let tls = tls.to_string();

    // Sends single calls. One fails, and its status is the server's.
    apply_job(&clear, "name: kv\n");
    let by_tls = ["--assigners", &tls, "--tls-ca", &tls_file("authority.pem")];
    let status = run(&[&["status", "-o", "json"][..], &by_tls].concat());
    let status: Value = serde_json::from_slice(&status.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&status.stderr)));
    assert!(status["leader"].is_u64(), "{status}");
    let unknown = run(&["job", "get", "nope", "--assigners", &clear]);
    assert!(!unknown.status.success());
    let stderr = text(&unknown.stderr);
    assert!(stderr.contains("nope"), "{stderr}");
    assert!(number(admin, "mandoline_proxy_route_requests_total{route=\"control\"") >= 3);
    // The proxy used HTTP/2, with few connections.
    assert!(number(admin, "mandoline_proxy_connects_total") <= 4);

    // Opens long streams: a task's session, and a clerk's watch.
    let listen = free_address().to_string();
    let task = ["demo", "task", "--name", "a", "--listen", &listen, "--assigners", &clear];
    let _task = Process::start(&task);
    let clerk = Clerk::builder("kv").sources([&clear]).start().unwrap();
    timeout(TEST_TIMEOUT, clerk.ready()).await.expect("the clerk hears");
    let mut changes = clerk.changes();
    let has_task = changes.wait_for(|known| known.as_ref().is_some_and(|it| !it.tasks.is_empty()));
    drop(timeout(TEST_TIMEOUT, has_task).await.expect("the task is told of").unwrap());
    let open = || number(admin, "mandoline_proxy_route_requests_in_flight{route=\"watches\"");
    until("the streams to be open", || (open() >= 1).then_some(()));

    // When a client disconnects, the server notices, and no stream stays open.
    let before = open();
    drop((changes, clerk));
    until("the clerk's stream to end", || (open() < before).then_some(()));
}
