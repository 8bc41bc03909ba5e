//! The reasons why a slicelet did not start, or is not ready.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mandoline_core::model::name::NameError;
use mandoline_core::model::task::{AddressError, CapacityError, TaskInfoError};

use crate::error_text::debug_as_text;
use crate::session::{SessionProblem, State, next_step};

debug_as_text!(NotReady, NotReadyWithin, StartError);

/// The reason why a task is not ready: the leader refuses it, or it was shut down.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The leader refuses this task, because its name or address is taken or its description is
    /// invalid. The slicelet retries every second. If a dead process had the name, the leader soon
    /// finds it lost.
    #[error("the leader refuses this task: {0}")]
    Refused(#[source] SessionProblem),
    /// The slicelet was shut down.
    #[error("the slicelet was shut down")]
    Stopped,
}

/// The reason why a task was not ready in time.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReadyWithin {
    /// The task cannot get ready.
    #[error(transparent)]
    NotReady(#[from] NotReady),
    /// The timeout has expired.
    #[error("the task was not ready within {limit:?}: {}", describe_state(state))]
    TimedOut {
        /// The timeout.
        limit: Duration,
        /// The connection to the leader at the timeout.
        state: State,
    },
}

fn describe_state(state: &State) -> String {
    match state {
        State::Alone { why, .. } => format!("{why}{}", next_step(why)),
        State::Attached { .. } => "its slices are still moving to it".to_owned(),
        State::Stopped => "it was shut down".to_owned(),
    }
}

/// The reason why a slicelet did not start.
#[derive(thiserror::Error)]
pub enum StartError {
    /// The name of the job is invalid.
    #[error("job {0:?}")]
    Job(String, #[source] NameError),
    /// The name of the task is invalid.
    #[error("task {0:?}")]
    Task(String, #[source] NameError),
    /// The address of the task, of its port for watchers, or of an assigner is invalid.
    #[error("{what}")]
    Address {
        /// The name of that address.
        what: &'static str,
        /// The cause.
        #[source]
        error: AddressError,
    },
    /// The port for requests by TLS, which `MANDOLINE_LISTEN` names, cannot be opened.
    #[error("cannot take requests by TLS at {0}")]
    TlsPort(SocketAddr, #[source] io::Error),
    /// The task transfers state and is not on loopback, but has no port for other tasks.
    #[error(
        "other tasks need a port to fetch this task's state: set watch_address and peer_tls on the builder"
    )]
    NoPeerPort,
    /// The task transfers state at a port that other hosts can reach, but has no certificate.
    #[error(
        "state would travel between hosts in plain text: set peer_tls on the builder, or peer_plain in a network that nobody else can reach"
    )]
    NoPeerTls,
    /// There is no assigner.
    #[error("no assigner is given: name at least one with `assigners`, such as 127.0.0.1:7400")]
    NoAssigners,
    /// The capacity is out of range.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    /// A label or the revision is too long, a label is reserved, or there are too many labels.
    #[error(transparent)]
    Info(#[from] TaskInfoError),
    /// The port for watchers could not be opened.
    #[error("cannot listen on {0} for other tasks")]
    Watch(String, #[source] io::Error),
    /// The system could not start a thread.
    #[error("cannot start the session's thread")]
    Thread(#[source] io::Error),
}
