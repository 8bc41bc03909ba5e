//! A gate speaks TLS, and admits only callers with a right to its job.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use mandoline_tests::command::run_with;
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, tls_file};
use mandoline_tests::ports::{free_addresses, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::gate::carry::add;
use crate::gate::keyed_server::KeyedServer;
use crate::gate::server::{HOOK, HookMode, Server};
use crate::gate::{CARRY, REGISTERED};

const ACCESS: &str = "callers:
  nodes: {certificates: localhost, may: [peer, admin]}
  ann: {certificates: 'spiffe://example.org/ann', may: call rooms}
  carts: {certificates: 'spiffe://example.org/carts', may: call carts}
";

/// An assigner with an access file, and the job `rooms`.
struct GuardedCluster {
    /// The options of all its processes.
    options: Vec<String>,
    folder: TempDir,
    _node: Process,
}

impl GuardedCluster {
    fn start() -> Self {
        Self::with_job("name: rooms")
    }

    fn with_job(spec: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| path_in(folder.path(), name);
        let authorities =
            ["authority.pem", "callers.pem"].map(|it| std::fs::read(tls_file(it)).unwrap());
        std::fs::write(path("ca.pem"), authorities.concat()).unwrap();
        std::fs::write(path("access.yaml"), ACCESS).unwrap();
        let ports = free_ports(2);
        let mut options = vec![
            format!("--tls-ca={}", path("ca.pem")),
            format!("--tls-cert={}", tls_file("node.pem")),
            format!("--tls-key={}", tls_file("node.key")),
        ];
        let own = [
            format!("--data-dir={}", path("data")),
            format!("--access-file={}", path("access.yaml")),
            format!("--listen={}", local(ports[0])),
            format!("--peer-listen={}", local(ports[1])),
        ];
        let node = Process::start(&words(&["assigner", "--init"], &[&options[..], &own].concat()));
        options.push(format!("--assigners={}", local(ports[0])));
        let apply = words(&["job", "apply", "-"], &options);
        until("the job", || run_with(&apply, spec).status.success().then_some(()));
        Self { options, folder, _node: node }
    }

    /// Returns the options as variables, such as `MANDOLINE_TLS_CA` for `--tls-ca`.
    fn variables(&self) -> Vec<(String, String)> {
        let variable = |option: &String| {
            let (name, value) = option.trim_start_matches('-').split_once('=').unwrap();
            (format!("MANDOLINE_{}", name.to_uppercase().replace('-', "_")), value.to_owned())
        };
        self.options.iter().map(variable).collect()
    }

    /// Starts a gate. Returns it with its address, and with that of its server.
    fn gate(&self, mode: &str) -> (Process, SocketAddr, SocketAddr) {
        self.gate_with(mode, Ipv4Addr::LOCALHOST, &["--state=rebuild"])
    }

    fn gate_with(
        &self,
        mode: &str,
        ip: Ipv4Addr,
        more: &[&str],
    ) -> (Process, SocketAddr, SocketAddr) {
        let [mut gate, server] = free_addresses();
        gate.set_ip(ip.into());
        let own = [
            format!("--gate={gate}"),
            format!("--for={server}"),
            format!("--gate-tls={mode}"),
            format!("--tls-crl={}", tls_file("callers.crl")),
        ];
        let options = [&self.options[..], &own].concat();
        let agent = words(&["agent", "--job=rooms", "--key=path:0", "--every=100ms"], &options);
        let mut agent = Process::start(&[&agent[..], more, &["--", "sleep", "600"]].concat());
        agent.event("Health check failed", &[]);
        (agent, gate, server)
    }
}

fn words<'a>(first: &[&'a str], more: &'a [String]) -> Vec<&'a str> {
    first.iter().copied().chain(more.iter().map(String::as_str)).collect()
}

