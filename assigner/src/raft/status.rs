//! The status of a node and its cluster, for operators.

use std::collections::BTreeSet;
use std::time::Duration;

use mandoline_core::log::command::ClusterId;
use mandoline_core::model::node_id::NodeId;
use openraft::RaftMetrics;
use tokio::time::Instant;

use crate::raft::Consensus;
use crate::raft::foreign_calls::ForeignCall;
use crate::raft::membership_change::{MemberTransition, transition_of};
use crate::raft::peer_reports::PeerReport;
use crate::raft::role::RaftRole;
use crate::raft::types::{ClusterMember, Types};

/// The status of a node and its cluster, as far as the node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The cluster, once the node has one.
    pub cluster: Option<ClusterId>,
    /// The node's id, once it has one.
    pub node: Option<NodeId>,
    /// The node's role.
    pub role: RaftRole,
    /// The node's term.
    pub term: u64,
    /// The index of the last log entry.
    pub last_log: Option<u64>,
    /// The index of the newest entry that the node has applied.
    pub applied: Option<u64>,
    /// The index of the last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// The index of the last entry that was purged from the log.
    pub purged: Option<u64>,
    /// How long the node's disk takes for a write.
    pub write_time: Duration,
    /// How long a write has been in progress, if it hangs. Otherwise zero.
    pub write_hung_for: Duration,
    /// The latest call from a node of another cluster.
    pub foreign_call: Option<ForeignCall>,
    /// The members, by id.
    pub members: Vec<MemberStatus>,
}

/// The status of a member, as far as a node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's id.
    pub node: NodeId,
    /// The member's addresses.
    pub member: ClusterMember,
    /// Whether it votes. Otherwise it is a learner.
    pub voter: bool,
    /// Whether it leads.
    pub leader: bool,
    /// The index of the last entry that it certainly has on disk. Only the leader knows it.
    pub matched: Option<u64>,
    /// Whether it has answered the leader within an election timeout. Only the leader knows it.
    pub reachable: bool,
    /// What it says about itself, if it has answered this node.
    pub report: Option<PeerReport>,
    /// Its transition, during a change of the voters.
    pub change: Option<MemberTransition>,
}

impl Consensus {
    /// Returns true if this node leads, or has heard from a leader lately. A node that the leader
    /// cannot reach still learns from the others who leads.
    pub fn has_leader_contact(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.node.raft.silence_limit(4);
        self.role.borrow().leader_term().is_some()
            || self.last_leader_contact().is_some_and(is_recent)
    }

    /// Returns when this node last led, or heard from a leader that has a quorum.
    pub fn last_leader_contact(&self) -> Option<Instant> {
        *self.node.leader_contact.borrow()
    }

    /// Returns the status of the node and its cluster.
    pub fn status(&self) -> RaftStatus {
        let identity = self.node.identity.get();
        let mut status = RaftStatus {
            cluster: identity.as_ref().map(|identity| identity.cluster),
            node: identity.map(|identity| identity.node),
            role: self.role.borrow().clone(),
            term: 0,
            last_log: None,
            applied: self.node.state.newest().map(|id| id.index),
            snapshot: None,
            purged: None,
            write_time: self.node.writer.write_time(),
            write_hung_for: self.node.writer.hung_for(),
            foreign_call: self.node.foreign_calls.latest(),
            members: Vec::new(),
        };
        let Some(metrics) = self.node.raft.metrics() else {
            return status;
        };
        status.term = metrics.current_term;
        status.last_log = metrics.last_log_index;
        status.snapshot = metrics.snapshot.map(|id| id.index);
        status.purged = metrics.purged.map(|id| id.index);
        status.members = member_statuses(&metrics, |member| {
            // A member answers after up to two writes, and the latest answer may be a third one
            // old.
            let raft = &self.node.raft;
            raft.timings().election_max
                + raft.stalls.tolerance()
                + 3 * self.node.peer_reports.longest_write(member)
        });
        for member in &mut status.members {
            member.report = self.node.peer_reports.get(member.node);
        }
        status
    }
}

/// Returns the status of each member. A member is reachable if it has answered the leader within
/// its time.
fn member_statuses(
    metrics: &RaftMetrics<Types>,
    reply_timeout: impl Fn(NodeId) -> Duration,
) -> Vec<MemberStatus> {
    let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    let matched = |id: &u64| metrics.replication.as_ref()?.get(id).copied().flatten();
    let has_acked = |id: &u64| {
        let known = metrics.heartbeat.as_ref().and_then(|known| known.get(id).copied().flatten());
        known.is_some_and(|at| openraft::Instant::elapsed(&*at) <= reply_timeout(NodeId(*id)))
    };
    let member = |(id, member): (&u64, &ClusterMember)| MemberStatus {
        node: NodeId(*id),
        member: member.clone(),
        voter: voters.contains(id),
        leader: metrics.current_leader == Some(*id),
        matched: matched(id).map(|entry| entry.index),
        reachable: *id == metrics.id || has_acked(id),
        report: None,
        change: transition_of(metrics.membership_config.membership(), *id),
    };
    metrics.membership_config.nodes().map(member).collect()
}
