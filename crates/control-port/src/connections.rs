//! The connections of a port: their number, the timeout for silent ones, and TLS.
//!
//! A silent connection costs a descriptor, so silence has a timeout. If all slots are taken, a new
//! connection replaces the one with the longest idle time (`core::connection_slots`).

use std::io;
use std::net::{IpAddr, TcpListener};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mandoline_distributor::accept::Acceptor;
use mandoline_distributor::log_throttle::LogThrottle;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, Sleep, interval, sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use tracing::{debug, warn};

use crate::access_file::AccessFile;
use crate::certificates::ServerTls;
use crate::client_certificate::ClientNames;
use crate::connection_slots::{AllConnectionsBusy, ConnectionSlots, SlotId};

/// The timeout for a client's TLS handshake, and again for its first request or HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a client that does not read an answer. The kernel then closes the connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// The most connections that wait for `accept`. Beyond it, the kernel drops them, and their clients
/// retry after a second. After an outage all callers connect at once, so this asks for the system's
/// limit (`net.core.somaxconn`).
const BACKLOG: i32 = 65_535;
/// The interval between two checks of the certificate's files.
const CERTIFICATE_RELOAD_EVERY: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 preface. Once a connection has sent that much, pings watch over it.
const HTTP2_PREFACE_BYTES: usize = 24;

/// The clients of a port. They decide its limit of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// Callers, tasks and operators.
    Clients,
    /// The other nodes.
    Peers,
    /// The callers of a gate. If it has TLS, it still takes plain connections, and judges their
    /// requests itself.
    Gate,
}

impl PortKind {
    /// Returns the limit of connections for a port. Peers get a quarter of the descriptors, because
    /// they are few. Some descriptors stay free for files and outgoing calls.
    fn connections_max(self, descriptors: usize) -> usize {
        let peers = (descriptors / 4).min(PEERS_MAX);
        match self {
            Self::Clients | Self::Gate => {
                descriptors.saturating_sub(peers + RESERVED_DESCRIPTORS).min(CLIENTS_MAX)
            }
            Self::Peers => peers,
        }
    }
}

/// One connection for each watcher of the hub, and some for other calls.
const CLIENTS_MAX: usize = mandoline_distributor::hub::WATCHERS_MAX + 1_000;
const PEERS_MAX: usize = 256;
const RESERVED_DESCRIPTORS: usize = 32;

fn descriptors() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Accepts connections and sends them to `arrivals`, until its receiver is dropped.
pub async fn accept(
    listener: TcpListener,
    port: PortKind,
    tls: Option<Arc<ServerTls>>,
    access: Option<AccessFile>,
    arrivals: mpsc::Sender<io::Result<ClientConnection>>,
) -> io::Result<()> {
    // A second `listen` only lengthens the queue. If it fails, the port works with the short one.
    let _ = rustix::net::listen(&listener, BACKLOG);
    let mut listener = Acceptor::new(tokio::net::TcpListener::from_std(listener)?);
    let slots = PortConnections::new(port.connections_max(descriptors()));
    let mut handshakes = JoinSet::new();
    let rejections = LogThrottle::default();
    let make_room = |error: &io::Error| {
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            slots.evict_idle();
        }
    };
    let mut look = interval(CERTIFICATE_RELOAD_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = arrivals.closed() => return Ok(()),
            _ = look.tick() => {
                if let Some(tls) = &tls {
                    tls.reload().await;
                }
                if let Some(access) = access.clone() {
                    drop(spawn_blocking(move || access.reload()).await);
                }
            }
            Some(_) = handshakes.join_next() => {}
            (stream, client) = listener.accept_with(make_room) => match slots.acquire(client.ip()) {
                Ok(slot) => {
                    #[cfg(target_os = "linux")]
                    limit_stalls(&stream);
                    let tls = tls.clone().map(|tls| (tls, port));
                    let arrivals = arrivals.clone();
                    handshakes.spawn(async move {
                        match handshake(stream, slot, tls).await {
                            // If the receiver is gone, the port is closing.
                            Ok(connection) => drop(arrivals.send(Ok(connection)).await),
                            Err(error) => debug!(%client, %error, "Connection ended in its handshake"),
                        }
                    });
                }
                Err(why) => {
                    if rejections.is_due(Instant::now()) {
                        warn!(%why, "Rejecting connections: if these clients are yours, raise the limit of open files (`ulimit -n`)");
                    }
                    reject(&stream, tls.is_none());
                }
            },
        }
    }
}

#[cfg(target_os = "linux")]
fn limit_stalls(stream: &TcpStream) {
    let stall = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    // If this fails, the client can still be served.
    let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, stall);
}

