//! The port for commands to a cluster: the calls that it accepts, and how it stays reachable
//! despite many silent clients.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use mandoline_proto::pb;
use mandoline_tests::command::{json, run, text};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::jobs::apply_job;
use mandoline_tests::nodes::node_command;
use mandoline_tests::paths::{path_in, program};
use mandoline_tests::ports::{free_addresses, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use prost::Message as _;

/// Returns the command that starts a node with its data in `dir`, and the node's address.
fn node(dir: &Path) -> (Command, SocketAddr) {
    let [listen, peer] = free_addresses();
    let data = path_in(dir, "data");
    let mut command = node_command(program(), &listen.to_string(), &peer.to_string(), &data);
    command.arg("--init");
    (command, listen)
}

/// Sends raw bytes by HTTP/1.1, and returns the status of the answer.
fn send(at: SocketAddr, head: &str, body: &[u8]) -> u16 {
    let mut stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let length = body.len();
    write!(stream, "{head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n").unwrap();
    stream.write_all(body).unwrap();
    let mut response = vec![];
    stream.read_to_end(&mut response).unwrap();
    text(&response).split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status")
}

#[test]
fn no_web_page_commands_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (command, at) = node(dir.path());
    let _node = Process::spawn(command);
    until_ready(at);
    let address = at.to_string();
    apply_job(&address, "name: kv\n");

    let freeze = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: false }.encode_to_vec();
    let length = u32::try_from(freeze.len()).unwrap().to_be_bytes();
    let call = [&[0][..], &length, &freeze].concat();
    let page = "origin: http://evil.example";
    for (kind, host, origin, status) in [
        ("text/plain", "evil.example", page, 403),
        ("text/plain", &*address, "x-none: 1", 415),
        ("application/json", "evil.example", "x-none: 1", 403),
    ] {
        let head = format!(
            "POST /mandoline.v1.Admin/FreezeJob HTTP/1.1\r\nhost: {host}\r\ncontent-type: {kind}\r\n{origin}"
        );
        assert_eq!(send(at, &head, &call), status, "{head}");
    }
    let jobs = json(&["job", "list", "-o", "json", "--assigners", &address]);
    assert_eq!(jobs[0]["frozen"], false, "{jobs}");

    // The task does not exist, and every accepted call gets this answer.
    let may_restart = "/api/jobs/kv/tasks/a/may-restart HTTP/1.1\r\nhost:";
    for (head, status) in [
        (format!("GET {may_restart} {address}"), 404),
        (format!("POST {may_restart} assigner:7400"), 404),
        (format!("POST {may_restart} {address}\r\ncontent-type: text/plain"), 403),
        (format!("GET {may_restart} {address}\r\nsec-fetch-site: cross-site"), 403),
        (format!("GET {may_restart} {address}\r\nuser-agent: Mozilla/5.0"), 403),
        (format!("GET {may_restart} evil.example"), 403),
    ] {
        assert_eq!(send(at, &head, b""), status, "{head}");
    }
}

#[test]
fn silent_connections_keep_nobody_out() {
    let dir = tempfile::tempdir().unwrap();
    let (command, at) = node(dir.path());
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 100; exec \"$0\" \"$@\""]).arg(command.get_program());
    limited.args(command.get_args());
    let _node = Process::spawn(limited);
    until_ready(at);
    let silent: Vec<TcpStream> = (0..150).map(|_| TcpStream::connect(at).unwrap()).collect();
    for _ in 0..3 {
        assert_eq!(ask(at, "GET", "/readyz", "").map(|response| response.status), Some(200));
        json(&["status", "-o", "json", "--assigners", &at.to_string()]);
    }
    drop(silent);
}

#[test]
fn a_nodes_data_is_for_its_own_user_and_an_empty_variable_counts_as_none() {
    let dir = tempfile::tempdir().unwrap();
    let (mut command, at) = node(dir.path());
    for name in
        ["CONFIG", "ADVERTISE", "PEERS", "JOIN", "INSECURE", "TOKEN", "TOKEN_FILE", "LOG_FORMAT"]
    {
        command.env(format!("MANDOLINE_{name}"), "");
    }
    let _node = Process::spawn(command);
    until_ready(at);
    let mut folders = vec![dir.path().join("data")];
    let mut files = 0;
    while let Some(folder) = folders.pop() {
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&folder), 0o700, "{}", folder.display());
        for path in std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                folders.push(path);
            } else {
                files += 1;
                assert_eq!(mode(&path), 0o600, "{}", path.display());
            }
        }
    }
    assert!(files > 0);
}

#[test]
fn a_proxys_admin_port_obeys_no_page_answers_probes_and_keeps_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let at = local(ports[1]);
    let file = dir.path().join("proxy.yaml");
    let yaml = format!(
        "listen: {}\nadmin: {at}\nassigners: ['127.0.0.1:1']\nroutes:\n\
         - {{headers: {{x-partner: s3cret}}, job: kv, key: 'path:1'}}\n- {{job: kv, key: 'path:1'}}\n",
        local(ports[0])
    );
    std::fs::write(&file, yaml).unwrap();
    let file = file.to_str().unwrap();
    let mut proxy = Process::start(&["proxy", "--config", file]);
    proxy.line("proxy: requests for");

    for (head, status) in [
        (format!("POST /reload HTTP/1.1\r\nhost: {at}"), 200),
        (format!("POST /reload HTTP/1.1\r\nhost: {at}\r\norigin: http://evil.example"), 403),
        ("POST /reload HTTP/1.1\r\nhost: evil.example".to_owned(), 403),
        ("GET /api/state HTTP/1.1\r\nhost: evil.example".to_owned(), 403),
        ("GET /metrics HTTP/1.1\r\nhost: proxy.example.com".to_owned(), 200),
    ] {
        assert_eq!(send(at, &head, b""), status, "{head}");
    }

    let check = run(&["proxy", "check", "--config", file]);
    let pages = ["/", "/api/state"].map(|page| ask(at, "GET", page, "").unwrap().body);
    for shown in [text(&check.stdout), text(&check.stderr)].iter().chain(&pages) {
        assert!(!shown.contains("s3cret"), "{shown}");
    }
    assert!(pages[1].contains("x-partner"), "{}", pages[1]);

    let silent: Vec<TcpStream> = (0..100).map(|_| TcpStream::connect(at).unwrap()).collect();
    for _ in 0..3 {
        assert_eq!(ask(at, "GET", "/livez", "").map(|response| response.status), Some(200));
    }
    drop(silent);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn an_assigner_without_descriptors_says_so_waits_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let (command, at) = node(dir.path());
    let node = Process::spawn(command);
    until_ready(at);
    // Fewer than are open already.
    let before = node.limit_descriptors(Some(8));
    let waits = TcpStream::connect(at).unwrap();
    until("the node to say so", || {
        let stderr = node.stderr();
        let is_logged =
            stderr.contains("Cannot accept connections") && stderr.contains("open files");
        is_logged.then_some(())
    });
    node.limit_descriptors(before);
    until_ready(at);
    drop(waits);
}
