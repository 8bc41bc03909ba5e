//! One attempt: sends a request to one task, gateway or server, on a pooled or a new connection,
//! and counts the result.
//!
//! A pooled connection may be closing at the moment when it is used. If the peer has not processed
//! the request, or the request is idempotent, it is sent again on another connection.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use http::header::HeaderValue;
use http::{Response, StatusCode, Version};
use mandoline::gateways::Region;
use mandoline::http::headers::{hops, is_broken, is_inconclusive};
use mandoline::http::verdict::{answer_kind, verdict};
use mandoline::{RequestCounter, Verdict};
use mandoline_core::caller::retry::INCONCLUSIVE_PAUSE;
use mandoline_core::model::answers::{self, AnswerKind};
use mandoline_upstream::dial::{ConnectError, HttpVersion};
use mandoline_upstream::llm::first_token::has_no_token;
use mandoline_upstream::trace_context::TraceContext;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::messages::interim_relay::{InterimPeer, InterimRelay};
use crate::metrics::counters::{CounterId, TaskCounterId};
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::message::{self, ForwardedRequest, UpstreamResponse};
use crate::stages::forward::response_timeout::wait_for_response;
use crate::stages::forward::retry::AttemptError;
use crate::upstreams::pool::fate::Fate;
use crate::upstreams::pool::upstream::{
    Checkout, ExchangeError, ResponseBody, TaskResponse, Upstream,
};
use crate::upstreams::target::{NextHop, RequestTarget};

/// How often a request is sent again after a connection did not process it. A task that rejects
/// every request with GOAWAY or REFUSED_STREAM then counts as unreachable.
const UNTOUCHED_MAX: usize = 4;

/// The inputs that differ from one attempt to the next.
#[derive(Clone, Copy)]
pub(crate) struct AttemptContext {
    /// The time from which the response timeout counts.
    pub(crate) since: Instant,
    /// The attempt's span, if the request is traced.
    pub(crate) trace: Option<TraceContext>,
}