/// Rejects a client when all slots are busy. Only clients without TLS get the reason, because there
/// was no handshake.
fn reject(stream: &TcpStream, in_clear: bool) {
    let text = "this port has reached its limit of connections: use another node, or retry later\n";
    let answer = format!(
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    if in_clear {
        drop(stream.try_write(answer.as_bytes()));
    }
}

async fn handshake(
    stream: TcpStream,
    slot: ConnectionSlot,
    tls: Option<(Arc<ServerTls>, PortKind)>,
) -> io::Result<ClientConnection> {
    let mut certificate_ends: Option<BoxFuture<'static, ()>> = None;
    let tls = match tls {
        Some((_, PortKind::Gate)) if !begins_with_tls(&stream, &slot).await? => None,
        tls => tls,
    };
    let stream = match tls {
        None => Either::Left(stream),
        Some((tls, port)) => tokio::select! {
            done = timeout(HANDSHAKE_TIMEOUT, tls.acceptor().accept(stream)) => {
                let stream = done.map_err(|_| silence_error())??;
                if let Some(names) = tls.client_names(&stream) {
                    if names.is_ok() {
                        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                        // Nodes stay connected if their certificates expire. Otherwise the cluster
                        // would stop at once.
                        let may_expire = port != PortKind::Peers;
                        let ends = Arc::clone(&tls).until_invalid(chain.to_vec(), may_expire);
                        certificate_ends = Some(Box::pin(ends));
                    }
                    let _first = slot.0.client_names.set(names);
                }
                Either::Right(Box::new(stream))
            }
            () = slot.0.gone.cancelled() => return Err(displaced_error()),
        },
    };
    Ok(ClientConnection { certificate_ends, ..ClientConnection::new(stream, slot) })
}

/// Waits for a client's first byte. No HTTP request begins like a TLS handshake.
async fn begins_with_tls(stream: &TcpStream, slot: &ConnectionSlot) -> io::Result<bool> {
    let mut first = [0];
    let peeked =
        slot.0.gone.run_until_cancelled(timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)));
    peeked.await.ok_or_else(displaced_error)?.map_err(|_| silence_error())??;
    Ok(first[0] == u8::from(rustls::ContentType::Handshake))
}

fn silence_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the client sent no handshake or request in time")
}

fn displaced_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "the connection was idle and was closed to make room for another",
    )
}

/// The connection slots of a port.
#[derive(Clone)]
pub struct PortConnections(Arc<Mutex<ConnectionSlots<CancellationToken>>>);

impl PortConnections {
    /// Allows this many connections at a time.
    pub fn new(most: usize) -> Self {
        Self(Arc::new(Mutex::new(ConnectionSlots::new(most))))
    }

    /// Takes a slot for a connection from `peer`, if need be that of the connection with the
    /// longest idle time.
    pub fn acquire(&self, peer: IpAddr) -> Result<ConnectionSlot, AllConnectionsBusy> {
        let gone = CancellationToken::new();
        let (id, displaced) = self.lock().take(gone.clone())?;
        displaced.inspect(CancellationToken::cancel);
        let client_names = OnceLock::new();
        let slot = ConnectionSlotInner { slots: self.clone(), id, gone, peer, client_names };
        Ok(ConnectionSlot(Arc::new(slot)))
    }

