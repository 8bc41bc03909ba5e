//! The port of a task for other processes. They watch assignments there, and pull the state of
//! moving slices.
//!
//! With a certificate the port uses TLS. Without one, or on loopback, it accepts plain connections
//! too. One port serves both: the first byte of a TLS handshake never begins an HTTP/2 connection.
//! The guard of the port admits watches (`port_guard`), and pulls of state prove themselves
//! (`transfer::serve`).
//!
//! The port asks clients for certificates only once the leader has listed a caller with a
//! certificate. A client whose certificate is of another authority, or only for servers, cannot
//! finish such a handshake.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{OptionFuture, TryFutureExt as _};
use futures_util::stream::{self, StreamExt as _};
use http::{Request, Response};
use mandoline_distributor::accept::Acceptor;
use mandoline_distributor::hub::Hub;
use mandoline_distributor::serve::WatchService;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::server::Router;
use tonic::transport::{Certificate, Server, ServerTlsConfig};
use tower::Service;

use crate::port_guard::{Admitted, PortGuard};
use crate::transfer::serve::Exports;

/// The delay before open connections are cut at the end, so that the others notice the end of their
/// streams.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(1);
/// The timeout for the first byte of a connection.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most connections without a first byte. More wait to be accepted.
const MAX_SILENT_CONNECTIONS: usize = 64;
/// The most connections that wait for their server, which accepts them at once.
const QUEUE_MAX: usize = 16;
/// The first byte of a TLS handshake (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;
/// How long handshakes that began before a renewal of the certificate may still take. Clients give
/// up sooner.
const LAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the TLS configuration for the next connection: the same `Arc` until a renewal.
pub(crate) type TlsSource = Arc<dyn Fn() -> Arc<ServerTlsConfig> + Send + Sync>;

/// The port with its services.
pub(crate) struct TaskPort {
    pub(crate) listener: TcpListener,
    /// This task's certificate.
    pub(crate) tls: Option<TlsSource>,
    /// True if plain connections are accepted beside TLS.
    pub(crate) accepts_plain: bool,
    /// The authority for the certificates of clients.
    pub(crate) client_authority: Option<Certificate>,
    pub(crate) guard: PortGuard,
    pub(crate) hub: Hub,
    pub(crate) exports: Option<Exports>,
    /// Further services, which check their callers themselves.
    pub(crate) routes: Routes,
}

/// Listens for other processes. `host` replaces the listening host in the advertised address.
pub(crate) fn listen(text: &str, host: Option<&str>) -> io::Result<(String, TcpListener)> {
    let listener = TcpListener::bind(text)?;
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port();
    // A host name is advertised unchanged: elsewhere it may resolve to another address.
    let given = text.rsplit_once(':').map_or(text, |(host, _)| host);
    Ok((format!("{}:{port}", host.unwrap_or(given)), listener))
}

impl TaskPort {
    /// Serves until `stop`, and a moment longer.
    pub(crate) async fn serve(self, stop: CancellationToken) {
        let Self { listener, tls, client_authority, accepts_plain, guard, hub, exports, routes } =
            self;
        let guarded_exports =
            exports.clone().map(|exports| exports.with_token(guard.token().clone()));
        let services = PortServices { hub, guard, exports: guarded_exports, routes };
        let server = async {
            let listener = Acceptor::new(tokio::net::TcpListener::from_std(listener)?);
            match tls {
                None => services.serve_plain(listener, &stop).await,
                Some(tls) => {
                    services.serve_both(listener, tls, client_authority, accepts_plain, &stop).await
                }
            }
        };

        // An open connection must not keep the thread alive.
        let cutoff = async {
            stop.cancelled().await;
            sleep(SHUTDOWN_DELAY).await;
        };
        // The port stays open for what other tasks still read.
        let clear = async {
            OptionFuture::from(exports.as_ref().map(Exports::clear)).await;
            pending::<()>().await;
        };
        tokio::select! {
            () = clear => {}
            Err(error) = server => tracing::error!(%error, "The port for other tasks has failed: a drain of this task would lose its state"),
            () = cutoff => {}
            else => {}
        }
    }
}

/// The services that each server of the port offers.
struct PortServices {
    hub: Hub,
    guard: PortGuard,
    exports: Option<Exports>,
    routes: Routes,
}

