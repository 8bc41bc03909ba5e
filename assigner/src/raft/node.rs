//! The shared parts of a node, and the moment when it gets its identity.
//!
//! A new node must serve its peers before it has an identity, because the others ask for it. So the
//! service runs from the start, and Raft begins once the identity is on disk.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline_control_port::access_file::AccessFile;
use mandoline_core::log::feature::Feature;
use mandoline_core::model::node_id::NodeId;
use tokio::sync::{Mutex as AsyncMutex, SetOnce, watch};
use tokio::time::Instant;

use crate::raft::config::Bootstrap;
use crate::raft::disk::DiskWrite;
use crate::raft::disk_writer::DiskWriter;
use crate::raft::foreign_calls::ForeignCalls;
use crate::raft::leadership::step_down;
use crate::raft::log::RaftLog;
use crate::raft::peer::{OwnIdentity, PeerDialer, PeerRejection};
use crate::raft::peer_reports::PeerReports;
use crate::raft::record::{self, RecordKind};
use crate::raft::runner::{RaftRunner, RunnerError};
use crate::raft::state_machine::AppliedState;
use crate::raft::types::ClusterMember;
use crate::raft::wire::{self, NodeIdentity};

/// The wait before a write is tried again that found no leader.
pub(crate) const LEADER_RETRY_EVERY: Duration = Duration::from_millis(5);

/// The shared parts of a node.
pub(crate) struct RaftNode {
    pub(crate) member: ClusterMember,
    pub(crate) bootstrap: Bootstrap,
    /// The backup from which this node founds its cluster.
    pub(crate) backup: Option<PathBuf>,
    /// The log features that this node supports.
    pub(crate) features: BTreeSet<Feature>,
    pub(crate) access_file: Option<AccessFile>,
    pub(crate) identity: OwnIdentity,
    pub(crate) dialer: Arc<PeerDialer>,
    /// Relayed calls have connections of their own, so that they never delay the log.
    pub(crate) relay_dialer: PeerDialer,
    pub(crate) peer_reports: Arc<PeerReports>,
    pub(crate) foreign_calls: ForeignCalls,
    pub(crate) state: AppliedState,
    pub(crate) writer: DiskWriter,
    pub(crate) log: RaftLog,
    /// Set once this node's log has all entries that it acknowledged, according to the other
    /// members.
    pub(crate) log_verified: SetOnce<()>,
    /// When this node last led, or accepted a request from a leader that has a quorum.
    pub(crate) leader_contact: watch::Sender<Option<Instant>>,
    /// Its lock is also the lock for a change of the identity.
    pub(crate) raft: RaftRunner,
    /// Held during a membership change, and while a feature is enabled. So there is one change at a
    /// time, and a decision about the members cannot be outdated.
    pub(crate) membership_lock: AsyncMutex<()>,
}

/// A reason why a node could not take an identity.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error(transparent)]
    Refused(#[from] PeerRejection),
    #[error("cannot store the identity of this node: {0}")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Raft(#[from] RunnerError),
}

impl RaftNode {
    /// Gives the node its identity: first on disk, then for others, then Raft begins.
    ///
    /// A pledge for a cluster that was never founded can be replaced by another one, under the same
    /// id. A node that has a log never changes its identity.
    pub(crate) async fn adopt_identity(&self, identity: NodeIdentity) -> Result<(), IdentityError> {
        let mut machine = self.raft.lock().await;
        let before = self.identity.get();
        if before.as_deref() != Some(&identity) {
            if let Some(before) = before {
                self.check_replaceable(&before, &identity).await?;
            }
            let record = record::seal(RecordKind::Identity, 0, &wire::pb_identity(&identity));
            self.writer.write_durably(DiskWrite::Identity(record)).await?;
            self.identity.set(identity.clone());
        }
        if self.raft.current().is_none() {
            self.raft.start(identity.node, &mut machine).await?;
        }
        Ok(())
    }

    async fn check_replaceable(
        &self,
        before: &NodeIdentity,
        next: &NodeIdentity,
    ) -> Result<(), PeerRejection> {
        if before.node != next.node {
            let text =
                format!("this node is already {} and cannot become {}", before.node, next.node);
            return Err(PeerRejection::Pledge(text));
        }
        if self.is_founded().await {
            let text = format!("this node is already a member of cluster {}", before.cluster);
            return Err(PeerRejection::Pledge(text));
        }
        Ok(())
    }

    /// Restarts Raft with a snapshot, before its log begins.
    pub(crate) async fn begin_with(&self, snapshot: DiskWrite) -> Result<(), IdentityError> {
        let mut machine = self.raft.lock().await;
        let id = self.id().expect("a founder has an identity");
        self.raft.end().await?;
        self.writer.write_durably(snapshot).await?;
        self.raft.start(id, &mut machine).await?;
        Ok(())
    }

    /// Restarts Raft with other timeouts, after a transfer of the leadership.
    pub(crate) async fn restart_with_timings(&self) -> Result<(), IdentityError> {
        let mut machine = self.raft.lock().await;
        let (Some(id), Some(raft)) = (self.id(), self.raft.current()) else { return Ok(()) };
        step_down(&raft).await;
        self.raft.end().await?;
        // All entries of the log must be on disk before another Raft relies on them.
        self.writer.write_durably(DiskWrite::Append(Vec::new())).await?;
        self.raft.start(id, &mut machine).await?;
        Ok(())
    }

    /// Returns the index of the newest entry in this node's log or state.
    pub(crate) fn last_index(&self) -> u64 {
        self.log.newest().max(self.state.newest().map_or(0, |applied| applied.index))
    }

    /// Returns true if the node has a log, so its cluster was founded.
    pub(crate) async fn is_founded(&self) -> bool {
        match self.raft.current() {
            Some(raft) => raft.is_initialized().await.unwrap_or(false),
            None => false,
        }
    }

    /// Returns the numbers of the features that this node supports.
    pub(crate) fn feature_numbers(&self) -> Vec<u32> {
        self.features.iter().map(|feature| feature.number()).collect()
    }

    /// Rejects a node that does not support all enabled features. The operators' token is checked
    /// with each call.
    pub(crate) fn check_features(
        &self,
        node: NodeId,
        known: &BTreeSet<Feature>,
    ) -> Result<(), PeerRejection> {
        let state = self.state.get();
        let mut needed = state.features.iter().filter(|it| **it != Feature::OperatorToken);
        if needed.all(|feature| known.contains(feature)) {
            Ok(())
        } else {
            Err(PeerRejection::TooOld(node))
        }
    }

    /// Returns this node's id, once it has one.
    pub(crate) fn id(&self) -> Option<NodeId> {
        self.identity.get().map(|identity| identity.node)
    }
}
