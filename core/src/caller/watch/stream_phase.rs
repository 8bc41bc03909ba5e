//! The phases of a stream, and when to leave it.

use crate::caller::watch::{OPEN_TIMEOUT, WatchProblem};
use crate::model::time::Time;

/// The phase of the current stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamPhase {
    /// There is no stream. The next `Ask` comes at this time.
    Waiting { until: Time },
    /// The stream is not accepted yet.
    Opening { since: Time },
    /// The stream is open.
    Open { since: Time, deadlines: StreamDeadlines },
}

/// When to leave an open stream, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StreamDeadlines {
    /// The source has yet to send a full assignment.
    pub(super) full: Option<Time>,
    /// The source does not know the job.
    pub(super) unknown: Option<Time>,
    /// The source lags behind a generation seen elsewhere.
    pub(super) behind: Option<Time>,
    /// The source is a peer.
    pub(super) fallback: Option<Time>,
}

impl StreamPhase {
    /// Returns when the phase ends, unless an event comes first.
    pub(super) fn deadline(&self) -> Option<Time> {
        match self {
            Self::Waiting { until } => Some(*until),
            Self::Opening { since } => Some(*since + OPEN_TIMEOUT),
            Self::Open { deadlines, .. } => deadlines.first().map(|(at, _)| at),
        }
    }
}

impl StreamDeadlines {
    /// Returns the first deadline, and why the watcher leaves the source then.
    pub(super) fn first(&self) -> Option<(Time, WatchProblem)> {
        let unknown = "the source does not know the job: `mandoline job apply` makes one";
        let deadlines = [
            self.full.map(|at| (at, "the source did not send the full assignment in time".into())),
            self.unknown.map(|at| (at, WatchProblem::UnknownJob(unknown.into()))),
            self.behind.map(|at| (at, "the source lags behind a generation seen elsewhere".into())),
            self.fallback.map(|at| (at, "leaving the peer to try the sources again".into())),
        ];
        deadlines.into_iter().flatten().min_by_key(|(at, _)| *at)
    }
}
