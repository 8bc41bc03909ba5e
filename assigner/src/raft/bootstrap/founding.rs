//! The founding of a cluster: every founder stores its identity, and then the log begins.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use futures_util::future::{join_all, try_join_all};
use mandoline_core::log::command::ClusterId;
use mandoline_core::model::node_id::NodeId;
use mandoline_proto::command::cluster_id;
use mandoline_proto::pb;
use openraft::errors::{InitializeError, RaftError};

use crate::raft::bootstrap::restoring::restore_cluster;
use crate::raft::bootstrap::{RETRY_EVERY, RaftStartError, WaitReporter, founder_index, reason};
use crate::raft::node::RaftNode;
use crate::raft::peer::{self, PLEDGE, REPLY_TIMEOUT, with_timeout};
use crate::raft::types::ClusterMember;
use crate::raft::wire::{self, NodeIdentity};

/// Founds a cluster with the other nodes of a list. Only the first in the list coordinates, and the
/// others wait for its pledge.
pub(super) async fn found_together(
    node: &RaftNode,
    list: &[ClusterMember],
) -> Result<(), RaftStartError> {
    let index = founder_index(&node.bootstrap, &node.member)?
        .expect("a list of peers has an index for its node");
    let me = NodeId(index as u64 + 1);
    let mut log = WaitReporter::default();
    loop {
        if node.identity.get().is_some() {
            return Ok(());
        }
        let missing = ask_founders(node, me, list).await?;
        if !missing.is_empty() {
            log.report(&format!("Waiting for {}", missing.join(", ")));
        } else if index == 0 {
            return found(node, me, list.to_vec()).await;
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Founds a cluster of these founders, as the one that coordinates.
pub(super) async fn found(
    node: &RaftNode,
    me: NodeId,
    founders: Vec<ClusterMember>,
) -> Result<(), RaftStartError> {
    let identity = NodeIdentity { cluster: random_cluster_id(), node: me, founders };
    node.adopt_identity(identity.clone()).await?;
    found_cluster(node, &identity).await
}

/// Asks the other founders for their identity. Returns the founders that do not answer. Fails if
/// one of them knows this node from before.
async fn ask_founders(
    node: &RaftNode,
    me: NodeId,
    list: &[ClusterMember],
) -> Result<Vec<String>, RaftStartError> {
    let mut missing = Vec::new();
    let others: Vec<_> = (1..).map(NodeId).zip(list).filter(|(id, _)| *id != me).collect();
    // All at once, because they may be far away.
    let replies = join_all(others.iter().map(|(_, other)| node.dialer.hello(&other.peer))).await;
    for ((id, other), reply) in others.into_iter().zip(replies) {
        let Ok(reply) = reply else {
            missing.push(format!("{id} at {}", other.peer));
            continue;
        };
        if !reply.founded {
            continue;
        }
        let Ok(cluster) = cluster_id(&reply.cluster) else { continue };
        // The pledge may have arrived while the question was in flight.
        if node.identity.get().is_none() {
            return Err(RaftStartError::DiskGone { node: me, cluster, peer: other.peer.clone() });
        }
    }
    Ok(missing)
}

/// Has every founder store its identity, then begins the log.
pub(super) async fn found_cluster(
    node: &RaftNode,
    identity: &NodeIdentity,
) -> Result<(), RaftStartError> {
    let members: BTreeMap<u64, ClusterMember> =
        (1..).zip(identity.founders.iter().cloned()).collect();
    let others = members.iter().filter(|(id, _)| **id != identity.node.0);
    let pledges = others.map(async |(id, member)| {
        pledge(node, &NodeIdentity { node: NodeId(*id), ..identity.clone() }, &member.peer).await
    });
    try_join_all(pledges).await?;
    tracing::info!(cluster = %identity.cluster, members = members.len(), "Founding the cluster");
    if let Some(backup) = &node.backup {
        restore_cluster(node, identity, members, backup).await?;
    } else {
        match node.raft.running().await.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => return Ok(()),
            Err(error) => return Err(RaftStartError::Raft(error.to_string())),
        }
    }
    if identity.founders.len() > 1 {
        // All founders are up, so none has to notice first that there is no leader. If Raft has
        // ended, the node reports it.
        drop(node.raft.running().await.trigger().elect(false).await);
    }
    Ok(())
}

/// Has a founder store its identity. Waits for it if it is not up yet.
async fn pledge(
    node: &RaftNode,
    identity: &NodeIdentity,
    peer: &str,
) -> Result<(), RaftStartError> {
    let mut log = WaitReporter::default();
    loop {
        let call = async {
            let mut client = node.dialer.client(peer)?;
            let message = pb::RaftPledge { identity: Some(wire::pb_identity(identity)) };
            with_timeout(REPLY_TIMEOUT, client.pledge(node.dialer.request(None, message))).await
        };
        match call.await {
            Ok(_) => return Ok(()),
            Err(status) if peer::rejection_kind(&status) == Some(PLEDGE) => {
                return Err(RaftStartError::refused(peer.to_owned(), &status));
            }
            Err(status) => {
                log.report(&format!(
                    "Waiting for {} at {peer}: {}",
                    identity.node,
                    reason(&status)
                ));
                tokio::time::sleep(RETRY_EVERY).await;
            }
        }
    }
}

/// Draws an id that no other cluster has: 128 bits from the keys that the system seeds hash maps
/// with.
fn random_cluster_id() -> ClusterId {
    let keys = RandomState::new();
    ClusterId(u128::from(keys.hash_one(0_u8)) << 64 | u128::from(keys.hash_one(1_u8)))
}
