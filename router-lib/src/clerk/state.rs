//! How up to date a clerk is.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mandoline_core::caller::watch::WatchState;
use mandoline_core::model::time::Time;

/// How up to date a clerk is, and since when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// No assignment is known yet, so every lookup fails.
    Empty {
        /// The time since this state began.
        lasting: Duration,
        /// The last problem.
        why: String,
    },
    /// A source sends updates.
    Live {
        /// The time since this state began.
        lasting: Duration,
    },
    /// No source sends updates. Lookups use the last assignment.
    Stale {
        /// The time since this state began.
        lasting: Duration,
        /// The last problem.
        why: String,
    },
}

impl State {
    pub(super) fn of(state: &WatchState, now: Time) -> Self {
        match state {
            WatchState::Empty { since, why } => {
                Self::Empty { lasting: now.since(*since), why: why.to_string() }
            }
            WatchState::Live { since, .. } => Self::Live { lasting: now.since(*since) },
            WatchState::Stale { since, why } => {
                Self::Stale { lasting: now.since(*since), why: why.to_string() }
            }
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty { why, .. } => write!(f, "no assignment is known yet ({why})"),
            Self::Live { .. } => f.write_str("the source sends updates"),
            Self::Stale { why, .. } => write!(f, "no source sends updates ({why})"),
        }
    }
}

pub(super) fn initial_state(known: bool) -> WatchState {
    let since = Time::ZERO;
    let why = "no source was asked yet".into();
    if known { WatchState::Stale { since, why } } else { WatchState::Empty { since, why } }
}

/// The last contact with a source, as callers read it without waiting.
#[derive(Debug)]
pub(super) struct LastContact(AtomicU64);

/// The values: [`NEVER_IN_CONTACT`], [`IN_CONTACT`], or the time of the last contact in
/// nanoseconds.
const NEVER_IN_CONTACT: u64 = 0;
const IN_CONTACT: u64 = u64::MAX;

impl LastContact {
    pub(super) fn new(state: &WatchState) -> Self {
        let is_live = matches!(state, WatchState::Live { .. });
        Self(AtomicU64::new(if is_live { IN_CONTACT } else { NEVER_IN_CONTACT }))
    }

    /// Records a new state of the clerk.
    pub(super) fn update(&self, state: &WatchState, now: Time) {
        if matches!(state, WatchState::Live { .. }) {
            self.0.store(IN_CONTACT, Ordering::Relaxed);
        } else if self.0.load(Ordering::Relaxed) == IN_CONTACT {
            self.0.store(now.as_nanos().max(1), Ordering::Relaxed);
        }
    }

    /// Returns the time since the last contact, if there was one. Zero while a source sends
    /// updates.
    pub(super) fn age(&self, now: Time) -> Option<Duration> {
        match self.0.load(Ordering::Relaxed) {
            NEVER_IN_CONTACT => None,
            IN_CONTACT => Some(Duration::ZERO),
            nanos => Some(now.since(Time::from_nanos(nanos))),
        }
    }
}
