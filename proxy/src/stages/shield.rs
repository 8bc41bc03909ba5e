//! The stage `shield`: refuses requests by rules and limits. Limits that count by the sender or the
//! key follow when these are known.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use http::request::Parts;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_shield::challenge::Challenge;
use tokio::time::Instant;

use crate::config::condition_index::ClientFindings;
use crate::config::conditions::ConditionInput;
use crate::config::shield::{
    LimitStage, RuleAction, ShieldConfig, ShieldDecision, ShieldLimit, ShieldMatch, ShieldRule,
};
use crate::own_responses::challenge::{self, ask, has_pass};
use crate::own_responses::proxy_error::ProxyError;
use crate::own_responses::refusals::{ChallengeReason, LimitRefusal};
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};
use crate::stages::observe::Exchange;
use crate::stages::taken_limits::{LimitInput, LimitReached, left};

/// Answers a request that brings a proof of work. It may have any path, and reaches no task.
pub(crate) fn take_proof<E: Effects>(request: &mut IncomingRequest<E>) -> Result<(), ProxyError> {
    let setup = Rc::clone(&request.setup);
    if request.refresh.is_some() {
        return Ok(());
    }
    let shield = setup.config.shield.as_deref();
    let Some(challenge) = shield.and_then(ShieldConfig::active_challenge) else { return Ok(()) };
    let IncomingRequest { head, client, exchange, .. } = request;
    let requester = (&*head, client.address());
    let Some(answer) = challenge::answer_proof(challenge, requester, client.is_https()) else {
        return Ok(());
    };
    let is_solved = answer.reason == ChallengeReason::Solved;
    let decision = if is_solved { ShieldDecision::Solved } else { ShieldDecision::Challenged };
    exchange.record_shield(&"challenge".into(), decision);
    Err(ProxyError::Challenged(Box::new(answer)))
}

/// Applies the rules, and the limits that need no more than the head.
pub(crate) async fn screen<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
) -> Result<(), ProxyError> {
    let setup = Rc::clone(&request.setup);
    // A request of the proxy itself, which renews a stored response, is not screened.
    if request.refresh.is_some() {
        return Ok(());
    }
    let Some(shield) = setup.config.shield.as_deref() else { return Ok(()) };
    let IncomingRequest { head, client, exchange, is_relayed, .. } = request;
    exchange.explain(|draft| draft.begin_stage("shield"));
    let condition_input = ConditionInput::new(head, admitted.host.as_str(), client.address());
    let requester = (&*head, client.address());
    let decides = |matching: ShieldMatch<'_>| {
        let rule = match matching {
            ShieldMatch::Rule(rule) => rule,
            ShieldMatch::Limit(index, limit) => {
                exchange.limits().add(index, limit.stage);
                return false;
            }
        };
        // The other proxy has asked, and may have other keys.
        let has_proof = || *is_relayed || has_pass(&shield.challenge, requester);
        if rule.action == RuleAction::Challenge && has_proof() {
            exchange.explain(|draft| {
                let name = &rule.name;
                draft.add_sentence(format!(
                    "the rule {name} asks for a proof of work, and the client has a pass"
                ));
            });
            return false;
        }
        exchange.record_shield(&rule.name, rule.decision());
        !rule.is_dry_run
    };

    if let Some(rule) = deciding_rule(shield, &condition_input, &client.findings, decides) {
        return match rule.action {
            RuleAction::Allow => Ok(()),
            RuleAction::Refuse => Err(ProxyError::RuleRefused(Arc::clone(&rule.name))),
            RuleAction::Challenge => Err(challenged(&shield.challenge, requester, &rule.name)),
        };
    }
    exchange.explain(|draft| {
        if !draft.has("rules") {
            draft.add_sentence("no rule refuses it");
        }
    });
    limit(request, admitted, None, LimitStage::Admitted).await
}

/// Asks `decides` about the rules that a request matches, in order, and then about its limits.
/// Returns the rule that has decided.
#[inline]
pub(crate) fn deciding_rule<'a>(
    shield: &'a ShieldConfig,
    condition_input: &'a ConditionInput<'a>,
    findings: &ClientFindings,
    mut decides: impl FnMut(ShieldMatch<'a>) -> bool,
) -> Option<&'a ShieldRule> {
    let for_all = shield.for_all().map(|(index, limit)| ShieldMatch::Limit(index, limit));
    let mut matching = shield.matching(condition_input, findings).chain(for_all);
    match matching.find(|matching| decides(*matching))? {
        ShieldMatch::Rule(rule) => Some(rule),
        ShieldMatch::Limit(..) => None,
    }
}

