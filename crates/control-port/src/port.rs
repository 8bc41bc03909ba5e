//! Services on a socket: gRPC and plain HTTP on one port, with or without TLS, until a request to
//! stop.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use mandoline_access::cross_site::KnownHosts;
use mandoline_access::join_token::JoinToken;
use mandoline_core::model::task::Address;
use mandoline_distributor::certificates::{CertificateError, ServerTls};
use mandoline_distributor::connections::{PortKind, accept};
use mandoline_distributor::hub::Hub;
use mandoline_distributor::serve::{DocumentsService, FlagsService, WatchService};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::warn;

use crate::access_config::{AccessConfig, connector};
use crate::access_file::AccessFile;
use crate::admission::PortRoutes;
use crate::autosharding::Autosharding;
use crate::certificate_check::fault_of_name;
use crate::guard::AccessGuard;
use crate::job_access::{HubSource, JobAccess};
use crate::load_relay::LoadRelay;
use crate::{load_call, owner_call, sse_watch};

/// A reason why a port is not served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket cannot be used.
    #[error("cannot use the listening socket")]
    Socket(#[from] io::Error),
    /// The certificate or its key is invalid.
    #[error(transparent)]
    Tls(#[from] CertificateError),
    /// The server failed.
    #[error("the server stopped with an error")]
    Serve(#[source] tonic::transport::Error),
}

/// The access to a port.
#[derive(Clone)]
pub struct PortSecurity {
    guard: AccessGuard,
    /// The host names of the port. `None` if callers need a token.
    known_hosts: Option<KnownHosts>,
    /// The certificate for clients. `None`: plain text.
    pub tls: Option<Arc<ServerTls>>,
}

impl PortSecurity {
    /// Reads `access`. `names` are the addresses that others use for this process.
    pub fn new(access: &AccessConfig, names: &[&str]) -> Result<Self, CertificateError> {
        let faults = names.iter().filter_map(|name| fault_of_name(access.tls.as_ref()?, name));
        for fault in BTreeSet::from_iter(faults) {
            warn!(fault, "Callers will refuse the certificate");
        }
        let machine = rustix::system::uname();
        let machine = machine.nodename().to_string_lossy();
        let names = names.iter().copied().chain([&*machine]);
        let all = names.chain(access.known_hosts.iter().map(String::as_str));
        let known = (!access.has_callers()).then(|| KnownHosts::new(all));
        let tls = access
            .tls
            .as_ref()
            .map(|tls| ServerTls::new(tls, access.callers.is_some() && !tls.authority.is_empty()));
        let tls = tls.transpose()?;
        Ok(Self { guard: AccessGuard::new(access), known_hosts: known, tls })
    }

    /// Requires the token of operators for calls with these paths.
    pub fn protect_changes(&mut self, token: JoinToken, is_change: fn(&str) -> bool) {
        self.guard.protect(token, is_change);
    }

    /// Returns the check of each call.
    pub fn guard(&self) -> AccessGuard {
        self.guard.clone()
    }
}

/// Serves a socket until `stop`, then waits a moment for the calls in progress. The future is
/// boxed, so this crate compiles the server once for all that use it.
pub fn serve(
    listener: TcpListener,
    port: PortKind,
    services: PortRoutes,
    security: PortSecurity,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(run_server(listener, port, services, security, stop))
}

async fn run_server(
    listener: TcpListener,
    port: PortKind,
    services: PortRoutes,
    security: PortSecurity,
    stop: CancellationToken,
) -> Result<(), ServeError> {
    listener.set_nonblocking(true)?;
    let PortSecurity { guard, known_hosts: known, tls } = security;
    let (arrivals, incoming) = mpsc::channel(ARRIVALS_MAX);
    let mut server = Server::builder()
        .accept_http1(true)
        // One connection may have many streams of watchers. The hub limits them.
        .max_concurrent_streams(None)
        .http2_keepalive_interval(Some(KEEP_ALIVE_EVERY))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT));
    let file = guard.file().cloned();
    let routes = services.guarded(guard.of_port(port), known);
    let serving = server.add_routes(routes).serve_with_incoming_shutdown(
        ReceiverStream::new(incoming),
        stop.clone().cancelled_owned(),
    );
    // This ends when the server stops accepting connections. The server then finishes the open
    // ones.
    let accepting = async {
        accept(listener, port, tls, arrivals).await?;
        std::future::pending().await
    };
    tokio::select! {
        done = serving => done.map_err(ServeError::Serve),
        broken = accepting => broken,
        Some(never) = OptionFuture::from(file.map(follow)) => match never {},
        () = async {
            stop.cancelled().await;
            sleep(SHUTDOWN_TIMEOUT).await;
        } => Ok(()),
    }
}

