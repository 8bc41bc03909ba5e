//! A gRPC channel to all tasks of a job: each call goes to its key's owner. It replaces tonic's own
//! channel.
//!
//! ```ignore
//! let kv = KvClient::new(clerk.channel(KeyFrom::metadata("x-shard-key")));
//! ```
//!
//! A connection opens at the first call that needs it, has TCP keep-alive, and closes when its task
//! leaves the job. All four kinds of calls are routed alike. A streaming call can be sent again to
//! another task while little has been streamed. A response that [stalls](crate::http::stall) after
//! its task has left ends with `UNAVAILABLE`.

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::connect::HttpConnector;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::user_error::chain;
use mandoline_plumbing::lock::lock;
use tokio::time::{Sleep, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::transport::{self, ClientTlsConfig, Endpoint};
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::clerk::Clerk;
use crate::http::connect::connector_http2;
use crate::http::grpc_timeout;
use crate::http::key::KeyFrom;
use crate::http::replay::{BoxError, ReplayBody};
use crate::http::route::{DEFAULT_TIMEOUT, Route, RouteError, RouteLayer, Routing, ToTask};
use crate::http::stall::{Stalled, WatchedBody};

/// The timeout for a connection to a task.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

type ConfigureEndpoint = dyn Fn(Endpoint) -> Endpoint + Send + Sync;

/// A channel to all tasks of a job. Cheap to clone; clones share their connections.
#[derive(Clone)]
pub struct Channel {
    route: Route<TaskChannels>,
    open: Arc<OpenChannels>,
}

impl Clerk {
    /// Makes a channel for gRPC clients. Each call goes to its key's owner; `key` says where a call
    /// has its key.
    pub fn channel(&self, key: KeyFrom) -> Channel {
        Channel::builder(self.clone(), key).build()
    }
}

/// The configuration of a channel.
#[must_use = "nothing happens before `build`"]
pub struct Builder {
    clerk: Clerk,
    key: KeyFrom,
    timeout: Duration,
    max_staleness: Option<Duration>,
    tls: Option<ClientTlsConfig>,
    configure: Box<ConfigureEndpoint>,
}

impl Builder {
    /// Sets how long a call looks for a task that accepts it, unless its own deadline is earlier.
    /// The default is 10 s, and `Duration::MAX` means no limit.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Fails calls while the assignment may be older than this: see [`Routing::max_staleness`]. By
    /// default any age is accepted.
    pub const fn max_staleness(mut self, max_age: Duration) -> Self {
        self.max_staleness = Some(max_age);
        self
    }

    /// Uses TLS to the tasks. Their certificates must match their addresses, unless `tls` sets a
    /// domain name.
    pub fn tls(mut self, tls: ClientTlsConfig) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Configures tonic's endpoint, such as its windows and limits. Set TLS by [`Builder::tls`]
    /// instead.
    pub fn endpoint(mut self, set: impl Fn(Endpoint) -> Endpoint + Send + Sync + 'static) -> Self {
        self.configure = Box::new(set);
        self
    }

    /// Makes the channel.
    pub fn build(self) -> Channel {
        let Self { clerk, key, timeout, max_staleness, tls, configure } = self;
        let channels = Mutex::default();
        let closing = Mutex::default();
        let open = Arc::new(OpenChannels { channels, tls, configure, closing });
        let tasks = TaskChannels { open: Arc::clone(&open), clerk: clerk.clone() };
        let mut routing = Routing::with_timeout(clerk, key, timeout);
        if let Some(max_age) = max_staleness {
            routing = routing.max_staleness(max_age);
        }
        Channel { route: RouteLayer::from(routing).layer(tasks), open }
    }
}

impl Channel {
    /// Starts the configuration of a channel.
    pub fn builder(clerk: Clerk, key: KeyFrom) -> Builder {
        let configure = Box::new(|endpoint| endpoint);
        Builder { clerk, key, timeout: DEFAULT_TIMEOUT, max_staleness: None, tls: None, configure }
    }

    /// Returns the number of tasks with an open channel.
    pub fn connected(&self) -> usize {
        lock(&self.open.channels).len()
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("routing", self.route.routing()).finish_non_exhaustive()
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = ResponseFuture;

    /// Always ready: only the call decides which connection it needs.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let limit = grpc_timeout::of(request.headers()).map(|limit| Box::pin(sleep(limit)));
        ResponseFuture { response: self.route.call(request), limit }
    }
}

/// The future of a call. It ends with the start of the response, or at the call's deadline.
pub struct ResponseFuture {
    response: <Route<TaskChannels> as Service<Request<Body>>>::Future,
    limit: Option<Pin<Box<Sleep>>>,
}

impl Future for ResponseFuture {
    type Output = Result<Response<Body>, Status>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(response) = self.response.as_mut().poll(cx) {
            return Poll::Ready(response.map_err(Status::from));
        }
        let Some(limit) = &mut self.limit else { return Poll::Pending };
        ready!(limit.as_mut().poll(cx));
        Poll::Ready(Err(Status::deadline_exceeded("no task answered before the call's deadline")))
    }
}

