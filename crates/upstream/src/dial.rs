//! Connects to a task, a gateway or a server, with TLS if that is configured.

use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mandoline_access::certificate::{self, now};
use rustls::pki_types::{CertificateDer, ServerName};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tracing::warn;

use crate::cut::Cut;
use crate::tls::UpstreamTls;
use crate::transport::Endpoint;

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ConnectError {
    #[error("{0} does not accept connections")]
    Refused(Endpoint, #[source] io::Error),
    #[error("{0} did not accept a connection in time")]
    TimedOut(Endpoint),
    #[error("{0} closed a new connection before a request was written")]
    Closed(Endpoint),
    #[error("{0} could not be reached a moment ago, by a request that this one waited for")]
    RecentlyFailed(Endpoint),
    #[error("{0} cannot be believed: its certificate, or the wish for ours, does not fit")]
    Tls(Endpoint, #[source] io::Error),
    #[error("{0} does not speak HTTP/2 by TLS: it did not choose h2 (ALPN)")]
    NoHttp2(Endpoint),
}

/// The HTTP version of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/1.1, with one request at a time.
    Http1,
    /// HTTP/2, with many requests at a time.
    Http2,
    /// The server chooses by ALPN.
    Negotiated,
}

/// A TCP or Unix socket.
pub type Socket = Either<TcpStream, UnixStream>;

/// A connection, with or without TLS.
pub type Io = Either<TaskSocket, Box<TlsStream<TaskSocket>>>;

/// A socket, with the handle that aborts it.
pub struct TaskSocket {
    socket: Socket,
    /// Ends the connection from outside.
    pub cut: Arc<Cut>,
}

impl From<Socket> for TaskSocket {
    fn from(socket: Socket) -> Self {
        Self { socket, cut: Arc::default() }
    }
}

/// Opens a connection. The flag is true if the connection uses HTTP/2.
pub async fn dial(
    endpoint: &Endpoint,
    tls: Option<&UpstreamTls>,
    version: HttpVersion,
) -> Result<(Io, bool), ConnectError> {
    let socket = open_socket(endpoint).await;
    let socket =
        TaskSocket::from(socket.map_err(|error| ConnectError::Refused(endpoint.clone(), error))?);
    let Some(tls) = tls else { return Ok((Io::Left(socket), version == HttpVersion::Http2)) };
    warn_of_invalid_certificate(tls, endpoint);
    let tls_error = |error| ConnectError::Tls(endpoint.clone(), error);
    let name = match &tls.name {
        Some(name) => name.clone(),
        None => name_of(endpoint).map_err(tls_error)?,
    };
    let config = match version {
        HttpVersion::Http1 => &tls.http1,
        HttpVersion::Http2 => &tls.http2,
        HttpVersion::Negotiated => &tls.either,
    };
    let stream =
        TlsConnector::from(Arc::clone(config)).connect(name, socket).await.map_err(tls_error)?;
    let is_http2 = match (stream.get_ref().1.alpn_protocol(), tls.demanded_protocol.as_deref()) {
        (chosen, None) => chosen == Some(b"h2"),
        (chosen, demanded) if chosen == demanded => version == HttpVersion::Http2,
        _ => return Err(tls_error(io::Error::other("it is no task of this job"))),
    };
    if version == HttpVersion::Http2 && !is_http2 {
        return Err(ConnectError::NoHttp2(endpoint.clone()));
    }
    Ok((Io::Right(Box::new(stream)), is_http2))
}

/// Opens a socket. It waits while the server's queue of connections is full.
pub async fn open_socket(endpoint: &Endpoint) -> io::Result<Socket> {
    match endpoint {
        Endpoint::Tcp(address) => {
            let stream = TcpStream::connect(address.as_str()).await?;
            stream.set_nodelay(true)?;
            Ok(Either::Left(stream))
        }
        // For TCP, the kernel does these retries.
        Endpoint::Unix(path) => loop {
            match UnixStream::connect(path).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(FULL_QUEUE_PAUSE).await;
                }
                connected => return connected.map(Either::Right),
            }
        },
    }
}

/// Warns if the proxy's own certificate has expired or is not valid yet. The proxy still connects,
/// because the peer may not require a certificate. If the peer does, this warning tells the
/// operator more than the peer's error.
fn warn_of_invalid_certificate(tls: &UpstreamTls, endpoint: &Endpoint) {
    let Some((chain, _)) = &tls.files().identity else { return };
    let Some(why) = tls.own_certificate.as_ref().and_then(|own| validity_problem(own, now()))
    else {
        return;
    };
    if tls.warning_log.is_due(Instant::now()) {
        let file = chain.display();
        warn!(%file, to = %endpoint, "The proxy's own certificate {why}: servers that require it will refuse the proxy");
    }
}

