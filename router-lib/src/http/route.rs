//! Sends each request to its key's owner, and retries with the next owner after a refusal. gRPC
//! channels, HTTP clients and forwarding applications share this loop.
//!
//! A request is sent again only if no task has acted on it: a task refused it ([`Rejection`]), or
//! none was reached. A request that broke off may have had an effect. It is sent again only if it
//! is idempotent: by its method, or by [`Idempotent`] in its extensions. GET, HEAD and OPTIONS are
//! idempotent in any job. PUT and DELETE are not in an exclusive job, because their second attempt
//! could undo a write that another client has made after the first. With
//! [`Routing::idempotency_keys`], any request with an `Idempotency-Key` is idempotent.
//!
//! Only retries of this last kind need the retry budget, since the others caused no work. An
//! unreachable task is tried again after growing pauses. Every retry needs the body, of which the
//! first 64 KiB are buffered.
//!
//! A lost task may never answer. When the leader declares a task lost, its idempotent requests go
//! to the next owner. After the second break or loss, a request fails, because it may be the cause.
//!
//! [`Rejection`]: crate::http::rejection::Rejection

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use mandoline_core::caller::retry::INCONCLUSIVE_PAUSE;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::request_tls::RequestTls;
use mandoline_core::model::task::{Address, SessionId};
use tokio::time::sleep;
use tower::{Layer, Service};

use crate::clerk::{Clerk, SnapshotGuard};
use crate::gateways::{Gateway, Gateways, Region, RegionRoute};
use crate::http::headers::is_inconclusive;
use crate::http::key::KeyFrom;
use crate::http::replay::{BodyBuffer, BoxError, ReplayBody};
use crate::http::retry_budget::RetryBudget;
use crate::http::route::attempt::{RoutedRequest, SendError};
use crate::replica_choice::Call;
use crate::retry::{Attempts, AttemptsError};
use crate::snapshot::{SendReceipt, Target};

mod error;
mod attempt;

pub(crate) use crate::http::route::attempt::wait_until_gone;
pub use crate::http::route::error::RouteError;

type RouteFuture<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// How long a request looks for a task that accepts it. The owner of a crashed task's slice is
/// replaced within a lease.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The mark of an idempotent request, in its extensions. Such a request may be sent again after it
/// broke off, even if its first attempt took effect and other clients have written since.
#[derive(Clone, Copy, Debug)]
pub struct Idempotent;

/// The task for a request, in its extensions, for the inner client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToTask {
    /// The task's session.
    pub session: SessionId,
    /// The task's address.
    pub address: Address,
    /// The generation of the clerk's assignment.
    pub generation: Generation,
}

/// The gateway for a request, if it needs one, in its extensions, for the inner client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToGateway(pub Gateway);

/// The settings for routing requests. Cheap to clone; clones share one retry budget.
#[derive(Clone, Debug)]
pub struct Routing(Arc<RoutingConfig>);

#[derive(Clone, Debug)]
struct RoutingConfig {
    clerk: Clerk,
    key: KeyFrom,
    timeout: Duration,
    max_staleness: Option<Duration>,
    budget: Arc<RetryBudget>,
    gateways: Option<Gateways>,
    trusts_request_ids: bool,
}

/// The next hop of a request: a task, or a gateway of another region.
enum Destination {
    Task(NextTask),
    Region(Region),
}

/// The next task for a request. `call` and `receipt` are for the task that the look-up chose.
struct NextTask {
    to: ToTask,
    call: Option<Call>,
    receipt: Option<SendReceipt>,
    is_spilled: bool,
    demands_tls: bool,
}

impl Routing {
    /// Routes with the assignment of `clerk`. `key` says where a request has its key.
    pub fn new(clerk: Clerk, key: KeyFrom) -> Self {
        Self::with_timeout(clerk, key, DEFAULT_TIMEOUT)
    }

    /// Like [`Self::new`], with another timeout for the search for a task.
    pub fn with_timeout(clerk: Clerk, key: KeyFrom, timeout: Duration) -> Self {
        Self(Arc::new(RoutingConfig {
            clerk,
            key,
            timeout,
            max_staleness: None,
            budget: Arc::new(RetryBudget::new()),
            gateways: None,
            trusts_request_ids: false,
        }))
    }