impl PortServices {
    async fn serve_plain(&self, listener: Acceptor, stop: &CancellationToken) -> io::Result<()> {
        let incoming = listener.into_stream();
        let server = self.plain_router().serve_with_incoming_shutdown(incoming, stop.cancelled());
        server.await.map_err(io::Error::other)
    }

    /// Serves TLS, and plain connections too if they are accepted. With a `client_authority`, the
    /// port can ask clients for certificates.
    async fn serve_both(
        &self,
        listener: Acceptor,
        tls: TlsSource,
        client_authority: Option<Certificate>,
        accepts_plain: bool,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let (tls_queue, tls_incoming) = mpsc::channel(QUEUE_MAX);
        let (mutual_tls_queue, mutual_tls_incoming) = mpsc::channel(QUEUE_MAX);
        let (plain_queue, plain_incoming) = mpsc::channel(QUEUE_MAX);
        let queues = PortQueues {
            tls: tls_queue,
            mutual_tls: client_authority.is_some().then_some(mutual_tls_queue),
            plain: accepts_plain.then_some(plain_queue),
        };

        let mutual_tls_server = self.serve_tls(&tls, client_authority, mutual_tls_incoming, stop);
        let tls_server = self.serve_tls(&tls, None, tls_incoming, stop);
        let plain_server = self
            .plain_router()
            .serve_with_incoming_shutdown(ReceiverStream::new(plain_incoming), stop.cancelled())
            .map_err(io::Error::other);

        tokio::select! {
            () = queues.fill(listener, &self.guard) => Ok(()),
            result = async { tokio::try_join!(tls_server, mutual_tls_server, plain_server) } => {
                result.map(drop)
            }
        }
    }

    /// Serves TLS connections until `stop`. A tonic server cannot change its certificate, so each
    /// renewal starts another server, while the old one finishes its calls.
    async fn serve_tls(
        &self,
        source: &TlsSource,
        client_authority: Option<Certificate>,
        mut incoming: mpsc::Receiver<io::Result<TcpStream>>,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let mut servers = JoinSet::new();
        let mut start_server = |tls: &ServerTlsConfig| -> io::Result<ConnectionQueue> {
            let router = self.tls_router(tls.clone(), client_authority.clone())?;
            let (queue, connections) = mpsc::channel(QUEUE_MAX);
            // tonic aborts its handshakes as soon as this stream ends.
            let delay = stream::pending().take_until(async { sleep(LAST_HANDSHAKE_TIMEOUT).await });
            let connections = ReceiverStream::new(connections).chain(delay);
            let stopped = stop.clone().cancelled_owned();
            while servers.try_join_next().is_some() {}
            servers.spawn(router.serve_with_incoming_shutdown(connections, stopped));
            Ok(queue)
        };

        let mut in_use = source();
        let mut queue = start_server(&in_use)?;
        while let Some(Some(connection)) = stop.run_until_cancelled(incoming.recv()).await {
            let newest = source();
            if !Arc::ptr_eq(&newest, &in_use) {
                tracing::debug!("The port for other tasks uses the renewed certificate");
                queue = start_server(&newest)?;
                in_use = newest;
            }
            // A stopped server accepts nothing.
            let _gone = queue.send(connection).await;
        }
        servers.join_all().await.into_iter().try_for_each(|ended| ended.map_err(io::Error::other))
    }

    fn plain_router(&self) -> Router {
        self.add_to(Server::builder(), false)
    }

    fn tls_router(
        &self,
        mut tls: ServerTlsConfig,
        client_authority: Option<Certificate>,
    ) -> io::Result<Router> {
        if let Some(authority) = client_authority {
            tls = tls.client_ca_root(authority).client_auth_optional(true);
        }
        let server = Server::builder().tls_config(tls).map_err(io::Error::other)?;
        Ok(self.add_to(server, true))
    }

    fn add_to(&self, mut server: Server, is_tls: bool) -> Router {
        let hub = self.hub.clone();
        let guard = self.guard.clone();
        let exports = self.exports.as_ref().map(Exports::service);
        let router = server.add_routes(self.routes.clone());
        router.add_service(GuardedWatch { hub, guard, is_tls }).add_optional_service(exports)
    }
}

