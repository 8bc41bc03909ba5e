//! A leader emerges if a node has links to a majority, both ways. Raft also needs the log of that
//! node to be as new as theirs. Among three nodes one of any linked pair has such a log.

use std::time::Duration;

use mandoline_core::model::time::Time;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "leader";
/// The longest time without a leader. One without a majority may keep its followers for ten
/// seconds.
const BOUND: Duration = Duration::from_secs(20);

/// The check that a leader emerges.
#[derive(Debug, Default)]
pub(crate) struct LeaderEmerges {
    possible_since: Option<Time>,
}

impl LeaderEmerges {
    /// Checks the time without a leader.
    pub(crate) fn observe(&mut self, at: Time, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Service(view) if view.may_elect && view.leader.is_none() => {
                let since = *self.possible_since.get_or_insert(at);
                if at.since(since) > BOUND {
                    return Err((format!("a node could lead since {since}, but none does"), None));
                }
            }
            Observation::Service(_) | Observation::Disturbed => self.possible_since = None,
            _ => {}
        }
        Ok(())
    }
}
