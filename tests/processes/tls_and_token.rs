//! TLS and a token for all connections: between nodes, and from tasks, proxies and operators.

use mandoline_tests::command::{assert_fails, assert_success, run, run_with};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::{path_in, tls_file};
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;

#[test]
fn a_cluster_speaks_tls_and_asks_for_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = path("token");
    let wrong = path("wrong");
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    std::fs::write(&wrong, "0123456789abcdef0123456789abcdee\n").unwrap();
    let ports = free_ports(8);
    let at = |index: usize| local(ports[index]).to_string();
    let members =
        format!("127.0.0.1:{}/{},127.0.0.1:{}/{}", ports[0], ports[1], ports[2], ports[3]);
    let authority = tls_file("authority.pem");
    let certificate = tls_file("node.pem");
    let key = tls_file("node.key");
    let caller = ["--tls-ca", &authority, "--token-file", &token];
    let node = |index: usize| {
        let listen = at(2 * index);
        let peer = at(2 * index + 1);
        let data = path(&index.to_string());
        let own = ["--peers", &members, "--tls-cert", &certificate, "--tls-key", &key];
        spawn_node(&listen, &peer, &data, &[&own[..], &caller].concat())
    };
    let _nodes = [node(0), node(1)];
    let assigners = format!("{},{}", at(0), at(2));
    let ask_for = |args: &[&str]| run(&[args, &["--assigners", &assigners], &caller].concat());
    let status = || -> Option<Value> {
        let output = ask_for(&["status", "-o", "json"]);
        serde_json::from_slice(&output.stdout).ok()
    };
    until("the two to agree on a leader", || {
        status().filter(|status| status["leader"].is_u64() && status["nodes"][1]["voter"] == true)
    });

    let refused = |how: &[&str], expected: &str| {
        assert_fails(&[&["status", "--assigners", &at(0)], how].concat(), 2, expected);
    };
    refused(&["--tls-ca", &authority], "requires a token");
    refused(&["--tls-ca", &authority, "--token-file", &wrong], "not this cluster's");
    refused(&["--tls-ca", &certificate, "--token-file", &token], "no assigner could answer");
    refused(&["--token-file", &token], "no assigner could answer");

    // Asks both nodes, so that one of them forwards the call to the other.
    for at in [at(0), at(2)] {
        let apply = ["job", "apply", "-", "--assigners", &at];
        assert_success(&run_with(&[&apply[..], &caller].concat(), "name: kv\n"));
    }
    let task =
        ["demo", "task", "--name", "a", "--listen", "127.0.0.1:0", "--assigners", &assigners];
    let _task = Process::start(&[&task[..], &caller].concat());
    let listen = at(4);
    let admin = at(5);
    let watch = at(6);
    let proxy = ["proxy", "--listen", &listen, "--admin", &admin, "--assigners", &assigners];
    let own = ["--watch-listen", &watch, "--tls-cert", &certificate, "--tls-key", &key];
    let _proxy = Process::start(&[&proxy[..], &own, &caller].concat());
    let routed = || {
        let put = ask(local(ports[4]), "PUT", "/kv/a", "hello")?;
        (put.status == 204).then_some(())
    };
    until("the proxy to route", routed);
}
