//! The reasons why a task has no connection to the leader.

use crate::model::task::{Address, SessionId};
use crate::session::messages::{Refusal, RefusalCode};

/// The beginning of the problem of an assigner that answers, but refuses the token, the certificate
/// or a right of the task.
pub const REFUSES_TASK: &str = "it refuses this task: ";

/// The reason why a task is disconnected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionProblem {
    /// No assigner has answered yet.
    #[error("no assigner has answered yet")]
    Starting,
    /// An assigner was unreachable, or the connection broke.
    #[error("cannot reach assigner {address}: {problem}")]
    Unreachable {
        /// The assigner's address.
        address: Address,
        /// The cause.
        problem: String,
    },
    /// The asked assigner does not lead, and knows no leader.
    #[error("assigner {0} knows no leader")]
    NoLeader(Address),
    /// The leader stopped answering heartbeats.
    #[error("assigner {0} has not answered two heartbeats")]
    Silent(Address),
    /// The application's runtime runs no tasks, so the session sends no heartbeats.
    #[error("the application's runtime hangs: it ran no task for a heartbeat")]
    Hung,
    /// The lease has expired; the task is registering a new session.
    #[error("the lease of session {0} has expired: registering a new session")]
    Lapsed(SessionId),
    /// The leader ended the session; the task is registering a new one.
    #[error("session {0} has ended: registering a new one")]
    Ended(SessionId),
    /// The job does not exist yet.
    #[error("{0}")]
    NoSuchJob(String),
    /// Another process uses this task's name.
    #[error("{0}")]
    NameTaken(String),
    /// Another task uses this task's address.
    #[error("{0}")]
    AddressTaken(String),
    /// The leader refused the task's description.
    #[error("{0}")]
    Refused(String),
}

impl SessionProblem {
    /// Returns the problem with an assigner that does not admit this process.
    pub(super) fn denied(address: Address, why: &str) -> Self {
        Self::Unreachable { address, problem: format!("{REFUSES_TASK}{why}") }
    }
}

impl From<Refusal> for SessionProblem {
    fn from(Refusal { code, message }: Refusal) -> Self {
        match code {
            RefusalCode::NoSuchJob => Self::NoSuchJob(message),
            RefusalCode::NameTaken => Self::NameTaken(message),
            RefusalCode::AddressTaken => Self::AddressTaken(message),
            RefusalCode::NoSuchSession | RefusalCode::Limit | RefusalCode::Invalid => {
                Self::Refused(message)
            }
        }
    }
}
