//! One try: a request goes to one task, gateway or server, by a connection that was kept or by a
//! new one, and what came of it is counted.
//!
//! A kept connection may be closing at the moment when it is used. Where the other side has not
//! looked at the request, or to ask again does no harm, it is sent once more by another.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use http::header::HeaderValue;
use http::{Response, StatusCode, Version};
use mandoline::gateways::Region;
use mandoline::http::headers::{hops, is_broken};
use mandoline::http::verdict::{answer_kind, verdict};
use mandoline::{RequestCounter, Verdict};
use mandoline_core::answers::{self, AnswerKind};
use mandoline_upstream::dial::{ConnectError, HttpVersion};
use mandoline_upstream::llm::first_token::has_no_token;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::messages::interim_relay::{InterimPeer, InterimRelay};
use crate::metrics::counters::{CounterId, TaskCounterId};
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::message::{self, Answer, ForwardedRequest};
use crate::stages::forward::response_timeout::within;
use crate::stages::forward::retry::AttemptError;
use crate::trace::TraceContext;
use crate::upstreams::pool::fate::Fate;
use crate::upstreams::pool::upstream::{
    Checkout, ExchangeError, ResponseBody, TaskResponse, Upstream,
};
use crate::upstreams::target::{NextHop, RequestTarget};

/// How often a connection may turn out of no use before the task counts as not reached: one that
/// lets each request go by GOAWAY or REFUSED_STREAM is no better than one that accepts none.
const UNTOUCHED_MAX: usize = 4;

/// The inputs that differ from one attempt to the next.
#[derive(Clone, Copy)]
pub(crate) struct AttemptContext {
    /// The time from which the response timeout counts.
    pub(crate) since: Instant,
    /// The attempt's span, if the request is traced.
    pub(crate) trace: Option<TraceContext>,
}

