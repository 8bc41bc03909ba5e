//! Single owner: at no moment do two tasks both believe that they own a key, each by its own clock.
//!
//! A belief begins only when a task receives a message, and ends by itself. So if two beliefs
//! overlap, both exist when the later one begins. The check runs at these moments.

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "single_owner";

/// Checks a task each time it may own more than before.
pub(crate) fn observe(observation: &Observation<'_>) -> CheckResult {
    let Observation::Claims { process, slices, others } = observation else { return Ok(()) };
    for (other, theirs) in *others {
        for slice in *slices {
            if let Some(both) = theirs.iter().find_map(|their| their.overlap(*slice)) {
                let message = format!("processes {process} and {other} both believe that they own");
                return Err((message, Some(both)));
            }
        }
    }
    Ok(())
}
