//! Serves the keys of this task and forwards other requests to their owners: routing in the
//! application, for clients that use any nearby task.
//!
//! Forwarded requests stream both ways: bodies of any length, trailers, and after an upgrade
//! (WebSocket) all bytes. If one side disconnects, so does the other. A request for a moving slice
//! waits for the end of its hand-off.
//!
//! A forwarded body needs less than 1 MiB of memory, however long it is. The server's own buffers
//! come on top: in hyper, limit them with `max_buf_size` and the windows of HTTP/2. In axum, put
//! the layer around the outermost router, because `nest` cuts off the beginning of the forwarded
//! path.
//!
//! The header `mandoline-hops` limits the forwarding. From a task to the owner it is 0. If that
//! task is not the owner either, it answers 421, and the sender looks up the owner again. `Via`
//! names each forwarding task. A task that finds its own name there has found a loop, and
//! answers 502.
//!
//! With gateways (`Routing::by_gateways`), a request for another region goes to one of that
//! region's gateways, with 1 hop left. The gateway looks up the owner and forwards to it. If no
//! gateway accepts a connection, the response is 503 with the region's name; while the link is
//! known to be down, it comes at once.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use mandoline::http::backhaul::BackhaulLayer;
//! use mandoline::http::key::KeyFrom;
//! use mandoline::{Clerk, Slicelet};
//! use tower::{Layer, service_fn};
//!
//! # fn f(slicelet: Arc<Slicelet>, clerk: Clerk) {
//! # let handler = service_fn(|_: http::Request<http_body_util::Full<bytes::Bytes>>| async { Ok::<_, std::convert::Infallible>(http::Response::new(http_body_util::Full::<bytes::Bytes>::default())) });
//! let service = BackhaulLayer::new("kv-0", slicelet, clerk, KeyFrom::path(1)).layer(handler);
//! # }
//! ```

mod error;
pub(super) mod task_clients;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Extensions, Request, Response, StatusCode, Uri, Version};
use http_body::Body;
use http_body_util::{BodyExt, Either};
use hyper::body::Incoming;
use hyper::upgrade::{self, OnUpgrade};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tower::{Layer, Service};
use tracing::debug;

use crate::clerk::Clerk;
use crate::http::backhaul::error::ForwardError;
use crate::http::backhaul::task_clients::{ClientAuthority, ForwardBody, TaskClients};
use crate::http::connect::Close;
use crate::http::forwarding::{NextHop, asked_upgrade, join_cookies, prepare_request};
use crate::http::grpc_end::{self, GrpcBody};
use crate::http::headers::{HOPS, hops, strip_hop_by_hop};
use crate::http::key::KeyFrom;
use crate::http::ownership::{ResponseBody, accept};
use crate::http::rejection::{Rejection, is_grpc};
use crate::http::replay::BoxError;
use crate::http::route::{Route, RouteLayer, Routing};
use crate::slicelet::Slicelet;
use crate::slicelet::request_tls::ForwardingTls;

/// With TLS, the end of a connection is a message, which a task that reads nothing cannot take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A layer that serves the keys of a task and forwards other requests to their owners.
#[derive(Clone)]
pub struct BackhaulLayer {
    slicelet: Arc<Slicelet>,
    backhaul: Arc<Backhaul>,
}

/// The forwarding half of the layer, which the layer of `Keyed` and the gate share.
#[doc(hidden)]
pub struct Backhaul {
    name: String,
    route: Route<TaskClients>,
}

impl BackhaulLayer {
    /// Serves the keys of `slicelet` and forwards other requests with the help of `clerk`. `key`
    /// says where a request has its key. `name` is the unique name of this task in the `Via`
    /// header.
    pub fn new(name: &str, slicelet: Arc<Slicelet>, clerk: Clerk, key: KeyFrom) -> Self {
        Self::routed(name, slicelet, Routing::new(clerk, key))
    }

    /// Makes a layer with your own [`Routing`], such as one with another timeout or with gateways.
    pub fn routed(name: &str, slicelet: Arc<Slicelet>, routing: Routing) -> Self {
        Self { backhaul: Backhaul::new(name, &slicelet, routing), slicelet }
    }
}

impl<S> Layer<S> for BackhaulLayer {
    type Service = ServeOrForward<S>;

    fn layer(&self, inner: S) -> ServeOrForward<S> {
        ServeOrForward { layer: self.clone(), inner }
    }
}

/// A service that sees only requests for the keys of its task. Others go to their owners.
#[derive(Clone)]
pub struct ServeOrForward<S> {
    layer: BackhaulLayer,
    inner: S,
}

/// The body of a response: from this task, or unchanged from the key's owner. A forwarded gRPC
/// call is of the first kind, because this task may have to add its status.
pub type BackhaulBody<R> = Either<ResponseBody<R>, Incoming>;

impl<S, B, R> Service<Request<B>> for ServeOrForward<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    R: Send + 'static,
{
    type Response = Response<BackhaulBody<R>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let BackhaulLayer { slicelet, backhaul } = &self.layer;
        let (mut head, body) = request.into_parts();
        match accept(slicelet, backhaul.route.routing().key(), &mut head) {
            // This task owns the key, so it serves the request.
            Ok(accepted) => {
                let response = self.inner.call(Request::from_parts(head, body));
                Box::pin(
                    async move { Ok(accepted.into_response(response.await?).map(Either::Left)) },
                )
            }
            Err(refused) => {
                Box::pin(backhaul.pass_on(Request::from_parts(head, body), &refused).map(Ok))
            }
        }
    }
}

