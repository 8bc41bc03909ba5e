//! The retry loop. `retry` decides what follows a failed attempt. This module carries that out: it
//! waits, and finds the next task.
//!
//! While a task has the request, the leader may declare that task lost. A request that may be
//! repeated is then sent to the next owner as well, and the first response counts.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::time::Duration;

use http::StatusCode;
use mandoline::http::rejection::is_grpc;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::task::SessionId;
use mandoline_upstream::llm::request::{LlmRequest, is_inference};
use tokio::time::sleep;
use tracing::debug;

use crate::hold::{HeldRequest, OwnerWait};
use crate::limits::task_queue::TaskTurn;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::attempt::{AttemptContext, attempt, http_version};
use crate::stages::forward::message::{ForwardedRequest, UpstreamResponse};
use crate::stages::forward::response_timeout::deadline;
use crate::stages::forward::retry::{AttemptError, FailedAttempt, Next, Retries};
use crate::stages::identify::add_proxy_headers;
use crate::stages::incoming_request::{Admitted, IncomingRequest, Keyed, values};
use crate::stages::observe::Exchange;
use crate::stages::tunnel::ProtocolSwitch;
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::ANY_KEY;

/// How long a request waits for a new assignment after a task has rejected its key by the newest
/// one. Then it tries that task again, whose session may be back.
const CONSENT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The search for a task that answers a request.
struct OwnerSearch<'a> {
    request: &'a ForwardedRequest<'a>,
    held: OwnerWait<'a>,
    exchange: &'a mut Exchange,
}

impl OwnerSearch<'_> {
    /// Finds the next task after one that has not answered. Fails if there is no use in another
    /// attempt.
    async fn after_error(
        &mut self,
        target: &RequestTarget,
        error: AttemptError,
        retries: &mut Retries,
    ) -> Result<RequestTarget, ProxyError> {
        let request = self.request;
        let ForwardedRequest { worker, admitted, key, body, .. } = request;
        let is_idempotent = request.is_idempotent(target);
        let owners = &admitted.job.owners;
        let Some(failure) = error.failure() else { return Err(error.refusal(is_idempotent)) };
        let next = match retries.next(&FailedAttempt {
            failure,
            task: target.session(),
            chosen_by: target.generation,
            is_spilled: target.is_spilled,
            has_body: body.is_replayable(),
            has_broken: request.has_broken.get(),
            is_idempotent,
            has_owner: request.has_owner(),
            is_cut_off: owners.is_cut_off() || matches!(error, AttemptError::NoLease(_)),
        }) {
            Next::GiveUp => return Err(error.refusal(is_idempotent)),
            Next::Retry { after } => {
                if !after.is_zero() {
                    sleep(after).await;
                }
                owners.route_except(*key, &worker.pool, None)
            }
            Next::AwaitMove(task_generation) => Some(self.settled_owner(task_generation).await?),
            Next::AwaitAssignment(task_generation) => {
                let next = owners.wait_for_newer(*key, &worker.pool, target, task_generation).await;
                // Only a task that responded may respond differently a moment later.
                let is_same = |next: &RequestTarget| {
                    task_generation.is_none()
                        && next.session() == target.session()
                        && !next.is_releasing
                };
                if next.as_ref().is_some_and(is_same) {
                    return Err(error.refusal(is_idempotent));
                }
                next
            }
            Next::AwaitOwner { after } => {
                if let Some(second) = self.second_choice(target.session(), retries) {
                    return Ok(second);
                }
                let recovery = wait_until_reachable(request, target);
                let next = self.other_owner(target.session(), after, recovery).await?;
                next.ok_or_else(|| error.refusal(is_idempotent))?
            }
            Next::AwaitConsent { after } => {
                let next = self
                    .other_owner(target.session(), after, sleep(CONSENT_RETRY_INTERVAL))
                    .await?;
                next.ok_or_else(|| {
                    if owners.is_cut_off() {
                        ProxyError::NoAssigner
                    } else {
                        error.refusal(is_idempotent)
                    }
                })?
            }
        };

        let next = self.or_wait_for_owner(next).await?;
        let from = target.session();
        let to = next.session();
        let chosen_by = target.generation;
        debug!(%key, %from, %chosen_by, ?failure, %to, "Request is tried again");
        Ok(next)
    }

    /// Finds the key's second choice, if the request may go there instead of waiting for its owner.
    fn second_choice(&self, owner: SessionId, retries: &mut Retries) -> Option<RequestTarget> {
        let ForwardedRequest { worker, admitted, key, .. } = self.request;
        let owners = &admitted.job.owners;
        let second = owners.clerk.second_choice(*key, owner)?;
        let needs_owner = self.exchange.llm.as_deref().is_some_and(LlmRequest::needs_owner);
        if needs_owner || !retries.may_use_second_choice(second.replicas().len()) {
            return None;
        }
        debug!(%key, %owner, to = %second.session(), "Request spills, because its owner is unreachable");
        Some(owners.target(&second, &worker.pool, None))
    }

    /// Finds the next task for a request whose task was declared lost.
    async fn after_loss(&mut self, lost: SessionId) -> Result<RequestTarget, ProxyError> {
        let next = self.other_owner(lost, Duration::ZERO, pending()).await?;
        self.or_wait_for_owner(next.flatten()).await
    }

    /// Holds the request until its slice has settled by an assignment newer than `task_generation`,
    /// and finds its owner then.
    async fn settled_owner(
        &mut self,
        task_generation: Generation,
    ) -> Result<RequestTarget, ProxyError> {
        self.held.until_settled(task_generation).await?;
        self.exchange.resume(self.held.total_wait());
        self.or_wait_for_owner(self.owner()).await
    }

    fn owner(&self) -> Option<RequestTarget> {
        let ForwardedRequest { worker, admitted, key, .. } = self.request;
        admitted.job.owners.route_except(*key, &worker.pool, None)
    }

    /// Returns the next task. If nobody owns the key any more, it holds the request until somebody
    /// does: its task may be back already, and get its keys in a moment.
    async fn or_wait_for_owner(
        &mut self,
        next: Option<RequestTarget>,
    ) -> Result<RequestTarget, ProxyError> {
        if let Some(next) = next {
            return Ok(next);
        }
        let queue = &self.request.admitted.job.owner_queue;
        while queue.expects_owner() && self.held.until_owned(None, pending()).await? {
            self.exchange.resume(self.held.total_wait());
            if let Some(next) = self.owner() {
                return Ok(next);
            }
        }
        Err(ProxyError::Unserved)
    }

    /// Finds a task other than `lost` that serves the key. While there is none the request is held,
    /// until there is one or `recovery` is ready. Returns `None` if that took too long, and
    /// `Some(None)` if no task is expected at all.
    async fn other_owner(
        &mut self,
        lost: SessionId,
        after: Duration,
        recovery: impl Future<Output = ()>,
    ) -> Result<Option<Option<RequestTarget>>, ProxyError> {
        if !after.is_zero() {
            sleep(after).await;
        }
        let ForwardedRequest { worker, admitted, key, .. } = self.request;
        let other = || admitted.job.owners.route_except(*key, &worker.pool, Some(lost));
        if let Some(other) = other().filter(|other| other.session() != lost) {
            return Ok(Some(Some(other)));
        }
        if !admitted.job.owner_queue.expects_owner() {
            return Ok(Some(None));
        }
        if !self.held.until_owned(Some(lost), recovery).await? {
            return Ok(None);
        }
        self.exchange.resume(self.held.total_wait());
        Ok(Some(other()))
    }
}

