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
//!    place.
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

use mandoline_core::command::Command;
use mandoline_core::time::Time;
use rand_xoshiro::SplitMix64;

pub(crate) use crate::cluster::replicated_log::messages::{LogMessage, SimulatedLogEntry};

/// The time between two rounds of messages from the leader. A little longer than in the real log,
/// to save the simulator time.
const BEAT: Duration = Duration::from_millis(200);
/// The shortest time without a leader until a node stands for election; the longest is twice that.
const ELECTION: Duration = Duration::from_millis(500);

/// The term, the vote and the entries of a node.
#[derive(Clone, Debug, Default)]
struct LogState {
    term: u64,
    voted: Option<usize>,
    entries: Vec<SimulatedLogEntry>,
}

impl LogState {
    /// Returns the end of the log: the term of its last entry, and the number of entries.
    fn last(&self) -> (u64, usize) {
        (self.entries.last().map_or(0, |entry| entry.term), self.entries.len())
    }
}

#[derive(Debug)]
enum LogRole<Q> {
    Follower,
    PreCandidate { votes: u32 },
    Candidate { votes: u32 },
    Leader(LeaderProgress<Q>),
}

#[derive(Debug)]
struct LeaderProgress<Q> {
    /// The place of the first entry of this term.
    began: usize,
    next: Vec<usize>,
    held: Vec<usize>,
    /// The newest round that each node answered, and the time of the answer.
    answered: Vec<(u64, Time)>,
    round: u64,
    beat: Time,
    /// How long the leader goes on without a majority.
    belief: Duration,
    reads: Vec<PendingConfirmation<Q>>,
}

#[derive(Debug)]
struct PendingConfirmation<Q> {
    question: Q,
    round: u64,
    agreed: usize,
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
    dirty: Option<usize>,
    agreed: usize,
    leader: Option<usize>,
    /// When this node last heard a leader, or led with answers from a majority.
    leader_heard: Time,
    role: LogRole<Q>,
    election: Time,
    /// Messages to send.
    out: Vec<(usize, LogMessage)>,
    /// Messages that wait until the disk has the entries behind them.
    held: Vec<(usize, LogMessage)>,
}

impl<Q> SimulatedLog<Q> {
    /// Makes a log that begins with these committed commands, the same on all nodes.
    pub(crate) fn new(me: usize, nodes: usize, founding: &[Arc<Command>]) -> Self {
        let entry = |command: &Arc<Command>| SimulatedLogEntry {
            term: 0,
            command: Some(Arc::clone(command)),
        };
        let memory =
            LogState { entries: founding.iter().map(entry).collect(), ..LogState::default() };
        Self {
            me,
            nodes,
            disk: memory.clone(),
            memory,
            dirty: None,
            agreed: founding.len(),
            leader: None,
            leader_heard: Time::ZERO,
            role: LogRole::Follower,
            // The first node stands for election at once.
            election: Time::ZERO + BEAT * (me as u32),
            out: Vec::new(),
            held: Vec::new(),
        }
    }

    /// Restarts after a crash, from the disk. `agreed` is the number of entries in the snapshot on
    /// that disk.
    pub(crate) fn restart(&mut self, now: Time, agreed: usize, prng: &mut SplitMix64) {
        self.memory = self.disk.clone();
        self.dirty = None;
        self.agreed = agreed;
        self.leader = None;
        self.role = LogRole::Follower;
        self.out.clear();
        self.held.clear();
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

    /// Returns when this node last heard a leader, or led with answers from a majority.
    pub(crate) const fn leader_heard(&self) -> Time {
        self.leader_heard
    }

    /// Returns true if this node has heard its leader within an election timeout.
    pub(crate) fn hears_leader(&self, now: Time) -> bool {
        self.leader.is_some() && now.since(self.leader_heard) < ELECTION
    }

    /// Returns the end of the log: the term of its last entry, and the number of entries.
    pub(crate) fn last(&self) -> (u64, usize) {
        self.memory.last()
    }

    /// Returns the number of committed entries, as far as this node knows.
    pub(crate) const fn agreed(&self) -> usize {
        self.agreed
    }

    /// Returns the entry at a place.
    pub(crate) fn entry(&self, at: usize) -> &SimulatedLogEntry {
        &self.memory.entries[at]
    }

    /// Takes the messages to send.
    pub(crate) fn outgoing(&mut self) -> Vec<(usize, LogMessage)> {
        std::mem::take(&mut self.out)
    }

    /// Returns true if something must be written to disk.
    pub(crate) const fn is_dirty(&self) -> bool {
        self.dirty.is_some()
    }

    /// Records that the disk is up to date, and releases the messages that waited for it.
    pub(crate) fn synced(&mut self) {
        let Some(from) = self.dirty.take() else { return };
        let disk = &mut self.disk;
        let memory = &self.memory;
        disk.term = memory.term;
        disk.voted = memory.voted;
        if from < memory.entries.len() || from < disk.entries.len() {
            disk.entries.truncate(from);
            disk.entries.extend_from_slice(&memory.entries[from..]);
        }
        self.out.append(&mut self.held);
        let all = self.disk.entries.len();
        if let LogRole::Leader(leading) = &mut self.role {
            leading.held[self.me] = all;
            self.update_agreed();
        }
    }

    /// Appends a command on the leader and returns its place.
    pub(crate) fn propose(&mut self, now: Time, command: Arc<Command>) -> Option<usize> {
        self.leading_term()?;
        let at = self.push(Some(command));
        self.broadcast(now);
        Some(at)
    }

    /// Starts to confirm that this node leads. The question is dropped when the node stops leading.
    pub(crate) fn confirm_leadership(&mut self, now: Time, question: Q) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        let round = leading.round + 1;
        let agreed = self.agreed.max(leading.began + 1);
        leading.reads.push(PendingConfirmation { question, round, agreed });
        self.broadcast(now);
    }

