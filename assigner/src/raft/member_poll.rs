//! Polls each member every second for its identity. So this node learns the distance of the others,
//! and the features that they support.
//!
//! A member of 0.1.1 cannot read the parts of the log that are newer than [`Feature::BASELINE`].
//! Three rules keep the state the same on all members during an update:
//!
//! * The leader writes [`Command::EnableFeature`] for such a feature only after every member has
//!   reported its support in the same round.
//! * A node that lacks an enabled feature is not admitted, and gets the reason.
//! * A node rejects an entry or a snapshot with a feature that it does not know. So a member that
//!   is downgraded stops at that point of the log.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::model::node_id::NodeId;
use mandoline_proto::command::cluster_bytes;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::{Bootstrap, Timings};
use crate::raft::disk_writer::SLOW_DISK;
use crate::raft::leadership::{LEADER_TRANSFER_TIMEOUT, transfer_leadership};
use crate::raft::membership_change::lock_membership;
use crate::raft::node::RaftNode;
use crate::raft::peer::REPLY_TIMEOUT;
use crate::raft::peer_reports::PeerReport;
use crate::raft::runner::Raft;
use crate::raft::wire;
use crate::wall_clock::wall_time;

/// The interval between two polls.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The timeout for a starting node to learn its own acknowledgements from the others. Near ones
/// answer within milliseconds.
const VERIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// Another disk must be this many times as fast. So the leadership does not go to and fro between
/// equal disks.
const TRANSFER_MIN_SPEEDUP: u32 = 4;