/// Waits until the task accepts connections again.
async fn wait_until_reachable(request: &ForwardedRequest<'_>, target: &RequestTarget) {
    match &target.to {
        NextHop::Task(upstream) => {
            request
                .worker
                .pool
                .wait_until_reachable(upstream, http_version(request, upstream))
                .await;
        }
        // Each attempt already tries all gateways of the region.
        NextHop::Region(_) => pending().await,
    }
}

/// The stage `forward`: sends a request to its task, and once more to the fresh owner if it may be
/// repeated.
pub(crate) async fn forward(
    request: &mut IncomingRequest,
    admitted: &Admitted,
    keyed: &Keyed,
    target: &mut RequestTarget,
    turn: Option<TaskTurn>,
) -> Result<UpstreamResponse, ProxyError> {
    add_proxy_headers(request, admitted);
    let is_stream = request.switch.as_ref().is_some_and(ProtocolSwitch::is_stream);
    let is_http2 = request.is_http2;
    let expects_continue = request.expects_continue;
    let IncomingRequest { worker, setup, client, head, body, presence, exchange, waits, .. } =
        request;
    let key = keyed.key.unwrap_or(ANY_KEY);
    let is_grpc = is_grpc(&head.headers);
    let options = admitted.route.options();

    let request = &ForwardedRequest {
        worker,
        setup,
        admitted,
        key,
        head,
        body,
        values: values(client, admitted, keyed),
        is_grpc,
        needs_http2: is_grpc && is_http2,
        is_inference: admitted.route.is_llm && is_inference(head),
        deadline: deadline(exchange, options, is_grpc.then_some(&head.headers)),
        turn: Cell::new(turn),
        has_broken: Cell::new(false),
        has_asked_again: Cell::new(false),
    };

    let held = HeldRequest { head, body, presence, totals: waits, expects_continue };
    let held = OwnerWait::new(&admitted.job.owner_queue, key, held);
    let mut search = OwnerSearch { request, held, exchange };
    let result = search.send_with_retries(target, Retries::default()).await?;
    body.disable_replay();
    // To the client of a stream any 2xx says that it is a tunnel now (RFC 8441, 5).
    if is_stream && result.0.status().is_success() {
        return Err(ProxyError::InvalidResponse(
            "it was asked to switch to WebSocket, and neither did nor refused",
        ));
    }
    Ok(result)
}