    /// Takes the questions for which leadership is confirmed, given the number of applied entries.
    /// `alone` is the flaw `ConfirmsAlone`: without a majority.
    pub(crate) fn take_confirmed(&mut self, applied: usize, alone: bool) -> Vec<Q> {
        let me = self.me;
        let nodes = self.nodes;
        let LogRole::Leader(leading) = &mut self.role else { return Vec::new() };
        if leading.reads.is_empty() {
            return Vec::new();
        }
        let mut rounds: Vec<u64> = leading.answered.iter().map(|(round, _)| *round).collect();
        rounds[me] = u64::MAX;
        rounds.sort_unstable();
        // The newest round with answers from a majority.
        let answered = rounds[nodes - (nodes / 2 + 1)];
        let sure = |read: &mut PendingConfirmation<Q>| {
            alone || (read.round <= answered && read.agreed <= applied)
        };
        leading.reads.extract_if(.., sure).map(|read| read.question).collect()
    }

    /// Returns the time of the next tick.
    pub(crate) fn deadline(&self) -> Time {
        match &self.role {
            LogRole::Leader(leading) => leading.beat,
            _ => self.election,
        }
    }

    /// Does the work that is due.
    pub(crate) fn tick(&mut self, now: Time, prng: &mut SplitMix64) {
        if now < self.deadline() {
            return;
        }
        let LogRole::Leader(leading) = &self.role else { return self.ask_for_pre_votes(now, prng) };
        let mut answers: Vec<Time> = leading.answered.iter().map(|(_, at)| *at).collect();
        answers[self.me] = now;
        answers.sort_unstable();
        self.leader_heard = answers[self.nodes - (self.nodes / 2 + 1)];
        if now.since(self.leader_heard) >= leading.belief {
            self.leader = None;
            self.follow(now, self.memory.term, prng);
        } else {
            self.broadcast(now);
        }
    }

    /// Handles a message of another node.
    pub(crate) fn handle(
        &mut self,
        now: Time,
        from: usize,
        packet: LogMessage,
        prng: &mut SplitMix64,
    ) {
        let (LogMessage::RequestPreVote { term, .. }
        | LogMessage::PreVote { term }
        | LogMessage::RequestVote { term, .. }
        | LogMessage::Vote { term, .. }
        | LogMessage::Append { term, .. }
        | LogMessage::Appended { term, .. }) = packet;
        if term > self.memory.term {
            self.leader = None;
            self.follow(now, term, prng);
        }
        match packet {
            LogMessage::RequestPreVote { term, last } => {
                if term < self.memory.term {
                    self.answer(from, LogMessage::Vote { term: self.memory.term, given: false });
                } else if last >= self.memory.last() && !self.hears_leader(now) {
                    self.answer(from, LogMessage::PreVote { term });
                }
            }
            LogMessage::PreVote { term } if term == self.memory.term => {
                if let LogRole::PreCandidate { votes } = &mut self.role {
                    *votes |= 1 << from;
                    if votes.count_ones() as usize > self.nodes / 2 {
                        self.start_election(now, prng);
                    }
                }
            }
            LogMessage::RequestVote { term, last } => {
                let given = term == self.memory.term
                    && self.memory.voted.is_none_or(|voted| voted == from)
                    && last >= self.memory.last();
                if given && self.memory.voted.is_none() {
                    self.memory.voted = Some(from);
                    self.mark_dirty(self.memory.entries.len());
                    self.reset_election_timeout(now, prng);
                }
                self.answer(from, LogMessage::Vote { term: self.memory.term, given });
            }
            LogMessage::Vote { term, given } if term == self.memory.term && given => {
                if let LogRole::Candidate { votes } = &mut self.role {
                    *votes |= 1 << from;
                    if votes.count_ones() as usize > self.nodes / 2 {
                        self.lead(now, prng);
                    }
                }
            }
            LogMessage::Append { term, after, entries, agreed, round } => {
                let (held, round) = if term == self.memory.term {
                    self.leader = Some(from);
                    self.leader_heard = now;
                    self.role = LogRole::Follower;
                    self.reset_election_timeout(now, prng);
                    (self.append(after, entries, agreed), round)
                } else {
                    // Each term counts its rounds from the start. With the number of an old round,
                    // a node that leads again would take the answer for a newer one.
                    (Err(0), 0)
                };
                self.answer(from, LogMessage::Appended { term: self.memory.term, held, round });
            }
            LogMessage::Appended { term, held, round } if term == self.memory.term => {
                self.appended(now, from, held, round);
            }
            LogMessage::PreVote { .. } | LogMessage::Vote { .. } | LogMessage::Appended { .. } => {}
        }
    }

    fn mark_dirty(&mut self, from: usize) {
        self.dirty = Some(self.dirty.map_or(from, |dirty| dirty.min(from)));
    }

    /// Sends an answer once the disk has the entries behind it.
    fn answer(&mut self, to: usize, packet: LogMessage) {
        if self.is_dirty() { self.held.push((to, packet)) } else { self.out.push((to, packet)) }
    }
}

#[cfg(test)]
mod tests;
