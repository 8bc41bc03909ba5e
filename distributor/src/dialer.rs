//! The order in which assigners are asked for the leader: the list, redirects in between, and a pause after each round.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use mandoline_core::task::Address;
use mandoline_core::time::jitter;
use mandoline_proto::pb::RefusedCode;
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;

/// The longest first pause. A session attaches again within it after an election.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
/// The longest pause. After an outage of the assigners, a task is back within two seconds.
pub const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The longest pause after a refusal.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// The same if another process holds the name. When that one stops, its slices wait for a successor for one heartbeat,
/// a second by default.
const PAUSE_FOR_NAME: Duration = Duration::from_millis(500);
/// The redirects that a round follows before it continues with the list. Two assigners may point at each other during
/// an election.
const MAX_REDIRECTS: u32 = 3;

/// The order and the pauses in which assigners are asked for the leader.
#[derive(Debug)]
pub struct Dialer {
    addresses: Vec<Address>,
    // The next place in the list.
    at: usize,
    // An assigner to ask before the next one in the list.
    hint: Option<Address>,
    redirects: u32,
    // The assigners that were not reached in this round.
    unreached: Vec<Address>,
    pause: Duration,
    pause_max: Duration,
    prng: SplitMix64,
}

impl Dialer {
    /// Starts with the first address of the list.
    pub fn new(addresses: Vec<Address>, seed: u64) -> Self {
        let prng = SplitMix64::seed_from_u64(seed);
        let (pause, pause_max) = (PAUSE_FIRST, PAUSE_MAX);
        let unreached = Vec::new();
        Self { addresses, at: 0, hint: None, redirects: 0, unreached, pause, pause_max, prng }
    }

    /// Returns the next assigner to ask. After each round, returns how long to wait before the next one.
    pub fn next_assigner(&mut self) -> Result<Address, Duration> {
        if let Some(hint) = self.hint.take() {
            return Ok(hint);
        }
        while let Some(address) = self.addresses.get(self.at) {
            self.at += 1;
            if !self.unreached.contains(address) {
                return Ok(address.clone());
            }
        }
        let pause = self.pause;
        self.pause = (2 * pause).min(self.pause_max);
        self.begin_round();
        Err(jitter(&mut self.prng, pause))
    }

    fn begin_round(&mut self) {
        (self.at, self.redirects) = (0, 0);
        self.unreached.clear();
    }

    /// Records that an assigner was not reached. This round does not ask it again: during an election the others still
    /// point at the dead leader, and each attempt may last until its timeout.
    pub fn unreached(&mut self, assigner: Address) {
        self.unreached.push(assigner);
    }

    /// Records a redirect to another assigner.
    pub fn redirected(&mut self, to: Address) {
        if self.redirects < MAX_REDIRECTS && !self.unreached.contains(&to) {
            self.redirects += 1;
            self.hint = Some(to);
        }
    }

    /// Records that the leader accepted the session, and its heartbeat interval. A new leader gives each session three
    /// intervals to come back. An assigner that is silent takes one and a half, so no pause is longer than one.
    pub fn attached(&mut self, heartbeat: Duration) {
        self.begin_round();
        self.pause_max = PAUSE_MAX.min(heartbeat);
        self.pause = PAUSE_FIRST.min(self.pause_max);
    }

    /// Records that the connection to the leader broke. That assigner is asked again at once.
    pub fn broken(&mut self, attached: Address) {
        self.hint = Some(attached);
    }

    /// Records that the leader stopped answering. That assigner is asked last.
    pub fn silent(&mut self, attached: &Address) {
        if let Some(place) = self.addresses.iter().position(|address| address == attached) {
            self.addresses.rotate_left(place + 1);
        }
    }

    /// Records that the leader refused the task, so that only time can help.
    pub fn refused(&mut self, by: Address, why: RefusedCode) {
        self.at = self.addresses.len();
        self.pause =
            if why == RefusedCode::NameTaken { PAUSE_FOR_NAME } else { PAUSE_AFTER_REFUSAL };
        // The first one after the pause, since it leads.
        if let Some(place) = self.addresses.iter().position(|address| *address == by) {
            self.addresses.rotate_left(place);
        }
    }
}

