//! Takes a caller's request through the gate's checks, and then to a server or to another gate.

use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::Either;
use hyper::body::{Body as _, Incoming};
use mandoline::slicelet::{CallerCheck, CallerTrust};
use mandoline_access::certificate::CertificateName;
use mandoline_distributor::connections::{ConnectionSlot, RequestInProgress};
use mandoline_distributor::spans::{record_request_id, request_span};
use mandoline_plumbing::lock::lock;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, Span, debug};

use crate::gate::admission::{ADMIT_TIMEOUT, Caller};
use crate::gate::backends::{Backends, Dispatch};
use crate::gate::backhaul::{ForeignRequest, Forwarder, is_routed, refusal_in};
use crate::gate::callers::{callers_unknown, check_headers, check_names};
use crate::gate::error::GateError;
use crate::gate::head::normalize;
use crate::gate::reply::{GateBody, GateResponse};

/// The pause of a request that has come before the list of callers, which takes one commit.
const CALLERS_PAUSE: Duration = Duration::from_millis(10);

/// The body of a response from this gate's server, or from another gate.
pub(super) type PortBody = Either<GateBody, tonic::body::Body>;

/// What a port does with the requests of callers.
pub(super) struct Responder {
    pub(super) backends: Arc<Backends>,
    pub(super) forwarder: Option<Forwarder>,
    /// The checks of the last sessions. A gate that forwards uses them for the moment between the
    /// end of its session and that of its connections.
    last_checks: Mutex<Vec<CallerCheck>>,
}

impl Responder {
    pub(super) fn new(backends: Arc<Backends>, forwarder: Option<Forwarder>) -> Self {
        Self { backends, forwarder, last_checks: Mutex::default() }
    }

    /// Follows the start or the end of a server's session. Returns true if any server has one.
    pub(super) fn note_sessions(&self) -> bool {
        let checks = self.backends.caller_checks();
        let has_session = !checks.is_empty();
        if has_session || self.forwarder.is_none() {
            *lock(&self.last_checks) = checks;
        }
        has_session
    }

    /// `names` are those in the caller's certificate, if it needs a permission for the job.
    pub(super) async fn respond(
        &self,
        request: Request<Incoming>,
        slot: &ConnectionSlot,
        caller: Caller<'_>,
        names: Option<&[CertificateName]>,
    ) -> Result<Response<PortBody>, GateError> {
        let in_progress = slot.begin_request();
        let (mut head, body) = request.into_parts();
        let span = request_span(caller.address);
        record_request_id(&span, || head.headers.get("x-request-id"));
        let log_refusal = |why: &GateError| {
            span.in_scope(|| debug!(caller = %caller.address, %why, "Request refused"));
        };
        let has_body = !body.is_end_stream();
        let trust = self.check(&mut head, has_body, names).await.inspect_err(log_refusal)?;
        let forwarder = self.forwarder.as_ref().filter(|_| !is_routed(&head, trust));
        let caller = Caller { is_routed: forwarder.is_none(), ..caller };

        let admitted = self.backends.admit(&head, caller, &span).instrument(span.clone()).await;
        let (head, body, error) = match admitted.inspect_err(log_refusal) {
            Err(error) => (Some(head), Some(body), error),
            Ok(dispatch) => {
                // A move may yet refuse a long poll.
                let spare_head = forwarder.filter(|_| !has_body).map(|_| head.clone());
                let request = Request::from_parts(head, body);
                match exchange(request, dispatch, caller.address, in_progress, &span).await {
                    Ok(response) => return Ok(response.map(Either::Left)),
                    Err(error) => (spare_head, None, error),
                }
            }
        };

        let Some((forwarder, head)) = forwarder.zip(head) else { return Err(error) };
        let request = ForeignRequest { head, body, refusal: refusal_in(error)? };
        let response = Box::pin(forwarder.forward(request, caller.link, slot.begin_request()));
        Ok(response.instrument(span).await.map(Either::Right))
    }

    /// Checks a request's caller and its head.
    async fn check(
        &self,
        head: &mut Parts,
        has_body: bool,
        names: Option<&[CertificateName]>,
    ) -> Result<CallerTrust, GateError> {
        normalize(head, has_body)?;
        let trust = match names {
            Some(names) => self.trust_in(names).await?,
            None => CallerTrust::Unknown,
        };
        check_headers(&head.headers, trust, self.forwarder.is_some())?;
        Ok(trust)
    }

    async fn trust_in(&self, names: &[CertificateName]) -> Result<CallerTrust, GateError> {
        let mut deadline = None;
        loop {
            if let Some(trust) = check_names(&lock(&self.last_checks), names)? {
                return Ok(trust);
            }
            // A load balancer would not repeat the request.
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + ADMIT_TIMEOUT);
            if self.forwarder.is_none() || deadline <= Instant::now() {
                return Err(callers_unknown());
            }
            sleep(CALLERS_PAUSE).await;
        }
    }
}

/// Carries out an admitted request, and returns once the head of its response may go.
async fn exchange(
    request: Request<Incoming>,
    Dispatch { backend, admission, unanswered: _unanswered }: Dispatch,
    caller: IpAddr,
    in_progress: RequestInProgress,
    span: &Span,
) -> Result<GateResponse, GateError> {
    let (reply, mut response) = oneshot::channel();
    let exchange = async move {
        debug!("Request admitted");
        backend.client.exchange(request, caller, admission, reply).await;
        drop(in_progress);
    };
    let mut exchange = SpawnOnDrop(Some(Box::pin(exchange.instrument(span.clone()))));
    poll_fn(|context| {
        exchange.advance(context);
        // Only the exchange can send this, so the channel needs to wake nobody.
        match response.try_recv() {
            Ok(result) => Poll::Ready(result),
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Closed) => Poll::Ready(Err(GateError::InvalidResponse)),
        }
    })
    .await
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
