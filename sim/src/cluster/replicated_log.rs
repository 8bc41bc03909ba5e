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

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::command::Command;
use mandoline_core::time::Time;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

/// The time between two rounds of messages from the leader. A little longer than in the real log,
/// to save the simulator time.
const BEAT: Duration = Duration::from_millis(200);
/// The shortest time without a leader until a node stands for election; the longest is twice that.
const ELECTION: Duration = Duration::from_millis(500);
/// The longest time for which a leader without a majority may believe that it leads.
const BELIEF_MAX_MILLIS: u64 = 10_000;
/// The most entries in one message.
const BATCH: usize = 256;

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

    fn reset_election_timeout(&mut self, now: Time, prng: &mut SplitMix64) {
        self.election = now + ELECTION + ELECTION.mul_f64(prng.random::<f64>());
    }

    fn follow(&mut self, now: Time, term: u64, prng: &mut SplitMix64) {
        if term > self.memory.term {
            self.memory.term = term;
            self.memory.voted = None;
            self.mark_dirty(self.memory.entries.len());
        }
        self.role = LogRole::Follower;
        self.reset_election_timeout(now, prng);
    }

    fn ask_for_pre_votes(&mut self, now: Time, prng: &mut SplitMix64) {
        self.reset_election_timeout(now, prng);
        self.leader = None;
        self.role = LogRole::PreCandidate { votes: 1 << self.me };
        let ask = LogMessage::RequestPreVote { term: self.memory.term, last: self.memory.last() };
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.answer(to, ask.clone());
        }
    }

    fn start_election(&mut self, now: Time, prng: &mut SplitMix64) {
        self.follow(now, self.memory.term + 1, prng);
        self.leader = None;
        self.memory.voted = Some(self.me);
        self.role = LogRole::Candidate { votes: 1 << self.me };
        let ask = LogMessage::RequestVote { term: self.memory.term, last: self.memory.last() };
        for to in (0..self.nodes).filter(|to| *to != self.me) {
            self.held.push((to, ask.clone()));
        }
    }

    fn lead(&mut self, now: Time, prng: &mut SplitMix64) {
        self.leader = Some(self.me);
        self.leader_heard = now;
        let began = self.memory.entries.len();
        self.role = LogRole::Leader(LeaderProgress {
            began,
            next: vec![began; self.nodes],
            held: vec![0; self.nodes],
            answered: vec![(0, now); self.nodes],
            round: 0,
            beat: now,
            belief: Duration::from_millis(1_000 + prng.random_range(0..BELIEF_MAX_MILLIS - 1_000)),
            reads: Vec::new(),
        });
        self.push(None);
        self.broadcast(now);
    }

    fn push(&mut self, command: Option<Arc<Command>>) -> usize {
        let at = self.memory.entries.len();
        self.memory.entries.push(SimulatedLogEntry { term: self.memory.term, command });
        self.mark_dirty(at);
        at
    }

    fn broadcast(&mut self, now: Time) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        leading.round += 1;
        leading.beat = now + BEAT;
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.send(to);
        }
    }

    fn send(&mut self, to: usize) {
        let LogRole::Leader(leading) = &self.role else { return };
        let next = leading.next[to];
        let upto = self.memory.entries.len().min(next + BATCH);
        let packet = LogMessage::Append {
            term: self.memory.term,
            after: (next, next.checked_sub(1).map_or(0, |last| self.memory.entries[last].term)),
            entries: self.memory.entries[next..upto].to_vec(),
            agreed: self.agreed,
            round: leading.round,
        };
        self.out.push((to, packet));
    }

    fn append(
        &mut self,
        after: (usize, u64),
        entries: Vec<SimulatedLogEntry>,
        agreed: usize,
    ) -> Result<usize, usize> {
        let (count, term) = after;
        let known = count.checked_sub(1).map(|last| self.memory.entries.get(last).map(|e| e.term));
        if known.is_some_and(|known| known != Some(term)) {
            return Err(count.saturating_sub(1).min(self.memory.entries.len()));
        }
        let held = count + entries.len();
        for (at, entry) in (count..).zip(entries) {
            if self.memory.entries.get(at).is_some_and(|known| known.term == entry.term) {
                continue;
            }
            if at < self.memory.entries.len() {
                assert!(at >= self.agreed, "what was agreed on is never taken back");
                self.memory.entries.truncate(at);
            }
            self.memory.entries.push(entry);
            self.mark_dirty(at);
        }
        self.agreed = self.agreed.max(agreed.min(held));
        Ok(held)
    }

    fn appended(&mut self, now: Time, from: usize, held: Result<usize, usize>, round: u64) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        let (newest, heard) = &mut leading.answered[from];
        *newest = (*newest).max(round);
        *heard = now;
        match held {
            Ok(held) => {
                leading.held[from] = leading.held[from].max(held);
                leading.next[from] = leading.next[from].max(held);
                let more = leading.next[from] < self.memory.entries.len()
                    && held + BATCH <= self.memory.entries.len();
                self.update_agreed();
                if more {
                    self.send(from);
                }
            }
            Err(upto) => {
                // An older message may be long overtaken.
                leading.next[from] = upto.max(leading.held[from]);
                self.send(from);
            }
        }
    }

    /// Commits the entries on a majority of nodes. Entries of older terms are committed only
    /// through one of this term.
    fn update_agreed(&mut self) {
        let LogRole::Leader(leading) = &self.role else { return };
        let mut held = leading.held.clone();
        held.sort_unstable();
        let by_most = held[self.nodes - (self.nodes / 2 + 1)];
        if by_most > self.agreed && self.memory.entries[by_most - 1].term == self.memory.term {
            self.agreed = by_most;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::SeedableRng;

    use super::*;

    const NODES: usize = 3;

    /// Three logs and the messages between them: a small model of the simulator around them.
    struct Net {
        prng: SplitMix64,
        now: Time,
        logs: Vec<SimulatedLog<usize>>,
        under_way: Vec<(Time, usize, usize, LogMessage)>,
        /// The node that can reach no other.
        cut: Option<usize>,
        /// The leader of each term, and the start of its lead.
        led: BTreeMap<u64, (usize, Time)>,
        /// The term of each committed entry.
        agreed: Vec<u64>,
        /// Each question for leadership: the node, its term, the time, and the number of committed
        /// entries then.
        asked: Vec<(usize, u64, Time, usize)>,
        confirmed: usize,
        /// The flaw `ConfirmsAlone`.
        confirms_alone: bool,
    }

    impl Net {
        fn new(seed: u64, confirms_alone: bool) -> Self {
            let log = |me| SimulatedLog::new(me, NODES, &[]);
            Self {
                prng: SplitMix64::seed_from_u64(seed),
                now: Time::ZERO,
                logs: (0..NODES).map(log).collect(),
                under_way: Vec::new(),
                cut: None,
                led: BTreeMap::new(),
                agreed: Vec::new(),
                asked: Vec::new(),
                confirmed: 0,
                confirms_alone,
            }
        }

        /// Lets ten milliseconds pass. Returns the claim that is broken, if any.
        fn step(&mut self) -> Result<(), String> {
            self.now += Duration::from_millis(10);
            let Self { prng, now, logs, .. } = self;
            for (at, log) in logs.iter_mut().enumerate() {
                log.tick(*now, prng);
                match prng.random_range(0..400_u64) {
                    0..=9 => drop(log.propose(*now, Arc::new(Command::MintNode))),
                    10..=29 => {
                        if let Some(term) = log.leading_term() {
                            log.confirm_leadership(*now, self.asked.len());
                            self.asked.push((at, term, *now, self.agreed.len()));
                        }
                    }
                    30 => log.restart(*now, 0, prng),
                    31..=200 => log.synced(),
                    _ => {}
                }
            }
            if prng.random_range(0..300_u64) == 0 {
                self.cut = (prng.random_range(0..2_u64) == 0)
                    .then(|| prng.random_range(0..NODES as u64) as usize);
            }
            self.carry();
            self.look()
        }

        fn carry(&mut self) {
            for from in 0..NODES {
                for (to, packet) in self.logs[from].outgoing() {
                    let lost = self.cut.is_some_and(|cut| cut == from || cut == to);
                    let copies =
                        u64::from(!lost) * (1 + u64::from(self.prng.random_range(0..20_u64) == 0));
                    for _ in 0..copies {
                        // Some messages arrive after their sender was deposed and leads again.
                        let most = if self.prng.random_range(0..50_u64) == 0 { 5_000 } else { 120 };
                        let at = self.now + Duration::from_millis(self.prng.random_range(0..most));
                        self.under_way.push((at, from, to, packet.clone()));
                    }
                }
            }
            let (due, later) = std::mem::take(&mut self.under_way)
                .into_iter()
                .partition(|(at, ..)| *at <= self.now);
            self.under_way = later;
            let due: Vec<_> = due;
            for (_, from, to, packet) in due {
                self.logs[to].handle(self.now, from, packet, &mut self.prng);
            }
        }

        fn look(&mut self) -> Result<(), String> {
            for (at, log) in self.logs.iter_mut().enumerate() {
                if let Some(term) = log.leading_term() {
                    let (who, _) = *self.led.entry(term).or_insert((at, self.now));
                    if who != at {
                        return Err(format!("claim 1: {who} and {at} lead in term {term}"));
                    }
                }
                let count = log.agreed();
                self.agreed.extend((self.agreed.len()..count).map(|place| log.entry(place).term));
                if (0..count).any(|place| log.entry(place).term != self.agreed[place]) {
                    return Err(format!("claims 2 and 3: {at} has something else"));
                }
                for question in log.take_confirmed(count, self.confirms_alone) {
                    let (who, term, asked, agreed) = self.asked[question];
                    let later = self.led.range(term + 1..).find(|(_, (_, since))| *since < asked);
                    if let Some((newer, _)) = later {
                        return Err(format!(
                            "claim 7: {who} led in {term}, though {newer} had begun"
                        ));
                    }
                    if count < agreed {
                        return Err(format!("claim 8: {who} has {count} of {agreed}"));
                    }
                    self.confirmed += 1;
                }
            }
            Ok(())
        }
    }

    #[test]
    fn the_contract_holds_over_a_bad_network() {
        for seed in 0..20 {
            let mut net = Net::new(seed, false);
            for _ in 0..6_000 {
                net.step().unwrap_or_else(|broken| panic!("seed {seed} at {}: {broken}", net.now));
            }
            assert!(
                net.led.len() > 3 && net.agreed.len() > 50 && net.confirmed > 20,
                "seed {seed}"
            );
        }
    }

    /// Delivers all messages until no node has more to send.
    fn talk(logs: &mut [SimulatedLog<u32>], now: Time, prng: &mut SplitMix64) {
        loop {
            logs.iter_mut().for_each(SimulatedLog::synced);
            let said = |(from, log): (usize, &mut SimulatedLog<u32>)| {
                log.outgoing()
                    .into_iter()
                    .map(|(to, packet)| (from, to, packet))
                    .collect::<Vec<_>>()
            };
            let all: Vec<_> = logs.iter_mut().enumerate().flat_map(said).collect();
            if all.is_empty() {
                return;
            }
            for (from, to, packet) in all {
                logs[to].handle(now, from, packet, prng);
            }
        }
    }

    #[test]
    fn what_an_older_term_sent_confirms_nothing_in_a_later_one() {
        let mut prng = SplitMix64::seed_from_u64(1);
        let mut logs: Vec<SimulatedLog<u32>> =
            (0..NODES).map(|me| SimulatedLog::new(me, NODES, &[])).collect();
        logs[0].start_election(Time::ZERO, &mut prng);
        talk(&mut logs, Time::ZERO, &mut prng);
        assert_eq!(logs[0].leading_term(), Some(1));
        for _ in 0..20 {
            logs[0].broadcast(Time::ZERO);
        }
        let (to, late) = logs[0].outgoing().pop().expect("it says that it leads");
        for who in [1, 0] {
            logs[who].start_election(Time::ZERO, &mut prng);
            talk(&mut logs, Time::ZERO, &mut prng);
        }
        assert_eq!(logs[0].leading_term(), Some(3));
        logs[0].confirm_leadership(Time::ZERO, 7);
        let _nobody_hears_it = logs[0].outgoing();
        logs[to].handle(Time::ZERO, 0, late, &mut prng);
        let (_, answer) = logs[to].outgoing().pop().expect("it says that its term is a later one");
        logs[0].handle(Time::ZERO, to, answer, &mut prng);
        let count = logs[0].agreed();
        assert!(logs[0].take_confirmed(count, false).is_empty());
        logs[0].broadcast(Time::ZERO);
        talk(&mut logs, Time::ZERO, &mut prng);
        assert_eq!(logs[0].take_confirmed(count, false), [7]);
    }

    #[test]
    fn a_confirmation_without_a_majority_is_noticed() {
        let breaks = |seed| {
            let mut net = Net::new(seed, true);
            (0..6_000).find_map(|_| net.step().err())
        };
        let broken = (0..20).find_map(breaks).expect("some leader was deposed and did not know");
        assert!(broken.starts_with("claim 7") || broken.starts_with("claim 8"), "{broken}");
    }
}