/// Sends a request, and waits for the head of its response.
pub(crate) async fn exchange(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    upstream: &Rc<Upstream>,
    AttemptContext { since, trace }: AttemptContext,
) -> Result<UpstreamResponse, AttemptError> {
    let ForwardedRequest { worker, admitted, body, .. } = forwarded;
    let version = http_version(forwarded, upstream);
    let limit = admitted.route.response_timeout;
    let has_broken_before = forwarded.has_broken.get();
    let mut untouched_sends = 0;
    loop {
        // After a break, other pooled connections may be dead too, and a second break is the last.
        let may_reuse = !forwarded.has_broken.get();
        // If a task breaks a pooled connection and accepts no new one, the request may have crashed
        // it. Gateways run no requests, so the next one may be asked.
        let may_have_crashed =
            !may_reuse && !has_broken_before && matches!(target.to, NextHop::Task(_));
        let unreached = |error| {
            if may_have_crashed { AttemptError::Broken } else { AttemptError::Unreached(error) }
        };

        // Finding a pooled connection closed is cheap, and the loop ends with a new connection.
        let pooled = if may_reuse { worker.pool.take_pooled(upstream, version) } else { None };
        let mut checkout = match pooled {
            Some(checkout) => checkout,
            // Boxed, because few requests connect, and this future would enlarge all of them.
            None => Box::pin(worker.pool.connect(upstream, version)).await.map_err(|error| {
                debug!(%error, "Task not reached");
                unreached(error)
            })?,
        };
        let counter = upstream.requests.get_or_init(|| {
            admitted.job.owners.clerk.request_counter(upstream.task.as_ref()?.session)
        });
        let request = counter.as_ref().and_then(RequestCounter::begin);
        checkout.under_way = Some(worker.pool.begin_response(request));

        let began = Instant::now();
        let result = {
            let sent = pin!(send(forwarded, target, trace, &mut checkout, limit));
            wait_for_response(forwarded, sent, limit, since).await
        };
        if let Err(ProxyError::ResponseTimeout) = result {
            record_response(forwarded, target, began, AnswerKind::Failed);
        }
        let result = result.map_err(AttemptError::Final)??;

        let (fate, error) = match result {
            // The gate keeps connections to its server, so this counts as the break of a kept one.
            Ok(response) if is_broken(&response) && upstream.is_gate() => {
                debug!("Server behind a gate broke off");
                worker.pool.give_back_unread(response.into_body(), checkout);
                if forwarded.has_broken.replace(true) || !forwarded.is_idempotent(target) {
                    return Err(AttemptError::Broken);
                }
                continue;
            }
            Ok(mut response) => {
                let kind = take_reports(forwarded, target, &mut response);
                if forwarded.has_owner()
                    && let Some(error) = message::refused(&response, forwarded.is_grpc)
                {
                    worker.pool.give_back_unread(response.into_body(), checkout);
                    return Err(error);
                }
                if let Some(kind) = kind {
                    record_response(forwarded, target, began, kind);
                }
                if should_ask_again(forwarded, &response) {
                    worker.pool.give_back_unread(response.into_body(), checkout);
                    Box::pin(sleep(INCONCLUSIVE_PAUSE)).await;
                    continue;
                }
                checkout.until = forwarded.deadline;
                return message::accept(response, checkout, forwarded.upgrade());
            }
            Err(error) => error,
        };

        debug!(%error, ?fate, reused = checkout.reused, "Connection to a task broke");
        if let Some(fault) = body.fault() {
            return Err(AttemptError::Final(fault));
        }
        // A pooled connection may break because it was idle.
        if !checkout.reused && !matches!(fate, Fate::Untouched) {
            record_response(forwarded, target, began, AnswerKind::Failed);
        }
        match (fate, checkout.reused) {
            (Fate::Garbled, _) => {
                return Err(AttemptError::Final(ProxyError::InvalidResponse(
                    "its head cannot be parsed, or is too large",
                )));
            }
            (Fate::Untouched, true) if untouched_sends < UNTOUCHED_MAX || !checkout.is_shared() => {
                untouched_sends += 1;
            }
            // In a job, the key may have another owner meanwhile.
            (Fate::Untouched, _) if error.is_refusal() && !forwarded.has_owner() => {
                return Err(AttemptError::Refused);
            }
            (Fate::Untouched, _) => {
                return Err(unreached(ConnectError::Closed(upstream.endpoint.clone())));
            }
            (Fate::Unknown, is_reused) => {
                // The task may have closed an idle connection just as it was used, so try a new
                // one.
                if forwarded.has_broken.replace(true)
                    || !is_reused
                    || !forwarded.is_idempotent(target)
                {
                    return Err(AttemptError::Broken);
                }
            }
        }
    }
}

/// Returns true, once, if a request with an id has got a response that leaves its outcome open. A
/// second such response goes to the client, because it names the cause.
fn should_ask_again(forwarded: &ForwardedRequest<'_>, response: &Response<ResponseBody>) -> bool {
    forwarded.has_trusted_id()
        && is_inconclusive(response)
        && forwarded.body.is_replayable()
        && !forwarded.has_asked_again.replace(true)
}

/// Removes the task's reports of load and cost from a response, and records them. Returns how the
/// balancer counts the response, if at all.
fn take_reports(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    response: &mut Response<ResponseBody>,
) -> Option<AnswerKind> {
    if let Some(load) = message::load(response) {
        forwarded.admitted.job.owners.record_load(target, load);
    }
    let cost = message::cost(response);
    let kind = answer_kind(response, cost.is_none());
    if let Some(cost) = cost {
        count_cost(forwarded, cost);
    }
    kind
}

/// Records a task's response for the balancer. The time counts from the last part of the request,
/// so a slow client adds nothing. Model servers have a rule of their own.
fn record_response(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    began: Instant,
    kind: AnswerKind,
) {
    let ForwardedRequest { admitted, body, key, .. } = forwarded;
    if forwarded.has_owner() && !admitted.route.is_llm && matches!(target.to, NextHop::Task(_)) {
        let took =
            body.last_progress().map_or(began, |last_progress| last_progress.max(began)).elapsed();
        let sample = answers::Answer { key: *key, task: target.session(), took, kind };
        admitted.job.owners.clerk.note_answer(sample);
    }
}

