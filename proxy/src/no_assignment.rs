//! The reasons why requests of a job cannot be routed yet.

use mandoline::clerk::{Clerk, State};
use mandoline_core::model::name::JobName;

/// The reasons why a job has no assignment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAssignment {
    /// An assigner has answered that the job does not exist.
    #[error("there is no job {0}")]
    NoJob(JobName),
    /// No assigner has answered since the start, and there was no cached assignment.
    #[error("no assigner has answered this proxy yet")]
    NoAnswer(String),
}

impl NoAssignment {
    /// Returns the reason if the job of a clerk has no assignment yet.
    pub fn of(clerk: &Clerk) -> Option<Self> {
        if clerk.assignment().is_some() {
            return None;
        }
        let why = match clerk.state() {
            State::Empty { why, .. } | State::Stale { why, .. } => why,
            State::Live { .. } => String::new(),
        };
        // This is the source's answer for an unknown job.
        let is_unknown_job = why.contains("does not know");
        Some(if is_unknown_job { Self::NoJob(clerk.job().clone()) } else { Self::NoAnswer(why) })
    }
}
