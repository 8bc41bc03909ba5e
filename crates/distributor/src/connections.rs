//! The connections of a port: their number, the timeout for silent ones, and TLS.
//!
//! A silent connection costs a descriptor, so silence has a timeout. If all slots are taken, a new
//! connection replaces the one with the longest idle time (`connection_slots`).

mod slot;
mod stream;

use std::future::pending;
use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mandoline_plumbing::log_throttle::LogThrottle;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{debug, warn};

use crate::accept::Acceptor;
use crate::certificates::ServerTls;
use crate::connections::stream::handshake;

pub use crate::connections::slot::{ConnectionSlot, PortConnections, RequestInProgress};
pub use crate::connections::stream::ClientConnection;

/// The timeout for a client that does not read a response. The kernel then closes the connection.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// The most connections that wait for `accept`. Beyond it, the kernel drops them, and their clients
/// retry after a second. After an outage all callers connect at once, so this asks for the system's
/// limit (`net.core.somaxconn`).
const BACKLOG: i32 = 65_535;
/// The interval between two checks of the certificate's files.
const CERTIFICATE_RELOAD_EVERY: Duration = Duration::from_secs(10);

/// The clients of a port. They decide its limit of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// Callers, tasks and operators.
    Clients,
    /// The other nodes.
    Peers,
    /// The callers of a gate or a linked task. If the port has TLS, it still takes plain
    /// connections, so that it can tell them why it refuses them.
    Requests,
}

impl PortKind {
    /// Returns the limit of connections for a port. Peers get a quarter of the descriptors, because
    /// they are few. Some descriptors stay free for files and outgoing calls.
    fn connections_max(self, descriptors: usize) -> usize {
        let peers = (descriptors / 4).min(PEERS_MAX);
        match self {
            Self::Clients | Self::Requests => {
                descriptors.saturating_sub(peers + RESERVED_DESCRIPTORS).min(CLIENTS_MAX)
            }
            Self::Peers => peers,
        }
    }
}

/// One connection for each watcher of the hub, and some for other calls.
const CLIENTS_MAX: usize = crate::hub::WATCHERS_MAX + 1_000;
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
    arrivals: mpsc::Sender<io::Result<ClientConnection>>,
) -> io::Result<()> {
    accept_until(listener, port, tls, arrivals, pending()).await
}

/// Like [`accept`], but closes the listener at `stop`, and then finishes the handshakes that have
/// begun. Their clients may have sent a request already.
pub async fn accept_until(
    listener: TcpListener,
    port: PortKind,
    tls: Option<Arc<ServerTls>>,
    arrivals: mpsc::Sender<io::Result<ClientConnection>>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut stop = pin!(stop);
    // A second `listen` only lengthens the queue. If it fails, the port works with the short one.
    let _ = rustix::net::listen(&listener, BACKLOG);
    let mut listener = Acceptor::new(tokio::net::TcpListener::from_std(listener)?);
    let slots = PortConnections::new(port.connections_max(descriptors()));
    let mut handshakes = JoinSet::new();
    let rejections = LogThrottle::default();
    let free_descriptor = |error: &io::Error| {
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            slots.evict_idle();
        }
    };
    let mut reload_tick = interval(CERTIFICATE_RELOAD_EVERY);
    reload_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // The kernel resets the connections that still wait when the listener closes.
            biased;
            () = arrivals.closed() => return Ok(()),
            _ = reload_tick.tick() => {
                if let Some(tls) = &tls {
                    tls.reload().await;
                }
            }
            Some(_) = handshakes.join_next() => {}
            (stream, client) = listener.accept_with(free_descriptor) => match slots.acquire(client.ip()) {
                Ok(slot) => {
                    #[cfg(target_os = "linux")]
                    limit_stalls(&stream, port);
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
            () = &mut stop => break,
        }
    }
    drop(listener);
    while handshakes.join_next().await.is_some() {}
    Ok(())
}

#[cfg(target_os = "linux")]
fn limit_stalls(stream: &TcpStream, port: PortKind) {
    let stall = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    // If this fails, the client can still be served.
    let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, stall);
    // The other ports find a vanished client by the pings of HTTP/2.
    if port == PortKind::Requests {
        let _ = rustix::net::sockopt::set_tcp_keepidle(stream, TCP_USER_TIMEOUT);
        let _ = rustix::net::sockopt::set_socket_keepalive(stream, true);
    }
}

/// Rejects a client when all slots are busy. Only clients without TLS get the reason, because there
/// was no handshake.
fn reject(stream: &TcpStream, is_plain_text: bool) {
    let text = "this port has reached its limit of connections: use another node, or retry later\n";
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    if is_plain_text {
        drop(stream.try_write(response.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::path::Path;

    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, RootCertStore};
    use tokio::io::AsyncReadExt as _;
    use tonic::transport::server::Connected as _;

    use super::*;
    use crate::cluster_tls::{ClusterTls, ClusterTlsFiles};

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
        assert!(!second.0.eviction.is_cancelled());
    }
}
