//! Connections to tasks, with TCP keep-alive, and with TLS where a task demands it. A machine that
//! has vanished sends nothing, so the kernel has to probe it.
//!
//! HTTP/2 pings would do that too. But gRPC servers treat more than two pings on a silent stream as
//! an attack, and close the connection with `too_many_pings`. A stream may be silent for any time.

use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower::{Service, ServiceExt as _};

use crate::http::forwarding::UpstreamSocket;
use crate::http::replay::BoxError;
use crate::slicelet::request_tls::ForwardingTls;

/// Marks a request, in its extensions, whose task demands TLS.
#[derive(Clone, Copy)]
pub(super) struct DemandsTls;

/// How a connection ends that is closed without a shutdown, as at the end of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Close {
    Orderly,
    Reset,
}

/// A connection to a task.
type TaskStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Connects by TLS to a URI with `https`. Without a certificate it leaves TLS out, so that the
/// task's response says what is missing.
#[derive(Clone)]
pub(super) struct TaskConnector {
    tcp: HttpConnector,
    tls: Option<ForwardingTls>,
    close: Close,
}

impl TaskConnector {
    pub(super) fn new(mut tcp: HttpConnector, tls: Option<ForwardingTls>) -> Self {
        tcp.enforce_http(false);
        Self { tcp, tls, close: Close::Orderly }
    }

    pub(super) fn closing(self, close: Close) -> Self {
        Self { close, ..self }
    }

    pub(super) async fn connect(self, uri: Uri) -> Result<TaskStream, BoxError> {
        let stream = self.tcp.oneshot(uri.clone()).await?.into_inner();
        if self.close == Close::Reset {
            stream.set_zero_linger()?;
        }
        let Some(tls) = self.tls.filter(|_| uri.scheme() == Some(&Scheme::HTTPS)) else {
            return Ok(Either::Left(stream));
        };
        let handshake = tls.connect(uri.host().unwrap_or_default(), stream);
        Ok(Either::Right(Box::new(timeout(HANDSHAKE_TIMEOUT, handshake).await??)))
    }
}

/// For HTTP/1.1, whose connections have to keep early responses.
impl Service<Uri> for TaskConnector {
    type Response = TokioIo<UpstreamSocket<TaskStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.clone().connect(uri);
        Box::pin(async { Ok(TokioIo::new(connecting.await?.into())) })
    }
}

/// The kernel accepts connections for a frozen task too, so a handshake needs a timeout of its own.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The idle time before the first keep-alive probe, the interval of the probes, and the number of
/// unanswered ones that end the connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;
/// The longest time without an acknowledgement for sent data: as long as all keep-alive probes
/// take.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(25);

/// Makes a connector for tasks, with a timeout for each connection.
pub(super) fn connector(timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(timeout));
    connector.set_keepalive(Some(KEEPALIVE_IDLE));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
    connector
}

/// Makes a connector for HTTP/2. Its servers read at all times, so one that acknowledges nothing
/// for this long is gone. An HTTP/1.1 server may let a body wait.
pub(super) fn connector_http2(timeout: Duration) -> HttpConnector {
    // Other systems have only the keep-alive probes.
    #[cfg_attr(not(target_os = "linux"), expect(unused_mut))]
    let mut connector = connector(timeout);
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    connector
}