fn validity_problem(own: &CertificateDer<'_>, now: i64) -> Option<&'static str> {
    let own = certificate::parse(own)?;
    if own.not_after < now {
        Some("has expired")
    } else if own.not_before > now {
        Some("is not valid yet")
    } else {
        None
    }
}

/// Returns the name that the endpoint's certificate must have.
pub fn name_of(endpoint: &Endpoint) -> io::Result<ServerName<'static>> {
    let host = match endpoint {
        Endpoint::Tcp(address) => {
            let host = address.as_str().rsplit_once(':').map_or("", |(host, _)| host);
            host.trim_start_matches('[').trim_end_matches(']').to_owned()
        }
        // A Unix socket has no host name, so the configuration has to give one.
        Endpoint::Unix(_) => String::new(),
    };
    ServerName::try_from(host).map_err(io::Error::other)
}

impl TaskSocket {
    /// Returns the socket of a connection.
    pub fn of(io: &Io) -> &Self {
        match io {
            Either::Left(socket) => socket,
            Either::Right(stream) => stream.get_ref().0,
        }
    }

    /// Enables TCP keepalive. The kernel closes the connection if the peer ignores its probes, or
    /// accepts no data for `stall`. A `stall` of zero sets no limit.
    pub fn keep_alive(&self, stall: Duration) -> io::Result<()> {
        self.set_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE), stall)
    }

    /// Enables TCP keepalive with short timeouts, for a peer that never stops reading.
    pub fn keep_alive_closely(&self) -> io::Result<()> {
        let keepalive =
            TcpKeepalive::new().with_time(KEEPALIVE_SHORT).with_interval(KEEPALIVE_SHORT / 2);
        self.set_keepalive(&keepalive, STALL_SHORT)
    }

    /// Sets whether the kernel resets the connection when it is closed, also by the death of this
    /// process. A gate tells the end of a proxy from the departure of a client by that reset.
    pub fn reset_on_close(&self, resets: bool) {
        let Either::Left(stream) = &self.socket else { return };
        // If this fails, the connection is broken already.
        drop(SockRef::from(stream).set_linger(resets.then_some(Duration::ZERO)));
    }

    /// Sends the end of the stream at once. A close alone resets a connection with unread bytes.
    pub fn end_orderly(&self) {
        let Either::Left(stream) = &self.socket else { return };
        drop(SockRef::from(stream).shutdown(Shutdown::Write));
    }

    fn set_keepalive(&self, keepalive: &TcpKeepalive, stall: Duration) -> io::Result<()> {
        let Either::Left(stream) = &self.socket else { return Ok(()) };
        let socket = SockRef::from(stream);
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(stall))?;
        #[cfg(not(target_os = "linux"))]
        let _ = stall; // only the probes end it there
        socket.set_tcp_keepalive(keepalive)
    }
}

/// The pause after a Unix socket had no room for a connection. A server takes many in this time.
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(20);
/// The idle time before the first keepalive probe.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The idle time before the first probe, for `keep_alive_closely`.
const KEEPALIVE_SHORT: Duration = Duration::from_secs(10);
/// How long the peer of such a connection may answer no probe and acknowledge nothing. Without a
/// limit, the kernel would double its retransmission timeout for a quarter of an hour.
const STALL_SHORT: Duration = Duration::from_secs(20);

impl AsyncRead for TaskSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if read.is_pending() { self.cut.poll(context).map(Err) } else { read }
    }
}

impl AsyncWrite for TaskSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match buffers {
            // TLS writes most messages as one piece, which costs the kernel less than a list.
            [piece] => self.poll_write(context, piece),
            _ => Pin::new(&mut self.socket).poll_write_vectored(context, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use rustls::pki_types::pem::PemObject as _;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn an_own_certificate_is_of_use_in_its_time_alone() {
        let fault = |name: &str, now| {
            let path =
                format!("{}/../../proxy/src/tests/pem/{name}.pem", env!("CARGO_MANIFEST_DIR"));
            validity_problem(&CertificateDer::from_pem_file(path).unwrap(), now)
        };
        assert_eq!(fault("client", now()), None);
        assert_eq!(fault("expired", now()), Some("has expired"));
        assert_eq!(fault("early", now()), Some("is not valid yet"));
        // The first second of 2021, and the one after.
        assert_eq!(fault("expired", 1_609_459_200), None);
        assert_eq!(fault("expired", 1_609_459_201), Some("has expired"));
    }

    #[tokio::test]
    async fn pieces_arrive_in_order_whether_few_or_many_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut near = TaskSocket::from(Either::Left(near));
        let (mut far, _) = listener.accept().await.unwrap();
        for lengths in [&[0][..], &[7], &[1, 0, 2], &[2_047, 1], &[2_048, 1], &[9, 9_000]] {
            let texts: Vec<Vec<u8>> =
                lengths.iter().zip(b'a'..).map(|(length, letter)| vec![letter; *length]).collect();
            let pieces: Vec<_> = texts.iter().map(|text| io::IoSlice::new(text)).collect();
            let written =
                poll_fn(|context| Pin::new(&mut near).poll_write_vectored(context, &pieces));
            // The buffer of a new socket fits everything.
            assert_eq!(written.await.unwrap(), lengths.iter().sum::<usize>());
            let mut read = vec![0; lengths.iter().sum()];
            far.read_exact(&mut read).await.unwrap();
            assert_eq!(read, texts.concat(), "{lengths:?}");
        }
    }
}
