//! The role of a node in its cluster: for the leader's loop, and for calls that need the leader.
//!
//! A leader without a quorum does not lead. It also pauses its heartbeats periodically. Otherwise
//! followers that still hear it would never elect another.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::failure::{FailureReporter, NodeFailure};
use crate::raft::node::RaftNode;
use crate::raft::runner::Raft;
use crate::raft::types::Types;

/// The role of a node in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftRole {
    /// The node leads: it has applied all entries that were committed before its term, and may
    /// propose.
    Leader {
        /// The leader's term. Two leaders never have the same term and the same node.
        term: u64,
    },
    /// The node follows, or has not joined yet.
    Follower {
        /// The leader, if the node knows it.
        leader: Option<LeaderAddress>,
    },
}

impl RaftRole {
    /// Returns the term in which this node leads, if it does.
    pub const fn leader_term(&self) -> Option<u64> {
        match self {
            Self::Leader { term } => Some(*term),
            Self::Follower { .. } => None,
        }
    }
}

/// The id and the address of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderAddress {
    /// The leader's id.
    pub node: NodeId,
    /// The leader's address for callers.
    pub client: String,
}

impl fmt::Display for LeaderAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.node, self.client)
    }
}

/// Returns the role of a node. A leader counts as a follower if no quorum has acknowledged it
/// for longer than `step_down_timeout`.
pub(crate) fn role_of(metrics: &RaftMetrics<Types>, step_down_timeout: Duration) -> RaftRole {
    let leader = metrics.current_leader;
    if leader != Some(metrics.id) {
        return RaftRole::Follower { leader: leader.and_then(|id| address_of(metrics, id)) };
    }
    let term = metrics.vote.leader_id;
    let has_caught_up = metrics.state.is_leader()
        && metrics.vote.committed
        && metrics.last_applied.is_some_and(|applied| applied.leader_id == term);
    let is_only_voter = metrics.membership_config.voter_ids().count() <= 1;
    let has_quorum = metrics
        .last_quorum_acked
        .is_some_and(|at| openraft::Instant::elapsed(&*at) <= step_down_timeout);
    if has_caught_up && (is_only_voter || has_quorum) {
        RaftRole::Leader { term: term.term }
    } else {
        RaftRole::Follower { leader: None }
    }
}

/// Returns the address of a member, as a leader.
pub(crate) fn address_of(metrics: &RaftMetrics<Types>, id: u64) -> Option<LeaderAddress> {
    let member = metrics.membership_config.get_node(&id)?;
    Some(LeaderAddress { node: NodeId(id), client: member.client.clone() })
}

/// Publishes the node's role until the node ends.
pub(crate) async fn publish_role(
    node: Arc<RaftNode>,
    role: watch::Sender<RaftRole>,
    failure: FailureReporter,
    ending: CancellationToken,
) {
    let watching = async {
        let mut rafts = node.raft.subscribe();
        loop {
            let Ok(raft) = rafts.wait_for(Option::is_some).await.map(|raft| raft.clone()) else {
                return;
            };
            let raft = raft.expect("`wait_for` found a value");
            let fatal = publish_until_raft_ends(&node, &raft, &role).await;
            // The node ends with its Raft, unless another Raft replaces it.
            if !rafts.has_changed().unwrap_or(false) {
                // If the disk failed, its own error is reported first.
                if node.writer.failed().borrow().is_none() {
                    failure.report(NodeFailure::Raft(fatal));
                }
                return;
            }
        }
    };
    ending.run_until_cancelled(watching).await;

    // The new leader is still worth knowing for redirected callers, and the last change may have
    // come with the end.
    let step_down_timeout = node.raft.step_down_timeout();
    let last = node
        .raft
        .current()
        .map(|raft| role_of(&raft.metrics().borrow_watched(), step_down_timeout));
    role.send_replace(match last {
        Some(follower @ RaftRole::Follower { .. }) => follower,
        Some(RaftRole::Leader { .. }) | None => RaftRole::Follower { leader: None },
    });
}

