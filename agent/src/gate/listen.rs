//! The gate's port: HTTP/1.1 and HTTP/2 from callers.
//!
//! A load balancer cannot tell a refusal from a failure, so it repeats no POST that a gate has
//! read. It does try the next gate if a connection is refused. So a gate that forwards listens only
//! while it has a session, and afterwards lets its callers close their connections.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use mandoline::http::rejection::is_grpc;
use mandoline_cli_support::ports;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connections::{
    ClientConnection, ConnectionSlot, PortKind, accept_until,
};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::ServiceExt as _;
use tracing::{debug, warn};

use crate::gate::admission::Caller;
use crate::gate::backends::Backends;
use crate::gate::caller_link::CallerLink;
use crate::gate::error::GateError;
use crate::gate::respond::{PortBody, Responder};
use crate::gate::tls::GateTls;
use crate::gate::traces::WaitLog;
use crate::gate::transport::STREAM_WINDOW_BYTES;

/// The most connections that wait for the loop, which takes them at once.
const ARRIVALS_MAX: usize = 16;
/// The most bytes that are buffered for a connection. That is the longest head, too.
const BUFFER_MAX_BYTES: usize = 128 << 10;
/// The most calls on one connection of HTTP/2. A gRPC client has one connection, and its further
/// calls wait.
const STREAMS_MAX: u32 = 10_000;
/// The most bytes of uploads that wait on such a connection. It takes 64 stalled ones to fill it.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// How long callers have to close their connections to a gate that forwards, once its port is
/// closed. If the gate closes an idle one itself, a request may meet that close, and fail.
const CALLERS_CLOSE_WAIT: Duration = Duration::from_secs(2);
/// The beginning of the paths that other gates call.
const PEER_PATHS: &str = "/mandoline.v1.";

/// The state that all connections of the port share.
pub(super) struct GatePort {
    responder: Responder,
    pub(super) tls: Option<GateTls>,
    /// The services for other gates, with `--carry`.
    peers: Option<Routes>,
    refusal_log: LogThrottle,
    connections: TaskTracker,
    closing: CancellationToken,
    has_session: watch::Sender<bool>,
}

impl GatePort {
    pub(super) fn new(responder: Responder, peers: Option<Routes>, tls: Option<GateTls>) -> Self {
        Self {
            responder,
            tls,
            peers,
            refusal_log: LogThrottle::default(),
            connections: TaskTracker::new(),
            closing: CancellationToken::new(),
            has_session: watch::Sender::default(),
        }
    }

    pub(super) fn backends(&self) -> &Backends {
        &self.responder.backends
    }

    /// Follows the start or the end of a server's session.
    pub(super) fn note_sessions(&self) {
        self.has_session.send_modify(|it| *it = self.responder.note_sessions());
    }

    /// Closes each connection after its last response. Forwarded requests have until `deadline`,
    /// and callers then have `within` to read. Returns the number of connections that remain.
    pub(super) async fn close(&self, deadline: Instant, within: Duration) -> usize {
        self.connections.close();
        if self.responder.forwarder.is_some() {
            timeout(CALLERS_CLOSE_WAIT, self.connections.wait()).await.ok();
        }
        self.closing.cancel();
        let forwarded = self.responder.forwarder.as_ref().map(|it| it.requests.clone());
        let forwarded = forwarded.unwrap_or_default();
        forwarded.close();
        timeout_at(deadline, forwarded.wait()).await.ok();
        timeout(within, join(self.connections.wait(), forwarded.wait())).await.ok();
        self.connections.len().max(forwarded.len())
    }

    /// Serves callers. Connections and requests end by themselves, or with the process.
    pub(super) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
    ) -> Result<Infallible, UserError> {
        self.accept(listener, &self.closing, pending()).await?;
        unreachable!("only an error ends it")
    }

    /// Does the same, but has a listener only while a server has a session.
    pub(super) async fn serve_while_registered(
        self: Arc<Self>,
        address: SocketAddr,
    ) -> Result<Infallible, UserError> {
        let mut has_session = self.has_session.subscribe();
        loop {
            drop(has_session.wait_for(|it| *it).await);
            let listener = ports::bind(address, "callers", "--gate")?;
            let closing = self.closing.child_token();
            let stop = async { drop(has_session.wait_for(|it| !*it).await) };
            self.accept(listener, &closing, stop).await?;

            drop(tokio::spawn(async move {
                sleep(CALLERS_CLOSE_WAIT).await;
                closing.cancel();
            }));
        }
    }

    async fn accept(
        self: &Arc<Self>,
        listener: TcpListener,
        closing: &CancellationToken,
        stop: impl Future<Output = ()>,
    ) -> Result<(), UserError> {
        listener.set_nonblocking(true).map_err(accept_failure)?;
        let (arrivals, mut incoming) = mpsc::channel(ARRIVALS_MAX);
        let serve = async {
            while let Some(Ok(connection)) = incoming.recv().await {
                let (port, open) = (Arc::clone(self), self.connections.token());
                // A token of its own spares each poll of a connection the lock that all share.
                drop(tokio::spawn(port.serve_connection(connection, closing.child_token(), open)));
            }
        };
        let tls = self.tls.as_ref().map(|tls| Arc::clone(&tls.server));
        let accepted = accept_until(listener, PortKind::Requests, tls, arrivals, stop);
        tokio::join!(accepted, serve).0.map_err(accept_failure)
    }

    /// A stop waits for the connection until it drops `open`.
    async fn serve_connection(
        self: Arc<Self>,
        connection: ClientConnection,
        closing: CancellationToken,
        open: TaskTrackerToken,
    ) {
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
        let result = match closing.run_until_cancelled(http_connection.as_mut()).await {
            Some(result) => result,
            None => {
                http_connection.as_mut().graceful_shutdown();
                tokio::select! {
                    result = &mut http_connection => result,
                    () = link.until_endless_request() => {
                        drop(open);
                        http_connection.await
                    }
                }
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
    ) -> Result<Response<PortBody>, Infallible> {
        let (is_grpc, version) = (is_grpc(request.headers()), request.version());
        let waits = WaitLog::of(request.headers());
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
            (Ok(names), None) => {
                let caller =
                    Caller { address: slot.peer(), link: &link, waits: &waits, is_routed: true };
                self.responder.respond(request, &slot, caller, names).await
            }
        };
        let mut response = response.unwrap_or_else(|why| {
            if matches!(why, GateError::Forbidden(_)) && self.refusal_log.is_due(Instant::now()) {
                warn!(caller = %slot.peer(), %why, "Gate refuses a caller");
            }
            why.response(is_grpc).map(|text| Either::Left(Either::Left(Full::new(text))))
        });
        waits.report(response.headers_mut());

        let is_leaving = self.responder.forwarder.is_some() && !*self.has_session.borrow();
        if is_leaving
            && version != Version::HTTP_2
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}

fn accept_failure(error: io::Error) -> UserError {
    UserError::new("the gate cannot accept connections").because(error)
}
