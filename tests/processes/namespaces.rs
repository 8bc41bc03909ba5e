//! Tasks that reach each other over a network: two hosts on a switch.

use std::net::SocketAddr;

use mandoline_tests::command::run;
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, tls_file};
use mandoline_tests::ports::local;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::hosts::{Hosts, port_of};

const KEYS: usize = 1_000;
const DRAINS: usize = 10;

#[test]
#[ignore = "needs the right to create network namespaces"]
fn a_drain_over_a_network_loses_nothing() {
    let hosts = Hosts::new(2);
    let start = |host, args: &[&str]| hosts.within(host, || Process::start(args));
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let authority = tls_file("authority.pem");
    let certificate = tls_file("node.pem");
    let key = tls_file("node.key");
    let access = ["--tls-ca", &authority, "--token-file", &token];
    let own = ["--tls-cert", &certificate, "--tls-key", &key];
    let [client, peer] = [7400, 7401].map(|port| port_of(0, port).to_string());
    let data = path("data");
    let assigners = ["--assigners", &client];
    let listen = ["assigner", "--init", "--listen", &client, "--peer-listen", &peer];
    let node = [&listen[..], &["--data-dir", &data], &own, &access].concat();
    let _node = start(0, &node);

    let spec = path("kv.yaml");
    std::fs::write(&spec, "name: kv\nconsistency: exclusive\nheartbeat: 500ms\n").unwrap();
    let apply = [&["job", "apply", &spec][..], &assigners, &access].concat();
    until("the job to be made", || hosts.within(0, || run(&apply)).status.success().then_some(()));
    // The tasks listen at addresses that others can reach, and choose their ports for state
    // transfer themselves.
    let task = |number: usize| {
        let name = format!("kv-{number}");
        let side = number % 2;
        let listen = port_of(side, 9000 + number as u16).to_string();
        let args = ["demo", "task", "--name", &name, "--listen", &listen];
        let args = [&args[..], &assigners, &own, &access].concat();
        let mut task = start(side, &args);
        task.line(&format!("task {name} of job kv serves at"));
        task
    };
    let mut tasks: Vec<Process> = (0..3).map(task).collect();
    let proxy = ["proxy", "--listen", "127.0.0.1:8080", "--job", "kv"];
    let _proxy = start(0, &[&proxy[..], &assigners, &access].concat());
    let proxy: SocketAddr = local(8080);

    let target = |key: usize| format!("/kv/k{key}");
    let value = |key: usize| format!("v{key}");
    hosts.within(0, || {
        for key in 0..KEYS {
            let put = || ask(proxy, "PUT", &target(key), &value(key));
            until("a value to be taken", || put().filter(|response| response.status == 204));
        }
    });
    for number in 3..3 + DRAINS {
        tasks.push(task(number));
        let mut leaves = tasks.remove(0);
        leaves.signal(Signal::TERM);
        assert_eq!(leaves.ended(), Some(0));
        assert!(leaves.stderr().contains("is drained and stops"), "{}", leaves.stderr());
    }
    let lost = hosts.within(0, || {
        let get = |key: &usize| until("an answer", || ask(proxy, "GET", &target(*key), ""));
        (0..KEYS).filter(|key| get(key).body != value(*key)).count()
    });
    let stderr = tasks.iter().map(Process::stderr).collect::<String>();
    assert_eq!(lost, 0, "of {KEYS} keys after {DRAINS} drains: {stderr}");
}
