//! The entries of the simulated log, and the messages between its nodes.

use std::sync::Arc;

use mandoline_core::command::Command;

/// An entry of the log.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedLogEntry {
    /// The term in which it was proposed.
    pub(crate) term: u64,
    /// The command; nothing in the entry with which a leader begins its term.
    pub(crate) command: Option<Arc<Command>>,
}

/// A message between assigner nodes.
#[derive(Clone, Debug)]
pub(crate) enum LogMessage {
    /// A node in this term asks whether it would get a vote in the next one.
    RequestPreVote { term: u64, last: (u64, usize) },
    /// It would.
    PreVote { term: u64 },
    /// A candidate asks for a vote. `last` is the end of its log: the term of the last entry, and
    /// the number of entries.
    RequestVote { term: u64, last: (u64, usize) },
    /// Answers a candidate.
    Vote { term: u64, given: bool },
    /// The leader sends its new entries.
    Append {
        term: u64,
        /// The position of the entries: how many come before them, and the term of the last of
        /// those.
        after: (usize, u64),
        entries: Vec<SimulatedLogEntry>,
        /// The number of committed entries.
        agreed: usize,
        /// The number of this round of messages.
        round: u64,
    },
    /// Answers the leader in a round. `held` is the number of entries that match the leader's and
    /// are on disk. If the sent ones did not fit: the most that may match.
    Appended { term: u64, held: Result<usize, usize>, round: u64 },
}