impl OwnerSearch<'_> {
    /// Tries one task after the other, until one responds or a retry is useless. Rare paths are
    /// boxed to keep the future small.
    async fn send_with_retries(
        &mut self,
        target: &mut RequestTarget,
        mut retries: Retries,
    ) -> Result<UpstreamResponse, ProxyError> {
        loop {
            if target.is_releasing {
                *target = Box::pin(self.settled_owner(target.generation)).await?;
                continue;
            }
            let error = match self.send_to(target, &retries).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            *target = Box::pin(self.after_error(target, error, &mut retries)).await?;
        }
    }

    /// Sends a request to a task, and to the next owner as well if that task is declared lost
    /// before it answers.
    async fn send_to(
        &mut self,
        target: &RequestTarget,
        retries: &Retries,
    ) -> Result<UpstreamResponse, AttemptError> {
        let request = self.request;
        self.exchange.begin_attempt(target);
        let attempt_context = AttemptContext {
            since: self.exchange.waits_since,
            trace: self.exchange.trace_context(),
        };
        let mut pending_attempt = pin!(attempt(request, target, attempt_context));
        let queue = &request.admitted.job.owner_queue;
        let llm = &mut self.exchange.llm;
        let result = poll_fn(|context| {
            let result = pending_attempt.as_mut().poll(context);
            if let Some(llm) = llm
                && request.body.poll_end(context).is_ready()
            {
                llm.record_body_end();
            }
            result
        });
        tokio::select! {
            biased;
            outcome = result => return self.record_attempt_end(outcome),
            () = queue.departures.task_gone(target.session(), target.generation) => {}
        }

        let retries = retries.after_loss(target.session(), request.is_idempotent(target));
        let Some(retries) = retries.filter(|_| request.body.is_replayable()) else {
            // In an exclusive job its connection ends soon: see `ConnectionPool::cuts`.
            let outcome = pending_attempt.await;
            return self.record_attempt_end(outcome);
        };
        self.exchange.end_attempt();
        debug!(key = %request.key, lost = %target.session(), "Request also goes to the next owner");
        let next = Box::pin(self.send_to_next_owner(target.session(), retries));
        let (result, is_from_lost_task) = Box::pin(first_response(pending_attempt, next)).await;
        if is_from_lost_task {
            self.exchange.set_answering_task(target);
        }
        result.map_err(AttemptError::Final)
    }

    /// Records the end of an attempt.
    fn record_attempt_end(
        &mut self,
        mut outcome: Result<UpstreamResponse, AttemptError>,
    ) -> Result<UpstreamResponse, AttemptError> {
        if let Ok((response, _)) = &mut outcome {
            self.exchange.take_waits(response.headers_mut());
        }
        self.exchange.end_attempt();
        match (&mut self.exchange.llm, &outcome) {
            (Some(llm), Ok((response, _))) => {
                let is_usable = llm.record_head(response.status(), response.headers());
                if !is_usable {
                    self.request.worker.counters.count(CounterId::BadLoadReports);
                }
            }
            (Some(llm), Err(AttemptError::Unreached(_) | AttemptError::Broken)) => {
                llm.record_no_response();
            }
            _ => {}
        }
        if let Ok((response, _)) = &outcome
            && response.status() != StatusCode::SERVICE_UNAVAILABLE
        {
            self.exchange.record.first_try_right = self.exchange.record.tries == 1;
        }
        outcome
    }

    /// Sends a request to the next owner, after its task was declared lost.
    async fn send_to_next_owner(
        &mut self,
        lost: SessionId,
        retries: Retries,
    ) -> Result<UpstreamResponse, ProxyError> {
        let mut next = self.after_loss(lost).await?;
        // A trait object, because the two futures are mutually recursive.
        let rest: Pin<Box<dyn Future<Output = _> + '_>> =
            Box::pin(self.send_with_retries(&mut next, retries));
        rest.await
    }
}

/// Returns the first response of two tasks: one that was declared lost, and the next owner. The
/// flag is true if the lost task sent it. If the next owner fails, the lost task keeps its original
/// timeout.
async fn first_response(
    mut lost: Pin<&mut impl Future<Output = Result<UpstreamResponse, AttemptError>>>,
    mut next: Pin<Box<impl Future<Output = Result<UpstreamResponse, ProxyError>>>>,
) -> (Result<UpstreamResponse, ProxyError>, bool) {
    let mut has_lost_failed = false;
    let mut next_error = None;
    loop {
        tokio::select! {
            result = &mut lost, if !has_lost_failed => match (result, next_error.take()) {
                (Ok(result), _) => return (Ok(result), true),
                (Err(_), Some(refusal)) => return (Err(refusal), false),
                (Err(_), None) => has_lost_failed = true,
            },
            result = &mut next, if next_error.is_none() => match result {
                Err(refusal) if !has_lost_failed && refusal != ProxyError::ClientLeft => next_error = Some(refusal),
                result => return (result, false),
            },
        }
    }
}
