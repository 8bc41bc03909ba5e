//! From a target to an answer: one try, and others where the first may be repeated. `retry` decides
//! what follows a try; this does it: it finds out who gets the request next, and what it waits for
//! before that.
//!
//! While a task has the request, the leader may declare that task lost. A request that may be
//! repeated is then sent to the next owner as well, and the first answer counts.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::time::Duration;

use http::StatusCode;
use mandoline::http::rejection::is_grpc;
use mandoline_core::generation::Generation;
use mandoline_core::task::SessionId;
use mandoline_upstream::llm::request::{LlmRequest, is_inference};
use tokio::time::sleep;
use tracing::debug;

use crate::hold::{HeldRequest, OwnerWait};
use crate::limits::task_queue::TaskTurn;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::attempt::{AttemptContext, attempt, http_version};
use crate::stages::forward::message::{Answer, ForwardedRequest};
use crate::stages::forward::response_timeout::deadline;
use crate::stages::forward::retry::{AttemptError, Next, Retries, Tried};
use crate::stages::identify::add_proxy_headers;
use crate::stages::incoming_request::{Admitted, IncomingRequest, Keyed, values};
use crate::stages::observe::Exchange;
use crate::stages::tunnel::ProtocolSwitch;
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::ANY_KEY;

/// How long a request waits for news of a task that refuses its key by the newest assignment,
/// before that task is asked again. Its session may be back by then.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The search for a task that answers a request.
struct OwnerSearch<'a> {
    request: &'a ForwardedRequest<'a>,
    held: OwnerWait<'a>,
    exchange: &'a mut Exchange,
}

