//! The shield: rules that refuse requests or let them pass, and limits for what passes.

mod limit;

use std::num::NonZeroU32;
use std::sync::Arc;

use mandoline_config_values::units::HumanDuration;
use mandoline_core::named_enum;
use mandoline_shield::challenge::Challenge;
use serde::Deserialize;

use crate::config::condition_index::{ClientFindings, ConditionIndex, Positions};
use crate::config::conditions::{ConditionInput, RequestConditions};
pub(crate) use crate::config::shield::limit::LimitStage;
pub use crate::config::shield::limit::{LimitAmount, LimitBy, ShieldLimit};

/// The rules and limits of a proxy.
#[derive(Clone, Debug)]
pub struct ShieldConfig {
    /// The first rule that matches a request decides.
    pub(crate) rules: Box<[ShieldRule]>,
    /// A request counts against each limit that matches it. Those for all requests come first, and
    /// those that count by the same parts stand together.
    pub(crate) limits: Box<[ShieldLimit]>,
    /// The number of limits for all requests.
    for_all: usize,
    /// The conditions of the rules, and then those of the limits.
    index: ConditionIndex,
    /// The proof of work that rules and limits with the action `Challenge` ask for.
    pub(crate) challenge: Challenge,
    is_challenging: bool,
    /// Set if tasks get no more requests than they can serve.
    pub overload: Option<OverloadConfig>,
}

/// How tasks are protected from too many requests.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "overload"))]
pub struct OverloadConfig {
    /// How many requests each task gets at a time from this proxy. By default the proxy measures
    /// that.
    pub concurrent: Option<NonZeroU32>,
    /// How long a request may wait. The default is 2s, or twice the task's usual latency if that is
    /// longer.
    pub wait: Option<HumanDuration>,
    /// Whether the proxy only counts, and lets no request wait. Use it with `concurrent`.
    #[serde(rename = "dry_run")]
    pub is_dry_run: bool,
}

impl ShieldConfig {
    /// Prepares rules and limits.
    pub fn new(rules: Vec<ShieldRule>, mut limits: Vec<ShieldLimit>, challenge: Challenge) -> Self {
        let is_challenging = rules.iter().any(|rule| rule.action == RuleAction::Challenge)
            || limits.iter().any(|limit| limit.is_challenge);
        let mut distinct_by: Vec<Arc<[LimitBy]>> = Vec::new();
        for limit in &mut limits {
            match distinct_by.iter().find(|by| **by == limit.by) {
                Some(by) => limit.by = Arc::clone(by),
                None => distinct_by.push(Arc::clone(&limit.by)),
            }
        }
        let position =
            |limit: &ShieldLimit| distinct_by.iter().position(|by| Arc::ptr_eq(by, &limit.by));
        limits.sort_by_key(|limit| (!limit.conditions.is_empty(), position(limit)));
        let for_all = limits.iter().filter(|limit| limit.conditions.is_empty()).count();
        let conditions = rules.iter().map(|rule| &rule.conditions);
        let others = limits[for_all..].iter().map(|limit| &limit.conditions);
        let conditions = conditions.chain(others);
        let index = ConditionIndex::new(conditions);
        let rules = rules.into();
        let limits = limits.into();
        Self { rules, limits, for_all, index, challenge, is_challenging, overload: None }
    }

    /// Returns the challenge if a rule or a limit may ask for it.
    pub(crate) const fn active_challenge(&self) -> Option<&Challenge> {
        if self.is_challenging { Some(&self.challenge) } else { None }
    }

    /// Returns the rules in order.
    pub fn rules(&self) -> impl Iterator<Item = &ShieldRule> {
        self.rules.iter()
    }

    /// Returns the limits for all requests, with their indexes.
    pub(crate) fn for_all(&self) -> impl Iterator<Item = (usize, &ShieldLimit)> {
        self.limits[..self.for_all].iter().enumerate()
    }

    /// Returns the rules that a request matches, in order, and then its limits with their indexes,
    /// apart from those for all requests.
    pub(crate) fn matching<'a>(
        &'a self,
        input: &'a ConditionInput<'a>,
        findings: &ClientFindings,
    ) -> Matching<'a> {
        let candidates = self.index.candidates(input, findings);
        let candidates = candidates.positions(self.rules.len() + self.limits.len() - self.for_all);
        Matching { shield: self, input, candidates }
    }
}

/// The rules and limits that a request matches.
pub(crate) struct Matching<'a> {
    shield: &'a ShieldConfig,
    input: &'a ConditionInput<'a>,
    candidates: Positions,
}

impl<'a> Iterator for Matching<'a> {
    type Item = ShieldMatch<'a>;

