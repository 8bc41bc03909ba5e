//! The two HTTP calls for programs without a library: the owner of a key, and load reports.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use mandoline_tests::command::{assert_success, json, run};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::{Value, json};

/// Sends a request with headers, and returns the whole answer.
fn send(to: SocketAddr, request: &str, headers: &[&str], body: &str) -> String {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut head =
        format!("{request} HTTP/1.0\r\nhost: {to}\r\ncontent-length: {}\r\n", body.len());
    headers.iter().for_each(|header| write!(head, "{header}\r\n").unwrap());
    stream.write_all(format!("{head}\r\n{body}").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Starts a distributor and a proxy, and returns them with the addresses of all that answer the
/// calls.
fn start_followers(nodes: &Nodes) -> ([Process; 2], Vec<SocketAddr>) {
    let ports = free_ports(4);
    let [listen, watch, front, admin] = [0, 1, 2, 3].map(|nth| local(ports[nth]).to_string());
    let distributor =
        ["distributor", "--job", "kv", "--listen", &listen, "--upstream", &nodes.list];
    let proxy = ["proxy", "--listen", &front, "--admin", &admin, "--watch-listen", &watch];
    let proxy = [&proxy[..], &["--assigners", &nodes.list]].concat();
    let all = nodes.ports.iter().chain(&ports[..2]).map(|port| local(*port));
    ([Process::start(&distributor), Process::start(&proxy)], all.collect())
}

#[test]
fn assigners_distributors_and_proxies_name_the_owner_of_a_key() {
    let nodes = Nodes::start(1, &[]);
    nodes.make_job_with_heartbeat("1s");
    let node = local(nodes.ports[0]);
    let unserved = ask(node, "GET", "/api/v1/jobs/kv/owner?key=a", "").unwrap();
    assert!(unserved.status == 503 && unserved.body.contains("no task has this"), "{unserved:?}");
    let _tasks = nodes.settled_tasks(&["kv-0", "kv-1"]);
    let (_followers, servers) = start_followers(&nodes);
    for server in servers {
        for (key, encoded) in [("a", "a"), ("a b+é", "a+b%2B%C3%A9"), ("7", "7"), ("user", "user")]
        {
            let show = ["assignment", "show", "kv", "--key", key, "-o", "json"];
            let shown = json(&[&show[..], &["--assigners", &nodes.list]].concat());
            let owner = &shown["slices"][0]["replicas"][0]["task"];
            let target = format!("/api/v1/jobs/kv/owner?key={encoded}");
            let body = until("the owner that the assignment names", || {
                let body: Value =
                    serde_json::from_str(&ask(server, "GET", &target, "")?.body).ok()?;
                (body["task"] == *owner).then_some(body)
            });
            assert_eq!(body["slice_key"], shown["slice_key"]);
            // As Envoy asks: with its client's method, path and query.
            let header = format!("mandoline-key: {key}");
            let response = send(server, "PUT /api/v1/jobs/kv/owner/x/%ff?key=z", &[&header], "");
            for (header, field) in [("owner", "address"), ("task", "task")] {
                let line = format!("mandoline-{header}: {}\r\n", body[field].as_str().unwrap());
                assert!(response.contains(&line), "{response}");
            }
            assert!(response.contains(shown["slice_key"].as_str().unwrap()), "{response}");
        }
    }
}

#[test]
fn a_wrong_call_hears_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "0123456789abcdef").unwrap();
    let token_file = ["--token-file", file.to_str().unwrap()];
    let nodes = Nodes::start(1, &token_file);
    let spec = dir.path().join("kv.yaml");
    std::fs::write(&spec, "name: kv").unwrap();
    let apply = ["job", "apply", spec.to_str().unwrap(), "--assigners", &nodes.list];
    assert_success(&run(&[&apply[..], &token_file].concat()));
    let token = "authorization: Bearer 0123456789abcdef";
    let long = format!("GET kv/owner?key={}", "k".repeat(8_193));
    for (request, headers, status, expected) in [
        ("GET kv/owner?key=a", &[][..], 401, "requires a token"),
        ("POST kv/load", &[], 401, "requires a token"),
        ("GET other/owner?key=a", &[token], 404, "no job other"),
        ("GET k!v/owner?key=a", &[token], 400, "job: "),
        ("GET kv/owner", &[token], 400, "give it as ?key=KEY"),
        ("GET kv/owner?key=", &[token], 400, "the key is empty"),
        ("GET kv/owner/of/a/client?key=a", &[token], 400, "has no key"),
        ("GET kv/owner?key=a&key=b", &[token], 400, "more than one key"),
        ("GET kv/owner", &[token, "mandoline-key: a", "mandoline-key: b"], 400, "more than one"),
        ("GET kv/owner?key=100%", &[token], 400, "write a literal % as %25"),
        (&long, &[token], 400, "at most 8192"),
        ("GET kv/owner?key=a&count=yes", &[token], 400, "count: give 1 or 0"),
        ("POST kv/load", &[token, "content-type: text/plain"], 415, "application/json"),
        ("POST kv/load", &[token], 400, "the report is no JSON"),
        ("GET kv/load", &[token], 405, "by POST"),
    ] {
        let request = request.replacen(' ', " /api/v1/jobs/", 1);
        let response = send(local(nodes.ports[0]), &request, headers, "");
        let is_right =
            response.starts_with(&format!("HTTP/1.0 {status} ")) && response.contains(expected);
        assert!(is_right, "{request}: {response}");
    }
}

#[test]
fn load_reaches_the_leader_from_wherever_it_was_reported() {
    let nodes = Nodes::start(3, &[]);
    nodes.make_job_with_heartbeat("1s");
    let _task = nodes.task("kv-0");
    let (_followers, servers) = start_followers(&nodes);
    let offered = |node: &SocketAddr| {
        let job = json(&["job", "get", "kv", "-o", "json", "--assigners", &node.to_string()]);
        job["offered"].as_f64().unwrap()
    };
    for server in &servers {
        let knows = || ask(*server, "GET", "/api/v1/jobs/kv/owner?key=a", "");
        until("the job to be known", || knows().filter(|response| response.status == 200));
    }
    let counted = "/api/v1/jobs/kv/owner?key=a&count=1";
    until("counted calls to be load", || {
        ask(servers[3], "GET", counted, "");
        (offered(&servers[0]) > 0.0).then_some(())
    });
    // Each reporter has a digit of the sum.
    until("the sum of all reports", || {
        for (digit, server) in (0..).zip(&servers) {
            let keys = json!({ "a": 60 * 10_u64.pow(digit) });
            let report = json!({ "caller": server.to_string(), "seconds": 60, "keys": keys });
            let taken = ask(*server, "POST", "/api/v1/jobs/kv/load", &report.to_string()).unwrap();
            assert_eq!(taken.status, 202, "{taken:?}");
        }
        // Followers show the leader's figures.
        servers[..3].iter().all(|node| offered(node) == 11_111.0).then_some(())
    });
}
