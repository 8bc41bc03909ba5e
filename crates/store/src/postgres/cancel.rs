//! Asks a server to cancel a statement, and waits until the server closes that connection.
//!
//! The driver would close the connection as soon as it has sent the request. PgBouncer then drops
//! the request, and its version 1.18 can crash. libpq waits, so poolers expect that.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::timeout;
use tokio_postgres::config::Host;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres::{CancelToken, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The time for each address of a host to accept a connection. That allows for one lost packet.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for the server to close the request's connection. A pooler first has to connect to the
/// database, for which PgBouncer takes up to 15 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// All that it takes to cancel the statement of one connection.
#[derive(Clone)]
pub(super) struct CancelRequest {
    pub(super) token: CancelToken,
    /// The settings of the connection's host.
    pub(super) config: Config,
    pub(super) tls: MakeRustlsConnect,
}

/// A stream whose shutdown waits for the other side to close it, or a connector that makes one.
struct Lingering<T>(T);

impl CancelRequest {
    /// Sends the request. It has no reply, so only the statement's end shows its success.
    pub(super) async fn send(self) -> io::Result<()> {
        let port = self.config.get_ports()[0];
        let name = match &self.config.get_hosts()[0] {
            Host::Tcp(name) => name,
            Host::Unix(folder) => {
                let socket = UnixStream::connect(folder.join(format!(".s.PGSQL.{port}"))).await?;
                self.send_over(socket, "").await;
                return Ok(());
            }
        };

        // The driver does not tell which address it has used. Any other server ignores the request.
        let ip = self.config.get_hostaddrs().first().map(ToString::to_string);
        for address in lookup_host((ip.as_deref().unwrap_or(name), port)).await? {
            if let Ok(Ok(socket)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                self.send_over(socket, name).await;
            }
        }
        Ok(())
    }

    async fn send_over<S>(&self, socket: S, name: &str)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Ok(tls) = MakeTlsConnect::<S>::make_tls_connect(&mut self.tls.clone(), name);
        // The driver shuts down either the socket or the TLS above it.
        let sent = self.token.cancel_query_raw(Lingering(socket), Lingering(tls));
        drop(timeout(CLOSE_TIMEOUT, sent).await);
    }
}

impl<S, T: TlsConnect<S, Future: Send + 'static>> TlsConnect<S> for Lingering<T> {
    type Stream = Lingering<T::Stream>;
    type Error = T::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Stream, T::Error>> + Send>>;

    fn connect(self, stream: S) -> Self::Future {
        let handshake = self.0.connect(stream);
        Box::pin(async { handshake.await.map(Lingering) })
    }
}

impl<S: TlsStream + Unpin> TlsStream for Lingering<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.0.channel_binding()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lingering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    /// The server sends nothing, so a read ends when it has closed the connection.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read(context, &mut ReadBuf::new(&mut [0]))
    }
}
