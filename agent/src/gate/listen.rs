//! The gate's port: HTTP/1.1 and HTTP/2 from callers.

use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use mandoline::http::rejection::is_grpc;
use mandoline_server::connections::{ClientConnection, ConnectionSlot, PortKind, accept};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::server::Connected as _;
use tracing::debug;

use crate::gate::admission::{AdmissionRules, GateError};
use crate::gate::forward::{Answer, ServerClient};

/// The most connections that wait for the loop, which takes them at once.
const ARRIVALS_MAX: usize = 16;
/// The most bytes that are buffered for a connection. That is the longest head, too.
const BUFFER_MAX_BYTES: usize = 128 << 10;

/// What each request needs.
pub(super) struct GatePort {
    pub(super) rules: AdmissionRules,
    server: ServerClient,
    connections: TaskTracker,
    closing: CancellationToken,
}

impl GatePort {
    pub(super) fn new(rules: AdmissionRules, server: ServerClient) -> Self {
        Self { rules, server, connections: TaskTracker::new(), closing: CancellationToken::new() }
    }

    /// Closes each connection after its last answer. Returns the number that are open after
    /// `within`.
    pub(super) async fn close(&self, within: Duration) -> usize {
        self.closing.cancel();
        self.connections.close();
        timeout(within, self.connections.wait()).await.map_or(self.connections.len(), |()| 0)
    }

    /// Serves callers. Connections and requests end by themselves, or with the process.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let (arrivals, mut arrived) = mpsc::channel(ARRIVALS_MAX);
        let serve = async {
            while let Some(Ok(connection)) = arrived.recv().await {
                drop(self.connections.spawn(Arc::clone(&self).serve_connection(connection)));
            }
        };
        tokio::join!(accept(listener, PortKind::Clients, None, None, arrivals), serve).0
    }

    async fn serve_connection(self: Arc<Self>, connection: ClientConnection) {
        let slot = connection.connect_info();
        let service = service_fn(|request| Arc::clone(&self).answer(request, slot.clone()));
        let mut builder = auto::Builder::new(TokioExecutor::new());
        // A proxy keeps idle connections for longer than hyper's timeout for a head. The port
        // closes idle ones when it needs their slots.
        builder.http1().header_read_timeout(None).max_buf_size(BUFFER_MAX_BYTES);
        builder.http2().timer(TokioTimer::new());
        let mut served =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(connection), service));
        let result = match self.closing.run_until_cancelled(served.as_mut()).await {
            Some(result) => result,
            None => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = result {
            debug!(caller = %slot.peer(), error, "Connection of a caller broke");
        }
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        slot: ConnectionSlot,
    ) -> Result<Answer, Infallible> {
        let is_grpc = is_grpc(request.headers());
        let refusal = |error: GateError| error.answer(is_grpc).map(Full::new).map(Either::Left);
        Ok(self.forward(request, slot).await.unwrap_or_else(refusal))
    }

    async fn forward(
        self: Arc<Self>,
        request: Request<Incoming>,
        slot: ConnectionSlot,
    ) -> Result<Answer, GateError> {
        let in_progress = slot.begin_request();
        let caller = slot.peer();
        let (head, body) = request.into_parts();
        let admission = self
            .rules
            .admit(&head, caller)
            .await
            .inspect_err(|why| debug!(%caller, %why, "Request refused"))?;
        let (reply, replied) = oneshot::channel();
        // hyper drops this future when the caller leaves, so the exchange has a task of its own.
        drop(tokio::spawn(async move {
            self.server.exchange(Request::from_parts(head, body), caller, admission, reply).await;
            drop(in_progress);
        }));
        replied.await.unwrap_or(Err(GateError::Broken))
    }
}
