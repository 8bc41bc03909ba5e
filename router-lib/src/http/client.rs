//! An HTTP client for the tasks of another service.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{HOST, HeaderValue};
use http::{Request, Response};
use http_body::Body;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tower::{Layer as _, ServiceExt as _};

use crate::http::backhaul::task_clients::TaskClients;
use crate::http::replay::BoxError;
use crate::http::route::{Route, RouteError, RouteLayer, Routing};
use crate::slicelet::request_tls::ForwardingTls;

/// Sends each request to its key's owner, with this task's certificate where the owner demands TLS.
/// [`Environment::client`](crate::env::Environment::client) makes one. Clones share connections.
#[derive(Clone)]
pub struct Client(Route<TaskClients>);

impl Client {
    pub(crate) fn new(routing: Routing, tls: Option<ForwardingTls>) -> Self {
        Self(RouteLayer::from(routing).layer(TaskClients::new(tls)))
    }

    /// Sends a request, whose URI needs only a path. [The module `route`](super::route) says when
    /// it is repeated.
    pub fn send<B>(
        &self,
        request: Request<B>,
    ) -> BoxFuture<'static, Result<Response<Incoming>, RouteError>>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        let job = self.0.routing().clerk().job().as_str();
        let host = HeaderValue::from_str(job).expect("a job's name fits into a host name");
        request.headers_mut().entry(HOST).or_insert(host);
        Box::pin(self.0.clone().oneshot(request))
    }
}
