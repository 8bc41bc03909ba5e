//! The first entries of a cluster: its features, and then its identity. All other proposals wait
//! for these.

use std::sync::Arc;

use mandoline_core::log::command::Command;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::raft::member_poll::enable_at_founding;
use crate::raft::node::{LEADER_RETRY_EVERY, RaftNode};
use crate::raft::role::RaftRole;
use crate::wall_clock::wall_time;

/// Stores the cluster's id in the state, if this node leads and the state has none. The founders
/// agreed on the id.
pub(crate) async fn name_cluster(node: Arc<RaftNode>, mut role: watch::Receiver<RaftRole>) {
    loop {
        if role.wait_for(|role| matches!(role, RaftRole::Leader { .. })).await.is_err() {
            return;
        }
        let raft = node.raft.running().await;
        let identity = node.identity.get().expect("a leader has an identity");
        if node.state.get().cluster.is_some() {
            return;
        }
        let nodes = raft
            .metrics()
            .borrow_watched()
            .membership_config
            .nodes()
            .map(|(id, _)| *id)
            .max()
            .unwrap_or(0);
        // Greater than the incarnation of any earlier cluster here: callers outlive a cluster whose
        // disks were wiped.
        let incarnation = wall_time().as_millis().max(1);
        enable_at_founding(&node, &raft).await;
        let id = identity.cluster;
        let command = Arc::new(Command::FoundCluster { id, nodes, incarnation }.into());
        if let Err(error) = raft.client_write(command).await {
            tracing::debug!(%error, "Cluster id not stored: the next leader tries again");
            tokio::time::sleep(LEADER_RETRY_EVERY).await;
        }
    }
}