/// Sends a request, and waits for the head of its answer.
pub(crate) async fn exchange(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    upstream: &Rc<Upstream>,
    AttemptContext { since, trace }: AttemptContext,
) -> Result<Answer, AttemptError> {
    let ForwardedRequest { worker, admitted, body, .. } = forwarded;
    let version = http_version(forwarded, upstream);
    let limit = admitted.route.response_timeout;
    let has_broken_before = forwarded.has_broken.get();
    let mut untouched = 0;
    loop {
        // After a break, other kept connections may be dead too, and a second break is the last.
        let kept_may_do = !forwarded.has_broken.get();
        // If a task breaks a kept connection and accepts no new one, the request may have crashed
        // it. Gateways run no requests, so the next one may be asked.
        let may_have_crashed =
            !kept_may_do && !has_broken_before && matches!(target.to, NextHop::Task(_));
        let unreached = |error| match may_have_crashed {
            true => AttemptError::Broken,
            false => AttemptError::Unreached(error),
        };
        // A kept connection that turns out closed costs nothing but the look, so this loop ends
        // with a new one.
        let kept = if kept_may_do { worker.pool.kept(upstream, version) } else { None };
        let mut checkout = match kept {
            Some(checkout) => checkout,
            // Boxed, since few requests open a connection, and else each would have room for that.
            None => Box::pin(worker.pool.connect(upstream, version)).await.map_err(|error| {
                debug!(%error, "Task not reached");
                unreached(error)
            })?,
        };
        let counter = upstream.requests.get_or_init(|| {
            admitted.job.owners.clerk.request_counter(upstream.task.as_ref()?.session)
        });
        let request = counter.as_ref().and_then(RequestCounter::begin);
        checkout.under_way = Some(worker.pool.begin_answer(request));
        let began = Instant::now();
        let answer = {
            let sent = pin!(send(forwarded, target, trace, &mut checkout, limit));
            within(forwarded, sent, limit, since).await
        };
        if let Err(ProxyError::ResponseTimeout) = answer {
            note_answer(forwarded, target, began, AnswerKind::Failed);
        }
        let answer = answer.map_err(AttemptError::Final)??;
        let (fate, error) = match answer {
            // The gate keeps connections to its server, so this counts as the break of a kept one.
            Ok(response) if is_broken(&response) && upstream.is_gate() => {
                debug!("Server behind a gate broke off");
                worker.pool.give_back_unread(response.into_body(), checkout);
                if forwarded.has_broken.replace(true) || !forwarded.is_idempotent() {
                    return Err(AttemptError::Broken);
                }
                continue;
            }
            Ok(mut response) => {
                if let Some(load) = message::load(&mut response) {
                    admitted.job.owners.record_load(target, load);
                }
                let cost = message::cost(&mut response);
                let kind = answer_kind(&response, cost.is_none());
                if let Some(cost) = cost {
                    count_cost(forwarded, cost);
                }
                if forwarded.has_owner()
                    && let Some(error) = message::refused(&response, forwarded.is_grpc)
                {
                    worker.pool.give_back_unread(response.into_body(), checkout);
                    return Err(error);
                }
                note_answer(forwarded, target, began, kind);
                checkout.until = forwarded.deadline;
                return message::accept(response, checkout, forwarded.upgrade());
            }
            Err(error) => error,
        };
        debug!(%error, ?fate, reused = checkout.reused, "Connection to a task broke");
        if let Some(fault) = body.fault() {
            return Err(AttemptError::Final(fault));
        }
        // A kept connection may break because it was idle.
        if !checkout.reused && !matches!(fate, Fate::Untouched) {
            note_answer(forwarded, target, began, AnswerKind::Failed);
        }
        match (fate, checkout.reused) {
            (Fate::Garbled, _) => {
                return Err(AttemptError::Final(ProxyError::InvalidResponse(
                    "its head cannot be parsed, or is too large",
                )));
            }
            (Fate::Untouched, true) if untouched < UNTOUCHED_MAX || !checkout.is_shared() => {
                untouched += 1;
            }
            // In a job, the key may have another owner meanwhile.
            (Fate::Untouched, _) if error.is_refusal() && !forwarded.has_owner() => {
                return Err(AttemptError::Refused);
            }
            (Fate::Untouched, _) => {
                return Err(unreached(ConnectError::Closed(upstream.endpoint.clone())));
            }
            (Fate::Unknown, is_reused) => {
                // The task may have closed an idle connection at the moment when it was used, so a
                // new one is worth a try.
                if forwarded.has_broken.replace(true) || !is_reused || !forwarded.is_idempotent() {
                    return Err(AttemptError::Broken);
                }
            }
        }
    }
}

