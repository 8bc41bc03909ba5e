//! A node's way into a cluster: it founds one, alone or with others, or it joins one. A node with a
//! lost disk is detected here, too.
//!
//! **Together.** The first node in the list of peers asks all others for their identity. If none
//! has a log, the node draws the cluster's id and stores its own identity. It then has each of the
//! others do the same and sync it (`Pledge`). Only then does the log begin. So every founder has
//! its identity on disk from the first log entry on. If a founder has an empty disk but its peers
//! have a log, the founder is not late: its disk is lost. It must not return under its old id,
//! because it may have forgotten votes and acknowledgements. A founder that dies half-way continues
//! from there, because it stored its own identity first.
//!
//! **Join.** A new node asks for an id and stores it. `ClusterState::apply` never assigns an id
//! twice. The node then asks for its admission: the leader replicates the log to it as a learner,
//! and gives it a vote once it has caught up.

pub(crate) mod restoring;
pub(crate) mod founding;
mod joining;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::log::command::ClusterId;
use mandoline_core::model::node_id::NodeId;
use tokio::time::Instant;
use tonic::Status;

use crate::raft::backup::BackupError;
use crate::raft::bootstrap::founding::{found, found_cluster, found_together};
use crate::raft::bootstrap::joining::{join, request_admission, update_address};
use crate::raft::config::Bootstrap;
use crate::raft::disk::DiskError;
use crate::raft::foreign_calls::SecondCluster;
use crate::raft::node::{IdentityError, RaftNode};
use crate::raft::runner::RunnerError;
use crate::raft::types::ClusterMember;

/// The wait before founders that are not up yet are asked again.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// The interval at which a node repeats that it still waits for the same peer.
const REMIND_EVERY: Duration = Duration::from_secs(30);

/// A reason why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    /// The file of the node cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The options conflict with each other, or with the disk.
    #[error("invalid options: {0}")]
    Config(String),
    /// The data directory is empty, and the options have no way into a cluster.
    #[error(
        "the data directory is empty: found a cluster (`--init`, or the same `--peers` for each node), or join one \
         (`--join ADDRESS`)"
    )]
    Empty,
    /// The node is missing in its own list of peers.
    #[error(
        "the list of peers lacks this node, {peer}: it has {list}, and must have the peer address of every node"
    )]
    NotListed {
        /// The peer address of this node.
        peer: String,
        /// The list from the options.
        list: String,
    },
    /// The node has nothing on disk, but its cluster knows it. It cannot keep its id, because it
    /// may have forgotten votes and acknowledgements.
    #[error(
        "the data directory of {node} of cluster {cluster} is empty: its disk is lost, or the directory is wrong. If \
         the disk is lost, start a new node with `mandoline assigner --join {peer}`. At the same address it replaces \
         the old node. At another address, also remove the old node: `mandoline cluster remove {node}`"
    )]
    DiskGone {
        /// The node's old id.
        node: NodeId,
        /// The cluster of that node.
        cluster: ClusterId,
        /// The peer address of a member.
        peer: String,
    },
    /// A peer cannot found this cluster, or does not admit this node.
    #[error("peer {peer} rejected this node: {problem}")]
    Refused {
        /// The peer's address.
        peer: String,
        /// The peer's answer.
        problem: String,
    },
    /// The node was removed from its cluster, and has returned with its old disk.
    #[error(
        "{node} was removed from the cluster for good, according to {peer}: to join as a new node, empty its data \
         directory and run `mandoline assigner --join {peer}`"
    )]
    Removed {
        /// The removed node.
        node: NodeId,
        /// The peer address of the node that reports the removal.
        peer: String,
    },
    /// The disk is older than the node's acknowledgements.
    #[error(
        "the disk of {node} is an old copy: the node had acknowledged log entry {acknowledged}, but its log ends at \
         {newest}. The other nodes have the rest. Move the data directory away and start a new node with `mandoline \
         assigner --join {peer}`. At another address, also remove the old node: `mandoline cluster remove {node}`"
    )]
    OldDisk {
        /// The node with the old disk.
        node: NodeId,
        /// The peer address of a node with a newer log.
        peer: String,
        /// The newest committed entry that the node had acknowledged.
        acknowledged: u64,
        /// The newest entry on the disk.
        newest: u64,
    },
    /// The node has founded a cluster, although it is a member of another one.
    #[error(transparent)]
    SecondCluster(#[from] SecondCluster),
    /// The snapshot in the data directory cannot be restored.
    #[error("cannot restore {file}: {error}")]
    Restore {
        /// The file.
        file: String,
        /// The problem.
        error: BackupError,
    },
    /// There is a snapshot to restore, but this node founds no cluster.
    #[error("{file}: only the node that founds a cluster can restore a snapshot: {advice}")]
    RestoresNothing {
        /// The file.
        file: String,
        /// What to do.
        advice: String,
    },
    /// The system gave no thread, or the identity could not be stored.
    #[error("cannot start: {0}")]
    Io(#[from] io::Error),
    /// Raft did not start.
    #[error("cannot start: {0}")]
    Raft(String),
}

impl RaftStartError {
    fn refused(peer: String, status: &Status) -> Self {
        Self::Refused { peer, problem: status.message().to_owned() }
    }
}

impl From<IdentityError> for RaftStartError {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::Refused(refusal) => Self::Config(refusal.to_string()),
            IdentityError::Disk(error) => Self::Io(error),
            IdentityError::Raft(RunnerError(error)) => Self::Raft(error),
        }
    }
}

