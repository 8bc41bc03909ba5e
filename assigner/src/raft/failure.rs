//! The failures that end a node.

use std::sync::Arc;

use tokio::sync::watch;

use crate::raft::bootstrap::RaftStartError;
use crate::raft::disk::DiskError;

/// A reason why a node has to stop.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeFailure {
    /// The node could not become a member.
    #[error(transparent)]
    Start(Arc<RaftStartError>),
    /// The storage failed. No acknowledged data is lost. The node can start again once the disk
    /// works.
    #[error(transparent)]
    Disk(Arc<DiskError>),
    /// Raft has stopped.
    #[error("Raft has stopped: {0}")]
    Raft(String),
}

/// Publishes the failure of a node.
#[derive(Clone, Debug)]
pub(crate) struct FailureReporter(watch::Sender<Option<NodeFailure>>);

impl FailureReporter {
    /// Creates the reporter, and the channel with the failure.
    pub(crate) fn new() -> (Self, watch::Receiver<Option<NodeFailure>>) {
        let (failure, failed) = watch::channel(None);
        (Self(failure), failed)
    }

    /// Reports a failure. The first one is the cause, and later ones follow from it.
    pub(crate) fn report(&self, failure: NodeFailure) {
        self.0.send_if_modified(|known| known.is_none() && known.replace(failure).is_none());
    }
}
