//! The order in which assigners are asked for the leader: the list, redirects in between, and a
//! pause after each round.
//!
//! A process that cannot reach the leader reports that to the other nodes. A node in contact with
//! the leader then relays its calls. The process names the leader by its id, so the relays end with
//! that leader.

use std::time::Duration;

use rand::SeedableRng;
use rand_xoshiro::SplitMix64;

use crate::model::backoff::Backoff;
use crate::model::node_id::NodeId;
use crate::model::time::jitter;

/// The longest first pause. A session attaches again within it after an election.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
/// The longest pause. After an outage of the assigners, a task is back within two seconds.
pub const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The longest pause after a refusal.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// The longest pause if another process holds the task's name. When that process stops, its slices
/// wait for a successor for one heartbeat, a second by default.
const PAUSE_FOR_NAME: Duration = Duration::from_millis(500);
/// The redirects that a round follows before it continues with the list. Two assigners may point at
/// each other during an election.
const MAX_REDIRECTS: u32 = 3;
/// The time for each assigner of an attempt to accept a connection, before the next one is called
/// too. A task has one heartbeat to find a relay, and several nodes may be out of its reach.
pub const HEAD_START: Duration = Duration::from_millis(100);
/// How often a task with a relay tries the leader itself again.
pub const RETURN_EVERY: Duration = Duration::from_secs(5);

/// Returns the time without a grant after which a task looks for another way to the leader. It
/// keeps its connection meanwhile. The task checks at each heartbeat, so this is one heartbeat
/// before the leader would end the session.
pub fn detour_after(heartbeat: Duration) -> Duration {
    heartbeat * 3 / 2
}

/// Returns the time without a grant after which a task closes its connection: two heartbeats have
/// no answer then.
pub fn hang_up_after(heartbeat: Duration) -> Duration {
    heartbeat * 5 / 2
}

/// The order and the pauses in which assigners are asked for the leader. `A` is an address.
#[derive(Clone, Debug)]
pub struct Dialer<A> {
    addresses: Vec<A>,
    round: Round<A>,
    /// The leader as it was last named, and its address.
    leader: Option<(NodeId, A)>,
    /// The leader that this process could not reach.
    unreached_leader: Option<NodeId>,
    backoff: Backoff,
    prng: SplitMix64,
}

/// One pass over the list.
#[derive(Clone, Debug)]
struct Round<A> {
    /// The index of the next address in the list.
    next_index: usize,
    /// An assigner to ask before the next one in the list.
    hint: Option<A>,
    redirects: u32,
    /// The assigners that were not reached.
    unreached: Vec<A>,
}

/// One call for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt<A> {
    /// At least one assigner. The first that accepts a connection gets the call: see
    /// [`HEAD_START`].
    pub assigners: Vec<A>,
    /// Asks the assigner to relay the call, if this node leads.
    pub unreached_leader: Option<NodeId>,
}

/// Why the leader refused a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// Another process has its name.
    NameTaken,
    /// Any other cause.
    Other,
}

impl<A: Clone + PartialEq> Dialer<A> {
    /// Starts with the first address of the list.
    pub fn new(addresses: Vec<A>, seed: u64) -> Self {
        Self {
            addresses,
            round: Round::new(),
            leader: None,
            unreached_leader: None,
            backoff: Backoff::new(PAUSE_FIRST, PAUSE_MAX),
            prng: SplitMix64::seed_from_u64(seed),
        }
    }

    /// Returns the next attempt. After each round, returns how long to wait before the next one.
    pub fn next_attempt(&mut self) -> Result<Attempt<A>, Duration> {
        let unreached_leader = self.unreached_leader;
        if let Some(hint) = self.round.hint.take() {
            return Ok(Attempt { assigners: vec![hint], unreached_leader });
        }
        let Round { next_index, unreached, .. } = &mut self.round;
        let indexes = self.addresses.iter().enumerate().skip(*next_index);
        let remaining = indexes.filter(|(_, address)| !unreached.contains(address));
        let max_parallel = if unreached_leader.is_some() { usize::MAX } else { 1 };
        let (indexes, assigners): (Vec<usize>, Vec<A>) =
            remaining.take(max_parallel).map(|(index, address)| (index, address.clone())).unzip();
        if let Some(first) = indexes.first() {
            *next_index = first + 1;
            return Ok(Attempt { assigners, unreached_leader });
        }
        self.round = Round::new();
        Err(jitter(&mut self.prng, self.backoff.pause()))
    }

