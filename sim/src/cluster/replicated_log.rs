//! The replicated log of one assigner node. It keeps the contract on which `core` is built, and no
//! more.
//!
//! The log votes, appends and counts majorities by messages over the simulated network. It leaves
//! out snapshots over the wire, membership changes and pipelines: they change only how long things
//! take. `assigner/src/raft/tests/simulated_log_contract.rs` checks the same contract against the
//! real log, claim by claim:
//!
//! 1. At most one node leads in a term.
//! 2. All nodes apply the same commands in the same order, each once.
//! 3. A command that was answered as applied is never lost. Every later leader has it, at the same
//!    index.
//! 4. A proposal without an answer may have been committed or not. It is applied once or never.
//! 5. An entry without a majority may be lost when another node begins to lead.
//! 6. A leader that was deposed, or that cannot reach a majority, may believe for a while that it
//!    still leads.
//! 7. Leadership is confirmed by a round of messages to a majority that begins after the question.
//!    So a node that was deposed before it asked never gets a confirmation.
//! 8. A node with confirmed leadership has applied every command that any node answered as applied
//!    before the question. It has also applied every entry from before its term that could ever be
//!    committed.
//! 9. A node that starts again knows its term, its vote and its log as of the last finished fsync.
//!    It tells nobody of anything newer than that. It starts as a follower.
//!
//! Like the real log it has pre-votes. So a node that is cut off from the leader does not depose
//! it.

mod messages;
mod replication;
mod election;

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::log::command::Command;
use mandoline_core::model::time::Time;
use rand_xoshiro::SplitMix64;

pub(crate) use crate::cluster::replicated_log::messages::{LogEnd, LogMessage, SimulatedLogEntry};

/// The time between two rounds of messages from the leader. A little longer than in the real log,
/// to save the simulator time.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(200);
/// The shortest time without a leader until a node stands for election; the longest is twice that.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The term, the vote and the entries of a node.
#[derive(Clone, Debug, Default)]
struct LogState {
    term: u64,
    voted_for: Option<usize>,
    entries: Vec<SimulatedLogEntry>,
}

impl LogState {
    /// Returns the end of the log.
    fn last(&self) -> LogEnd {
        LogEnd::of(&self.entries)
    }
}

/// The role of a node. `votes` is a bit mask of nodes.
#[derive(Debug)]
enum LogRole<Q> {
    Follower,
    PreCandidate { votes: u32 },
    Candidate { votes: u32 },
    Leader(LeaderProgress<Q>),
}

#[derive(Debug)]
struct LeaderProgress<Q> {
    /// The index of the first entry of this term.
    first_index: usize,
    /// The progress of each node, the leader included.
    nodes: Vec<NodeProgress>,
    /// The number of the newest round of messages.
    round: u64,
    next_heartbeat: Time,
    /// How long the leader goes on without a majority.
    step_down_after: Duration,
    confirmations: Vec<PendingConfirmation<Q>>,
}

/// What the leader knows of one node.
#[derive(Clone, Copy, Debug)]
struct NodeProgress {
    /// The index of the next entry to send.
    next: usize,
    /// The number of entries on its disk that match the leader's.
    matched: usize,
    /// The newest round that it has acknowledged.
    acked_round: u64,
    acked_at: Time,
}

/// A question that waits until a majority acknowledges `round`, and `committed` entries are
/// applied.
#[derive(Debug)]
struct PendingConfirmation<Q> {
    question: Q,
    round: u64,
    committed: usize,
}

/// The log of one node. `Q` is a question that needs confirmed leadership before the answer.
#[derive(Debug)]
pub(crate) struct SimulatedLog<Q> {
    me: usize,
    nodes: usize,
    /// The state that survives a crash.
    disk: LogState,
    /// The newest state.
    memory: LogState,
    /// The first entry that is not on disk yet; nothing if the disk is up to date.
    dirty_from: Option<usize>,
    committed: usize,
    leader: Option<usize>,
    /// When this node last heard from a leader, or led with answers from a majority.
    last_leader_contact: Time,
    role: LogRole<Q>,
    election_deadline: Time,
    /// Messages to send.
    outbox: Vec<(usize, LogMessage)>,
    /// Messages that wait until the disk has the state that they report.
    awaiting_sync: Vec<(usize, LogMessage)>,
}