    fn evict_idle(&self) {
        let displaced = self.lock().evict_idle();
        displaced.inspect(CancellationToken::cancel);
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionSlots<CancellationToken>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The slot of a connection. The requests of the connection share it.
#[derive(Clone)]
pub struct ConnectionSlot(Arc<ConnectionSlotInner>);

struct ConnectionSlotInner {
    slots: PortConnections,
    id: SlotId,
    gone: CancellationToken,
    peer: IpAddr,
    client_names: OnceLock<ClientNames>,
}

impl ConnectionSlot {
    /// Returns the address of the client.
    pub fn peer(&self) -> IpAddr {
        self.0.peer
    }

    /// Returns the names in the client's certificate, if it showed one.
    pub fn client_names(&self) -> Option<&ClientNames> {
        self.0.client_names.get()
    }

    /// Waits until another connection needs the slot.
    pub async fn displaced(&self) {
        self.0.gone.cancelled().await;
    }

    /// Protects the connection from eviction until the result is dropped.
    pub fn begin_request(&self) -> RequestInProgress {
        self.0.slots.lock().begin(self.0.id);
        RequestInProgress(self.clone())
    }
}

impl Drop for ConnectionSlotInner {
    fn drop(&mut self) {
        self.slots.lock().leave(self.id);
    }
}

/// A request in progress.
pub struct RequestInProgress(ConnectionSlot);

impl Drop for RequestInProgress {
    fn drop(&mut self) {
        self.0.0.slots.lock().end(self.0.0.id);
    }
}

/// A client's connection, with TLS or without.
pub struct ClientConnection {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    slot: ConnectionSlot,
    displaced: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Ready when the client's certificate is no longer valid. The client then has to connect
    /// again. `None`: the client has proved no name by a certificate.
    certificate_ends: Option<BoxFuture<'static, ()>>,
    // Set until the client has sent its first bytes.
    first_request_timeout: Option<Pin<Box<Sleep>>>,
    received_bytes: usize,
}

impl ClientConnection {
    fn new(stream: Either<TcpStream, Box<TlsStream<TcpStream>>>, slot: ConnectionSlot) -> Self {
        let displaced = Box::pin(slot.0.gone.clone().cancelled_owned());
        let patience = Some(Box::pin(sleep(HANDSHAKE_TIMEOUT)));
        let first_request_timeout = patience;
        let certificate_ends = None;
        let received_bytes = 0;
        Self { stream, slot, displaced, certificate_ends, first_request_timeout, received_bytes }
    }

    /// Returns true if the connection has TLS.
    pub const fn is_tls(&self) -> bool {
        matches!(self.stream, Either::Right(_))
    }
}

impl Connected for ClientConnection {
    type ConnectInfo = ConnectionSlot;

    fn connect_info(&self) -> ConnectionSlot {
        self.slot.clone()
    }
}

impl AsyncRead for ClientConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(ends) = &mut self.certificate_ends
            && ends.as_mut().poll(context).is_ready()
        {
            self.certificate_ends = None;
            self.slot.0.gone.cancel();
            let why = "the certificate of the client is no longer valid";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::PermissionDenied, why)));
        }
        if self.displaced.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(displaced_error()));
        }
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.received_bytes += into.filled().len() - before;
        // For HTTP/1, hyper has its own timeout for each head, from the first byte that does not
        // belong to HTTP/2.
        if self.received_bytes >= HTTP2_PREFACE_BYTES {
            self.first_request_timeout = None;
        }
        if read.is_pending()
            && let Some(patience) = &mut self.first_request_timeout
            && patience.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(silence_error()));
        }
        read
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, RootCertStore};
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::access_config::{ClusterTls, ClusterTlsFiles};

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn descriptors_are_shared_out() {
        for (descriptors, clients, peers) in
            [(100, 43, 25), (1_024, 736, 256), (1 << 20, CLIENTS_MAX, 256), (10, 0, 2)]
        {
            assert_eq!(PortKind::Clients.connections_max(descriptors), clients);
            assert_eq!(PortKind::Peers.connections_max(descriptors), peers);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_says_nothing_is_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let began = Instant::now();
        let mut connection =
            handshake(stream, PortConnections::new(1).acquire(LOCALHOST).unwrap(), None)
                .await
                .unwrap();
        let error = connection.read_u8().await.unwrap_err();
        assert_eq!((error.kind(), began.elapsed().as_secs()), (io::ErrorKind::TimedOut, 10));
    }

    #[tokio::test]
    async fn a_revoked_client_loses_its_connection() {
        let pem = |name: &str| {
            let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls");
            std::fs::read(folder.join(name)).unwrap()
        };
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, from: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, pem(from)).unwrap();
            path
        };
        let files = ClusterTlsFiles {
            certificate: write("cert", "node.pem"),
            key: write("key", "node.key"),
            authority: write("ca", "callers.pem"),
            revoked: dir.path().join("crl"),
        };
        let tls = ServerTls::new(
            &ClusterTls {
                certificate: pem("node.pem"),
                key: pem("node.key"),
                authority: pem("callers.pem"),
                revoked: vec![],
                files: Some(files),
            },
            true,
        )
        .unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let slots = PortConnections::new(9);
        let connect = async |name: &str, port: PortKind| {
            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(&pem("authority.pem")).unwrap()).unwrap();
            let own = CertificateDer::from_pem_slice(&pem(name)).unwrap();
            let key = PrivateKeyDer::from_pem_slice(&pem("caller.key")).unwrap();
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let config = ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_client_auth_cert(vec![own], key)
                .unwrap();
            let client = tokio_rustls::TlsConnector::from(Arc::new(config));
            let stream = TcpStream::connect(address).await.unwrap();
            let client = client.connect(ServerName::try_from("127.0.0.1").unwrap(), stream);
            let server = async {
                let (stream, _) = listener.accept().await.unwrap();
                let slot = slots.acquire(LOCALHOST).unwrap();
                handshake(stream, slot, Some((Arc::clone(&tls), port))).await.unwrap()
            };
            tokio::join!(client, server)
        };
        let [a, b, c] = [
            connect("caller-revoked.pem", PortKind::Clients).await,
            connect("caller-revoked.pem", PortKind::Peers).await,
            connect("caller-ann.pem", PortKind::Clients).await,
        ];
        let [mut revoked, mut peer, mut ann] = [a, b, c].map(|(client, server)| {
            client.unwrap();
            server
        });
        write("crl", "callers.crl");
        tls.reload().await;
        for connection in [&mut revoked, &mut peer] {
            let error = connection.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        }
        // This one ends only because its client has left.
        let error = ann.read_u8().await.unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::PermissionDenied);
    }

    #[tokio::test]
    async fn an_idle_client_makes_room_and_a_busy_one_does_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let slots = PortConnections::new(1);
        let mut connection =
            handshake(stream, slots.acquire(LOCALHOST).unwrap(), None).await.unwrap();
        let request = connection.connect_info().begin_request();
        assert!(slots.acquire(LOCALHOST).is_err());
        drop(request);
        let second = slots.acquire(LOCALHOST).unwrap();
        let error = connection.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        drop(connection);
        assert!(!second.0.gone.is_cancelled());
    }
}
