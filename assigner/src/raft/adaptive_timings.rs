//! The timeouts of a node: the configured ones, or longer ones if its peers are far away or disks
//! are slow.
//!
//! openraft accepts writes only while its last answered heartbeat is younger than an election
//! timeout, and a candidate starts again after that time. So the timeout must be longer than a
//! round trip. A node answers only once its earlier entries are on disk, so a slow disk delays
//! answers as distance does. Delays that come and go need no other timings: see `stalls`.
//!
//! | round trip | heartbeat every | a follower misses the leader after | a new leader, at the latest, after |
//! |--:|--:|--:|--:|
//! | up to 60 ms | 0.1 s | 0.55 s | 1.1 s |
//! | 100 ms | 0.18 s | 0.55 s | 1.1 s and 3 round trips |
//! | 200 ms | 0.36 s | 1 s | 2 s and 3 round trips |
//! | 300 ms | 0.54 s | 1.4 s | 2.9 s and 3 round trips |
//! | 600 ms | 1.1 s | 2.9 s | 5.8 s and 3 round trips |

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

use crate::raft::config::Timings;
use crate::raft::recent_times::{RecentPeak, RecentTimes};

impl Timings {
    /// Returns timings for nodes at this distance.
    #[must_use]
    pub fn for_round_trip(self, round_trip: Duration) -> Self {
        Self {
            // The reply to a heartbeat must arrive before the next heartbeat is due.
            heartbeat: self.heartbeat.max(round_trip * 3 / 2),
            // The reply to a vote may have to wait for a connection.
            election_min: self.election_min.max(round_trip * 2),
            // The last answered heartbeat is up to three round trips old.
            election_max: self.election_max.max(round_trip * 4),
            proposal_timeout: self.proposal_timeout.max(round_trip * 20),
        }
    }
}

/// The timings of a node, and the round trip that they are made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AdaptiveTimings {
    configured: Timings,
    round_trip: Duration,
}

impl AdaptiveTimings {
    pub(crate) const fn new(configured: Timings) -> Self {
        Self { configured, round_trip: Duration::ZERO }
    }

    pub(crate) fn timings(self) -> Timings {
        self.configured.for_round_trip(self.round_trip)
    }

    /// Returns timings for peers at this distance, or `None` if the current ones are good enough. A
    /// change costs an election, so there is tolerance in both directions.
    pub(crate) fn adapted_to(self, round_trip: Duration) -> Option<Self> {
        let near = self.configured.heartbeat * 3 / 5;
        let next = if round_trip <= near { Duration::ZERO } else { round_trip * 6 / 5 };
        let too_fast = round_trip > self.round_trip.max(near);
        let too_slow = next * 3 < self.round_trip;
        (too_fast || too_slow).then_some(Self { round_trip: next, ..self })
    }

    /// Returns true if a leader needs other timings at this distance. They need a restart, which
    /// costs its lead, and an election takes long on slow disks or a busy machine. So a leader
    /// keeps its timings as long as peers answer before the next heartbeat, or before slow disks
    /// have written, and until it could replace a dead leader sooner on all disks.
    pub(crate) fn must_change_under_leader(
        self,
        round_trip: Duration,
        slow_write: Duration,
    ) -> bool {
        let Timings { heartbeat, election_max, .. } = self.timings();
        let next = if slow_write.is_zero() { self.adapted_to(round_trip) } else { None };
        round_trip >= heartbeat.max(slow_write)
            || next.is_some_and(|next| next.timings().election_max < election_max)
    }
}

/// The latest response times of peers, by address.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<String, PeerDistance>>);

impl RoundTrips {
    pub(crate) fn knows(&self, address: &str) -> bool {
        self.peers().contains_key(address)
    }

    pub(crate) fn note(&self, address: &str, took: Duration) {
        self.peers().entry(address.to_owned()).or_default().note(took);
    }

    /// Forgets all peers but these.
    pub(crate) fn keep(&self, addresses: &[&str]) {
        self.peers().retain(|address, _| addresses.contains(&address.as_str()));
    }

