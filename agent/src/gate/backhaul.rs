//! Forwards requests for the keys of other tasks, by the library's backhaul.
//!
//! The owner's gate takes this one for a proxy. So if this gate ends, the owner keeps the rooms of
//! the sockets that end with it: see `caller_link`. A stop therefore waits only for the requests
//! that end by themselves, and leaves the others to the end of the process.

use std::pin::pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{EXPECT, HOST, HeaderValue};
use http::request::Parts;
use http::uri::Scheme;
use http::{Request, Response, Uri, Version};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Body as _, Incoming};
use mandoline::Clerk;
use mandoline::http::backhaul::Backhaul;
use mandoline::http::headers::{OWN_EXPECT, hops, is_event_stream};
use mandoline::http::rejection::Rejection;
use mandoline::http::replay::MAX_BUFFERED_BYTES;
use mandoline::http::route::Routing;
use mandoline::slicelet::{CallerTrust, ForwardingTls};
use mandoline_control_port::access_config::{AccessConfig, connector};
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::request_tls::alpn_name;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connections::RequestInProgress;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::demanded_tls::{DemandedTls, OwnCertificate};
use mandoline_upstream::tls::UpstreamTlsFiles;
use tokio::time::timeout;
use tokio_util::either::Either;
use tokio_util::task::TaskTracker;
use tonic::body::Body;

use crate::gate::caller_link::{CallerLink, is_via_own_proxy};
use crate::gate::config::GateConfig;
use crate::gate::error::GateError;
use crate::gate::request_kind::{POLL_AFTER, RequestKind, RequestKinds};
use crate::gate::tls::TlsMode;

/// The backhaul of a gate.
pub(super) struct Forwarder {
    backhaul: Arc<Backhaul>,
    kinds: RequestKinds,
    /// The forwarded requests that end by themselves.
    pub(super) requests: TaskTracker,
}

/// A request that this gate has checked, and that no server has acted on.
pub(super) struct ForeignRequest {
    pub(super) head: Parts,
    pub(super) body: Option<Incoming>,
    pub(super) refusal: Rejection,
}

impl Forwarder {
    pub(super) fn start(
        config: &GateConfig,
        (job, task): (&JobName, &TaskName),
        assigners: &[Address],
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        let failure = || UserError::new("the gate cannot forward requests");
        let tls = match config.tls {
            Some(TlsMode::Required) => {
                return Err(failure()
                    .because("with `--gate-tls required`, other gates do not learn that this one needs TLS")
                    .try_this("give `--gate-tls mutual`"));
            }
            Some(_) => forwarding_tls(config, job, access).map_err(|why| failure().because(why))?,
            None => None,
        };
        let clerk = Clerk::builder(job.as_str())
            .sources(assigners.iter().map(Address::as_str))
            .named(task.as_str())
            .connector(connector(access).unshared())
            .start();
        let clerk = clerk.map_err(|error| failure().caused_by(&error))?;
        let routing = Routing::new(clerk, config.key.clone());
        let routing = if config.trusts_request_ids { routing.idempotency_keys() } else { routing };
        Ok(Self {
            backhaul: Backhaul::for_gate(&format!("mandoline-gate-{task}"), routing, tls),
            kinds: RequestKinds::new(config),
            requests: TaskTracker::new(),
        })
    }