/// Applies the limits that count by what is known from this stage on.
pub(crate) async fn limit<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    key: Option<SliceKey>,
    stage: LimitStage,
) -> Result<(), ProxyError> {
    let Some(request) = E::real(request) else {
        return explain_limits(request, admitted, key, stage);
    };
    // For a relayed request, the other proxy has counted it.
    if request.is_relayed || !request.exchange.limits.count_at(stage) {
        return Ok(());
    }
    let setup = Rc::clone(&request.setup);
    let Some(shield) = setup.config.shield.as_deref() else { return Ok(()) };
    let IncomingRequest { head, client, exchange, worker, .. } = request;
    let mut input = LimitInput::new(head, admitted.host.as_str(), client.address());
    input.caller = admitted.caller.as_deref();
    input.key = key;
    let tables = (&*worker.limits, shield);
    let requester = (&*head, client.address());
    let refuses = |limit: &ShieldLimit, exchange: &mut Exchange| {
        if limit.is_challenge && has_pass(&shield.challenge, requester) {
            return false;
        }
        exchange.record_shield(&limit.name, limit.decision());
        !limit.is_dry_run
    };
    let refusal = |reached: LimitReached<'_>| refusal(&shield.challenge, requester, &reached);
    loop {
        // Before later stages the request may have waited, such as for its body.
        let now = match stage {
            LimitStage::Admitted => exchange.began,
            LimitStage::Authenticated | LimitStage::Keyed => Instant::now(),
        };
        let now = worker.limits.nanos(now);
        // Moved out, because `refuses` borrows the exchange to record decisions.
        let mut taken = std::mem::take(&mut exchange.limits);
        let result = taken.take(tables, stage, &input, now, |limit| refuses(limit, &mut *exchange));
        exchange.limits = taken;
        let Some(question) = result.map_err(refusal)? else { return Ok(()) };

        let peers = worker.limits.peers().expect("others were asked");
        let answer = Box::pin(worker.limits.borrow(&question.1, peers)).await;
        let mut taken = std::mem::take(&mut exchange.limits);
        let result =
            taken.answer(tables, &question, answer, |limit| refuses(limit, &mut *exchange));
        exchange.limits = taken;
        result.map_err(refusal)?;
    }
}

/// Says what is left of the limits, and refuses a request if one is used up. It takes nothing.
fn explain_limits<E: Effects>(
    request: &IncomingRequest<E>,
    admitted: &Admitted,
    key: Option<SliceKey>,
    stage: LimitStage,
) -> Result<(), ProxyError> {
    let IncomingRequest { setup, head, client, exchange, worker, is_relayed, .. } = request;
    let shield = setup.config.shield.as_deref().filter(|_| !is_relayed);
    let Some((draft, shield)) = exchange.explanation().zip(shield) else { return Ok(()) };
    let mut input = LimitInput::new(head, admitted.host.as_str(), client.address());
    input.caller = admitted.caller.as_deref();
    input.key = key;
    let requester = (head, client.address());
    for limit in draft.limits.matching(shield) {
        let may_go_on = limit.is_challenge && has_pass(&shield.challenge, requester);
        let is_known = draft.is_running && limit.stage == stage;
        let left = is_known.then(|| left(&worker.limits, limit, &input)).flatten();
        // Later stages have nothing to add but a refusal.
        if stage == LimitStage::Admitted {
            draft.limit(limit, may_go_on, left.map(|(left, _)| left));
        }
        if let Some((0, retry_seconds)) = left
            && !limit.is_dry_run
            && !may_go_on
        {
            let reached = LimitReached { limit, retry_seconds };
            return Err(refusal(&shield.challenge, requester, &reached));
        }
    }
    Ok(())
}

fn refusal(
    challenge: &Challenge,
    requester: (&Parts, IpAddr),
    LimitReached { limit, retry_seconds }: &LimitReached<'_>,
) -> ProxyError {
    if limit.is_challenge {
        return challenged(challenge, requester, &limit.name);
    }
    ProxyError::LimitReached(Box::new(LimitRefusal {
        limit: Arc::clone(&limit.name),
        amount: limit.to_string(),
        retry_seconds: *retry_seconds,
    }))
}

/// Returns the error that asks for a proof of work.
fn challenged(challenge: &Challenge, requester: (&Parts, IpAddr), rule: &Arc<str>) -> ProxyError {
    let reason = ChallengeReason::Rule(Arc::clone(rule));
    ProxyError::Challenged(Box::new(ask(challenge, requester, reason)))
}