/// Publishes the node's role until this Raft ends. Returns the reason for the end.
async fn publish_until_raft_ends(
    node: &RaftNode,
    raft: &Raft,
    role: &watch::Sender<RaftRole>,
) -> String {
    let heartbeat = node.raft.timings().heartbeat;
    let mut updates = raft.metrics();
    let mut known_membership = None;
    let mut last_ack = None;
    let mut heartbeats = HeartbeatSwitch { led_since: None, is_on: true };
    loop {
        node.raft.stalls.note_awake(heartbeat);
        let metrics = updates.borrow_watched().clone();
        if let Err(fatal) = &metrics.running_state {
            return fatal.to_string();
        }

        if known_membership != *metrics.membership_config.log_id() {
            known_membership = *metrics.membership_config.log_id();
            let members = metrics.membership_config.nodes();
            node.dialer
                .address_book()
                .learn(members.map(|(id, member)| (*id, member.peer.as_str())));
        }
        if metrics.last_quorum_acked.is_some() && metrics.last_quorum_acked != last_ack {
            last_ack = metrics.last_quorum_acked;
            node.raft.stalls.note_contact(NodeId(metrics.id), heartbeat);
        }

        let step_down_timeout = node.raft.step_down_timeout();
        heartbeats.update(node, raft, &metrics, step_down_timeout);
        let current = role_of(&metrics, step_down_timeout);
        if current.leader_term().is_some() {
            node.leader_contact.send_replace(Some(Instant::now()));
        }
        role.send_if_modified(|previous| {
            let changed = *previous != current;
            *previous = current;
            changed
        });

        // The timer is needed because the metrics do not change while a leader gets no replies.
        tokio::select! {
            update = updates.changed() => if update.is_err() { return "it has ended".to_owned() },
            () = tokio::time::sleep(heartbeat) => {}
        }
    }
}

/// Pauses and resumes the heartbeats of a leader that has no quorum.
struct HeartbeatSwitch {
    /// Since when Raft takes this node for the leader.
    led_since: Option<Instant>,
    is_on: bool,
}

impl HeartbeatSwitch {
    fn update(
        &mut self,
        node: &RaftNode,
        raft: &Raft,
        metrics: &RaftMetrics<Types>,
        step_down_timeout: Duration,
    ) {
        if !metrics.state.is_leader() {
            self.led_since = None;
            return;
        }
        let led_since = *self.led_since.get_or_insert_with(Instant::now);
        let ack_age = metrics.last_quorum_acked.map(|at| openraft::Instant::elapsed(&*at));
        let silence = ack_age.unwrap_or_else(|| led_since.elapsed());
        let deposed_for = silence.checked_sub(step_down_timeout);
        let may_send = may_send_heartbeats(deposed_for, node.raft.quorum_timeout());

        // Setting the switch wakes Raft, whose metrics cause the next update. So set only changes.
        if self.is_on != may_send {
            self.is_on = may_send;
            raft.runtime_config().heartbeat(may_send);
        }
    }
}

/// Returns true if a leader may send heartbeats. `deposed_for` is the time since it has stepped
/// down for lack of a quorum.
///
/// It is silent for three timeouts: longer than the lease of its followers and an election timeout,
/// with time for the election itself. Then it tries for as long, since the others may have been
/// away.
fn may_send_heartbeats(deposed_for: Option<Duration>, quorum_timeout: Duration) -> bool {
    let Some(lost) = deposed_for else { return true };
    (lost.as_nanos() / (3 * quorum_timeout).as_nanos()) % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_quorum_is_silent_now_and_then() {
        let timeout = Duration::from_millis(100);
        let sends_heartbeats =
            |ms| may_send_heartbeats(Duration::from_millis(ms).checked_sub(timeout), timeout);
        let expected = [
            (0, true),
            (99, true),
            (100, false),
            (399, false),
            (400, true),
            (699, true),
            (700, false),
        ];
        for (ms, expected) in expected {
            assert_eq!(sends_heartbeats(ms), expected, "{ms} ms without an answer");
        }
    }
}