impl Backhaul {
    pub(crate) fn new(name: &str, slicelet: &Slicelet, routing: Routing) -> Arc<Self> {
        Self::with_clients(name, routing, TaskClients::new(slicelet.forwarding_tls.clone()))
    }

    /// Makes the backhaul of a gate. If its process ends, its connections are reset, so that the
    /// next gate does not take that for the departure of their clients.
    pub fn for_gate(name: &str, routing: Routing, tls: Option<ForwardingTls>) -> Arc<Self> {
        Self::with_clients(name, routing, TaskClients::with_close(tls, Close::Reset))
    }

    fn with_clients(name: &str, routing: Routing, clients: TaskClients) -> Arc<Self> {
        Arc::new(Self { name: name.to_owned(), route: RouteLayer::from(routing).layer(clients) })
    }

    /// Answers a request that this task has `refused`, if possible by forwarding it.
    pub fn pass_on<B, R>(
        self: &Arc<Self>,
        request: Request<B>,
        refused: &Rejection,
    ) -> BoxFuture<'static, Response<BackhaulBody<R>>>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
        R: Send + 'static,
    {
        let is_grpc = is_grpc(request.headers());
        // A request without a key, or with no hops left, cannot be forwarded and is rejected.
        if matches!(refused, Rejection::NoKey(_)) || hops(request.headers()) == Some(0) {
            let response = ResponseBody::refused(refused, is_grpc).map(Either::Left);
            return Box::pin(std::future::ready(response));
        }
        // Any other request goes to the owner of its key.
        let backhaul = Arc::clone(self);
        let reads_status = is_grpc && request.version() == Version::HTTP_2;
        let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        Box::pin(async move {
            match backhaul.forward(request).await {
                // The gRPC status is still to come. This task adds one if the body breaks off.
                Ok(response) if reads_status && grpc_end::is_in_trailers(response.headers()) => {
                    response.map(GrpcBody::new).map(ResponseBody::forwarded).map(Either::Left)
                }
                // Any other body passes through unchanged.
                Ok(response) => response.map(Either::Right),
                // Forwarding failed, so this task writes the error response.
                Err(error) => {
                    debug!(error = %error, "Request was not forwarded");
                    let response = error.into_response(is_grpc, &backhaul.name);
                    response.map(ResponseBody::from_text).map(Either::Left)
                }
            }
        })
    }

    async fn forward(
        &self,
        request: Request<ForwardBody>,
    ) -> Result<Response<Incoming>, ForwardError> {
        if is_in_via(request.headers(), &self.name) {
            return Err(ForwardError::Loop);
        }
        let (mut head, body) = request.into_parts();
        let protocol = asked_upgrade(&head).cloned();
        self.prepare_head(&mut head, !body.is_end_stream(), protocol.as_ref());
        let mut request = Request::from_parts(head, body);
        let upgrade = protocol.map(|_| (upgrade::on(&mut request), request.extensions().clone()));
        let mut response = self.route.clone().call(request).await?;
        match upgrade {
            Some((client, extensions)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                relay_upgraded(client, upgrade::on(&mut response), extensions);
            }
            _ => strip_hop_by_hop(response.headers_mut()),
        }
        Ok(response)
    }

    /// Removes the fields for this hop, and adds this task to `Via`.
    fn prepare_head(&self, head: &mut Parts, has_body: bool, upgrade: Option<&HeaderValue>) {
        // The client's scheme, such as HTTPS, does not apply to the connection between tasks.
        if let Some(client_authority) = head.uri.authority().cloned() {
            head.extensions.insert(ClientAuthority(client_authority));
        }
        let path = head.uri.path_and_query().cloned();
        head.uri = path.map_or_else(Uri::default, Uri::from);
        let (next, version) = match head.version {
            Version::HTTP_2 => (NextHop::Http2, "2"),
            _ => (NextHop::Http1(upgrade), "1.1"),
        };
        join_cookies(head);
        prepare_request(head, has_body, next);
        let headers = &mut head.headers;
        if let Ok(via) = HeaderValue::try_from(format!("{version} {}", self.name)) {
            headers.append(header::VIA, via);
        }
        // One hop to a gateway and one to the owner. The route later sets 1 or 0.
        if !headers.contains_key(HOPS) {
            headers.insert(HOPS, HeaderValue::from_static("2"));
        }
    }
}

fn is_in_via(headers: &HeaderMap, name: &str) -> bool {
    let entries = headers.get_all(header::VIA).iter().filter_map(|line| line.to_str().ok());
    let mut entries = entries.flat_map(|line| line.split(','));
    entries.any(|entry| entry.split_ascii_whitespace().nth(1) == Some(name))
}

/// Copies bytes between two upgraded connections until one of them ends. The `extensions` of
/// their request live as long, because a server may count its requests in flight by them.
fn relay_upgraded(client: OnUpgrade, task: OnUpgrade, extensions: Extensions) {
    tokio::spawn(async move {
        let _extensions = extensions;
        match tokio::try_join!(client, task) {
            Ok((client, task)) => {
                let mut client = TokioIo::new(client);
                let mut task = TokioIo::new(task);
                let carried = tokio::io::copy_bidirectional(&mut client, &mut task).await;
                // However the client has left, the task sees an orderly end.
                drop(timeout(SHUTDOWN_TIMEOUT, task.shutdown()).await);
                debug!(?carried, "Upgraded connection is over");
            }
            Err(error) => debug!(%error, "Connection was not upgraded"),
        }
    });
}
