//! The state of a task's connection to the leader, as the application sees it.

use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::session::{REFUSES_TASK, SessionProblem};
use tokio::time::Instant;

/// The state of a task's connection to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Connected: the leader decides about the task's slices.
    Attached {
        /// The id of the session, from the leader.
        session: SessionId,
        /// The address of the leader.
        leader: Address,
    },
    /// Disconnected: the task serves its last assignment, and retries.
    Alone {
        /// The start of the outage.
        since: Instant,
        /// The last problem.
        why: SessionProblem,
    },
    /// Shut down: the task owns nothing.
    Stopped,
}

impl State {
    pub(crate) fn starting() -> Self {
        Self::Alone { since: Instant::now(), why: SessionProblem::Starting }
    }
}

/// Returns the next step for the operator, if the reason alone does not tell it.
pub(crate) fn next_step(problem: &SessionProblem) -> &'static str {
    match problem {
        // The reason says what to do.
        SessionProblem::Unreachable { problem, .. } if problem.starts_with(REFUSES_TASK) => "",
        SessionProblem::Starting | SessionProblem::Unreachable { .. } => {
            "; if no assigner runs there, start one with `mandoline dev` for a trial or `mandoline assigner --init` for good"
        }
        SessionProblem::NoLeader(_) | SessionProblem::Silent(_) => {
            "; `mandoline cluster status` shows which nodes are missing"
        }
        _ => "",
    }
}

/// Returns true if the leader refused the task itself.
pub(crate) const fn is_refusal(problem: &SessionProblem) -> bool {
    matches!(
        problem,
        SessionProblem::NameTaken(_) | SessionProblem::AddressTaken(_) | SessionProblem::Refused(_)
    )
}