impl fmt::Debug for ResponseFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answering").field("limit", &self.limit).finish_non_exhaustive()
    }
}

impl From<RouteError> for Status {
    fn from(error: RouteError) -> Self {
        let message = chain(&error);
        let code = match error {
            RouteError::Key(_) => Code::InvalidArgument,
            RouteError::GaveUp(_)
            | RouteError::TooOld(_)
            | RouteError::Address(_)
            | RouteError::Lost(_) => Code::Unavailable,
            RouteError::Crossed { .. } => Code::FailedPrecondition,
            RouteError::Astray(_) => Code::Internal,
            // For a broken connection, tonic's status tells the caller if a retry is safe.
            RouteError::Task { source, .. } => match Self::from_error(source).code() {
                // This is always a connection error: a response from a task is no error here.
                Code::Unknown => Code::Unavailable,
                known => known,
            },
        };
        Self::new(code, message)
    }
}

/// The connections. Each request goes to the task in its extensions.
#[derive(Clone)]
struct TaskChannels {
    open: Arc<OpenChannels>,
    clerk: Clerk,
}

struct OpenChannels {
    channels: Mutex<HashMap<SessionId, transport::Channel>>,
    tls: Option<ClientTlsConfig>,
    configure: Box<ConfigureEndpoint>,
    /// Closes connections while there are any, until the channel is dropped.
    closing: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl TaskChannels {
    fn channel(&self, to: &ToTask) -> Result<transport::Channel, transport::Error> {
        let mut channels = lock(&self.open.channels);
        if let Some(channel) = channels.get(&to.session) {
            return Ok(channel.clone());
        }
        let scheme = if self.open.tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{}", to.address))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true);
        if let Some(tls) = &self.open.tls {
            endpoint = endpoint.tls_config(tls.clone())?;
        }
        let endpoint = (self.open.configure)(endpoint);
        let channel = endpoint.connect_with_connector_lazy(connector_of(&endpoint));
        if channels.is_empty() {
            let closing = close_with_their_tasks(Arc::downgrade(&self.open), self.clerk.clone());
            let closing = AbortOnDropHandle::new(tokio::spawn(closing));
            *lock(&self.open.closing) = Some(closing);
        }
        channels.insert(to.session, channel.clone());
        Ok(channel)
    }
}

/// Makes a connector with the settings of an endpoint and with TCP keep-alive.
fn connector_of(endpoint: &Endpoint) -> HttpConnector {
    let mut connector = connector_http2(endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT));
    // The endpoint adds TLS itself.
    connector.enforce_http(false);
    connector.set_nodelay(endpoint.get_tcp_nodelay());
    if let Some(silent_for) = endpoint.get_tcp_keepalive() {
        connector.set_keepalive(Some(silent_for));
        connector.set_keepalive_interval(endpoint.get_tcp_keepalive_interval());
        connector.set_keepalive_retries(endpoint.get_tcp_keepalive_retries());
    }
    connector
}

/// Closes connections to tasks that have left, until none is open. Calls in progress still finish.
async fn close_with_their_tasks(open: Weak<OpenChannels>, clerk: Clerk) {
    let mut changes = clerk.changes();
    drop(clerk);
    while changes.changed().await.is_ok() {
        let Some(open) = open.upgrade() else { return };
        let Some(assignment) = changes.borrow_and_update().clone() else { continue };
        let mut channels = lock(&open.channels);
        channels.retain(|session, _| assignment.tasks.contains_key(session));
        if channels.is_empty() {
            return;
        }
    }
}

impl Service<Request<ReplayBody<Body>>> for TaskChannels {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<ReplayBody<Body>>) -> Self::Future {
        let to = request.extensions().get::<ToTask>().expect("routing addresses each request");
        let channel = self.channel(to);
        let (clerk, to) = (self.clerk.clone(), to.clone());
        let watch = |body| {
            let to_status = |error: BoxError| match error.is::<Stalled>() {
                true => Status::unavailable(error.to_string()),
                false => Status::from_error(error),
            };
            Body::new(WatchedBody::new(body, clerk, Some(to)).map_err(to_status))
        };
        Box::pin(async move {
            let mut channel = channel?;
            std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
            Ok(channel.call(request.map(Body::new)).await?.map(watch))
        })
    }
}
