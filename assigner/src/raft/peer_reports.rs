//! What the other members report about themselves each second: their version, their clock and their
//! disk.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::wall_time::WallTime;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;

/// What a member says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReport {
    /// Its version of mandoline.
    pub version: String,
    /// The numbers of the log features that it supports.
    pub features: Vec<u32>,
    /// How far its clock is ahead of this node's in milliseconds. The delay of the reply makes this
    /// slightly too low.
    pub clock_ahead_ms: i64,
    /// The speed of its disk.
    pub disk: WriteTimes,
    /// The fingerprint of its access file, if it has one.
    pub access_file: Option<u64>,
    /// Whether it acts as the leader, although no quorum responds to it.
    pub lacks_quorum: bool,
}

/// How long a member's disk takes for a write, including its syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTimes {
    /// The shortest of its latest writes, which shows a lasting delay and ignores outliers.
    pub shortest: Duration,
    /// The longest of its latest writes.
    pub longest: Duration,
}

impl PeerReport {
    /// Reads a reply that arrived at `now`.
    pub(crate) fn new(reply: &pb::RaftHelloReply, now: WallTime) -> Self {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        Self {
            version: reply.version.clone(),
            features: reply.features.clone(),
            clock_ahead_ms: signed(reply.at_ms) - signed(now.as_millis()),
            disk: WriteTimes {
                shortest: Duration::from_millis(reply.write_ms),
                longest: Duration::from_millis(reply.longest_write_ms),
            },
            access_file: (reply.access_file != 0).then_some(reply.access_file),
            lacks_quorum: reply.lacks_quorum,
        }
    }
}

/// The latest report of each other member.
#[derive(Debug, Default)]
pub(crate) struct PeerReports(Mutex<BTreeMap<NodeId, PeerReport>>);

impl PeerReports {
    pub(crate) fn note(&self, node: NodeId, report: PeerReport) {
        self.reports().insert(node, report);
    }

    /// Forgets all members but these.
    pub(crate) fn keep(&self, members: impl Fn(NodeId) -> bool) {
        self.reports().retain(|node, _| members(*node));
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<PeerReport> {
        self.reports().get(&node).cloned()
    }

    /// Returns true if a member has said that no quorum answers it.
    pub(crate) fn lacks_quorum(&self, node: NodeId) -> bool {
        self.reports().get(&node).is_some_and(|report| report.lacks_quorum)
    }

    /// Returns the longest of a member's latest writes. Callers add it to a timeout, so it is zero
    /// if it is unknown.
    pub(crate) fn longest_write(&self, node: NodeId) -> Duration {
        self.reports().get(&node).map_or(Duration::ZERO, |report| report.disk.longest)
    }

    /// Returns the time within which a majority of the members has finished a write. A commit needs
    /// only a majority, so slower members do not delay it.
    ///
    /// `own` is this node's time, and `time` selects the comparable time of another member.
    pub(crate) fn majority(
        &self,
        own: Duration,
        time: impl Fn(WriteTimes) -> Duration,
    ) -> Duration {
        let mut times: Vec<Duration> = self.reports().values().map(|it| time(it.disk)).collect();
        if times.is_empty() {
            // We know of no other member whose writes we would wait for.
            return Duration::ZERO;
        }

        // A majority of n members is n / 2 + 1, so the slowest member of the fastest majority has
        // the index n / 2. For example, with times of 5, 6 and 900 ms the result is 6 ms.
        times.push(own);
        times.sort_unstable();
        times[times.len() / 2]
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerReport>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_follow_the_disks_of_a_majority() {
        let ms = Duration::from_millis;
        let majority = |own: u64, others: &[u64]| {
            let reports = PeerReports::default();
            for (node, write_ms) in (2..).zip(others) {
                let reply = pb::RaftHelloReply { write_ms: *write_ms, ..Default::default() };
                reports.note(NodeId(node), PeerReport::new(&reply, WallTime::from_millis(0)));
            }
            reports.majority(ms(own), |disk| disk.shortest)
        };
        assert_eq!(majority(900, &[]), ms(0), "a single node waits for nobody");
        assert_eq!(majority(900, &[5, 6]), ms(6));
        assert_eq!(majority(5, &[800, 900]), ms(800));
        assert_eq!(majority(5, &[800]), ms(800));
    }
}
