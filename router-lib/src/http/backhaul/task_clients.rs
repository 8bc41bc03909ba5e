//! The HTTP clients that carry forwarded requests to tasks and gateways.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri, Version};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tower::Service;

use crate::http::connect::{Close, DemandsTls, TaskConnector, connector, connector_http2};
use crate::http::forwarding::{HeldBody, hold_body};
use crate::http::http2::{BUFFER_BYTES, Http2Connections, PendingResponse};
use crate::http::replay::{BoxError, ReplayBody};
use crate::http::route::ToGateway;
use crate::slicelet::request_tls::ForwardingTls;

/// The timeout for a connection to a task.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which an idle HTTP/1.1 connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which an idle connection to a gateway is kept. It is short, because an idle
/// connection does not notice that the link drops packets.
const GATEWAY_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) type ForwardBody = UnsyncBoxBody<Bytes, BoxError>;

/// The authority that an HTTP/2 client asked for. The owner receives the same one.
#[derive(Clone)]
pub(super) struct ClientAuthority(pub(super) Authority);

/// Connections to other tasks: HTTP/2 for HTTP/2 requests, such as gRPC, and HTTP/1.1 for the rest.
#[derive(Clone)]
pub(in crate::http) struct TaskClients {
    http1: Client<TaskConnector, HeldBody<ReplayBody<ForwardBody>>>,
    http1_gateways: Client<TaskConnector, HeldBody<ReplayBody<ForwardBody>>>,
    http2: Arc<Http2Connections<ReplayBody<ForwardBody>>>,
}

impl TaskClients {
    pub(in crate::http) fn new(tls: Option<ForwardingTls>) -> Self {
        Self::with_close(tls, Close::Orderly)
    }

    /// `close` applies to the connections of HTTP/1.1.
    pub(super) fn with_close(tls: Option<ForwardingTls>, close: Close) -> Self {
        let connector = TaskConnector::new(connector(CONNECT_TIMEOUT), tls.clone()).closing(close);
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT);
        // The connection goes to a task, but the `Host` field stays as the client sent it.
        builder.set_host(false);
        builder.http1_max_buf_size(BUFFER_BYTES);
        let http1 = builder.build(connector.clone());
        let http1_gateways = builder.pool_idle_timeout(GATEWAY_IDLE_TIMEOUT).build(connector);
        let http2 =
            Http2Connections::new(TaskConnector::new(connector_http2(CONNECT_TIMEOUT), tls));
        Self { http1, http1_gateways, http2 }
    }
}

impl Service<Request<ReplayBody<ForwardBody>>> for TaskClients {
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = PendingResponse;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<ReplayBody<ForwardBody>>) -> Self::Future {
        if request.version() == Version::HTTP_2 {
            let to = request.uri().authority().expect("routing addresses each request").clone();
            let client_authority = request.extensions().get::<ClientAuthority>().cloned();
            set_authority(&mut request, client_authority);
            return self.http2.send(to, request);
        }
        // The scheme chooses the connection, and is not sent.
        if request.extensions().get::<DemandsTls>().is_some() {
            let mut parts = std::mem::take(request.uri_mut()).into_parts();
            parts.scheme = Some(Scheme::HTTPS);
            *request.uri_mut() = Uri::from_parts(parts).expect("only its scheme has changed");
        }
        let is_to_gateway = request.extensions().get::<ToGateway>().is_some();
        let client = if is_to_gateway { &self.http1_gateways } else { &self.http1 };
        let response = client.request(hold_body(request));
        Box::pin(async move { Ok(response.await?) })
    }
}

/// Sets the authority of a request to the client's, instead of the task's address.
fn set_authority<B>(request: &mut Request<B>, client_authority: Option<ClientAuthority>) {
    let Some(ClientAuthority(authority)) = client_authority else { return };
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    parts.authority = Some(authority);
    *request.uri_mut() = Uri::from_parts(parts).expect("it has a scheme and a path, as before");
}
