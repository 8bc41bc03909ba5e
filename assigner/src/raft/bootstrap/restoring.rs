//! A cluster that is founded from a backup. The founder has the state on its disk as a snapshot
//! before its log begins, and the others receive it as any node that is far behind.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use mandoline_core::log::state::ClusterState;
use mandoline_proto::pb;
use prost::Message;

use crate::raft::backup::{Backup, BackupError};
use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::Bootstrap;
use crate::raft::node::RaftNode;
use crate::raft::state_machine::{snapshot_header, snapshot_write};
use crate::raft::types::{
    ClusterMember, LeaderId, LogId, Membership, SnapshotMeta, StoredMembership,
};
use crate::raft::wire::{self, NodeIdentity};
use crate::wall_clock::wall_time;

/// The position of the state in the log: before all entries.
const FIRST: LogId = LogId { leader_id: LeaderId { term: 0, node_id: 0 }, index: 1 };

/// Checks that this node founds a cluster and can read the backup. `index` is its position among
/// the founders.
pub(crate) fn check_restore(
    file: &Path,
    bootstrap: &Bootstrap,
    index: Option<usize>,
) -> Result<(), RaftStartError> {
    let elsewhere = |advice: String| RaftStartError::RestoresNothing {
        file: file.display().to_string(),
        advice,
    };
    match (bootstrap, index) {
        (Bootstrap::Together(list), Some(1..)) => {
            Err(elsewhere(format!("restore it on the first node of the list, {}", list[0].peer)))
        }
        (Bootstrap::Join(_), _) => Err(elsewhere("start this node with `--init`".to_owned())),
        _ => Backup::read(file).map(drop).map_err(|error| unreadable(file, error)),
    }
}

/// Begins the log with the state from a backup.
pub(super) async fn restore_cluster(
    node: &RaftNode,
    identity: &NodeIdentity,
    members: BTreeMap<u64, ClusterMember>,
    file: &Path,
) -> Result<(), RaftStartError> {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || Backup::read(&path)).await;
    let backup = read.map_err(|error| RaftStartError::Raft(error.to_string()))?;
    let Backup { saved_at, state, .. } = backup.map_err(|error| unreadable(file, error))?;
    check_founders(node, &members, &state).await?;
    let count = members.len() as u64;
    let state = state.restored_at(wall_time(), saved_at, identity.cluster, count);
    let voters = vec![members.keys().copied().collect()];
    let members = Membership::new(voters, members)
        .map_err(|error| RaftStartError::Raft(error.to_string()))?;
    let last_membership = StoredMembership::new(Some(FIRST), members);
    let meta = SnapshotMeta { last_log_id: Some(FIRST), last_membership };
    let bytes = Bytes::from(pb::State::from(&state).encode_to_vec());
    node.begin_with(snapshot_write(&snapshot_header(meta, &bytes), &bytes)).await?;
    let jobs = state.jobs.len();
    let incarnation = state.incarnation;
    tracing::info!(jobs, incarnation, "Restored the cluster from a snapshot");
    if let Err(error) = std::fs::remove_file(file) {
        tracing::warn!(file = %file.display(), %error, "The restored snapshot was not removed");
    }
    Ok(())
}

/// Checks that every founder knows the features of the state, which one of 0.1.1 may not.
async fn check_founders(
    node: &RaftNode,
    members: &BTreeMap<u64, ClusterMember>,
    state: &ClusterState,
) -> Result<(), RaftStartError> {
    for member in members.values().filter(|member| **member != node.member) {
        // All have answered a moment ago.
        let reply = node.dialer.hello(&member.peer).await;
        let reply =
            reply.map_err(|status| RaftStartError::refused(member.peer.clone(), &status))?;
        if !state.features.is_subset(&wire::features(&reply.features)) {
            let problem = "its version of mandoline cannot read the snapshot: update it".to_owned();
            return Err(RaftStartError::Refused { peer: member.peer.clone(), problem });
        }
    }
    Ok(())
}

fn unreadable(file: &Path, error: BackupError) -> RaftStartError {
    RaftStartError::Restore { file: file.display().to_string(), error }
}
