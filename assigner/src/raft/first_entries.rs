//! The entries that come before any other command: the baseline features, and the cluster's id.
//!
//! The id comes first because generations begin with the cluster's incarnation. The features come
//! first so that no other code has to wait for them. A new cluster lacks both, while a stored log
//! or a backup may lack only features.

use std::sync::Arc;

use futures_util::future::try_join_all;
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::watch;

use crate::raft::member_poll::enable_at_founding;
use crate::raft::node::{LEADER_RETRY_EVERY, RaftNode};
use crate::raft::role::RaftRole;
use crate::raft::runner::Raft;
use crate::raft::types::Types;
use crate::wall_clock::wall_time;

type WriteResult = Result<(), RaftError<Types, ClientWriteError<Types>>>;

/// Returns true if this node has applied the first entries, so that other commands may follow.
pub(crate) fn has_first_entries(node: &RaftNode) -> bool {
    node.state.get().cluster.is_some() && missing_features(node).next().is_none()
}

/// Waits until this node leads, and then writes the first entries that are missing.
pub(crate) async fn write_first_entries(node: Arc<RaftNode>, mut role: watch::Receiver<RaftRole>) {
    while role.wait_for(|role| matches!(role, RaftRole::Leader { .. })).await.is_ok() {
        let raft = node.raft.running().await;
        let Err(error) = write_missing_entries(&node, &raft).await else { return };
        tracing::debug!(%error, "First entries not stored: the next leader tries again");
        tokio::time::sleep(LEADER_RETRY_EVERY).await;
    }
}

async fn write_missing_entries(node: &RaftNode, raft: &Raft) -> WriteResult {
    // Every member knows these features, so a member that is down does not hold them up.
    let enable = |feature| write(raft, Command::EnableFeature { feature });
    try_join_all(missing_features(node).map(enable)).await?;

    if node.state.get().cluster.is_none() {
        enable_at_founding(node, raft).await;
        write(raft, founding_command(node, raft)).await?;
    }
    Ok(())
}

/// Returns the baseline features that this node announces, and that are still off.
fn missing_features(node: &RaftNode) -> impl Iterator<Item = Feature> {
    let state = node.state.get();
    let baseline = Feature::BASELINE.iter().copied();
    baseline.filter(move |feature| !state.has(*feature) && node.features.contains(feature))
}

/// Returns the command that stores the id on which the founders have agreed.
fn founding_command(node: &RaftNode, raft: &Raft) -> Command {
    let id = node.identity.get().expect("a leader has an identity").cluster;
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let nodes = metrics.membership_config.nodes().map(|(id, _)| *id).max().unwrap_or(0);

    // Greater than the incarnation of any earlier cluster here: callers outlive a cluster whose
    // disks were wiped.
    let incarnation = wall_time().as_millis().max(1);
    Command::FoundCluster { id, nodes, incarnation }
}

async fn write(raft: &Raft, command: Command) -> WriteResult {
    raft.client_write(Arc::new(command.into())).await.map(drop)
}