/// Records a task's answer for the balancer. The time counts from the last part of the request, so
/// a slow client adds nothing. Model servers have a rule of their own.
fn note_answer(
    forwarded: &ForwardedRequest<'_>,
    target: &RequestTarget,
    began: Instant,
    kind: AnswerKind,
) {
    let ForwardedRequest { admitted, body, key, .. } = forwarded;
    if forwarded.has_owner() && !admitted.route.is_llm && matches!(target.to, NextHop::Task(_)) {
        let took = body.moved().map_or(began, |moved| moved.max(began)).elapsed();
        let answer = answers::Answer { key: *key, task: target.session(), took, kind };
        admitted.job.owners.clerk.note_answer(answer);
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
    if let Err(closed) = poll_fn(|context| checkout.poll_room(context)).await {
        return Ok(Err(closed));
    }
    let upload = body.begin_upload().ok_or(AttemptError::Broken)?;
    let mut request = message::request(forwarded, target, trace, checkout, upload)?;
    let relay = InterimRelay::new(&mut request.headers, body, peer(checkout), limit);
    let mut sent = checkout.send(request);
    let mut interim = |interim| relay.forward(interim, worker.via(Version::HTTP_11));
    let answer = {
        let answer = pin!(poll_fn(|context| {
            checkout.poll_response(context, &mut sent, &head.method, &mut interim)
        }));
        relay.wait_for(answer).await
    };
    Ok(match answer {
        Ok(response) if forwarded.is_inference => Box::pin(first_token(response, checkout)).await,
        answer => answer,
    })
}

fn peer(checkout: &Checkout) -> InterimPeer {
    match checkout.is_shared() {
        true => InterimPeer::Http2,
        false if checkout.upstream.is_gate() => InterimPeer::Gate,
        false => InterimPeer::Http1,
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

/// Says how a request is sent to a task.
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
    this: AttemptContext,
) -> Result<Answer, AttemptError> {
    let upstream = match &target.to {
        NextHop::Task(upstream) => upstream,
        NextHop::Region(region) => {
            return Box::pin(by_gateway(request, region, target, this)).await;
        }
    };
    upstream.counters.count(TaskCounterId::Tried);
    if target.is_spilled {
        request.worker.counters.count(CounterId::Spilled);
    }
    let turn = request.turn.take();
    let mut answer = exchange(request, target, upstream, this).await;
    if let Some(turn) = turn {
        turn.end(tells_load(&answer));
    }
    if let Ok((response, checkout)) = &mut answer
        && request.is_grpc
        && says_at_its_end(response)
    {
        checkout.judge = target.call.take();
        // Whether it has answered or failed, its end tells.
        if checkout.judge.is_some() {
            return answer;
        }
    }
    if let (Some(call), Some(verdict)) = (target.call.take(), judged(&answer)) {
        match answer {
            Err(AttemptError::Unreached(_)) => call.finish_unreached(),
            _ => call.finish(verdict),
        }
    }
    upstream.counters.count(match &answer {
        Ok((response, _)) if response.status().is_server_error() => TaskCounterId::Failed,
        Ok(_) => TaskCounterId::Answered,
        Err(AttemptError::Misdirected(_) | AttemptError::NoLease(_)) => TaskCounterId::Misdirected,
        Err(AttemptError::InTransit(_)) => TaskCounterId::Releasing,
        Err(_) => TaskCounterId::Failed,
    });
    answer
}

/// Returns true if an answer tells how busy the task is. An error is quick, or late for its own
/// reasons.
fn tells_load(answer: &Result<Answer, AttemptError>) -> bool {
    answer.as_ref().is_ok_and(|(response, _)| {
        !response.status().is_server_error() && response.status() != StatusCode::TOO_MANY_REQUESTS
    })
}

/// What an answer, or none, says of the task; nothing if it is not the task that failed.
fn judged(answer: &Result<Answer, AttemptError>) -> Option<Verdict> {
    match answer {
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
/// If packets to a region vanish, a request on a connection that was used in the last 4 s waits as
/// long as those in progress: up to 20 s.
async fn by_gateway(
    request: &ForwardedRequest<'_>,
    region: &Region,
    target: &RequestTarget,
    this: AttemptContext,
) -> Result<Answer, AttemptError> {
    let ForwardedRequest { worker, admitted, key, head, body, .. } = request;
    if hops(&head.headers).is_some_and(|left| left < 2) {
        let region = region.clone();
        let generation = target.generation;
        return Err(AttemptError::Final(ProxyError::OtherRegion { region, generation }));
    }
    let gateways = admitted.job.owners.gateways.as_ref();
    let gateways = gateways.expect("who has no gateways goes straight");
    let mut tried = Vec::new();
    while let Some(gateway) = gateways.next(region, *key, &tried) {
        let upstream = worker.pool.gateway(&gateway.address);
        let answer = exchange(request, target, &upstream, this).await;
        match answer {
            Err(AttemptError::Unreached(error)) => {
                gateways.failed(&gateway, &error);
                tried.push(gateway.address);
                if !body.is_whole() {
                    break;
                }
            }
            // It knows what we know, and takes itself for no gateway of the region.
            Err(AttemptError::Misdirected(told)) if told == target.generation => {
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
                return answer;
            }
            Err(_) => return answer,
        }
    }
    gateways.lost();
    Err(AttemptError::Final(ProxyError::RegionUnreachable(region.clone())))
}

/// Says whether only the end of an answer tells how the call went: gRPC's, if its head holds no
/// status.
fn says_at_its_end(response: &Response<ResponseBody>) -> bool {
    response.status() == StatusCode::OK
        && !response.headers().contains_key("grpc-status")
        && !response.body().is_over()
}