    /// Sends a request to the owner of its key. That may be this gate after all, once a move ends.
    pub(super) async fn forward(
        &self,
        ForeignRequest { mut head, body, refusal }: ForeignRequest,
        link: &CallerLink,
        in_progress: RequestInProgress,
    ) -> Response<Body> {
        let kind = self.kinds.of(&head, body.as_ref().is_some_and(|it| !it.is_end_stream()));
        restore_host(&mut head);
        if let Some(body) = &body {
            hold_back_if_long(&mut head, body);
        }
        // A WebSocket keeps the extensions of its request.
        let in_progress = Arc::new(in_progress);
        head.extensions.insert(Arc::clone(&in_progress));

        let in_flight = |is_endless| match is_endless {
            true => Either::Left(link.begin_endless_request()),
            false => Either::Right(self.requests.token()),
        };
        let request = Request::from_parts(head, body.map_or_else(Body::empty, Body::new));
        let mut pending = pin!(self.backhaul.pass_on::<_, Empty<Bytes>>(request, &refusal));
        let mut waiting = in_flight(kind == RequestKind::Subscription);
        let may_be_poll = kind == RequestKind::Get && self.kinds.repeats_gets;
        let response = match timeout(POLL_AFTER, &mut pending).await {
            Ok(response) => response,
            Err(_) if may_be_poll => {
                waiting = in_flight(true);
                pending.await
            }
            Err(_) => pending.await,
        };

        // The request lasts for as long as its body, which owns the closure below.
        let is_stream = kind == RequestKind::Get && is_event_stream(response.headers());
        let guards = (in_flight(is_stream || kind == RequestKind::Subscription), in_progress);
        drop(waiting);
        let keep_guards = move |error| {
            let _guards = &guards;
            error
        };
        response.map(|body| Body::new(body.map_err(keep_guards)))
    }
}

/// Returns true if the caller has chosen this gate by the assignment, and handles a refusal itself.
/// So a request is forwarded only once.
pub(super) fn is_routed(head: &Parts, trust: CallerTrust) -> bool {
    hops(&head.headers).is_some()
        || (trust != CallerTrust::Untrusted && is_via_own_proxy(&head.headers))
}

/// Returns the refusal behind an error, if another attempt may succeed at the key's owner.
pub(super) fn refusal_in(error: GateError) -> Result<Rejection, GateError> {
    match error {
        GateError::Rejected(Rejection::NoKey(_)) => Err(error),
        GateError::Rejected(refusal) => Ok(refusal),
        GateError::Unreachable(generation) => Ok(Rejection::NoLease { generation }),
        error => Err(error),
    }
}

/// The gate has moved the request's host into `Host`, or has removed an empty one. The owner
/// demands that header with HTTP/1.1, and an equal authority with HTTP/2.
fn restore_host(head: &mut Parts) {
    if head.version != Version::HTTP_2 {
        head.headers.entry(HOST).or_insert(HeaderValue::from_static(""));
    } else if let Some(host) = head.headers.get(HOST).and_then(|it| it.as_bytes().try_into().ok()) {
        let mut target = std::mem::take(&mut head.uri).into_parts();
        target.scheme = Some(Scheme::HTTP);
        target.authority = Some(host);
        head.uri = Uri::from_parts(target).expect("a checked request has a path");
    }
}

/// A long body cannot be sent twice, so it waits until the owner has admitted its request.
fn hold_back_if_long(head: &mut Parts, body: &Incoming) {
    let is_long = body.size_hint().upper().is_none_or(|bytes| bytes > MAX_BUFFERED_BYTES as u64);
    if is_long && head.version == Version::HTTP_11 && !head.headers.contains_key(EXPECT) {
        head.headers.insert(EXPECT, HeaderValue::from_static("100-continue"));
        head.headers.insert(OWN_EXPECT, HeaderValue::from_static("1"));
    }
}

/// Returns how the gate shows its certificate to other gates, and follows its renewals.
fn forwarding_tls(
    config: &GateConfig,
    job: &JobName,
    access: &AccessConfig,
) -> Result<Option<ForwardingTls>, String> {
    let Some(paths) = access.tls.as_ref().and_then(|tls| tls.files.clone()) else {
        return Ok(None);
    };
    let identity = Some((paths.certificate, paths.key));
    let files = UpstreamTlsFiles { authorities: paths.authority, identity, name: None };
    let tls = DemandedTls::of(OwnCertificate { files, job: job.clone() });
    tls.current()?;

    let (tls, name) = (Mutex::new(tls), config.tls_name.clone());
    let current = move || lock(&tls).current().expect("the last valid files stay in use");
    Ok(Some(ForwardingTls {
        config: Arc::new(move || (*current().http1).clone()),
        name: Arc::new(move || name.clone()),
        protocol: alpn_name(job),
    }))
}
