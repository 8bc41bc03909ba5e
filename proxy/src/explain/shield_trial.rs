//! Applies a shield to the requests of a log, as if they came now.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, Request};
use mandoline::http::key::KeyFrom;
use percent_encoding::{AsciiSet, percent_encode};

use crate::config::condition_index::ClientFindings;
use crate::config::conditions::{ConditionInput, HeaderCondition, RequestConditions};
use crate::config::shield::{
    LimitAmount, LimitBy, LimitStage, RuleAction, ShieldConfig, ShieldDecision, ShieldLimit,
    ShieldMatch,
};
use crate::limits::tables::LimitTables;
use crate::stages::shield::deciding_rule;
use crate::stages::taken_limits::{LimitInput, LimitReached, TakenLimits};

/// A shield that sees the requests of a log, in order of time.
pub struct ShieldTrial {
    shield: Arc<ShieldConfig>,
    tables: LimitTables,
}

/// A request of a log.
#[derive(Clone, Copy, Debug)]
pub struct TrialRequest<'a> {
    /// The method; empty for `GET`.
    pub method: &'a str,
    /// The path with its query.
    pub target: &'a str,
    /// The requested host, if the log has it.
    pub host: Option<&'a str>,
    /// The header `User-Agent`, if the log has it.
    pub agent: Option<&'a str>,
    /// The client.
    pub client: IpAddr,
    /// The time.
    pub at: Duration,
}

/// What the shield decides about a request, with the name of the rule or limit.
pub type TrialDecision = (Arc<str>, ShieldDecision);

impl ShieldTrial {
    /// Prepares a shield. Nothing of its limits is used.
    pub fn new(shield: Arc<ShieldConfig>) -> Self {
        Self { shield, tables: LimitTables::default() }
    }

    /// Returns the rules and limits that a log cannot test. It does not tell who sends a request,
    /// its key, its headers, and when it ends.
    pub fn untested(&self) -> impl Iterator<Item = &str> {
        let rules = self.shield.rules.iter();
        let rules = rules.filter(|rule| !is_known(&rule.conditions, true)).map(|rule| &*rule.name);
        let limits = self.shield.limits.iter();
        let limits = limits.filter(|limit| !is_tested(limit, true)).map(|limit| &*limit.name);
        rules.chain(limits)
    }

    /// Returns the decisions about a request. The last one tells whether it passes. Returns `None`
    /// if no proxy takes it.
    pub fn decide(&self, request: &TrialRequest<'_>) -> Option<Vec<TrialDecision>> {
        let head = head(request)?;
        let client = request.client;
        let condition_input = ConditionInput::new(&head, request.host, client);
        let input = LimitInput::new(&head, request.host, client);
        let now = u64::try_from(request.at.as_nanos()).unwrap_or(u64::MAX);
        let knows_agent = request.agent.is_some();
        let mut decisions = Vec::new();
        let mut taken = TakenLimits::default();
        let decides = |matching: ShieldMatch<'_>| match matching {
            ShieldMatch::Limit(index, limit) => {
                if is_tested(limit, knows_agent) {
                    taken.add(index, limit.stage);
                }
                false
            }
            ShieldMatch::Rule(rule) if is_known(&rule.conditions, knows_agent) => {
                decisions.push((Arc::clone(&rule.name), rule.decision()));
                // The log does not tell who would have had a pass.
                !rule.is_dry_run && rule.action != RuleAction::Challenge
            }
            ShieldMatch::Rule(_) => false,
        };
        if deciding_rule(&self.shield, &condition_input, &ClientFindings::default(), decides)
            .is_some()
        {
            return Some(decisions);
        }
        let limits = (&self.tables, &*self.shield);
        // The decisions say it all.
        let _: Result<_, LimitReached<'_>> =
            taken.take(limits, LimitStage::Admitted, &input, now, |limit| {
                decisions.push((Arc::clone(&limit.name), limit.decision()));
                !limit.is_dry_run && !limit.is_challenge
            });
        Some(decisions)
    }
}

/// Returns the head of a request, as the proxy reads it.
fn head(request: &TrialRequest<'_>) -> Option<Parts> {
    let method = match request.method {
        "" | "-" => Method::GET,
        method => Method::from_bytes(method.as_bytes()).ok()?,
    };
    // Some clients send characters that belong encoded, and the proxy encodes them.
    let target = percent_encode(request.target.as_bytes(), UNSAFE_IN_TARGET).to_string();
    let mut head = Request::builder().method(method).uri(target);
    for (name, value) in [(header::HOST, request.host), (header::USER_AGENT, request.agent)] {
        if let Some(value) = value {
            head = head.header(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
        }
    }
    Some(head.body(()).ok()?.into_parts().0)
}

/// Returns true if a log tells whether a request meets these conditions.
fn is_known(conditions: &RequestConditions, knows_agent: bool) -> bool {
    conditions.body_over.is_none()
        && conditions.headers.iter().all(|(header, _)| match header {
            HeaderCondition::Named(name) => *name == header::USER_AGENT && knows_agent,
            // What is known of the headers may be enough.
            HeaderCondition::Any => true,
        })
}

fn is_tested(limit: &ShieldLimit, knows_agent: bool) -> bool {
    let is_in_headers = |part: &KeyFrom| {
        let part = part.to_string();
        ["header:", "metadata:", "cookie:", "jwt("].iter().any(|source| part.contains(source))
    };
    limit.stage == LimitStage::Admitted
        && matches!(limit.amount, LimitAmount::Rate { .. })
        && is_known(&limit.conditions, knows_agent)
        && !limit.by.iter().any(|by| matches!(by, LimitBy::Part(part) if is_in_headers(part)))
}

/// The characters that a client has to encode in a request target.
const UNSAFE_IN_TARGET: &AsciiSet = &AsciiSet::EMPTY
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