impl<Q> SimulatedLog<Q> {
    /// Makes a log that begins with these committed commands, the same on all nodes.
    pub(crate) fn new(me: usize, nodes: usize, founding_commands: &[Arc<Command>]) -> Self {
        let entry = |command: &Arc<Command>| SimulatedLogEntry {
            term: 0,
            command: Some(Arc::clone(command)),
        };
        let memory = LogState {
            entries: founding_commands.iter().map(entry).collect(),
            ..LogState::default()
        };
        Self {
            me,
            nodes,
            disk: memory.clone(),
            memory,
            dirty_from: None,
            committed: founding_commands.len(),
            leader: None,
            last_leader_contact: Time::ZERO,
            role: LogRole::Follower,
            // The first node stands for election at once.
            election_deadline: Time::ZERO + HEARTBEAT_EVERY * (me as u32),
            outbox: Vec::new(),
            awaiting_sync: Vec::new(),
        }
    }

    /// Restarts after a crash, from the disk. `committed` is the number of entries in the snapshot
    /// on that disk.
    pub(crate) fn restart(&mut self, now: Time, committed: usize, prng: &mut SplitMix64) {
        self.memory = self.disk.clone();
        self.dirty_from = None;
        self.committed = committed;
        self.leader = None;
        self.role = LogRole::Follower;
        self.outbox.clear();
        self.awaiting_sync.clear();
        self.reset_election_timeout(now, prng);
    }

    /// Returns the term in which this node believes that it leads.
    pub(crate) const fn leading_term(&self) -> Option<u64> {
        match self.role {
            LogRole::Leader(_) => Some(self.memory.term),
            _ => None,
        }
    }

    /// Returns the leader, as far as this node knows.
    pub(crate) const fn leader(&self) -> Option<usize> {
        self.leader
    }

    /// Returns when this node last heard from a leader, or led with answers from a majority.
    pub(crate) const fn last_leader_contact(&self) -> Time {
        self.last_leader_contact
    }

    /// Returns true if this node has heard from its leader within an election timeout.
    pub(crate) fn has_live_leader(&self, now: Time) -> bool {
        self.leader.is_some() && now.since(self.last_leader_contact) < ELECTION_TIMEOUT
    }

    /// Returns the end of the log.
    pub(crate) fn last(&self) -> LogEnd {
        self.memory.last()
    }

    /// Returns the number of committed entries, as far as this node knows.
    pub(crate) const fn committed(&self) -> usize {
        self.committed
    }

    /// Returns the entry at an index.
    pub(crate) fn entry(&self, index: usize) -> &SimulatedLogEntry {
        &self.memory.entries[index]
    }

    /// Takes the messages to send.
    pub(crate) fn take_outgoing(&mut self) -> Vec<(usize, LogMessage)> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns true if something must be written to disk.
    pub(crate) const fn is_dirty(&self) -> bool {
        self.dirty_from.is_some()
    }

    /// Records that the disk is up to date, and releases the messages that waited for it.
    pub(crate) fn mark_synced(&mut self) {
        let Some(from) = self.dirty_from.take() else { return };
        let disk = &mut self.disk;
        let memory = &self.memory;
        disk.term = memory.term;
        disk.voted_for = memory.voted_for;
        if from < memory.entries.len() || from < disk.entries.len() {
            disk.entries.truncate(from);
            disk.entries.extend_from_slice(&memory.entries[from..]);
        }
        self.outbox.append(&mut self.awaiting_sync);
        let all = self.disk.entries.len();
        if let LogRole::Leader(leading) = &mut self.role {
            leading.nodes[self.me].matched = all;
            self.advance_commit();
        }
    }

    /// Appends a command on the leader and returns its index.
    pub(crate) fn propose(&mut self, now: Time, command: Arc<Command>) -> Option<usize> {
        self.leading_term()?;
        let index = self.push(Some(command));
        self.broadcast(now);
        Some(index)
    }

