//! Hand-offs: a slice on its way from one task to another.
//!
//! `docs/internals/protocol.md`, section 3, describes the steps and why each is safe. No plan may
//! split, merge or move a slice in a hand-off. Only its owner can have it divided.

use std::fmt;
use std::str::FromStr;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::task::SessionId;
use crate::model::text::shortened;

/// The identity of a hand-off. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HandOffId {
    /// The generation in which it began.
    pub began: Generation,
    /// The first key of its slice. If the slice is divided, its first piece keeps this id.
    pub first: SliceKey,
}

impl fmt::Display for HandOffId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { began, first } = self;
        write!(f, "{began}/{first}")
    }
}

/// The error for an invalid hand-off id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} names no hand-off: give generation/first key, such as 1.42/00000000000000ff")]
pub struct HandOffIdError(String);

impl FromStr for HandOffId {
    type Err = HandOffIdError;

    fn from_str(text: &str) -> Result<Self, HandOffIdError> {
        let read = || {
            let (began, first) = text.split_once('/').filter(|(_, first)| first.len() == 16)?;
            Some(Self { began: began.parse().ok()?, first: first.parse().ok()? })
        };
        read().ok_or_else(|| HandOffIdError(shortened(text, 100)))
    }
}

named_enum! {
    /// The phase of a hand-off.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum HandOffPhase {
        /// The next task prepares, and the current one keeps serving.
        Preparing = "preparing",
        /// The owner finishes its work under its usual lease, and then consents: see `consent`.
        Finishing = "finishing",
        /// The owner accepts no new work and releases the slice. Only in exclusive jobs.
        Releasing = "releasing",
    }
}

/// A hand-off in progress, as part of an assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transit {
    /// The hand-off.
    pub id: HandOffId,
    /// The current task; `None` if a replica is added.
    pub from: Option<SessionId>,
    /// The next task.
    pub to: SessionId,
    /// The current phase.
    pub step: HandOffPhase,
}

/// A step of a hand-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandOffStep {
    /// The owner is asked for its consent, because the next task is ready or its time is over.
    AskConsent,
    /// The slice is cut in two. Both pieces go on in the phase `Finishing`.
    Divide {
        /// The first key of the second piece.
        at: SliceKey,
    },
    /// The owner is told to release the slice. It has consented, or this hand-off needs no consent.
    Release,
    /// The owner has released the slice, so the next task owns it.
    Acknowledged {
        /// The session that acknowledged the release.
        by: SessionId,
    },
    /// The owner did not answer before its right to the slice ended, so the next task owns it.
    Lapsed,
    /// The next task serves the slice from now on. In an affinity job no release is needed.
    Switch,
    /// The hand-off is aborted, and the slice stays where it is.
    Abort,
}

impl fmt::Display for HandOffStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::AskConsent => "ask consent",
            Self::Divide { .. } => "divide",
            Self::Release => "release",
            Self::Acknowledged { .. } => "acknowledged",
            Self::Lapsed => "lapsed",
            Self::Switch => "switch",
            Self::Abort => "abort",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hand_off_is_named_as_text_and_read_back() {
        let began = Generation { incarnation: 1, number: 42 };
        let id = HandOffId { began, first: SliceKey(255) };
        assert_eq!(id.to_string(), "1.42/00000000000000ff");
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "1.42", "1.42/ff", "1.42/+0000000000000ff", "1/00000000000000ff", "/"] {
            assert!(bad.parse::<HandOffId>().is_err(), "{bad}");
        }
    }
}
