//! What holds for all keys of a task at once: its lease, its stop, and its server's health.

use std::time::Duration;

use crate::model::work_report::LossCause;

/// The share of the lease that is left when a task closes, and when it cuts. With the default lease
/// it closes after 3.5 s without a renewal, which is longer than an election.
const CLOSE_AT: f64 = 0.3;
const CUT_AT: f64 = 0.15;

/// What a task does with all keys at once, whether or not they move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// It serves them.
    #[default]
    None,
    /// It admits no request, ends sockets and polls, and evicts each key when its responses end.
    Close,
    /// It also aborts the responses.
    Cut,
}

/// The causes of pressure. Each has one writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Whether the application is being stopped.
    pub is_stopping: bool,
    /// The pressure of the last release, after the drain.
    pub last_release: Pressure,
    /// The pressure of a lease that is running out.
    pub lease: Pressure,
    /// Whether the application responds.
    pub server: ServerState,
    /// Whether the application's process has ended. One that was only given up may still work.
    pub has_server_ended: bool,
}

/// Whether an application in another process responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerState {
    /// It does.
    #[default]
    Responsive,
    /// A check got no response.
    Late,
    /// It has been late for too long, or has ended. Its keys move without their state.
    GivenUp,
}

/// A task's right to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRight {
    /// It may serve the key.
    Owned,
    /// It takes no new request, but may still save the key's state.
    Releasing,
    /// It has no lease, or another task has the key.
    Gone,
}

impl Conditions {
    /// Returns the highest pressure of all causes.
    pub fn pressure(&self) -> Pressure {
        if self.is_given_up() { Pressure::Cut } else { self.last_release.max(self.lease) }
    }

    /// Returns the cause of a loss that happens under these conditions.
    pub fn cause_of_loss(&self) -> LossCause {
        if self.has_server_ended {
            LossCause::ServerEnded
        } else if self.is_given_up() {
            LossCause::ServerSilent
        } else if self.is_stopping || self.last_release != Pressure::None {
            LossCause::Stop
        } else {
            LossCause::OwnershipEnded
        }
    }

    /// Returns true if the task does not wait for the application any more.
    pub fn is_given_up(&self) -> bool {
        self.server == ServerState::GivenUp || self.has_server_ended
    }
}

impl Pressure {
    /// Returns the pressure of a lease. Nothing may be saved or answered after the lease's end, so
    /// a task that has lost the leader must act before that.
    pub fn of_lease(left: Duration, length: Duration) -> Self {
        match left.div_duration_f64(length) {
            ..CUT_AT => Self::Cut,
            ..CLOSE_AT => Self::Close,
            _ => Self::None,
        }
    }

    /// Returns how long a lease stays free of pressure without a renewal.
    pub fn begins_in(left: Duration, length: Duration) -> Duration {
        left.saturating_sub(length.mul_f64(CLOSE_AT))
    }
}