    /// Fails requests with [`RouteError::TooOld`] while the assignment may be older than this.
    /// Without a limit the clerk uses its last assignment, however old. Most of that is still
    /// right, and a wrong task refuses the request.
    #[must_use]
    pub fn max_staleness(self, max_age: Duration) -> Self {
        self.with(|config| config.max_staleness = Some(max_age))
    }

    /// Sends requests for other regions through their gateways.
    #[must_use]
    pub fn by_gateways(self, gateways: Gateways) -> Self {
        self.with(|config| config.gateways = Some(gateways))
    }

    /// Repeats any request with an `Idempotency-Key` after its task has failed, or has responded
    /// that the change may not have been saved. Use this only if each handler that writes
    /// remembers that id together with its change, or a write can take effect twice.
    #[must_use]
    pub fn idempotency_keys(self) -> Self {
        self.with(|config| config.trusts_request_ids = true)
    }

    fn with(self, change: impl FnOnce(&mut RoutingConfig)) -> Self {
        let budget = Arc::new(RetryBudget::new());
        let mut config = RoutingConfig { budget, ..Arc::unwrap_or_clone(self.0) };
        change(&mut config);
        Self(Arc::new(config))
    }

    /// Returns the clerk.
    pub fn clerk(&self) -> &Clerk {
        &self.0.clerk
    }

    /// Returns the place of the keys.
    pub fn key(&self) -> &KeyFrom {
        &self.0.key
    }

    /// Sends a request to its key's owner through `client`.
    async fn send<S, B, R>(self, client: S, request: Request<B>) -> Result<Response<R>, RouteError>
    where
        S: Service<Request<ReplayBody<B>>, Response = Response<R>> + Clone,
        S::Error: Into<BoxError>,
        B: Body<Data = Bytes>,
        B::Error: Into<BoxError>,
    {
        let RoutingConfig { clerk, key, timeout, max_staleness, budget, .. } = &*self.0;
        let (head, body) = request.into_parts();
        let key = key.find(&head)?;
        let mut routed =
            RoutedRequest { routing: &self, client, key, body: BodyBuffer::new(body), head };
        let mut attempts = Attempts::new(clerk, key, *timeout);
        budget.deposit();

        let mut last_error = None;
        let mut failed_task = None;
        let mut may_ask_again = routed.has_trusted_id();
        let mut pause = None;
        loop {
            if let Some(pause) = pause.take() {
                sleep(pause).await;
            }
            let target = match attempts.next().await {
                Ok(target) => target,
                Err(AttemptsError::NoTask(_)) if attempts.wait_for_task().await => continue,
                // The last failure says more than the timeout does.
                Err(error) => return Err(last_error.unwrap_or_else(|| error.into())),
            };
            if let Some(max_age) = max_staleness {
                clerk.check_age(*max_age)?;
            }

            last_error = None;
            let next = self.destination(&target, failed_task.take());
            let generation = target.generation();
            let is_idempotent = routed.idempotence().holds(target.is_exclusive());
            drop(target);
            let (session, response) = match next {
                Destination::Task(task) => {
                    attempts.send_to(task.to.session);
                    (Some(task.to.session), routed.send_to_task(task, is_idempotent).await)
                }
                Destination::Region(region) => {
                    (None, routed.send_to_gateway(&region, generation).await)
                }
            };

            let failure = match response {
                Ok(response) => {
                    let is_open = may_ask_again && is_inconclusive(&response);
                    if !(is_open && budget.withdraw() && routed.body.rewind()) {
                        return Ok(response);
                    }
                    may_ask_again = false;
                    pause = Some(INCONCLUSIVE_PAUSE);
                    continue;
                }
                Err(failure) => failure,
            };
            let (error, may_retry) = match failure {
                SendError::Final(error) => return Err(error),
                SendError::Refused(refusal) => {
                    attempts.refused(refusal);
                    continue;
                }
                SendError::Unreached(error) => {
                    attempts.unreached();
                    (error, true)
                }
                SendError::BrokeOff(error) => {
                    (error, attempts.broke_off(is_idempotent) && budget.withdraw())
                }
                SendError::Lost(error) => (error, attempts.lost(is_idempotent)),
            };
            if !may_retry {
                return Err(error);
            }
            last_error = Some(error);
            failed_task = session;
        }
    }

