//! The gate's port: HTTP/1.1 and HTTP/2 from callers.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::TcpListener;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use mandoline::http::rejection::is_grpc;
use mandoline_access::certificate::CertificateName;
use mandoline_distributor::connections::{ClientConnection, ConnectionSlot, PortKind, accept};
use mandoline_distributor::spans::{record_request_id, request_span};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::ServiceExt as _;
use tracing::{Instrument as _, debug, warn};

use crate::gate::admission::Caller;
use crate::gate::backends::{Backends, Dispatch};
use crate::gate::caller_link::CallerLink;
use crate::gate::error::GateError;
use crate::gate::forward::STREAM_WINDOW_BYTES;
use crate::gate::head::normalize;
use crate::gate::reply::{GateBody, GateResponse};
use crate::gate::tls::GateTls;

/// The most connections that wait for the loop, which takes them at once.
const ARRIVALS_MAX: usize = 16;
/// The most bytes that are buffered for a connection. That is the longest head, too.
const BUFFER_MAX_BYTES: usize = 128 << 10;
/// The most calls on one connection of HTTP/2. A gRPC client has one connection, and its further
/// calls wait.
const STREAMS_MAX: u32 = 10_000;
/// The most bytes of uploads that wait on such a connection. It takes 64 stalled ones to fill it.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// The beginning of the paths that other gates call.
const PEER_PATHS: &str = "/mandoline.v1.";

/// The state that all connections of the port share.
pub(super) struct GatePort {
    pub(super) backends: Arc<Backends>,
    pub(super) tls: Option<GateTls>,
    /// The services for other gates, with `--carry`.
    peers: Option<Routes>,
    refusal_log: LogThrottle,
    connections: TaskTracker,
    closing: CancellationToken,
}

impl GatePort {
    pub(super) fn new(
        backends: Arc<Backends>,
        peers: Option<Routes>,
        tls: Option<GateTls>,
    ) -> Self {
        Self {
            backends,
            tls,
            peers,
            refusal_log: LogThrottle::default(),
            connections: TaskTracker::new(),
            closing: CancellationToken::new(),
        }
    }

    /// Closes each connection after its last response. Returns the number that are open after
    /// `within`.
    pub(super) async fn close(&self, within: Duration) -> usize {
        self.closing.cancel();
        self.connections.close();
        timeout(within, self.connections.wait()).await.map_or(self.connections.len(), |()| 0)
    }

    /// Serves callers. Connections and requests end by themselves, or with the process.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let (arrivals, mut incoming) = mpsc::channel(ARRIVALS_MAX);
        let serve = async {
            while let Some(Ok(connection)) = incoming.recv().await {
                drop(self.connections.spawn(Arc::clone(&self).serve_connection(connection)));
            }
        };
        let tls = self.tls.as_ref().map(|tls| Arc::clone(&tls.server));
        tokio::join!(accept(listener, PortKind::Requests, tls, arrivals), serve).0
    }

    async fn serve_connection(self: Arc<Self>, connection: ClientConnection) {
        let slot = connection.connect_info();
        let is_tls = connection.is_tls();
        let link = CallerLink::default();
        let connection = link.watch(connection);
        let service = service_fn(|request| {
            Arc::clone(&self).respond(request, slot.clone(), link.clone(), is_tls)
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        // A proxy keeps idle connections for longer than hyper's timeout for a head. The port
        // closes idle ones when it needs their slots.
        builder.http1().header_read_timeout(None).max_buf_size(BUFFER_MAX_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

        let mut http_connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(connection), service));
        let result = match self.closing.run_until_cancelled(http_connection.as_mut()).await {
            Some(result) => result,
            None => {
                http_connection.as_mut().graceful_shutdown();
                http_connection.await
            }
        };
        if let Err(error) = result {
            debug!(caller = %slot.peer(), error, "Connection of a caller broke");
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        slot: ConnectionSlot,
        link: CallerLink,
        is_tls: bool,
    ) -> Result<Response<Either<GateBody, tonic::body::Body>>, Infallible> {
        let is_grpc = is_grpc(request.headers());
        let names =
            self.tls.as_ref().map_or(Ok(None), |it| it.mode.check(is_tls, slot.client_names()));
        let peers = self.peers.as_ref().filter(|_| request.uri().path().starts_with(PEER_PATHS));
        let response = match (names, peers) {
            (Err(why), _) => Err(GateError::Forbidden(why.to_owned())),
            // Gates need no right to call the job, because they sign their pulls.
            (Ok(_), Some(peers)) => {
                let _in_progress = slot.begin_request();
                return Ok(Box::pin(peers.clone().oneshot(request)).await?.map(Either::Right));
            }
            (Ok(names), None) => self.forward(request, &slot, &link, names).await,
        };
        let response = response.unwrap_or_else(|why| {
            if matches!(why, GateError::Forbidden(_)) && self.refusal_log.is_due(Instant::now()) {
                warn!(caller = %slot.peer(), %why, "Gate refuses a caller");
            }
            why.response(is_grpc).map(Full::new).map(Either::Left)
        });
        Ok(response.map(Either::Left))
    }

    async fn forward(
        &self,
        request: Request<Incoming>,
        slot: &ConnectionSlot,
        link: &CallerLink,
        names: Option<&[CertificateName]>,
    ) -> Result<GateResponse, GateError> {
        let in_progress = slot.begin_request();
        let caller = slot.peer();
        let (mut head, body) = request.into_parts();
        let span = request_span(caller);
        record_request_id(&span, || head.headers.get("x-request-id"));
        let log_refusal =
            |why: &GateError| span.in_scope(|| debug!(%caller, %why, "Request refused"));
        normalize(&mut head, !body.is_end_stream())
            .map_err(GateError::Head)
            .inspect_err(log_refusal)?;
        let Dispatch { backend, admission, unanswered: _unanswered } = self
            .backends
            .admit(&head, Caller { address: caller, names, link }, &span)
            .instrument(span.clone())
            .await
            .inspect_err(log_refusal)?;

        let (reply, mut response) = oneshot::channel();
        let exchange = async move {
            debug!("Request admitted");
            backend
                .client
                .exchange(Request::from_parts(head, body), caller, admission, reply)
                .await;
            drop(in_progress);
        };
        let mut exchange = SpawnOnDrop(Some(Box::pin(exchange.instrument(span))));
        poll_fn(|context| {
            exchange.advance(context);
            Pin::new(&mut response).poll(context)
        })
        .await
        .unwrap_or(Err(GateError::InvalidResponse))
    }
}

/// An exchange that goes on as a task of its own if it is dropped: its response streams, or its
/// caller has left. Most exchanges end before that, and so save the cost of a task.
struct SpawnOnDrop(Option<BoxFuture<'static, ()>>);

impl SpawnOnDrop {
    fn advance(&mut self, context: &mut Context<'_>) {
        // Taken out meanwhile, so that it is not spawned after a panic.
        if let Some(mut exchange) = self.0.take()
            && exchange.as_mut().poll(context).is_pending()
        {
            self.0 = Some(exchange);
        }
    }
}

impl Drop for SpawnOnDrop {
    fn drop(&mut self) {
        if let Some(exchange) = self.0.take() {
            tokio::spawn(exchange);
        }
    }
}
