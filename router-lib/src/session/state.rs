//! The state of a task's connection to the leader, as the application sees it.

use mandoline_core::session::SessionProblem;
use mandoline_core::task::{Address, SessionId};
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
