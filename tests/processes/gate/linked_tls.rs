//! A linked task with `tls://` is as closed as a gate. Only Linux has the second loopback address
//! that such a task needs here.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;

use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_tests::command::{run, text};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::paths::tls_file;
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::gate::REGISTERED;
use crate::gate::carry::add;
use crate::gate::keyed_server::{BACKHAUL, KeyedServer};
use crate::gate::scene::Task;
use crate::guarded_cluster::{
    ACCESS, GuardedCluster, ask_with_header, assert_refuses_strangers, connect_by_tls,
    until_served, words,
};

const EXCLUSIVE: &str = "{name: rooms, consistency: exclusive}";

/// Starts a task whose program listens at its `address`. With TLS, callers use [`outer`] of that.
fn start(
    cluster: &GuardedCluster,
    name: &'static str,
    has_tls: bool,
    more: &[(&str, &str)],
) -> Task<KeyedServer> {
    let address = free_address();
    let listen = if has_tls { format!("tls://{}", outer(address)) } else { address.to_string() };
    let revoked = tls_file("callers.crl");
    let own = [
        ("MANDOLINE_LISTEN", listen.as_str()),
        ("MANDOLINE_TLS_NAME", "localhost"),
        ("MANDOLINE_TLS_CRL", &revoked),
        (BACKHAUL, "1"),
    ];
    let mut variables = cluster.variables();
    variables.extend(own.iter().chain(more).map(|&(name, value)| (name.into(), value.into())));
    let mut task = Task { address, ..KeyedServer::spawn(name, &variables) };
    task.agent.event(REGISTERED, &[]);
    task
}

fn outer(program: SocketAddr) -> SocketAddr {
    ([127, 0, 0, 2], program.port()).into()
}

/// Starts a proxy that has no settings for TLS to tasks, and waits until it has the assignment.
fn start_proxy(cluster: &GuardedCluster) -> (Process, SocketAddr) {
    let [listen, admin] = free_addresses();
    let own = [format!("--listen={listen}"), format!("--admin={admin}")];
    let options = [&cluster.options[..], &own].concat();
    let proxy = Process::start(&words(&["proxy", "--job=rooms", "--key=path:0"], &options));
    until_ready(admin);
    (proxy, listen)
}

#[test]
fn only_callers_with_the_permission_reach_the_program() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let task = start(&cluster, "a", true, &[]);
    let port = outer(task.address);
    until_served(port, Some("ann"));
    assert_refuses_strangers(port);

    // An open connection ends when its caller loses the permission.
    let mut open = connect_by_tls(port, Some("ann"));
    write!(open, "GET /ann HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
    let mut status = [0; 12];
    open.read_exact(&mut status).unwrap();
    assert_eq!(text(&status), "HTTP/1.1 200");
    let changed = cluster.folder.path().join("changed.yaml");
    std::fs::write(&changed, ACCESS.replace("call rooms", "call carts")).unwrap();
    std::fs::rename(changed, cluster.folder.path().join("access.yaml")).unwrap();
    let end = open.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
}

#[test]
fn only_a_caller_with_the_permission_proxy_names_a_user() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let task = start(&cluster, "a", true, &[]);
    let port = outer(task.address);
    until_served(port, Some("ann"));
    let as_bob = |caller| {
        ask_with_header(port, Some(caller), "ann", "connection: close\r\nmandoline-subject: bob")
    };
    let refusal = as_bob("ann");
    assert!(refusal.starts_with("HTTP/1.1 403") && refusal.contains("`proxy`"), "{refusal}");
    assert!(as_bob("node").starts_with("HTTP/1.1 200"));

    // Nobody reads the requests of a proxy's connection, so that ends with the permission.
    let set_access = |text: &str| {
        let changed = cluster.folder.path().join("changed.yaml");
        std::fs::write(&changed, text).unwrap();
        std::fs::rename(changed, cluster.folder.path().join("access.yaml")).unwrap();
    };
    set_access(&ACCESS.replace("call rooms", "proxy"));
    until("the permission", || as_bob("ann").starts_with("HTTP/1.1 200").then_some(()));
    let mut open = connect_by_tls(port, Some("ann"));
    write!(open, "GET /ann HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
    open.read_exact(&mut [0; 12]).unwrap();
    set_access(ACCESS);
    let end = open.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
    assert!(as_bob("ann").starts_with("HTTP/1.1 403"));
}

