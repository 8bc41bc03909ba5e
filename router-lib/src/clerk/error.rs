//! The reasons why a clerk did not start, or has no answer.

use std::fmt;
use std::io;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, NameError};
use mandoline_core::model::task::AddressError;
use mandoline_distributor::follow::NobodyToAsk;

use crate::clerk::state::State;
use crate::error_text::debug_as_text;
use crate::snapshot::NoTask;

debug_as_text!(
    StartError,
    NotReady,
    WaitTimeout,
    WaitMovedError,
    StaleAssignment,
    RouteWithinError,
);

/// The reason why a clerk did not start.
#[derive(thiserror::Error)]
pub enum StartError {
    /// The name of the job is invalid.
    #[error("job {0:?}")]
    Job(String, #[source] NameError),
    /// The address of a source or a peer is invalid.
    #[error("the address of a source or peer")]
    Address(#[from] AddressError),
    /// There was neither a source nor a peer.
    #[error(transparent)]
    NobodyToAsk(#[from] NobodyToAsk),
    /// The system could not start a thread.
    #[error("the clerk's thread did not start")]
    Thread(#[from] io::Error),
}

/// No assignment of the job came in time.
#[derive(Clone, PartialEq, Eq)]
pub struct NotReady {
    /// The job.
    pub job: JobName,
    /// The timeout.
    pub limit: Duration,
    /// The clerk's state at the timeout.
    pub state: State,
}

impl std::error::Error for NotReady {}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no assignment of job {} came within {:?}", self.job, self.limit)?;
        match &self.state {
            State::Empty { why, .. } | State::Stale { why, .. } => write!(f, ": {why}"),
            State::Live { .. } => Ok(()),
        }
    }
}

/// The requested generation did not come in time.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("generation {wanted} did not come within {waited:?}: {state}")]
pub struct WaitTimeout {
    /// The requested generation.
    pub wanted: Generation,
    /// The timeout.
    pub waited: Duration,
    /// The clerk's state at the timeout.
    pub state: State,
}

/// The reason why [`Clerk::wait_moved`](crate::Clerk::wait_moved) found no task.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum WaitMovedError {
    /// The hand-off of the slice was not over in time: no assignment newer than `told` shows it
    /// settled.
    #[error(
        "the slice of key {key} was still moving after {waited:?}, by generation {told}: {state}"
    )]
    TimedOut {
        /// The key.
        key: SliceKey,
        /// The generation in the task's response.
        told: Generation,
        /// The timeout.
        waited: Duration,
        /// The clerk's state at the timeout.
        state: State,
    },
    /// The hand-off is over, and the slice has no task.
    #[error(transparent)]
    NoTask(#[from] NoTask),
}

/// The clerk's assignment may be older than the caller allows.
#[derive(Clone, PartialEq, Eq)]
pub struct StaleAssignment {
    /// The greatest age that the caller allows.
    pub most: Duration,
    /// The time since a source last sent updates; `None` if none has since the clerk started.
    pub heard: Option<Duration>,
    /// The time since the clerk started.
    pub lasting: Duration,
    /// The generation of the clerk's assignment.
    pub generation: Generation,
    /// The clerk's state.
    pub state: State,
}

impl std::error::Error for StaleAssignment {}

impl fmt::Display for StaleAssignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { most, heard, lasting, generation, state } = self;
        write!(f, "the assignment may be older than {most:?}: no source has sent updates ")?;
        match heard {
            Some(ago) => write!(f, "for {:.1}s", ago.as_secs_f64())?,
            None => write!(f, "since the clerk started, {:.1}s ago", lasting.as_secs_f64())?,
        }
        match state {
            State::Live { .. } => write!(f, "; the last generation is {generation}"),
            State::Empty { why, .. } | State::Stale { why, .. } => {
                write!(f, "; the last generation is {generation} ({why})")
            }
        }
    }
}

/// The reason why [`Clerk::route_within`](crate::Clerk::route_within) found no task.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteWithinError {
    /// The clerk's assignment may be too old.
    #[error(transparent)]
    TooOld(#[from] StaleAssignment),
    /// No task serves the key.
    #[error(transparent)]
    NoTask(#[from] NoTask),
}