/// Reads the access file again from time to time, as long as the port is open.
async fn follow(file: AccessFile) -> Infallible {
    loop {
        let file = file.clone();
        drop(spawn_blocking(move || file.reload()).await);
        sleep(ACCESS_RELOAD_EVERY).await;
    }
}

/// Returns the calls of plain HTTP about a job: its watch, the owner of a key, and load reports.
pub fn job_routes(jobs: &JobAccess, relay: &LoadRelay, stop: CancellationToken) -> axum::Router {
    sse_watch::routes(jobs.clone(), stop)
        .merge(owner_call::routes(jobs.clone(), relay.clone()))
        .merge(load_call::routes(jobs.clone(), relay.clone()))
}

/// What a distributor or a proxy serves to the processes that follow it.
#[derive(Default)]
pub struct FollowerPort {
    /// The assignments, the flags and the documents.
    pub hub: Hub,
    /// The addresses at which this process finds the leader, for the load that others report to it.
    pub assigners: Vec<Address>,
    /// Further gRPC calls.
    pub calls: Routes,
    /// Pages that need no token.
    pub pages: axum::Router,
    /// Whether it serves the autosharding protocol.
    pub autosharding: bool,
}

impl FollowerPort {
    /// Serves a socket until `stop`.
    pub async fn serve(
        self,
        listener: TcpListener,
        access: &AccessConfig,
        stop: CancellationToken,
    ) -> Result<(), ServeError> {
        let Self { hub, assigners, calls, pages, autosharding } = self;
        let security = PortSecurity::new(access, &[])?;
        let guard = security.guard();
        let jobs = JobAccess { source: HubSource::Follower, hub: hub.clone(), guard };
        let relay = LoadRelay::default();
        let api = job_routes(&jobs, &relay, stop.clone());
        let calls = calls
            .add_service(WatchService::new(hub.clone(), stop.clone()))
            .add_service(FlagsService::new(hub.clone(), stop.clone()))
            .add_service(DocumentsService::new(hub.clone(), stop.clone()))
            .add_service(Autosharding::server(autosharding.then_some(jobs), stop.clone()));
        let _relay =
            AbortOnDropHandle::new(tokio::spawn(relay.run(hub, assigners, connector(access))));
        serve(listener, PortKind::Clients, PortRoutes { calls, api, pages }, security, stop).await
    }
}

/// The most connections that wait for the server, which takes them at once.
const ARRIVALS_MAX: usize = 16;
/// The interval between two reads of the access file, as for the certificate.
const ACCESS_RELOAD_EVERY: Duration = Duration::from_secs(10);
/// The timeout for calls in progress after `stop`. Streams end at once, and other calls are short.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The silence before a connection is pinged.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// The timeout for the answer to a ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use axum::routing::get;
    use http_body_util::Full;
    use mandoline_distributor::connect::Connector;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, ServerName};
    use rustls::{ClientConfig, RootCertStore};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::sync::DropGuard;
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use mandoline_distributor::cluster_tls::ClusterTls;

    use super::*;

    /// A port with watches and one page.
    fn start(access: AccessConfig) -> (String, DropGuard) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let pages = axum::Router::new().route("/livez", get(async || "ok\n"));
        tokio::spawn(async move {
            let port = FollowerPort { pages, ..FollowerPort::default() };
            port.serve(listener, &access, stopped).await.unwrap();
        });
        (address, stop.drop_guard())
    }

    fn pem(name: &str) -> Vec<u8> {
        let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls").join(name);
        std::fs::read(file).unwrap()
    }

    #[tokio::test]
    async fn a_page_is_served_by_http_1_over_tls() {
        let certificate = pem("node.pem");
        let key = pem("node.key");
        let tls = ClusterTls { certificate, key, ..ClusterTls::default() };
        let (address, _stop) = start(AccessConfig { tls: Some(tls), ..AccessConfig::default() });
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&pem("authority.pem")).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = tokio::net::TcpStream::connect(&address).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(name, stream).await.unwrap();
        stream
            .write_all(b"GET /livez HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("ok\n"),
            "{response}"
        );
    }

    #[tokio::test]
    async fn a_call_without_a_token_hears_why_though_it_has_a_body() {
        let token = Some(JoinToken::new("0123456789abcdef").unwrap());
        let (address, _stop) = start(AccessConfig { token, ..AccessConfig::default() });
        let channel = Connector::default().connect(&address.parse().unwrap()).await.unwrap();
        let body = tonic::body::Body::new(Full::new(vec![0; 3 << 20].into()));
        let request = http::Request::post("/mandoline.v1.Assignments/Watch")
            .header("content-type", "application/grpc")
            .body(body)
            .unwrap();
        let response = channel.oneshot(request).await.unwrap();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Unauthenticated);
        assert!(status.message().contains("requires a token"), "{status}");
    }
}