/// Counts the cost that a server named. Pools have no keys to count it for, and model servers count
/// in tokens.
///
/// A cost below 1 counts as 1. So does anything but a number from 0 to 1000000, with a warning.
fn count_cost(forwarded: &ForwardedRequest<'_>, cost: Result<f64, HeaderValue>) {
    let ForwardedRequest { worker, admitted, key, .. } = forwarded;
    match cost {
        Ok(_) if !forwarded.has_owner() || admitted.route.is_llm => {}
        Ok(cost) => admitted.job.owners.count_cost(*key, cost),
        Err(value) if worker.cost_log_throttle.is_due(Instant::now()) => {
            let job = &admitted.job.name;
            warn!(%job, ?value, "A server sent an invalid mandoline-cost, so its request counts as 1; send a number from 1 to 1000000");
        }
        Err(_) => {}
    }
}

/// Sends a request on one connection, and waits for the head of the final response. The inner error
/// says what is known of the request.
async fn send(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    trace: Option<TraceContext>,
    checkout: &mut Checkout,
    limit: Duration,
) -> Result<Result<TaskResponse, (Fate, ExchangeError)>, AttemptError> {
    let ForwardedRequest { worker, head, body, .. } = forwarded;
    if let Err(closed) = poll_fn(|context| checkout.poll_capacity(context)).await {
        return Ok(Err(closed));
    }
    let upload = body.begin_upload().ok_or(AttemptError::Broken)?;
    let mut request = message::request(forwarded, target, trace, checkout, upload)?;
    let relay = InterimRelay::new(&mut request.headers, body, peer(checkout), limit);
    let mut sent = checkout.send(request);
    let mut interim = |interim| relay.forward(interim, worker.via(Version::HTTP_11));
    let result = {
        let result = pin!(poll_fn(|context| {
            checkout.poll_response(context, &mut sent, &head.method, &mut interim)
        }));
        relay.wait_for(result).await
    };
    Ok(match result {
        Ok(response) if forwarded.is_inference => Box::pin(first_token(response, checkout)).await,
        result => result,
    })
}

fn peer(checkout: &Checkout) -> InterimPeer {
    if checkout.is_shared() {
        InterimPeer::Http2
    } else if checkout.upstream.is_gate() {
        InterimPeer::Gate
    } else {
        InterimPeer::Http1
    }
}

/// Waits until the body of a model's answer begins. Servers send the head while the request is
/// still in their queue. As long as the client has not got the head, another server can answer.
async fn first_token(
    response: TaskResponse,
    checkout: &mut Checkout,
) -> Result<TaskResponse, (Fate, ExchangeError)> {
    if response.status() == StatusCode::OK && !response.body().is_over() {
        let begun =
            poll_fn(|context| checkout.poll_body(context, response.body(), has_no_token)).await;
        begun.map_err(|error| (Fate::Unknown, error))?;
    }
    Ok(response)
}

/// Returns the HTTP version for a request to this task.
pub(crate) fn http_version(forwarded: &ForwardedRequest<'_>, upstream: &Upstream) -> HttpVersion {
    if forwarded.upgrade().is_some() {
        // Only a connection that carries nothing else can be switched.
        return HttpVersion::Http1;
    }
    upstream.http_version(forwarded.admitted.route.options().protocol, forwarded.needs_http2)
}

/// Sends a request to a task, or to a gateway.
pub(crate) async fn attempt(
    request: &ForwardedRequest<'_>,
    target: &RequestTarget,
    context: AttemptContext,
) -> Result<UpstreamResponse, AttemptError> {
    let upstream = match &target.to {
        NextHop::Task(upstream) => upstream,
        NextHop::Region(region) => {
            return Box::pin(by_gateway(request, region, target, context)).await;
        }
    };
    upstream.counters.count(TaskCounterId::Tried);
    if target.is_spilled {
        request.worker.counters.count(CounterId::Spilled);
    }

    let turn = request.turn.take();
    let mut result = exchange(request, target, upstream, context).await;
    if let Some(turn) = turn {
        turn.end(reflects_load(&result));
    }

    if let Ok((response, checkout)) = &mut result
        && request.is_grpc
        && has_status_in_trailers(response)
    {
        checkout.pending_call = target.call.take();
        // The trailers will show whether the call has failed.
        if checkout.pending_call.is_some() {
            return result;
        }
    }
    if let (Some(call), Some(verdict)) = (target.call.take(), task_verdict(&result)) {
        match result {
            Err(AttemptError::Unreached(_)) => call.finish_unreached(),
            _ => call.finish(verdict),
        }
    }
    upstream.counters.count(match &result {
        Ok((response, _)) if response.status().is_server_error() => TaskCounterId::Failed,
        Ok(_) => TaskCounterId::Answered,
        Err(AttemptError::Misdirected(_) | AttemptError::NoLease(_)) => TaskCounterId::Misdirected,
        Err(AttemptError::InTransit(_)) => TaskCounterId::Releasing,
        Err(_) => TaskCounterId::Failed,
    });
    result
}

