//! Measures short stalls, so that a node can wait them out.
//!
//! On an overloaded machine a process stalls repeatedly. An election does not help then: the next
//! leader stalls too, and all tasks must find it before their leases end. So a node remembers how
//! late its own timer was, and how late its contacts were. A *contact* is a message from the
//! leader, or at the leader an answer from a quorum.
//!
//! The result is the node's *tolerance*: the longest silence that it attributes to a stall. It is
//! zero on a machine without stalls. It applies at once, without a restart of Raft:
//!
//! * A leader keeps its role and its sessions for that much longer (`role`).
//! * A voter supports no election for that long after a contact (`pre_vote`).
//! * Calls to peers wait that long for an answer (`network`).
//!
//! Safety does not depend on the tolerance, because each lease needs a fresh answer from a quorum.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

use crate::raft::recent_times::RecentPeak;

/// The stalls that a node has seen.
#[derive(Debug, Default)]
pub(crate) struct Stalls(Mutex<Observations>);

#[derive(Debug, Default)]
struct Observations {
    /// When this process should run next, at the latest.
    wake_due: Option<Instant>,
    /// The latest contact, and its leader.
    contact: Option<(NodeId, Instant)>,
    delays: RecentPeak,
}

impl Stalls {
    /// Records that this process runs, and that it should run again within a heartbeat.
    pub(crate) fn note_awake(&self, heartbeat: Duration) {
        let mut observations = self.observations();
        if let Some(due) = observations.wake_due.replace(Instant::now() + heartbeat) {
            observations.note_delay(due.elapsed());
        }
    }

    /// Records a contact. The time between two leaders is an election, and no stall.
    pub(crate) fn note_contact(&self, leader: NodeId, heartbeat: Duration) {
        let mut observations = self.observations();
        let before = observations.contact.replace((leader, Instant::now()));
        if let Some((_, at)) = before.filter(|(earlier, _)| *earlier == leader) {
            observations.note_delay((at + heartbeat).elapsed());
        }
    }

    /// Returns how long a silence may last and still be a stall.
    pub(crate) fn tolerance(&self) -> Duration {
        let observations = self.observations();
        // After a stall, a call may ask before the timer has run.
        let overdue =
            observations.wake_due.map(|due| due.elapsed()).filter(|delay| is_stall(*delay));
        let longest = observations.delays.longest().max(overdue.unwrap_or_default());
        (longest * STALLS_IN_A_ROW).min(TOLERANCE_MAX)
    }

    /// Returns true if stalls can explain why a leader is silent.
    pub(crate) fn explain_silence(&self, leader: NodeId) -> bool {
        let contact = self.observations().contact;
        contact.is_some_and(|(last_leader, at)| {
            last_leader == leader && at.elapsed() < self.tolerance()
        })
    }

    /// Records a stall that has not happened.
    #[cfg(test)]
    pub(crate) fn inject(&self, stall: Duration) {
        self.observations().note_delay(stall);
    }

    fn observations(&self) -> MutexGuard<'_, Observations> {
        lock(&self.0)
    }
}

impl Observations {
    fn note_delay(&mut self, delay: Duration) {
        if is_stall(delay) {
            self.delays.note(delay);
        }
    }
}

/// A delay beyond the largest tolerance is an outage. It must not slow the next election down.
fn is_stall(delay: Duration) -> bool {
    (STALL_MIN..TOLERANCE_MAX).contains(&delay)
}

/// The usual timeouts cover shorter delays, even several in a row.
const STALL_MIN: Duration = Duration::from_millis(150);
/// A heartbeat can wait at both of its ends, and the next stall may be longer than the last one.
const STALLS_IN_A_ROW: u32 = 3;
/// Half of the default lease. If the leader's host is dead, the rest is needed for an election.
const TOLERANCE_MAX: Duration = Duration::from_millis(2_500);

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::raft::recent_times::PEAK_COUNTS_FOR;

    const HEARTBEAT: Duration = ms(100);
    const LEADER: NodeId = NodeId(1);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the stalls of a node whose contacts were this many milliseconds apart.
    async fn after(gaps: &[u64]) -> Stalls {
        let stalls = Stalls::default();
        for gap in [0].iter().chain(gaps) {
            advance(ms(*gap)).await;
            stalls.note_contact(LEADER, HEARTBEAT);
        }
        stalls
    }

    #[tokio::test(start_paused = true)]
    async fn patience_follows_the_slowest_contact() {
        for (what, gaps, tolerance) in [
            ("calm", [100, 200, 100], 0),
            ("stalls", [500, 100, 300], 1_200),
            ("long stalls", [100, 2_000, 100], 2_500),
            ("an outage", [100, 9_000, 100], 0),
            ("a distance", [400, 400, 400], 900),
        ] {
            let stalls = after(&gaps).await;
            assert_eq!(stalls.tolerance(), ms(tolerance), "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn patience_shrinks_only_after_minutes() {
        let stalls = after(&[800, 60_000, 300]).await;
        for tolerance in [2_100, 600, 0] {
            assert_eq!(stalls.tolerance(), ms(tolerance));
            advance(PEAK_COUNTS_FOR / 2).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_is_no_stall() {
        let stalls = after(&[100]).await;
        advance(ms(1_000)).await;
        assert!(!stalls.explain_silence(LEADER));
        stalls.note_contact(NodeId(2), HEARTBEAT);
        assert_eq!(stalls.tolerance(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_stalled_itself_excuses_its_leader_for_a_while() {
        let stalls = after(&[100]).await;
        stalls.note_awake(HEARTBEAT);
        advance(ms(800)).await;
        assert!(stalls.explain_silence(LEADER) && !stalls.explain_silence(NodeId(2)));
        for waited in (800..3_000).step_by(100) {
            stalls.note_awake(HEARTBEAT);
            assert_eq!(stalls.explain_silence(LEADER), waited < 2_100);
            advance(HEARTBEAT).await;
        }
    }
}