    #[inline]
    fn next(&mut self) -> Option<ShieldMatch<'a>> {
        let ShieldConfig { rules, limits, for_all, .. } = self.shield;
        loop {
            let position = self.candidates.next()?;
            let (conditions, found) = match position.checked_sub(rules.len()) {
                None => (&rules[position].conditions, ShieldMatch::Rule(&rules[position])),
                Some(position) => {
                    let position = for_all + position;
                    (&limits[position].conditions, ShieldMatch::Limit(position, &limits[position]))
                }
            };
            if conditions.are_met(self.input) {
                return Some(found);
            }
        }
    }
}

/// A rule or a limit that a request matches.
#[derive(Clone, Copy)]
pub(crate) enum ShieldMatch<'a> {
    Rule(&'a ShieldRule),
    /// A limit, with its index in `ShieldConfig::limits`.
    Limit(usize, &'a ShieldLimit),
}

/// A rule.
#[derive(Clone, Debug)]
pub struct ShieldRule {
    /// The name in logs and metrics.
    pub name: Arc<str>,
    /// The requests that it is for.
    pub conditions: RequestConditions,
    /// The action for these requests.
    pub action: RuleAction,
    /// True if the decision is only reported, and not enforced.
    pub is_dry_run: bool,
}

/// What a rule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleAction {
    /// The request passes all further rules and limits.
    Allow,
    /// The request gets a 403.
    Refuse,
    /// The client needs a pass, which it gets for a proof of work. With one, further rules and
    /// limits decide.
    Challenge,
}

named_enum! {
    /// What the shield has decided about a request, with the name in logs and metrics.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ShieldDecision {
        /// A rule has let it pass.
        Allowed = "allowed",
        /// A rule has refused it.
        Refused = "refused",
        /// A limit has refused it.
        Limited = "limited",
        /// A rule or a limit has asked for a proof of work.
        Challenged = "challenged",
        /// The client has sent its proof of work.
        Solved = "solved",
        /// A rule in a dry run matches it, and would let it pass.
        WouldAllow = "would-allow",
        /// A rule in a dry run would refuse it.
        WouldRefuse = "would-refuse",
        /// A limit in a dry run would refuse it.
        WouldLimit = "would-limit",
        /// A rule or a limit in a dry run would ask for a proof of work.
        WouldChallenge = "would-challenge",
    }
}

impl ShieldRule {
    /// Returns what the rule decides about a request that it matches.
    pub const fn decision(&self) -> ShieldDecision {
        match (self.action, self.is_dry_run) {
            (RuleAction::Allow, false) => ShieldDecision::Allowed,
            (RuleAction::Allow, true) => ShieldDecision::WouldAllow,
            (RuleAction::Refuse, false) => ShieldDecision::Refused,
            (RuleAction::Refuse, true) => ShieldDecision::WouldRefuse,
            (RuleAction::Challenge, false) => ShieldDecision::Challenged,
            (RuleAction::Challenge, true) => ShieldDecision::WouldChallenge,
        }
    }
}

/// The longest name of a rule or limit.
pub const SHIELD_NAME_MAX_BYTES: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_by_the_parts_of_a_head() {
        for good in [
            "network",
            "network:24/56",
            "identity",
            "key",
            "header:x-user",
            "cookie:session",
            "path:1",
        ] {
            assert_eq!(good.parse::<LimitBy>().unwrap().to_string(), good);
        }
        assert_eq!("network:32/64".parse(), Ok(LimitBy::CLIENT));
        for bad in [
            "",
            "net",
            "network(0, 64)",
            "network(33, 64)",
            "network(24)",
            "json(/user)",
            "host/path:1",
        ] {
            assert!(bad.parse::<LimitBy>().is_err(), "{bad}");
        }
    }

    #[test]
    fn no_more_is_left_than_the_quota_that_clients_read() {
        for (rate, burst, expected) in [
            ("10/m", None, "\"a\";q=10;w=60"),
            ("10/m", Some(40), "\"a\";q=40;w=240"),
            ("10/m", Some(3), "\"a\";q=10;w=60"),
            ("3/s", Some(4), "\"a\";q=4;w=2"),
        ] {
            let amount = LimitAmount::rate("a", rate.parse().unwrap(), burst);
            let LimitAmount::Rate { policy, .. } = amount else { unreachable!() };
            assert_eq!(policy, expected, "{rate} {burst:?}");
        }
    }

    #[test]
    fn a_limit_waits_until_it_knows_whom_to_count() {
        let limit = |by: &[LimitBy]| {
            let amount = LimitAmount::rate("a", "10/m".parse().unwrap(), None);
            ShieldLimit::new("a".into(), RequestConditions::default(), by.into(), amount)
        };
        assert_eq!(limit(&[]).stage, LimitStage::Admitted);
        assert_eq!(limit(&[LimitBy::CLIENT, LimitBy::Identity]).stage, LimitStage::Authenticated);
        assert_eq!(limit(&[LimitBy::Key, LimitBy::Identity]).stage, LimitStage::Keyed);
        assert_eq!(
            limit(&[LimitBy::CLIENT, LimitBy::Key]).to_string(),
            "10/m for each network and key"
        );
        assert_eq!(limit(&[]).to_string(), "10/m");
    }
}
