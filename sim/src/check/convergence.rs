//! Watchers converge: some time after the last fault, all watchers hold the newest assignment.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::time::Time;

use crate::check::{CheckResult, Inspection, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "convergence";
/// The longest time to converge after the last fault: a pause of five seconds, thirty seconds on a
/// peer that may be cut off, and half-open streams.
pub(crate) const BOUND: Duration = Duration::from_secs(60);
/// How many generations a watcher may be behind: those that are on their way.
const LAG_MAX: u64 = 8;

/// The check that watchers converge.
#[derive(Debug, Default)]
pub(crate) struct Convergence {
    calm_since: Option<Time>,
}

impl Convergence {
    /// Checks all watchers, once the time to converge is over.
    pub(crate) fn observe(&mut self, at: Time, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Calm(_) => self.calm_since = Some(at),
            Observation::Inspected(inspection)
                if self.calm_since.is_some_and(|calm_since| at.since(calm_since) >= BOUND) =>
            {
                return check_converged(inspection);
            }
            _ => {}
        }
        Ok(())
    }
}

fn check_converged(inspection: &Inspection) -> CheckResult {
    let newest = inspection.holds.iter().filter_map(|(_, held)| held.as_ref());
    let Some(newest) = newest.max_by_key(|held| held.generation) else { return Ok(()) };
    for (process, held) in &inspection.holds {
        let behind = |held: &Arc<Assignment>| {
            held.generation.incarnation < newest.generation.incarnation
                || held.generation.number + LAG_MAX < newest.generation.number
        };
        if held.as_ref().is_none_or(behind) {
            let held =
                held.as_ref().map_or_else(|| "nothing".to_owned(), |h| h.generation.to_string());
            let message =
                format!("process {process} still holds {held}, not {}", newest.generation);
            return Err((message, None));
        }
    }
    Ok(())
}