    /// Returns the next hop for a target. `failed_task` is a task that just did not answer.
    fn destination(
        &self,
        target: &Target<SnapshotGuard>,
        failed_task: Option<SessionId>,
    ) -> Destination {
        let task = match &self.0.gateways {
            None => target.task(),
            Some(gateways) => match gateways.way_of(target, failed_task) {
                RegionRoute::Straight(task) => task,
                RegionRoute::Gateway(region) => return Destination::Region(region.clone()),
            },
        };
        let session = task.session;
        let address = task.info.address.clone();
        let is_target = session == target.session();
        Destination::Task(NextTask {
            to: ToTask { session, address, generation: target.generation() },
            call: is_target.then(|| target.begin()),
            receipt: if is_target { target.sent() } else { None },
            is_spilled: is_target && target.is_spilled(),
            demands_tls: matches!(task.info.abilities.request_tls, Some(RequestTls::Mutual { .. })),
        })
    }
}

/// A layer for any HTTP client: it sends each request to its key's owner. Give it requests with
/// only a path. The client should use TCP keep-alive, because a dead idle connection counts as a
/// break. Put a [`StallLayer`](crate::http::stall::StallLayer) around the client, or a task that
/// freezes in the middle of a body blocks its reader for ever.
///
/// The client must neither retry nor follow redirects by itself. A failed connection in such a
/// second step would look as if no task had got the request, and the layer would repeat a write.
///
/// ```no_run
/// use std::time::Duration;
///
/// use http::Request;
/// use http_body_util::Empty;
/// use hyper_util::client::legacy::Client;
/// use hyper_util::client::legacy::connect::HttpConnector;
/// use hyper_util::rt::TokioExecutor;
/// use mandoline::Clerk;
/// use mandoline::http::key::KeyFrom;
/// use mandoline::http::route::RouteLayer;
/// use mandoline::http::stall::StallLayer;
/// use tower::{Layer, ServiceExt};
///
/// # async fn f(clerk: Clerk) -> Result<(), Box<dyn std::error::Error>> {
/// let mut connector = HttpConnector::new();
/// connector.set_keepalive(Some(Duration::from_secs(10)));
/// let client = Client::builder(TokioExecutor::new()).build(connector);
/// let client = StallLayer::new(clerk.clone()).layer(client);
/// let client = RouteLayer::new(clerk, KeyFrom::path(1)).layer(client);
/// let request = Request::get("/kv/apple").body(Empty::<bytes::Bytes>::new())?;
/// let answer = client.oneshot(request).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RouteLayer(Routing);

impl RouteLayer {
    /// Routes with the assignment of `clerk`. `key` says where a request has its key.
    pub fn new(clerk: Clerk, key: KeyFrom) -> Self {
        Self(Routing::new(clerk, key))
    }

    /// Sends requests for other regions through their gateways.
    #[must_use]
    pub fn by_gateways(self, gateways: Gateways) -> Self {
        Self(self.0.by_gateways(gateways))
    }
}

impl From<Routing> for RouteLayer {
    fn from(routing: Routing) -> Self {
        Self(routing)
    }
}

impl<S> Layer<S> for RouteLayer {
    type Service = Route<S>;

    fn layer(&self, client: S) -> Route<S> {
        Route { routing: self.0.clone(), client }
    }
}

/// An HTTP client that sends requests to their keys' owners.
#[derive(Clone, Debug)]
pub struct Route<S> {
    routing: Routing,
    client: S,
}

impl<S> Route<S> {
    /// Returns the routing settings.
    pub const fn routing(&self) -> &Routing {
        &self.routing
    }
}

impl<S, B, R> Service<Request<B>> for Route<S>
where
    S: Service<Request<ReplayBody<B>>, Response = Response<R>> + Clone + Send + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    R: Send + 'static,
{
    type Response = Response<R>;
    type Error = RouteError;
    type Future = RouteFuture<Response<R>, RouteError>;

    /// Always ready: only the request decides which task it needs.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), RouteError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // No separate future here: it would hold the request a second time.
        Box::pin(self.routing.clone().send(self.client.clone(), request))
    }
}
