//! Watchers converge: some time after the last fault, all watchers hold the newest assignment.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::Assignment;
use mandoline_core::time::Time;

use crate::check::{CheckResult, Inspection, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "convergence";
/// The longest time to converge after the last fault: a pause of five seconds, thirty seconds on a
/// peer that may be cut off, and half-open streams.
pub(crate) const BOUND: Duration = Duration::from_secs(60);
/// How many generations a watcher may be behind: those that are on their way.
const ON_ITS_WAY: u64 = 8;

/// The check that watchers converge.
#[derive(Debug, Default)]
pub(crate) struct Convergence {
    calm: Option<Time>,
}

impl Convergence {
    /// Checks all watchers, once the time to converge is over.
    pub(crate) fn observe(&mut self, at: Time, seen: &Observation<'_>) -> CheckResult {
        match seen {
            Observation::Calm(_) => self.calm = Some(at),
            Observation::Inspected(look)
                if self.calm.is_some_and(|calm| at.since(calm) >= BOUND) =>
            {
                return agree(look);
            }
            _ => {}
        }
        Ok(())
    }
}

fn agree(look: &Inspection) -> CheckResult {
    let newest = look.holds.iter().filter_map(|(_, held)| held.as_ref());
    let Some(newest) = newest.max_by_key(|held| held.generation) else { return Ok(()) };
    for (who, held) in &look.holds {
        let behind = |held: &Arc<Assignment>| {
            held.generation.incarnation < newest.generation.incarnation
                || held.generation.number + ON_ITS_WAY < newest.generation.number
        };
        if held.as_ref().is_none_or(behind) {
            let held =
                held.as_ref().map_or_else(|| "nothing".to_owned(), |h| h.generation.to_string());
            let message = format!("process {who} still holds {held}, not {}", newest.generation);
            return Err((message, None));
        }
    }
    Ok(())
}