    /// Returns an attempt at the leader itself, if this process has given up on it.
    pub fn return_attempt(&self) -> Option<Attempt<A>> {
        let (Some(_unreached), Some((_, address))) = (self.unreached_leader, &self.leader) else {
            return None;
        };
        Some(Attempt { assigners: vec![address.clone()], unreached_leader: None })
    }

    /// Records that an assigner was not reached. This round does not ask it again: during an
    /// election the others still point at the dead leader, and each attempt may last until its
    /// timeout.
    pub fn unreached(&mut self, assigner: A) {
        self.round.unreached.push(assigner);
        self.note_unreached_leader();
    }

    /// Records a redirect to the leader.
    pub fn redirected(&mut self, leader: NodeId, address: A) {
        if self.round.redirects == MAX_REDIRECTS {
            return;
        }
        if !self.round.unreached.contains(&address) {
            self.round.redirects += 1;
            self.round.hint = Some(address.clone());
        }
        self.leader = Some((leader, address));
        self.note_unreached_leader();
    }

    /// If the leader was not reached, asks all other assigners for a relay, also those that this
    /// round has asked.
    fn note_unreached_leader(&mut self) {
        if let Some((leader, address)) = &self.leader
            && self.round.unreached.contains(address)
            && self.unreached_leader != Some(*leader)
        {
            self.unreached_leader = Some(*leader);
            self.round.redirects = MAX_REDIRECTS.min(self.round.redirects + 1);
            self.round.next_index = 0;
        }
    }

    /// Records that the leader answered at an address of its own. `leader` is its id, if the
    /// caller knows that.
    pub fn reached(&mut self, leader: Option<NodeId>, address: A) {
        self.leader = leader.map(|leader| (leader, address));
        self.unreached_leader = None;
    }

    /// Records that the leader accepted the session, and its heartbeat interval. A new leader gives
    /// each session three intervals to come back. An assigner that is silent takes one and a half,
    /// so no pause is longer than one.
    pub fn attached(&mut self, heartbeat: Duration) {
        self.round = Round::new();
        self.backoff = Backoff::new(PAUSE_FIRST.min(heartbeat), PAUSE_MAX.min(heartbeat));
    }

    /// Records that the connection to an assigner broke. That assigner is asked again at once.
    pub fn broken(&mut self, attached: A) {
        self.round = Round { hint: Some(attached), ..Round::new() };
    }

    /// Records that an assigner stopped answering. The others are asked for a relay, and that
    /// assigner last.
    pub fn silent(&mut self, attached: &A) {
        if let Some(index) = self.addresses.iter().position(|address| address == attached) {
            self.addresses.rotate_left(index + 1);
        }
        self.unreached_leader = self.leader.as_ref().map(|(leader, _)| *leader);
        self.round = Round::new();
    }

    /// Records that the leader refused the task, so the next attempt comes after a pause.
    pub fn refused(&mut self, by: &A, why: RefusalCause) {
        self.round.next_index = self.addresses.len();
        self.backoff.continue_at(match why {
            RefusalCause::NameTaken => PAUSE_FOR_NAME,
            RefusalCause::Other => PAUSE_AFTER_REFUSAL,
        });
        // Ask this assigner first after the pause, since it reaches the leader.
        if let Some(index) = self.addresses.iter().position(|address| address == by) {
            self.addresses.rotate_left(index);
        }
    }
}

