//! One client's connection, from its TLS handshake on.
//!
//! Reads fail if the client sends no request in time, if another connection takes the slot, or if
//! the client's certificate becomes invalid.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use crate::certificates::ServerTls;
use crate::connections::PortKind;
use crate::connections::slot::ConnectionSlot;

/// The timeout for a client's TLS handshake, and again for its first request or HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 preface. Once a connection has sent that much, pings detect a dead
/// client.
const HTTP2_PREFACE_BYTES: usize = 24;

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
        let displaced = Box::pin(slot.0.eviction.clone().cancelled_owned());
        let first_request_timeout = Some(Box::pin(sleep(HANDSHAKE_TIMEOUT)));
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
            self.slot.0.eviction.cancel();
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
            && let Some(timer) = &mut self.first_request_timeout
            && timer.as_mut().poll(context).is_ready()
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

/// Opens a connection, with a TLS handshake if the port has TLS.
pub(super) async fn handshake(
    stream: TcpStream,
    slot: ConnectionSlot,
    tls: Option<(Arc<ServerTls>, PortKind)>,
) -> io::Result<ClientConnection> {
    let mut certificate_ends: Option<BoxFuture<'static, ()>> = None;
    let tls = match tls {
        Some((_, PortKind::Requests)) if !begins_with_tls(&stream, &slot).await? => None,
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
            () = slot.0.eviction.cancelled() => return Err(displaced_error()),
        },
    };
    Ok(ClientConnection { certificate_ends, ..ClientConnection::new(stream, slot) })
}

/// Waits for a client's first byte. No HTTP request begins like a TLS handshake.
async fn begins_with_tls(stream: &TcpStream, slot: &ConnectionSlot) -> io::Result<bool> {
    let mut first = [0];
    let peeked =
        slot.0.eviction.run_until_cancelled(timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)));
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