/// Asks for a key by TLS, with the certificate of a caller. Returns the whole answer.
fn ask_by_tls(gate: SocketAddr, caller: Option<&str>, key: &str) -> String {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(tls_file("authority.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots);
    let config = match caller {
        None => config.with_no_client_auth(),
        Some(name) => {
            let chain =
                CertificateDer::from_pem_file(tls_file(&format!("caller-{name}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(tls_file("caller.key")).unwrap();
            config.with_client_auth_cert(vec![chain], key).unwrap()
        }
    };
    let client = ClientConnection::new(Arc::new(config), gate.ip().into()).unwrap();
    let mut stream = StreamOwned::new(client, TcpStream::connect(gate).unwrap());
    write!(stream, "GET /{key} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn until_served(gate: SocketAddr, caller: Option<&str>) {
    until("the key", || ask_by_tls(gate, caller, "ann").starts_with("HTTP/1.1 200").then_some(()));
}

#[test]
fn a_caller_without_a_right_never_reaches_the_server() {
    let cluster = GuardedCluster::start();
    let (_agent, gate, server) = cluster.gate("mutual");
    let server = Server::start(server, HookMode::Works);
    until_served(gate, Some("ann"));
    for (caller, expected) in [
        (None, "needs a client certificate"),
        (Some("carts"), "`call rooms`"),
        (Some("stranger"), "`call rooms`"),
        (Some("expired"), "expired"),
        (Some("revoked"), "revoked"),
        (Some("foreign"), "authority"),
    ] {
        let response = ask_by_tls(gate, caller, "secret");
        assert!(
            response.starts_with("HTTP/1.1 403") && response.contains(expected),
            "{caller:?}: {response}"
        );
    }
    let plain = ask(gate, "GET", "/secret", "").unwrap();
    assert!(plain.status == 403 && plain.body.contains("needs TLS"), "{plain:?}");
    assert!(!server.events().contains(&"request secret".to_owned()));

    let [front, admin] = free_addresses();
    let [ca, cert, key] = ["authority.pem", "caller-ann.pem", "caller.key"].map(tls_file);
    let config = cluster.folder.path().join("proxy.yaml");
    let yaml = format!(
        "{{listen: '{front}', admin: '{admin}', routes: [{{job: rooms, key: 'path:0'}}], jobs: {{rooms: {{tls: {{ca: {ca}, cert: {cert}, key: {key}}}}}}}}}"
    );
    std::fs::write(&config, yaml).unwrap();
    let _proxy =
        Process::start(&words(&["proxy", "--config", config.to_str().unwrap()], &cluster.options));
    until("the proxy", || ask(front, "GET", "/ann", "").filter(|it| it.status == 200));
}

#[test]
fn a_gate_takes_plain_callers_only_while_tls_is_optional() {
    let cluster = GuardedCluster::start();
    for (mode, status) in [("optional", 200), ("required", 403)] {
        let (mut agent, gate, server) = cluster.gate(mode);
        let _server = Server::start(server, HookMode::Works);
        until_served(gate, None);
        assert_eq!(ask(gate, "GET", "/ann", "").unwrap().status, status);
        agent.signal(Signal::TERM);
        assert_eq!(agent.ended(), Some(0));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_gate_that_checks_its_callers_refuses_a_server_on_all_addresses() {
    let cluster = GuardedCluster::start();
    let (mut agent, _, server) = cluster.gate("mutual");
    let _listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, server.port())).unwrap();
    assert_eq!(agent.ended(), Some(2));
    assert!(agent.stderr().contains("listens on all addresses"), "{}", agent.stderr());
}

#[test]
fn memory_moves_between_gates_that_demand_certificates() {
    check_carry(Ipv4Addr::LOCALHOST, &[]);
}

#[test]
fn memory_moves_between_keyed_tasks_that_demand_certificates() {
    let cluster = GuardedCluster::with_job("{name: rooms, consistency: exclusive}");
    let mut old = KeyedServer::spawn("old", &cluster.variables());
    assert_eq!(add(old.address, "ann", "secret"), "secret");
    let mut new = KeyedServer::spawn("new", &cluster.variables());
    new.agent.event(REGISTERED, &[]);
    old.agent.signal(Signal::TERM);
    assert_eq!(old.agent.ended(), Some(0));
    assert_eq!(add(new.address, "ann", ""), "secret");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn with_a_name_the_certificate_of_a_gate_needs_no_address() {
    check_carry(Ipv4Addr::new(127, 0, 0, 2), &["--gate-tls-name=localhost"]);
}

#[test]
fn a_gate_refuses_a_name_that_its_own_certificate_lacks() {
    let cluster = GuardedCluster::start();
    let agent = ["agent", "--job=rooms", "--key=path:0", "--gate=127.0.0.1:0", "--gate-tls=mutual"];
    let agent = words(&agent, &cluster.options);
    for (name, expected) in [("rooms.gate", "not valid for rooms.gate"), ("a b", "a host name")] {
        let mut agent =
            Process::start(&[&agent[..], &["--gate-tls-name", name, "--", "true"]].concat());
        assert_eq!(agent.ended(), Some(2));
        assert!(agent.stderr().contains(expected), "{}", agent.stderr());
    }
}

fn check_carry(next_ip: Ipv4Addr, options: &[&str]) {
    let cluster = GuardedCluster::with_job("{name: rooms, consistency: exclusive}");
    let start = |ip| {
        let (agent, gate, server) =
            cluster.gate_with("mutual", ip, &[&["--hook", HOOK], CARRY, options].concat());
        (agent, gate, Server::start(server, HookMode::Works))
    };
    let (mut old_agent, old_gate, old_server) = start(Ipv4Addr::LOCALHOST);
    until_served(old_gate, Some("ann"));
    old_server.memory().insert("ann".to_owned(), b"secret".into());
    let (mut new_agent, _, new_server) = start(next_ip);
    new_agent.event("Task is registered", &[]);
    old_agent.signal(Signal::TERM);
    assert_eq!(old_agent.ended(), Some(0));
    assert_eq!(new_server.memory()["ann"], b"secret");
}
