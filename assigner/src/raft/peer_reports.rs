//! What the other members say about themselves each second: their version, their clock and their
//! disk.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mandoline_core::command::NodeId;
use mandoline_core::origin::WallTime;
use mandoline_proto::pb;

/// What a member says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReport {
    /// Its version of mandoline. Empty: an older one that does not say.
    pub version: String,
    /// The numbers of the log features that it supports.
    pub features: Vec<u32>,
    /// How far its clock is ahead of this node's, in milliseconds. The round trip makes it a little
    /// inexact.
    pub clock_ahead_ms: Option<i64>,
    /// How long its disk takes for a write with its syncs. `None`: an older member does not say.
    pub write_time: Option<Duration>,
    /// The longest of its latest writes. Zero if it does not say.
    pub longest_write: Duration,
    /// Identifies its access file. Zero: it has none.
    pub access_file: u64,
    /// Whether it acts as the leader, although no quorum answers it.
    pub lacks_quorum: bool,
}

impl PeerReport {
    /// Reads a reply that arrived at `now`.
    pub(crate) fn new(reply: &pb::RaftHelloReply, now: WallTime) -> Self {
        let ahead = i64::try_from(reply.at_ms).ok().zip(i64::try_from(now.as_millis()).ok());
        Self {
            version: reply.version.clone(),
            features: reply.features.clone(),
            clock_ahead_ms: ahead.filter(|(at, _)| *at != 0).map(|(at, now)| at - now),
            write_time: (reply.write_ms != 0).then(|| Duration::from_millis(reply.write_ms)),
            longest_write: Duration::from_millis(reply.longest_write_ms),
            access_file: reply.access_file,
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

    /// Returns the longest of a member's latest writes, or zero if that is unknown.
    pub(crate) fn longest_write(&self, node: NodeId) -> Duration {
        self.reports().get(&node).map(|report| report.longest_write).unwrap_or_default()
    }

    /// Returns the time in which a majority of all members writes, this one included. A leader
    /// needs no others. `time` reads the time of a member.
    pub(crate) fn majority(
        &self,
        own: Duration,
        time: impl Fn(&PeerReport) -> Duration,
    ) -> Duration {
        let mut times: Vec<Duration> = self.reports().values().map(time).collect();
        if times.is_empty() {
            return Duration::ZERO;
        }
        times.push(own);
        times.sort_unstable();
        times[times.len() / 2]
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
            reports.majority(ms(own), |report| report.write_time.unwrap_or_default())
        };
        assert_eq!(majority(900, &[]), ms(0), "a single node waits for nobody");
        assert_eq!(majority(900, &[5, 6]), ms(6));
        assert_eq!(majority(5, &[800, 900]), ms(800));
        assert_eq!(majority(5, &[800]), ms(800));
        assert_eq!(majority(5, &[0, 900]), ms(5), "an older member does not say");
    }
}
