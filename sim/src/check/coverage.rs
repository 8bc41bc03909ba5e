//! Coverage: in every assignment, each key lies in exactly one slice. Each slice names only tasks
//! of the assignment, none twice.

use mandoline_core::model::key_hash::SliceKey;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "coverage";

/// Checks each assignment that a process holds.
pub(crate) fn observe(observation: &Observation<'_>) -> CheckResult {
    let Observation::Holds { process, assignment } = observation else { return Ok(()) };
    let broken =
        |what: &str, slice| Err((format!("the assignment of process {process} {what}"), slice));
    let mut next = Some(SliceKey::MIN);
    for (slice, _) in assignment.slices.iter() {
        if next != Some(slice.first()) {
            return broken("has a gap or an overlap", Some(slice));
        }
        next = slice.last().next();
    }
    if next.is_some() {
        return broken("does not cover the last keys", None);
    }
    match assignment.broken_slice() {
        Some(slice) => broken("has an invalid slice", Some(slice)),
        None => Ok(()),
    }
}