/// Checks the list of peers. Returns the node's position in it, for a node that founds a cluster
/// with others.
pub(crate) fn founder_index(
    bootstrap: &Bootstrap,
    member: &ClusterMember,
) -> Result<Option<usize>, RaftStartError> {
    let Bootstrap::Together(list) = bootstrap else {
        return Ok(None);
    };
    let joined = || list.iter().map(|member| member.peer.as_str()).collect::<Vec<_>>().join(",");
    let mut matches = list.iter().enumerate().filter(|(_, other)| other.peer == member.peer);
    let Some((index, _)) = matches.next() else {
        return Err(RaftStartError::NotListed { peer: member.peer.clone(), list: joined() });
    };
    let distinct: std::collections::BTreeSet<_> = list.iter().map(|member| &member.peer).collect();
    if distinct.len() < list.len() {
        return Err(RaftStartError::Config(format!(
            "the list of peers {} names an address twice",
            joined()
        )));
    }
    Ok(Some(index))
}

/// Makes the node a member, however long that takes. Returns once the node is a member or cannot
/// become one.
pub(crate) async fn run(node: Arc<RaftNode>) -> Result<(), RaftStartError> {
    match node.identity.get() {
        None => first_start(&node).await,
        Some(identity) => {
            node.adopt_identity((*identity).clone()).await?;
            if identity.node == NodeId(1)
                && !identity.founders.is_empty()
                && !node.is_founded().await
            {
                found_cluster(&node, &identity).await?;
            }
            if let Bootstrap::Join(via) = &node.bootstrap {
                request_admission(&node, via).await?;
            }
            update_address(&node).await
        }
    }
}

async fn first_start(node: &RaftNode) -> Result<(), RaftStartError> {
    match &node.bootstrap {
        Bootstrap::Refuse => Err(RaftStartError::Empty),
        Bootstrap::Alone => found(node, NodeId(1), vec![node.member.clone()]).await,
        Bootstrap::Together(list) => found_together(node, list).await,
        Bootstrap::Join(via) => join(node, via).await,
    }
}

/// Logs the reason for a wait: at once when it changes, and now and then while it stays the same.
#[derive(Debug, Default)]
struct WaitReporter {
    last_message: Option<(String, Instant)>,
}

impl WaitReporter {
    fn report(&mut self, text: &str) {
        let known = self.last_message.as_ref();
        if known
            .is_none_or(|(last_message, at)| last_message != text || at.elapsed() >= REMIND_EVERY)
        {
            tracing::info!("{text}");
            self.last_message = Some((text.to_owned(), Instant::now()));
        }
    }
}

/// Returns the message of a peer's answer, or the reason for the lack of one.
fn reason(status: &Status) -> String {
    if status.message().is_empty() {
        status.code().to_string()
    } else {
        status.message().to_owned()
    }
}
