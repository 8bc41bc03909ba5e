//! A planned move cuts nothing: if a hand-off needs the owner's consent, its release finds no
//! request under way.

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "consent";

/// Checks each release that needed consent.
pub(crate) fn observe(observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::ReleasesByConsent { process, slice, is_busy: true } => Err((
            format!("process {process} has to release {slice} during a request"),
            Some(*slice),
        )),
        _ => Ok(()),
    }
}