    /// Returns the round trip to the farthest peer. It shrinks only after minutes.
    pub(crate) fn farthest(&self) -> Duration {
        let round_trip = |peer: &PeerDistance| peer.round_trip.max(peer.peak.longest());
        self.peers().values().map(round_trip).max().unwrap_or_default()
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<String, PeerDistance>> {
        lock(&self.0)
    }
}

/// The round trip to a peer: the shortest of its latest response times, or zero until there are
/// [`SAMPLES_MIN`] of them.
#[derive(Debug, Default)]
struct PeerDistance {
    samples: RecentTimes,
    last_fast_reply: Option<Instant>,
    round_trip: Duration,
    /// The round trips that were measured with enough samples.
    peak: RecentPeak,
}

impl PeerDistance {
    fn note(&mut self, took: Duration) {
        self.samples.note(took);
        if took < FAST_REPLY {
            self.last_fast_reply = Some(Instant::now());
        }
        if self.samples.count() < SAMPLES_MIN {
            return;
        }
        let shortest = self.samples.shortest().unwrap_or(took);
        if !self.samples.is_full() {
            self.round_trip = shortest;
            return;
        }
        let only_stalls = self.last_fast_reply.is_some_and(|at| at.elapsed() < FAST_REPLY_EVERY);
        self.round_trip = if only_stalls { shortest.min(self.round_trip) } else { shortest };
        self.peak.note(self.round_trip);
    }
}

/// A machine is often busy while a node starts, so the first replies of a near peer may be slow.
/// Timings made for them would soon need a restart, which interrupts the cluster's first commands.
pub(super) const SAMPLES_MIN: usize = 3;
/// The default timings work up to this round trip.
const FAST_REPLY: Duration = Duration::from_millis(250);
/// Even a process that stalls most of the time sends one fast reply within this time.
const FAST_REPLY_EVERY: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::recent_times::PEAK_COUNTS_FOR;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn near_nodes_have_the_usual_timings_and_far_ones_time_for_an_answer() {
        let configured = Timings::default();
        assert_eq!(AdaptiveTimings::new(configured).adapted_to(ms(50)), None);
        for round_trip in [61, 100, 200, 300, 600] {
            let pace = AdaptiveTimings::new(configured).adapted_to(ms(round_trip)).unwrap();
            let timings = pace.timings();
            assert!(timings.heartbeat >= ms(round_trip) * 3 / 2, "{timings:?}");
            assert!(timings.election_min > timings.heartbeat, "{timings:?}");
            // A heartbeat is up to a fifth of its time late, and its reply takes a round trip.
            let answered = timings.heartbeat * 6 / 5 + ms(round_trip);
            assert!(timings.election_max > answered, "{timings:?}");
        }
    }

    #[test]
    fn a_pace_stays_while_the_distance_changes_little() {
        let near = AdaptiveTimings::new(Timings::default());
        let far = near.adapted_to(ms(200)).unwrap();
        assert_eq!(far.adapted_to(ms(235)), None);
        assert_eq!(far.adapted_to(ms(80)), None);
        assert_ne!(far.adapted_to(ms(250)), None);
        assert_eq!(far.adapted_to(ms(1)), Some(near));
    }

    #[test]
    fn a_leader_loses_its_lead_only_to_timings_that_it_needs() {
        let near = AdaptiveTimings::new(Timings::default());
        assert!(!near.must_change_under_leader(ms(70), ms(0)), "heartbeats are answered in time");
        assert!(near.must_change_under_leader(ms(110), ms(0)));
        assert!(!near.must_change_under_leader(ms(110), ms(600)), "the disks take longer");
        let slow = near.adapted_to(ms(600)).unwrap();
        assert!(!slow.must_change_under_leader(ms(1), ms(600)), "the disks are still slow");
        assert!(slow.must_change_under_leader(ms(1), ms(0)));
        let slightly_slow = near.adapted_to(ms(100)).unwrap();
        assert!(!slightly_slow.must_change_under_leader(ms(1), ms(0)), "no election gets faster");
    }

    #[tokio::test(start_paused = true)]
    async fn a_far_peer_is_near_again_only_after_minutes() {
        let peers = RoundTrips::default();
        for took in [300, 400, 500, 400, 300, 2] {
            peers.note("peer", ms(took));
        }
        assert_eq!(peers.farthest(), ms(300));
        tokio::time::advance(PEAK_COUNTS_FOR).await;
        assert_eq!(peers.farthest(), ms(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_near_peer_is_far_only_once_it_has_stopped_answering_promptly() {
        let peers = RoundTrips::default();
        for took in [2, 700, 400, 200, 900, 600, 600, 600, 600, 600] {
            peers.note("peer", ms(took));
        }
        assert_eq!(peers.farthest(), ms(2));
        tokio::time::advance(FAST_REPLY_EVERY).await;
        peers.note("peer", ms(600));
        assert_eq!(peers.farthest(), ms(600));
    }

    #[test]
    fn slow_first_answers_do_not_make_a_peer_a_far_one() {
        let peers = RoundTrips::default();
        for (took, farthest) in [(400, 0), (200, 0), (2, 2)] {
            peers.note("peer", ms(took));
            assert_eq!(peers.farthest(), ms(farthest));
        }
    }

    #[test]
    fn a_late_answer_does_not_make_a_peer_a_far_one() {
        let peers = RoundTrips::default();
        for took in [900, 2, 800, 700, 600] {
            peers.note("near", ms(took));
        }
        assert_eq!(peers.farthest(), ms(2));
        for took in [320, 300, 310] {
            peers.note("far", ms(took));
        }
        assert_eq!(peers.farthest(), ms(300));
        peers.keep(&["near"]);
        assert_eq!(peers.farthest(), ms(2));
    }
}