/// Returns true if a response tells how busy the task is. An error is quick, or late for its own
/// reasons.
fn reflects_load(result: &Result<UpstreamResponse, AttemptError>) -> bool {
    result.as_ref().is_ok_and(|(response, _)| {
        !response.status().is_server_error() && response.status() != StatusCode::TOO_MANY_REQUESTS
    })
}

/// Returns the verdict on the task's health, or `None` if the error is not the task's fault.
fn task_verdict(result: &Result<UpstreamResponse, AttemptError>) -> Option<Verdict> {
    match result {
        Ok((response, _)) => Some(verdict(response)),
        Err(AttemptError::Unreached(_) | AttemptError::Refused | AttemptError::Broken) => {
            Some(Verdict::Failed)
        }
        Err(AttemptError::Final(ProxyError::ResponseTimeout | ProxyError::InvalidResponse(_))) => {
            Some(Verdict::Failed)
        }
        Err(
            AttemptError::Misdirected(_)
            | AttemptError::NoLease(_)
            | AttemptError::InTransit(_)
            | AttemptError::Final(_),
        ) => None,
    }
}

/// Sends a request to a gateway of the region that its key lives in, and to the next where one is
/// not reached. There it may be forwarded once more, to its task.
///
/// If packets to a region vanish, a request on a connection that is still in the pool waits as
/// long as those in progress: up to 20 s.
async fn by_gateway(
    request: &ForwardedRequest<'_>,
    region: &Region,
    target: &RequestTarget,
    context: AttemptContext,
) -> Result<UpstreamResponse, AttemptError> {
    let ForwardedRequest { worker, admitted, key, head, body, .. } = request;
    if hops(&head.headers).is_some_and(|left| left < 2) {
        let region = region.clone();
        let generation = target.generation;
        return Err(AttemptError::Final(ProxyError::OtherRegion { region, generation }));
    }
    let gateways = admitted.job.owners.gateways.as_ref();
    let gateways = gateways.expect("who has no gateways goes straight");
    let mut failed_gateways = Vec::new();
    while let Some(gateway) = gateways.next(region, *key, &failed_gateways) {
        let upstream = worker.pool.gateway(&gateway.address);
        let result = exchange(request, target, &upstream, context).await;
        match result {
            Err(AttemptError::Unreached(error)) => {
                gateways.failed(&gateway, &error);
                failed_gateways.push(gateway.address);
                if !body.is_replayable() {
                    break;
                }
            }
            // The gateway has the same assignment, so it does not consider itself a gateway of that
            // region.
            Err(AttemptError::Misdirected(task_generation))
                if task_generation == target.generation =>
            {
                gateways.answered(&gateway);
                let refusal = ProxyError::GatewayRefused(gateway);
                if worker.gateway_log_throttle.is_due(Instant::now()) {
                    warn!(error = %refusal, "Requests for another region are lost");
                }
                return Err(AttemptError::Final(refusal));
            }
            Ok(_)
            | Err(
                AttemptError::Misdirected(_)
                | AttemptError::NoLease(_)
                | AttemptError::InTransit(_),
            ) => {
                gateways.answered(&gateway);
                return result;
            }
            Err(_) => return result,
        }
    }
    gateways.lost();
    Err(AttemptError::Final(ProxyError::RegionUnreachable(region.clone())))
}

/// Returns true if the status of a gRPC response is still to come in its trailers.
fn has_status_in_trailers(response: &Response<ResponseBody>) -> bool {
    response.status() == StatusCode::OK
        && !response.headers().contains_key("grpc-status")
        && !response.body().is_over()
}