/// Returns a random number, different in each process: the standard library seeds each `RandomState` from the system's
/// randomness.
pub fn random_seed() -> u64 {
    RandomState::new().hash_one((std::process::id(), std::time::UNIX_EPOCH.elapsed().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> Address {
        format!("127.0.0.1:{port}").parse().unwrap()
    }

    fn dialer() -> Dialer {
        Dialer::new((1..=3).map(address).collect(), 1)
    }

    /// Returns the ports asked in one round, and the pause after it.
    fn round(dialer: &mut Dialer) -> (Vec<String>, Duration) {
        let mut asked = Vec::new();
        loop {
            match dialer.next_assigner() {
                Ok(address) => {
                    asked.push(address.as_str().rsplit_once(':').unwrap().1.to_owned());
                }
                Err(pause) => return (asked, pause),
            }
        }
    }

    #[test]
    fn the_list_is_asked_in_order_with_longer_and_longer_pauses_between() {
        let mut dialer = dialer();
        let mut max = PAUSE_FIRST;
        for _ in 0..8 {
            let (asked, pause) = round(&mut dialer);
            assert_eq!(asked, ["1", "2", "3"]);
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
    fn pointers_are_followed_but_not_in_circles() {
        let mut dialer = dialer();
        assert_eq!(dialer.next_assigner(), Ok(address(1)));
        dialer.redirected(address(9));
        assert_eq!(dialer.next_assigner(), Ok(address(9)));
        for _ in 0..10 {
            dialer.redirected(address(8));
        }
        assert_eq!(round(&mut dialer).0, ["8", "2", "3"]);
        let mut hops = 0;
        dialer.redirected(address(8));
        while dialer.next_assigner() == Ok(address(8)) {
            hops += 1;
            dialer.redirected(address(8));
        }
        assert_eq!(hops, MAX_REDIRECTS);
    }

    #[test]
    fn a_dead_leader_is_asked_once_a_round_though_the_others_point_at_it() {
        let mut dialer = dialer();
        for _ in 0..2 {
            let mut asked = Vec::new();
            while let Ok(assigner) = dialer.next_assigner() {
                asked.push(assigner.clone());
                match assigner == address(3) {
                    true => dialer.unreached(assigner),
                    false => dialer.redirected(address(3)),
                }
            }
            assert_eq!(asked, [1, 3, 2].map(address));
        }
    }

    #[test]
    fn one_that_broke_off_is_asked_first_and_one_that_is_silent_last() {
        let mut dialer = dialer();
        dialer.attached(Duration::from_secs(1));
        dialer.broken(address(2));
        assert_eq!(round(&mut dialer).0, ["2", "1", "2", "3"]);
        dialer.silent(&address(2));
        assert_eq!(round(&mut dialer).0, ["3", "1", "2"]);
    }

    #[test]
    fn a_refusal_is_asked_again_only_after_a_pause() {
        let mut dialer = dialer();
        assert_eq!(dialer.next_assigner(), Ok(address(1)));
        dialer.refused(address(2), RefusedCode::NoSuchJob);
        let (asked, pause) = round(&mut dialer);
        assert!(asked.is_empty() && pause >= PAUSE_AFTER_REFUSAL / 2, "{asked:?} {pause:?}");
        assert_eq!(dialer.next_assigner(), Ok(address(2)));
    }

    #[test]
    fn a_process_that_waits_for_a_name_asks_twice_within_the_default_heartbeat() {
        let heartbeat = mandoline_core::spec::JobSpec::new("kv".parse().unwrap()).heartbeat;
        let mut dialer = dialer();
        for _ in 0..100 {
            dialer.refused(address(1), RefusedCode::NameTaken);
            assert!(round(&mut dialer).1 <= heartbeat / 2);
        }
    }
}
