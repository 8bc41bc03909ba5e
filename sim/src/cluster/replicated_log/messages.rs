//! The entries of the simulated log, and the messages between its nodes.

use std::sync::Arc;

use mandoline_core::log::command::Command;

/// An entry of the log.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedLogEntry {
    /// The term in which it was proposed.
    pub(crate) term: u64,
    /// The command; nothing in the entry with which a leader begins its term.
    pub(crate) command: Option<Arc<Command>>,
}

/// The end of a log, or of a prefix of it. The greater end belongs to the newer log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogEnd {
    /// The term of the last entry; 0 if there is none.
    pub(super) term: u64,
    /// The number of entries.
    pub(super) count: usize,
}

impl LogEnd {
    pub(super) fn of(entries: &[SimulatedLogEntry]) -> Self {
        Self { term: entries.last().map_or(0, |entry| entry.term), count: entries.len() }
    }
}

/// A message between assigner nodes.
#[derive(Clone, Debug)]
pub(crate) enum LogMessage {
    /// A node in this term asks whether it would get a vote in the next one.
    RequestPreVote { term: u64, last: LogEnd },
    /// Grants a pre-vote.
    PreVote { term: u64 },
    /// A candidate asks for a vote. `last` is the end of its log.
    RequestVote { term: u64, last: LogEnd },
    /// Answers a candidate.
    Vote { term: u64, granted: bool },
    /// The leader sends its new entries.
    Append {
        term: u64,
        /// The end of the leader's log before these entries.
        after: LogEnd,
        entries: Vec<SimulatedLogEntry>,
        /// The number of committed entries.
        committed: usize,
        /// The number of this round of messages.
        round: u64,
    },
    /// Answers the leader in a round. `matched` is the number of entries that match the leader's
    /// and are on disk. If the sent ones did not fit, the error is an upper bound of that number.
    Appended { term: u64, matched: Result<usize, usize>, round: u64 },
}