impl<A> Round<A> {
    const fn new() -> Self {
        Self { next_index: 0, hint: None, redirects: 0, unreached: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 has the address 1, and so on.
    fn dialer() -> Dialer<u64> {
        Dialer::new(vec![1, 2, 3], 1)
    }

    /// Plays one round. Returns its attempts and the pause after it. `1+2>3` asks node 1 or 2 for a
    /// relay to node 3.
    fn round_with(
        dialer: &mut Dialer<u64>,
        answer: impl Fn(&mut Dialer<u64>, u64),
    ) -> (String, Duration) {
        let mut dialed = Vec::new();
        loop {
            match dialer.next_attempt() {
                Ok(Attempt { assigners, unreached_leader }) => {
                    let names: Vec<String> = assigners.iter().map(u64::to_string).collect();
                    let relay = unreached_leader.map(|leader| format!(">{}", leader.0));
                    dialed.push(names.join("+") + &relay.unwrap_or_default());
                    answer(dialer, assigners[0]);
                }
                Err(pause) => return (dialed.join(" "), pause),
            }
        }
    }

    fn round(dialer: &mut Dialer<u64>) -> (String, Duration) {
        round_with(dialer, |_, _| ())
    }

    #[test]
    fn the_list_is_asked_in_order_with_longer_and_longer_pauses_between() {
        let mut dialer = dialer();
        let mut max = PAUSE_FIRST;
        for _ in 0..8 {
            let (dialed, pause) = round(&mut dialer);
            assert_eq!(dialed, "1 2 3");
            assert!(max / 2 <= pause && pause <= max, "{pause:?} of {max:?}");
            max = (2 * max).min(PAUSE_MAX);
        }
        dialer.attached(Duration::from_millis(150));
        assert!(round(&mut dialer).1 <= PAUSE_FIRST);
        for _ in 0..5 {
            assert!(round(&mut dialer).1 <= Duration::from_millis(150));
        }
    }

    #[test]
    fn redirects_are_followed_but_not_in_circles() {
        let in_circles = |dialer: &mut Dialer<u64>, _| dialer.redirected(NodeId(8), 8);
        assert_eq!(round_with(&mut dialer(), in_circles).0, "1 8 8 8 2 3");
    }

    #[test]
    fn a_leader_out_of_reach_is_asked_once_a_round_and_the_others_for_a_relay() {
        let mut dialer = dialer();
        let answer = |dialer: &mut Dialer<u64>, dialed| match dialed {
            3 => dialer.unreached(3),
            _ => dialer.redirected(NodeId(3), 3),
        };
        assert_eq!(round_with(&mut dialer, answer).0, "1 3 1+2>3 2>3");
        assert_eq!(round_with(&mut dialer, answer).0, "1+2+3>3 3>3 2>3");
        assert_eq!(dialer.return_attempt().unwrap().assigners, [3]);
        dialer.reached(Some(NodeId(3)), 3);
        assert_eq!((round(&mut dialer).0.as_str(), dialer.return_attempt()), ("1 2 3", None));
    }

    #[test]
    fn one_that_broke_off_is_asked_first_and_one_that_is_silent_last() {
        for (leader, dialed) in [(Some(NodeId(2)), "3+1+2>2 1+2>2 2>2"), (None, "3 1 2")] {
            let mut dialer = dialer();
            dialer.reached(leader, 2);
            dialer.broken(2);
            assert_eq!(round(&mut dialer).0, "2 1 2 3");
            dialer.silent(&2);
            assert_eq!(round(&mut dialer).0, dialed);
        }
    }

    #[test]
    fn a_refusal_is_asked_again_only_after_a_pause() {
        let mut dialer = dialer();
        dialer.refused(&2, RefusalCause::Other);
        let (dialed, pause) = round(&mut dialer);
        assert!(dialed.is_empty() && pause >= PAUSE_AFTER_REFUSAL / 2, "{dialed:?} {pause:?}");
        assert_eq!(round(&mut dialer).0, "2 3 1");
    }

    #[test]
    fn a_process_that_waits_for_a_name_asks_twice_within_the_default_heartbeat() {
        let heartbeat = crate::model::spec::JobSpec::new("kv".parse().unwrap()).heartbeat;
        let mut dialer = dialer();
        for _ in 0..100 {
            dialer.refused(&1, RefusalCause::NameTaken);
            assert!(round(&mut dialer).1 <= heartbeat / 2);
        }
    }
}
