//! Elections: a node that times out collects pre-votes, then votes, and then leads.

use std::time::Duration;

use mandoline_core::time::Time;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

use crate::cluster::replicated_log::messages::LogMessage;
use crate::cluster::replicated_log::{ELECTION, LeaderProgress, LogRole, SimulatedLog};

impl<Q> SimulatedLog<Q> {
    pub(super) fn reset_election_timeout(&mut self, now: Time, prng: &mut SplitMix64) {
        self.election = now + ELECTION + ELECTION.mul_f64(prng.random::<f64>());
    }

    pub(super) fn follow(&mut self, now: Time, term: u64, prng: &mut SplitMix64) {
        if term > self.memory.term {
            self.memory.term = term;
            self.memory.voted = None;
            self.mark_dirty(self.memory.entries.len());
        }
        self.role = LogRole::Follower;
        self.reset_election_timeout(now, prng);
    }

    pub(super) fn ask_for_pre_votes(&mut self, now: Time, prng: &mut SplitMix64) {
        self.reset_election_timeout(now, prng);
        self.leader = None;
        self.role = LogRole::PreCandidate { votes: 1 << self.me };
        let ask = LogMessage::RequestPreVote { term: self.memory.term, last: self.memory.last() };
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.answer(to, ask.clone());
        }
    }

    pub(super) fn start_election(&mut self, now: Time, prng: &mut SplitMix64) {
        self.follow(now, self.memory.term + 1, prng);
        self.leader = None;
        self.memory.voted = Some(self.me);
        self.role = LogRole::Candidate { votes: 1 << self.me };
        let ask = LogMessage::RequestVote { term: self.memory.term, last: self.memory.last() };
        for to in (0..self.nodes).filter(|to| *to != self.me) {
            self.held.push((to, ask.clone()));
        }
    }

    pub(super) fn lead(&mut self, now: Time, prng: &mut SplitMix64) {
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
}

/// The longest time for which a leader without a majority may believe that it leads.
const BELIEF_MAX_MILLIS: u64 = 10_000;