/// The watch service for callers that the guard admits.
#[derive(Clone)]
struct GuardedWatch {
    hub: Hub,
    guard: PortGuard,
    is_tls: bool,
}

impl NamedService for GuardedWatch {
    const NAME: &'static str = WatchService::NAME;
}

impl Service<Request<Body>> for GuardedWatch {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = <WatchService as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.guard.admit(request.headers(), request.extensions(), self.is_tls) {
            Ok(Admitted { caller, until }) => {
                if let Some(caller) = caller {
                    request.extensions_mut().insert(caller);
                }
                WatchService::new(self.hub.clone(), until).call(request)
            }
            Err(status) => Box::pin(ready(Ok(status.into_http()))),
        }
    }
}

type ConnectionQueue = mpsc::Sender<io::Result<TcpStream>>;

/// The connections for each server of the port.
struct PortQueues {
    tls: ConnectionQueue,
    /// For TLS that asks clients for certificates.
    mutual_tls: Option<ConnectionQueue>,
    plain: Option<ConnectionQueue>,
}

impl PortQueues {
    /// Passes each connection to its server, by its first byte. A connection of an unserved kind is
    /// closed.
    async fn fill(&self, mut listener: Acceptor, guard: &PortGuard) {
        let mut silent_connections = JoinSet::new();
        loop {
            let may_accept = silent_connections.len() < MAX_SILENT_CONNECTIONS;
            let (stream, _) = tokio::select! {
                Some(_) = silent_connections.join_next() => continue,
                accepted = listener.accept(), if may_accept => accepted,
            };
            let tls_queue = match &self.mutual_tls {
                Some(queue) if guard.knows_certificates() => queue.clone(),
                _ => self.tls.clone(),
            };
            let plain_queue = self.plain.clone();
            silent_connections.spawn(async move {
                let mut first = [0];
                let peek_result = timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await;
                let queue = match (peek_result, first) {
                    (Ok(Ok(1)), [TLS_HANDSHAKE]) => Some(tls_queue),
                    (Ok(Ok(1)), _) => plain_queue,
                    _ => None,
                };
                if let Some(queue) = queue {
                    // A stopped server accepts nothing.
                    let _gone = queue.send(Ok(stream)).await;
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use mandoline_access::caller_token::TokenDigest;
    use mandoline_access::certificate;
    use mandoline_access::job_callers::job_callers;
    use mandoline_core::model::assignment::Assignment;
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::name::JobName;
    use mandoline_distributor::connect::Connector;
    use mandoline_proto::pb;
    use mandoline_proto::pb::assignments_client::AssignmentsClient;
    use tonic::transport::{CertificateDer, ClientTlsConfig, Identity};
    use tonic::{Code, Status, Streaming};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn file(name: &str) -> Vec<u8> {
        let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../tests/tls");
        std::fs::read(folder.join(name)).unwrap()
    }

    /// Returns a client with this token, and over TLS with the certificate of this caller, if there
    /// is one.
    fn client(token: &str, tls: Option<&str>) -> Connector {
        let connector = Connector::default().with_token(token).unwrap();
        let Some(caller) = tls else { return connector };
        let tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(file("authority.pem")));
        connector.with_tls(match caller {
            "" => tls,
            name => {
                let certificate = file(&format!("caller-{name}.pem"));
                tls.identity(Identity::from_pem(certificate, file("caller.key")))
            }
        })
    }

    async fn watch(port: &str, client: &Connector) -> Result<Streaming<pb::Update>, Status> {
        let channel = client.connect(&port.parse().unwrap()).await.unwrap();
        let mut client = AssignmentsClient::with_interceptor(channel, client.authorize());
        let request = pb::WatchRequest { job: "kv".to_owned(), ..pb::WatchRequest::default() };
        let watching = timeout(TEST_TIMEOUT, client.watch(request)).await.expect("an answer");
        watching.map(tonic::Response::into_inner)
    }

    #[tokio::test]
    async fn the_port_obeys_the_callers_that_the_leader_tells() {
        let (port, listener) = listen("127.0.0.1:0", None).unwrap();
        let hub = Hub::new();
        let stop = CancellationToken::new();
        let job: JobName = "kv".parse().unwrap();
        hub.publish(
            Assignment::new(job.clone(), Generation { incarnation: 1, number: 1 }).into(),
            None,
        );
        let check = |chain: &[CertificateDer<'_>]| {
            let names = certificate::parse(&chain[0]).unwrap().names;
            let is_revoked = names[0].to_string().ends_with("/revoked");
            if is_revoked { Err("its certificate is revoked") } else { Ok(()) }
        };
        let guard = PortGuard::new(client("own", None).admit(), stop.clone())
            .with_check(Some(Arc::new(check)));
        let identity = Identity::from_pem(file("node.pem"), file("node.key"));
        let tls = Arc::new(ServerTlsConfig::new().identity(identity));
        let task_port = TaskPort {
            listener,
            tls: Some(Arc::new(move || Arc::clone(&tls))),
            client_authority: Some(Certificate::from_pem(file("callers.pem"))),
            accepts_plain: true,
            guard: guard.clone(),
            hub,
            exports: None,
            routes: Routes::default(),
        };
        let serving = tokio::spawn(task_port.serve(stop.clone()));
        let check = async |cases: &[(&str, Option<&str>, &str)]| {
            for (token, tls, refused) in cases {
                let why = watch(&port, &client(token, *tls)).await.err();
                assert_eq!(why.is_some(), !refused.is_empty(), "{token} {tls:?}: {why:?}");
                let Some(why) = why else { continue };
                assert_eq!(why.code(), Code::Unauthenticated, "{why}");
                assert!(why.message().contains(refused), "{token} {tls:?}: {why}");
            }
        };
        // The token, the certificate for TLS, and the refusal.
        let as_before = [
            ("other", None, ""),
            ("own", Some(""), ""),
            ("other", Some(""), "requires its cluster's token"),
            // The port asks for no certificate, so one of another authority does no harm.
            ("own", Some("foreign"), ""),
        ];
        check(&as_before).await;

        let mut open = watch(&port, &client("other", None)).await.unwrap();
        let caller = |name: &str, token: &str, certificates: &[&str]| pb::JobCaller {
            name: name.to_owned(),
            tokens: vec![TokenDigest::of(token.as_bytes()).to_string()],
            certificates: certificates.iter().map(|name| (*name).to_owned()).collect(),
            may_call: true,
            only_calls: true,
        };
        let mut ended = caller("old", "ended", &[]);
        ended.tokens[0] += " until 2020-01-01";
        let callers = vec![caller("ann", "ann's", &["spiffe://example.org/ann"]), ended];
        let message = pb::JobCallers { are_named: true, callers };
        guard.set_callers(job_callers(message.clone(), &job));
        let last = timeout(TEST_TIMEOUT, async { while let Ok(Some(_)) = open.message().await {} });
        last.await.expect("callers have to prove themselves again");
        let by_name = [
            ("other", None, "only callers with the permission to call this job"),
            ("own", None, ""),
            ("ann's", None, ""),
            ("ended", None, "the token of old ended on 2020-01-01"),
            ("other", Some(""), "only callers with the permission to call this job"),
            ("own", Some(""), ""),
            ("ann's", Some(""), ""),
            ("other", Some("ann"), ""),
            ("other", Some("stranger"), "spiffe://example.org/stranger"),
            ("other", Some("revoked"), "its certificate is revoked"),
            ("own", Some("stranger"), ""),
        ];
        check(&by_name).await;

        // The same callers again, as after a change of leaders, end no watch.
        let mut open = watch(&port, &client("ann's", None)).await.unwrap();
        guard.set_callers(job_callers(message, &job));
        assert!(timeout(TEST_TIMEOUT, open.message()).await.unwrap().unwrap().is_some());
        let next = timeout(Duration::from_millis(50), open.message());
        assert!(next.await.is_err(), "it goes on");
        // The access file ends the task's own token.
        let mut own = caller("tasks", "own", &[]);
        own.tokens[0] += " until 2020-01-01";
        let ended = pb::JobCallers { are_named: true, callers: vec![own] };
        guard.set_callers(job_callers(ended, &job));
        check(&[("own", None, "the token of tasks ended on 2020-01-01")]).await;
        // The assigners have no access file any more.
        guard.set_callers(job_callers(pb::JobCallers::default(), &job));
        check(&as_before).await;
        stop.cancel();
        serving.await.unwrap();
    }
}