#[test]
fn an_insecure_task_also_takes_callers_without_tls() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let task = start(&cluster, "a", true, &[("MANDOLINE_INSECURE", "true")]);
    assert_eq!(add(outer(task.address), "ann", "x"), "x");
}

#[test]
fn the_proxy_and_other_tasks_follow_each_task_that_turns_tls_on() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let names = ["a", "b"];
    let mut tasks = names.map(|name| start(&cluster, name, false, &[]));
    let (_proxy, proxy) = start_proxy(&cluster);
    let mut expected = String::new();
    for (index, name) in names.into_iter().enumerate() {
        tasks[index].agent.signal(Signal::TERM);
        assert_eq!(tasks[index].agent.ended(), Some(0));
        tasks[index] = start(&cluster, name, true, &[]);

        // Whichever task owns a key, the other one has to forward it.
        let [a, b] = tasks.each_ref().map(|task| task.address);
        for (to, is_http2) in [(proxy, false), (a, false), (b, false), (a, true), (b, true)] {
            // Unless both have keys, this would not try both directions.
            until("both tasks to have slices", || both_have_slices(&cluster).then_some(()));
            expected.push('x');
            for path in (0..30).map(|key| format!("/{key}/add")) {
                let body = match is_http2 {
                    true => post_by_http2(to, &path),
                    false => ask(to, "POST", &path, "x").unwrap().body,
                };
                assert_eq!(body, expected, "{path} at {to}");
            }
        }
    }
}

#[test]
fn tasks_call_each_others_keys_and_other_services() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let [a, b] = ["a", "b"].map(|name| start(&cluster, name, true, &[]));
    until("both tasks to have slices", || both_have_slices(&cluster).then_some(()));
    for key in (0..10).map(|key| key.to_string()) {
        let replies = [a.server.call("/call", &key), b.server.call("/call", &key)];
        assert_eq!(replies, ["x", "xx"]);
        assert_eq!(a.server.call("/client", &key), "xxy");
    }
}

fn both_have_slices(cluster: &GuardedCluster) -> bool {
    let listed = run(&words(&["task", "list", "-o", "json"], &cluster.options));
    let tasks: Vec<serde_json::Value> = serde_json::from_slice(&listed.stdout).unwrap();
    tasks.iter().filter(|task| task["slices"].as_u64() > Some(0)).count() == 2
}

fn post_by_http2(to: SocketAddr, path: &str) -> String {
    let exchange = async {
        let stream = TokioIo::new(tokio::net::TcpStream::connect(to).await.unwrap());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::post(format!("http://a{path}")).body(Full::new(&b"x"[..]));
        let response = sender.send_request(request.unwrap()).await.unwrap();
        text(&response.collect().await.unwrap().to_bytes())
    };
    Runtime::new().unwrap().block_on(exchange)
}

#[test]
fn a_task_cannot_point_the_certificate_of_the_proxy_at_an_assigner() {
    let cluster = GuardedCluster::with_job(EXCLUSIVE);
    let assigner = cluster.options.iter().find_map(|it| it.strip_prefix("--assigners=")).unwrap();
    let _task = start(&cluster, "a", true, &[("MANDOLINE_ADVERTISE", assigner)]);
    let (_proxy, proxy) = start_proxy(&cluster);
    // The assigner would respond to this path with 200.
    let response = ask(proxy, "GET", "/readyz", "").unwrap();
    assert!(response.status == 503 && response.body.contains("cannot be reached"), "{response:?}");
}
