//! The reasons why a pass failed, and why one of its connections ended.

use mandoline_core::model::task::Address;
use mandoline_proto::error::WireError;
use mandoline_proto::transfer::{Party, PullRefusal, RefusalCode};

/// The reason why a pass failed. The slice starts empty, unless its move is cancelled.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The old task has no port for other tasks.
    #[error("the slice's old task has no port for other tasks: set its watch address")]
    NoAddress,
    /// The last pass needs a bulk pass, and there is none.
    #[error("the last pass needs a complete bulk pass first")]
    NoBulk,
    /// The other side refused, or broke off.
    #[error("refused: {0}")]
    Refused(#[source] PullRefusal),
    /// Another process answered than the expected one.
    #[error("{found} answered at {address} instead of {meant}")]
    Impostor {
        /// The address.
        address: Address,
        /// The expected process.
        meant: Party,
        /// The process that answered.
        found: Party,
    },
    /// The data is invalid, or was changed on the way.
    #[error("the stream is corrupt")]
    Corrupt(#[source] WireError),
    /// The other side is unreachable, or breaks off without any data.
    #[error("lost the slice's old task after {tries} attempts: {problem}")]
    Lost {
        /// The number of fruitless connections in a row.
        tries: u32,
        /// The last problem.
        problem: String,
    },
    /// The timeout has expired.
    #[error("the pass timed out; the last problem was: {0}")]
    TimedOut(String),
    /// The application's import failed.
    #[error("the import failed")]
    Import(#[source] std::io::Error),
    /// The application's `import` or `keep` panicked.
    #[error("the application panicked")]
    Panicked,
}

/// The reason why a connection ended early.
pub(super) enum StreamError {
    /// Another connection can resume.
    Resumable(String),
    /// The pass is not due yet.
    Early(String),
    /// The next bytes are gone, so the pass must start again.
    Restart(String),
    /// Another connection would not help.
    Fatal(PullError),
}

impl From<PullError> for StreamError {
    fn from(error: PullError) -> Self {
        Self::Fatal(error)
    }
}

pub(super) fn refused(refusal: PullRefusal) -> StreamError {
    match refusal.code {
        RefusalCode::NotDue => StreamError::Early(refusal.message),
        RefusalCode::CannotResume => StreamError::Restart(refusal.message),
        _ => StreamError::Fatal(PullError::Refused(refusal)),
    }
}

pub(super) fn corrupt_error(field: &str, problem: impl std::fmt::Display) -> PullError {
    PullError::Corrupt(WireError::new(field, problem))
}