impl OwnerSearch<'_> {
    /// Finds the next task after one that has not answered. Fails if there is no use in another
    /// try.
    async fn after_error(
        &mut self,
        target: &RequestTarget,
        error: AttemptError,
        retries: &mut Retries,
    ) -> Result<RequestTarget, ProxyError> {
        let request = self.request;
        let ForwardedRequest { worker, admitted, key, body, .. } = request;
        let is_idempotent = request.is_idempotent();
        let owners = &admitted.job.owners;
        let Some(failure) = error.failure() else { return Err(error.refusal(is_idempotent)) };
        let next = match retries.next(&Tried {
            failure,
            task: target.session(),
            chosen_by: target.generation,
            is_spilled: target.is_spilled,
            has_body: body.is_whole(),
            has_broken: request.has_broken.get(),
            is_idempotent,
            has_owner: request.has_owner(),
            is_cut_off: owners.is_cut_off() || matches!(error, AttemptError::NoLease(_)),
        }) {
            Next::GiveUp => return Err(error.refusal(is_idempotent)),
            Next::Ask { after } => {
                if !after.is_zero() {
                    sleep(after).await;
                }
                owners.route_except(*key, &worker.pool, None)
            }
            Next::AwaitMove(told) => Some(self.settled_owner(told).await?),
            Next::AwaitNews(told) => {
                let next = owners.wait_for_newer(*key, &worker.pool, target, told).await;
                // Only a task that answered may say something else a moment later.
                let is_same = |next: &RequestTarget| {
                    told.is_none() && next.session() == target.session() && !next.is_releasing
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
                let returns = answers_again(request, target);
                let next = self.other_owner(target.session(), after, returns).await?;
                next.ok_or_else(|| error.refusal(is_idempotent))?
            }
            Next::AwaitConsent { after } => {
                let next = self.other_owner(target.session(), after, sleep(ASK_AGAIN)).await?;
                next.ok_or_else(|| match owners.is_cut_off() {
                    true => ProxyError::NoAssigner,
                    false => error.refusal(is_idempotent),
                })?
            }
        };
        let next = self.or_owner_to_come(next).await?;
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
        self.or_owner_to_come(next.flatten()).await
    }

    /// Holds the request until its slice has settled by an assignment newer than `told`, and finds
    /// its owner then.
    async fn settled_owner(&mut self, told: Generation) -> Result<RequestTarget, ProxyError> {
        self.held.until_settled(told).await?;
        self.exchange.resume(self.held.total_wait());
        self.or_owner_to_come(self.owner()).await
    }

    fn owner(&self) -> Option<RequestTarget> {
        let ForwardedRequest { worker, admitted, key, .. } = self.request;
        admitted.job.owners.route_except(*key, &worker.pool, None)
    }

    /// Returns the next task. If nobody owns the key any more, it holds the request until somebody
    /// does: its task may be back already, and get its keys in a moment.
    async fn or_owner_to_come(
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
    /// until there is one or `returns` is ready. Returns `None` if that took too long, and
    /// `Some(None)` if no task is expected at all.
    async fn other_owner(
        &mut self,
        lost: SessionId,
        after: Duration,
        returns: impl Future<Output = ()>,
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
        if !self.held.until_owned(Some(lost), returns).await? {
            return Ok(None);
        }
        self.exchange.resume(self.held.total_wait());
        Ok(Some(other()))
    }
}

/// Waits until the task accepts connections again.
async fn answers_again(request: &ForwardedRequest<'_>, target: &RequestTarget) {
    match &target.to {
        NextHop::Task(upstream) => {
            request.worker.pool.reached(upstream, http_version(request, upstream)).await;
        }
        // Its gateways are asked one after the other as it is.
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
) -> Result<Answer, ProxyError> {
    add_proxy_headers(request, admitted);
    let is_stream = request.switch.as_ref().is_some_and(ProtocolSwitch::is_stream);
    let is_http2 = request.is_http2;
    let waits_for_leave = request.waits_for_leave;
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
    };
    let held = HeldRequest { head, body, presence, totals: waits, waits_for_leave };
    let held = OwnerWait::new(&admitted.job.owner_queue, key, held);
    let mut search = OwnerSearch { request, held, exchange };
    let answer = search.seek(target, Retries::default()).await?;
    body.settle();
    // To the client of a stream any 2xx says that it is a tunnel now (RFC 8441, 5).
    if is_stream && answer.0.status().is_success() {
        return Err(ProxyError::InvalidResponse(
            "it was asked to switch to WebSocket, and neither did nor refused",
        ));
    }
    Ok(answer)
}

impl OwnerSearch<'_> {
    /// Sends a request to one task after the other, until one answers or there is no use in another
    /// try. What few requests need is boxed, since else each would have room for it.
    async fn seek(
        &mut self,
        target: &mut RequestTarget,
        mut retries: Retries,
    ) -> Result<Answer, ProxyError> {
        loop {
            if target.is_releasing {
                *target = Box::pin(self.settled_owner(target.generation)).await?;
                continue;
            }
            let error = match self.ask(target, &retries).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            *target = Box::pin(self.after_error(target, error, &mut retries)).await?;
        }
    }

    /// Sends a request to a task, and to the next owner as well if that task is declared lost
    /// before it answers.
    async fn ask(
        &mut self,
        target: &RequestTarget,
        retries: &Retries,
    ) -> Result<Answer, AttemptError> {
        let request = self.request;
        self.exchange.begin_attempt(target);
        let this = AttemptContext {
            since: self.exchange.waits_since,
            trace: self.exchange.trace_context(),
        };
        let mut attempted = pin!(attempt(request, target, this));
        let queue = &request.admitted.job.owner_queue;
        let llm = &mut self.exchange.llm;
        let answer = poll_fn(|context| {
            let answer = attempted.as_mut().poll(context);
            if let Some(llm) = llm
                && request.body.poll_end(context).is_ready()
            {
                llm.record_body_end();
            }
            answer
        });
        tokio::select! {
            biased;
            answered = answer => return self.ended(answered),
            () = queue.task_gone(target.session(), target.generation) => {}
        }
        let retries = retries.after_loss(target.session(), request.is_idempotent());
        let Some(retries) = retries.filter(|_| request.body.is_whole()) else {
            // In an exclusive job its connection ends soon: see `ConnectionPool::cuts`.
            let answered = attempted.await;
            return self.ended(answered);
        };
        self.exchange.end_attempt();
        debug!(key = %request.key, lost = %target.session(), "Request also goes to the next owner");
        let next = Box::pin(self.ask_next(target.session(), retries));
        let (answer, is_late) = Box::pin(first_answer(attempted, next)).await;
        if is_late {
            self.exchange.set_answering_task(target);
        }
        answer.map_err(AttemptError::Final)
    }

    /// Records the end of a try.
    fn ended(&mut self, answered: Result<Answer, AttemptError>) -> Result<Answer, AttemptError> {
        self.exchange.end_attempt();
        match (&mut self.exchange.llm, &answered) {
            (Some(llm), Ok((response, _))) => {
                let is_usable = llm.record_head(response.status(), response.headers());
                if !is_usable {
                    self.request.worker.counters.count(CounterId::BadLoadReports);
                }
            }
            (Some(llm), Err(AttemptError::Unreached(_) | AttemptError::Broken)) => {
                llm.record_no_answer();
            }
            _ => {}
        }
        if let Ok((response, _)) = &answered
            && response.status() != StatusCode::SERVICE_UNAVAILABLE
        {
            self.exchange.record.first_try_right = self.exchange.record.tries == 1;
        }
        answered
    }

    /// Sends a request to the next owner, after its task was declared lost.
    async fn ask_next(&mut self, lost: SessionId, retries: Retries) -> Result<Answer, ProxyError> {
        let mut next = self.after_loss(lost).await?;
        // The two would else need each other's size.
        let rest: Pin<Box<dyn Future<Output = _> + '_>> = Box::pin(self.seek(&mut next, retries));
        rest.await
    }
}

/// Gives the first answer of two tasks: one that was declared lost, and the next owner. Says
/// whether it is the lost one's. If the next owner cannot be asked, the lost one may answer for as
/// long as it could have before.
async fn first_answer(
    mut lost: Pin<&mut impl Future<Output = Result<Answer, AttemptError>>>,
    mut next: Pin<Box<impl Future<Output = Result<Answer, ProxyError>>>>,
) -> (Result<Answer, ProxyError>, bool) {
    let mut has_ended = false;
    let mut refused = None;
    loop {
        tokio::select! {
            answer = &mut lost, if !has_ended => match (answer, refused.take()) {
                (Ok(answer), _) => return (Ok(answer), true),
                (Err(_), Some(refusal)) => return (Err(refusal), false),
                (Err(_), None) => has_ended = true,
            },
            answer = &mut next, if refused.is_none() => match answer {
                Err(refusal) if !has_ended && refusal != ProxyError::ClientLeft => refused = Some(refusal),
                answer => return (answer, false),
            },
        }
    }
}