/// Polls the members until this node fails.
pub(crate) async fn run(node: Arc<RaftNode>) -> Result<Infallible, RaftStartError> {
    let mut missing = UnreachableMembers::default();
    loop {
        let raft = node.raft.running().await;
        let others = others(&node, &raft);
        let poll_all =
            join_all(others.iter().map(|(id, address)| poll_member(&node, *id, address)));
        let mut replies = pin!(poll_all);
        let replies = match timeout(VERIFY_TIMEOUT, replies.as_mut()).await {
            Ok(replies) => replies,
            Err(_) => {
                // Silent members do not hold up the start.
                node.log_verified.set(()).ok();
                replies.await
            }
        };
        let replies = replies.into_iter().collect::<Result<Vec<_>, RaftStartError>>()?;
        node.log_verified.set(()).ok();

        let silent = others.iter().zip(&replies).filter(|(_, reply)| reply.is_none());
        let silent: BTreeSet<NodeId> = silent.map(|((id, _), _)| NodeId(*id)).collect();
        leave_slow_disk(&node, &raft, |voter| !silent.contains(&voter)).await;
        if let Some(missing) = missing.record_round(silent) {
            report_unreachable(&node, others.len() + 1, &missing);
        }

        // The founding of the cluster enables features itself.
        if let Some(peer_features) = replies.into_iter().collect::<Option<Vec<_>>>()
            && node.state.get().cluster.is_some()
        {
            enable(&node, &raft, &others, &peer_features).await;
        }
        forget_former_members(&node, &others);
        adapt_timings(&node).await?;
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn forget_former_members(node: &RaftNode, others: &[(u64, String)]) {
    let addresses: Vec<&str> = others.iter().map(|(_, address)| address.as_str()).collect();
    if !others.is_empty() {
        // Before the log names members, the measurements from the founding of the cluster count.
        node.dialer.round_trips().keep(&addresses);
        node.peer_reports.keep(|node| others.iter().any(|(id, _)| *id == node.0));
    }
}

/// Restarts Raft if it needs other timeouts.
async fn adapt_timings(node: &RaftNode) -> Result<(), RaftStartError> {
    if node.raft.needs_other_timings() {
        node.restart_with_timings().await?;
        let Timings { heartbeat, election_max, .. } = node.raft.timings();
        tracing::info!(
            ?heartbeat,
            ?election_max,
            "Adjusted the Raft timeouts to the distance and the disks of the nodes"
        );
    }
    Ok(())
}

/// Transfers the leadership to the voter with the fastest disk, if this node leads and its own disk
/// is slow. `is_reachable` tells which members answer.
async fn leave_slow_disk(node: &RaftNode, raft: &Raft, is_reachable: impl Fn(NodeId) -> bool) {
    let own = node.writer.write_time().max(node.writer.hung_for());
    if own < SLOW_DISK || !raft.is_leader() {
        return;
    }
    let successors = raft.voter_ids().map(NodeId).filter(|voter| is_reachable(*voter));
    // All disks may have become slow at once, so the slowest of a successor's latest writes counts.
    let successors = successors.filter_map(|successor| {
        let disk = node.peer_reports.get(successor)?.disk;
        Some((disk.longest, successor))
    });
    if let Some((faster, successor)) = successors.min()
        && faster * TRANSFER_MIN_SPEEDUP < own
    {
        tracing::info!(write_time = ?own, heir = %successor, "Transferring the leadership: this node's disk is slow");
        transfer_leadership(raft, successor.0, LEADER_TRANSFER_TIMEOUT).await;
    }
}

/// Returns the other members, learners too, with their addresses.
fn others(node: &RaftNode, raft: &Raft) -> Vec<(u64, String)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.membership_config.nodes().filter(|(id, _)| **id != metrics.id);
    members
        .map(|(id, member)| (*id, node.dialer.address_book().address(*id, &member.peer)))
        .collect()
}

/// Asks a member for its features. Returns `None` if it does not answer. Fails if this node has
/// lost entries that it had acknowledged to that member.
async fn poll_member(
    node: &RaftNode,
    id: u64,
    peer: &str,
) -> Result<Option<BTreeSet<Feature>>, RaftStartError> {
    let cluster = node.identity.get().map(|ours| cluster_bytes(ours.cluster));
    let reply = match node.dialer.hello(peer).await {
        Ok(reply) if reply.node == id && Some(&reply.cluster) == cluster.as_ref() => reply,
        Ok(_) | Err(_) => return Ok(None),
    };
    node.peer_reports.note(NodeId(id), PeerReport::new(&reply, wall_time()));
    let acknowledged = reply.acknowledged;
    let newest = node.last_index();
    if let Some(node) = node.id()
        && acknowledged > newest
    {
        return Err(RaftStartError::OldDisk { node, peer: peer.to_owned(), acknowledged, newest });
    }
    Ok(Some(wire::features(&reply.features)))
}

/// The members that do not answer. A member is reported once, after two missed rounds: a starting
/// node takes a moment.
#[derive(Debug, Default)]
struct UnreachableMembers {
    last: BTreeSet<NodeId>,
    reported: BTreeSet<NodeId>,
}

impl UnreachableMembers {
    /// Records the silent members of a round. Returns the missing members, if they have changed.
    fn record_round(&mut self, silent: BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let missing: BTreeSet<NodeId> = silent.intersection(&self.last).copied().collect();
        self.last = silent;
        let has_changed = missing != self.reported;
        self.reported.clone_from(&missing);
        has_changed.then_some(missing)
    }
}

fn report_unreachable(node: &RaftNode, members: usize, missing: &BTreeSet<NodeId>) {
    let names = missing.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    if missing.is_empty() {
        tracing::info!("All nodes answer");
    } else if node.bootstrap == Bootstrap::Alone {
        let id = node.id().map_or_else(String::new, |id| id.to_string());
        tracing::warn!(
            "Waiting for {names}: this data directory belongs to {id} of a cluster of {members}, so --init has \
             no effect. Start the other nodes, or check the network to them"
        );
    } else {
        tracing::warn!("Waiting for {names}");
    }
}

/// Enables the other features that all founders support, before the cluster has its first job. If
/// a founder does not answer in time, the next polls enable them.
pub(crate) async fn enable_at_founding(node: &RaftNode, raft: &Raft) {
    let others = others(node, raft);
    let poll_all = join_all(others.iter().map(|(id, address)| poll_member(node, *id, address)));
    let Ok(replies) = timeout(VERIFY_TIMEOUT, poll_all).await else { return };
    let peer_features: Option<Vec<_>> =
        replies.into_iter().map(|reply| reply.ok().flatten()).collect();
    if let Some(peer_features) = peer_features {
        enable(node, raft, &others, &peer_features).await;
    }
}

/// Enables the features that all members support, if this node leads.
async fn enable(
    node: &RaftNode,
    raft: &Raft,
    polled_members: &[(u64, String)],
    peer_features: &[BTreeSet<Feature>],
) {
    let state = node.state.get();
    let due = features_to_enable(&state.features, &node.features, peer_features);
    if due.is_empty() || !raft.is_leader() {
        return;
    }
    // With this lock, no node can join between the check of the members and the log entry.
    let _changing = lock_membership(node).await;
    if others(node, raft).iter().map(|(id, _)| id).ne(polled_members.iter().map(|(id, _)| id)) {
        return;
    }
    for feature in due {
        let write = raft.client_write(Arc::new(Command::EnableFeature { feature }.into()));
        match timeout(REPLY_TIMEOUT, write).await {
            Ok(Ok(_)) => tracing::info!(?feature, "Feature enabled: every member supports it"),
            Ok(Err(error)) => {
                tracing::debug!(?feature, %error, "Feature not enabled: the next leader tries again");
            }
            Err(_) => return,
        }
    }
}

/// Returns the features that this node and all others support, and that are not enabled yet.
fn features_to_enable(
    enabled: &BTreeSet<Feature>,
    own: &BTreeSet<Feature>,
    others: &[BTreeSet<Feature>],
) -> BTreeSet<Feature> {
    let disabled = own.difference(enabled).copied();
    disabled
        .filter(|feature| others.iter().all(|peer_features| peer_features.contains(feature)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_are_missing_are_told_of_once() {
        let none = BTreeSet::new();
        let two = BTreeSet::from([NodeId(2), NodeId(3)]);
        let mut missing = UnreachableMembers::default();
        assert_eq!(missing.record_round(two.clone()), None, "they may just start");
        assert_eq!(missing.record_round(two.clone()), Some(two.clone()));
        assert_eq!(missing.record_round(two), None);
        assert_eq!(missing.record_round(none.clone()), Some(none));
    }

    #[test]
    fn a_feature_waits_for_the_last_member_that_does_not_know_it() {
        let none = BTreeSet::new();
        let all = BTreeSet::from([Feature::Trial]);
        assert_eq!(features_to_enable(&none, &all, &[]), all, "a cluster of one");
        assert_eq!(features_to_enable(&none, &all, &[all.clone(), none.clone()]), none);
        assert_eq!(features_to_enable(&none, &none, &[all.clone(), all.clone()]), none);
        assert_eq!(features_to_enable(&none, &all, &[all.clone(), all.clone()]), all);
        assert_eq!(features_to_enable(&all, &all, &[all.clone(), all.clone()]), none, "it is on");
    }
}