    /// Starts to confirm that this node leads. The question is dropped when the node stops leading.
    pub(crate) fn confirm_leadership(&mut self, now: Time, question: Q) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        let round = leading.round + 1;
        let committed = self.committed.max(leading.first_index + 1);
        leading.confirmations.push(PendingConfirmation { question, round, committed });
        self.broadcast(now);
    }

    /// Takes the questions for which leadership is confirmed, given the number of applied entries.
    /// `alone` is the flaw `ConfirmsAlone`: without a majority.
    pub(crate) fn take_confirmed(&mut self, applied: usize, alone: bool) -> Vec<Q> {
        let LogRole::Leader(leading) = &mut self.role else { return Vec::new() };
        if leading.confirmations.is_empty() {
            return Vec::new();
        }
        let mut rounds: Vec<u64> = leading.nodes.iter().map(|node| node.acked_round).collect();
        rounds[self.me] = u64::MAX;
        let acked_round = reached_by_majority(rounds);
        let is_confirmed = |pending: &mut PendingConfirmation<Q>| {
            alone || (pending.round <= acked_round && pending.committed <= applied)
        };
        leading.confirmations.extract_if(.., is_confirmed).map(|pending| pending.question).collect()
    }

    /// Returns the time of the next tick.
    pub(crate) fn deadline(&self) -> Time {
        match &self.role {
            LogRole::Leader(leading) => leading.next_heartbeat,
            _ => self.election_deadline,
        }
    }

    /// Does the work that is due.
    pub(crate) fn tick(&mut self, now: Time, prng: &mut SplitMix64) {
        if now < self.deadline() {
            return;
        }
        let LogRole::Leader(leading) = &self.role else { return self.ask_for_pre_votes(now, prng) };
        let mut acked_at: Vec<Time> = leading.nodes.iter().map(|node| node.acked_at).collect();
        acked_at[self.me] = now;
        self.last_leader_contact = reached_by_majority(acked_at);
        if now.since(self.last_leader_contact) >= leading.step_down_after {
            self.leader = None;
            self.become_follower(now, self.memory.term, prng);
        } else {
            self.broadcast(now);
        }
    }

    /// Handles a message of another node.
    pub(crate) fn handle(
        &mut self,
        now: Time,
        from: usize,
        message: LogMessage,
        prng: &mut SplitMix64,
    ) {
        let (LogMessage::RequestPreVote { term, .. }
        | LogMessage::PreVote { term }
        | LogMessage::RequestVote { term, .. }
        | LogMessage::Vote { term, .. }
        | LogMessage::Append { term, .. }
        | LogMessage::Appended { term, .. }) = message;
        if term > self.memory.term {
            self.leader = None;
            self.become_follower(now, term, prng);
        }
        match message {
            LogMessage::RequestPreVote { term, last } => {
                self.answer_pre_vote_request(now, from, term, last);
            }
            LogMessage::PreVote { term } if term == self.memory.term => {
                self.count_pre_vote(now, from, prng);
            }
            LogMessage::RequestVote { term, last } => {
                self.answer_vote_request(now, from, term, last, prng);
            }
            LogMessage::Vote { term, granted } if term == self.memory.term && granted => {
                self.count_vote(now, from, prng);
            }
            LogMessage::Append { term, after, entries, committed, round } => {
                let (matched, round) = if term == self.memory.term {
                    self.leader = Some(from);
                    self.last_leader_contact = now;
                    self.role = LogRole::Follower;
                    self.reset_election_timeout(now, prng);
                    (self.append(after, entries, committed), round)
                } else {
                    // Each term counts its rounds from the start. With the number of an old round,
                    // a node that leads again would take the answer for a newer one.
                    (Err(0), 0)
                };
                self.send_after_sync(
                    from,
                    LogMessage::Appended { term: self.memory.term, matched, round },
                );
            }
            LogMessage::Appended { term, matched, round } if term == self.memory.term => {
                self.handle_appended(now, from, matched, round);
            }
            LogMessage::PreVote { .. } | LogMessage::Vote { .. } | LogMessage::Appended { .. } => {}
        }
    }

    fn mark_dirty(&mut self, from: usize) {
        self.dirty_from = Some(self.dirty_from.map_or(from, |dirty_from| dirty_from.min(from)));
    }

    /// Sends a message once the disk has the state that it reports.
    fn send_after_sync(&mut self, to: usize, message: LogMessage) {
        if self.is_dirty() {
            self.awaiting_sync.push((to, message));
        } else {
            self.outbox.push((to, message));
        }
    }
}

/// Takes one value for each node, and returns the greatest value that a majority has reached.
fn reached_by_majority<T: Copy + Ord>(mut values: Vec<T>) -> T {
    values.sort_unstable();
    let majority = values.len() / 2 + 1;
    values[values.len() - majority]
}

#[cfg(test)]
mod tests;
