//! Elections: a node that times out collects pre-votes, then votes, and then leads.

use std::time::Duration;

use mandoline_core::model::time::Time;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

use crate::cluster::replicated_log::messages::{LogEnd, LogMessage};
use crate::cluster::replicated_log::{
    ELECTION_TIMEOUT, LeaderProgress, LogRole, NodeProgress, SimulatedLog,
};

impl<Q> SimulatedLog<Q> {
    pub(super) fn reset_election_timeout(&mut self, now: Time, prng: &mut SplitMix64) {
        self.election_deadline =
            now + ELECTION_TIMEOUT + ELECTION_TIMEOUT.mul_f64(prng.random::<f64>());
    }

    pub(super) fn become_follower(&mut self, now: Time, term: u64, prng: &mut SplitMix64) {
        if term > self.memory.term {
            self.memory.term = term;
            self.memory.voted_for = None;
            self.mark_dirty(self.memory.entries.len());
        }
        self.role = LogRole::Follower;
        self.reset_election_timeout(now, prng);
    }

    pub(super) fn ask_for_pre_votes(&mut self, now: Time, prng: &mut SplitMix64) {
        self.reset_election_timeout(now, prng);
        self.leader = None;
        self.role = LogRole::PreCandidate { votes: 1 << self.me };
        let request =
            LogMessage::RequestPreVote { term: self.memory.term, last: self.memory.last() };
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.send_after_sync(to, request.clone());
        }
    }

    /// Grants a pre-vote, unless this node has a newer term, a newer log or a live leader.
    pub(super) fn answer_pre_vote_request(
        &mut self,
        now: Time,
        from: usize,
        term: u64,
        last: LogEnd,
    ) {
        if term < self.memory.term {
            self.send_after_sync(from, LogMessage::Vote { term: self.memory.term, granted: false });
        } else if last >= self.memory.last() && !self.has_live_leader(now) {
            self.send_after_sync(from, LogMessage::PreVote { term });
        }
    }

    /// Starts an election once a majority would vote for this node.
    pub(super) fn count_pre_vote(&mut self, now: Time, from: usize, prng: &mut SplitMix64) {
        if let LogRole::PreCandidate { votes } = &mut self.role {
            *votes |= 1 << from;
            if votes.count_ones() as usize > self.nodes / 2 {
                self.start_election(now, prng);
            }
        }
    }

    pub(super) fn start_election(&mut self, now: Time, prng: &mut SplitMix64) {
        self.become_follower(now, self.memory.term + 1, prng);
        self.leader = None;
        self.memory.voted_for = Some(self.me);
        self.role = LogRole::Candidate { votes: 1 << self.me };
        let request = LogMessage::RequestVote { term: self.memory.term, last: self.memory.last() };
        for to in (0..self.nodes).filter(|to| *to != self.me) {
            self.awaiting_sync.push((to, request.clone()));
        }
    }

    /// Votes for the first candidate of a term whose log is at least as new as this one.
    pub(super) fn answer_vote_request(
        &mut self,
        now: Time,
        from: usize,
        term: u64,
        last: LogEnd,
        prng: &mut SplitMix64,
    ) {
        let granted = term == self.memory.term
            && self.memory.voted_for.is_none_or(|voted_for| voted_for == from)
            && last >= self.memory.last();
        if granted && self.memory.voted_for.is_none() {
            self.memory.voted_for = Some(from);
            self.mark_dirty(self.memory.entries.len());
            self.reset_election_timeout(now, prng);
        }
        self.send_after_sync(from, LogMessage::Vote { term: self.memory.term, granted });
    }

    /// Begins to lead once a majority has voted for this node.
    pub(super) fn count_vote(&mut self, now: Time, from: usize, prng: &mut SplitMix64) {
        if let LogRole::Candidate { votes } = &mut self.role {
            *votes |= 1 << from;
            if votes.count_ones() as usize > self.nodes / 2 {
                self.become_leader(now, prng);
            }
        }
    }

    fn become_leader(&mut self, now: Time, prng: &mut SplitMix64) {
        self.leader = Some(self.me);
        self.last_leader_contact = now;
        let first_index = self.memory.entries.len();
        let progress =
            NodeProgress { next: first_index, matched: 0, acked_round: 0, acked_at: now };
        self.role = LogRole::Leader(LeaderProgress {
            first_index,
            nodes: vec![progress; self.nodes],
            round: 0,
            next_heartbeat: now,
            step_down_after: Duration::from_millis(
                1_000 + prng.random_range(0..STEP_DOWN_MAX_MILLIS - 1_000),
            ),
            confirmations: Vec::new(),
        });
        self.push(None);
        self.broadcast(now);
    }
}

/// The longest time for which a leader without a majority may believe that it leads.
const STEP_DOWN_MAX_MILLIS: u64 = 10_000;
