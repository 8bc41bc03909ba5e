//! A cluster with TLS and an access file, and callers with certificates.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use mandoline_tests::command::{command_of, run_with};
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, program, tls_file};
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

pub(crate) const ACCESS: &str = "callers:
  nodes: {certificates: localhost, may: [peer, admin]}
  ann: {certificates: 'spiffe://example.org/ann', may: call rooms}
  carts: {certificates: 'spiffe://example.org/carts', may: call carts}
";

/// An assigner with an access file, and the job `rooms`.
pub(crate) struct GuardedCluster {
    /// The options of all its processes.
    pub(crate) options: Vec<String>,
    pub(crate) folder: TempDir,
    /// The assigner's address for clients.
    pub(crate) address: SocketAddr,
    _node: Process,
}

impl GuardedCluster {
    pub(crate) fn start() -> Self {
        Self::with_job("name: rooms")
    }

    pub(crate) fn with_job(spec: &str) -> Self {
        Self::of(program(), spec)
    }

    /// Starts the assigner with this program.
    pub(crate) fn of(program: &Path, spec: &str) -> Self {
        Self::new(program, spec, ACCESS)
    }

    /// Starts the assigner with another access file.
    pub(crate) fn with_access(access: &str) -> Self {
        Self::new(program(), "name: rooms", access)
    }

    fn new(program: &Path, spec: &str, access: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| path_in(folder.path(), name);
        let authorities =
            ["authority.pem", "callers.pem"].map(|it| std::fs::read(tls_file(it)).unwrap());
        std::fs::write(path("ca.pem"), authorities.concat()).unwrap();
        std::fs::write(path("access.yaml"), access).unwrap();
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
        let node = Process::spawn(command_of(
            program,
            &words(&["assigner", "--init"], &[&options[..], &own].concat()),
        ));
        options.push(format!("--assigners={}", local(ports[0])));
        let apply = words(&["job", "apply", "-"], &options);
        until("the job", || run_with(&apply, spec).status.success().then_some(()));
        Self { options, folder, address: local(ports[0]), _node: node }
    }

    /// Returns the options as variables, such as `MANDOLINE_TLS_CA` for `--tls-ca`.
    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let variable = |option: &String| {
            let (name, value) = option.trim_start_matches('-').split_once('=').unwrap();
            (format!("MANDOLINE_{}", name.to_uppercase().replace('-', "_")), value.to_owned())
        };
        self.options.iter().map(variable).collect()
    }
}

pub(crate) fn words<'a>(first: &[&'a str], more: &'a [String]) -> Vec<&'a str> {
    first.iter().copied().chain(more.iter().map(String::as_str)).collect()
}

/// Connects by TLS, with the certificate of a caller, or with that of the nodes for `node`.
pub(crate) fn connect_by_tls(
    to: SocketAddr,
    caller: Option<&str>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(tls_file("authority.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots);
    let config = match caller {
        None => config.with_no_client_auth(),
        Some(name) => {
            let (chain, key) = match name {
                "node" => ("node.pem".to_owned(), "node.key"),
                _ => (format!("caller-{name}.pem"), "caller.key"),
            };
            let chain = CertificateDer::from_pem_file(tls_file(&chain)).unwrap();
            let key = PrivateKeyDer::from_pem_file(tls_file(key)).unwrap();
            config.with_client_auth_cert(vec![chain], key).unwrap()
        }
    };
    let client = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    StreamOwned::new(client, stream)
}

/// Asks for a key by TLS. Returns the whole answer.
fn ask_by_tls(gate: SocketAddr, caller: Option<&str>, key: &str) -> String {
    ask_with_header(gate, caller, key, "connection: close")
}

/// Does the same with these header lines, which have to close the connection.
pub(crate) fn ask_with_header(
    gate: SocketAddr,
    caller: Option<&str>,
    key: &str,
    lines: &str,
) -> String {
    let mut stream = connect_by_tls(gate, caller);
    write!(stream, "GET /{key} HTTP/1.1\r\nhost: a\r\n{lines}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

pub(crate) fn until_served(gate: SocketAddr, caller: Option<&str>) {
    until("the key", || ask_by_tls(gate, caller, "ann").starts_with("HTTP/1.1 200").then_some(()));
}

/// Asks a task of `rooms` for the key `secret`, as each kind of caller that it has to refuse.
pub(crate) fn assert_refuses_strangers(gate: SocketAddr) {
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
}
