//! Consensus: the leader proposes commands, and every node applies them in the same order, once a
//! quorum has them on disk.
//!
//! [`Consensus`] is the interface for the rest of the assigner. Only this folder names openraft. So
//! another implementation could replace it without a change elsewhere
//! (`docs/internals/adr/0008-openraft-0.10.md`).
//!
//! A command enters in `proposals`, is written to disk by `log`, reaches the other nodes through
//! `network`, and is applied by `state_machine`. Read those four first.
//!
//! Each module uses only those above it in the list. `types` and `wire` define the log, and
//! `record` its form on disk. `disk`, `disk_writer` and `log` store it, and `state_machine` applies
//! it. `peer`, `network` and `peer_service` connect the nodes. `runner` runs openraft, and `node`
//! and `bootstrap` make a process a member. `member_poll` learns the features that the other
//! members support. The modules after it have the methods of [`Consensus`], by job.

pub mod types;
pub(crate) mod wire;
pub(crate) mod record;
pub(crate) mod data_dir;
pub mod disk;
pub mod backup;
pub(crate) mod recent_times;
pub(crate) mod disk_writer;
pub(crate) mod log;
pub mod state_machine;
pub mod config;
pub(crate) mod address_book;
pub(crate) mod adaptive_timings;
mod stalls;
pub mod peer;
pub(crate) mod peer_reports;
pub(crate) mod foreign_calls;
pub(crate) mod network;
pub(crate) mod runner;
mod leadership;
pub(crate) mod node;
pub(crate) mod membership_change;
pub mod bootstrap;
mod failure;
mod role;
mod pre_vote;
pub mod peer_service;
pub(crate) mod member_poll;
mod first_entries;
mod log_compaction;
mod status;
mod leader_link;
mod proposals;
mod members;
mod lifecycle;
#[cfg(test)]
pub(crate) mod tests;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::node_id::NodeId;
use mandoline_proto::pb::peer_server::PeerServer;
use openraft::errors::ForwardToLeader;
use tokio::sync::{OnceCell, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::incidents::IncidentLog;
pub use crate::raft::failure::NodeFailure;
pub use crate::raft::foreign_calls::{ForeignCall, SecondCluster};
pub use crate::raft::leader_link::LeaderLink;
pub use crate::raft::members::{ADD_MEMBER_TIMEOUT, MemberError};
pub use crate::raft::membership_change::MemberTransition;
use crate::raft::node::RaftNode;
pub use crate::raft::peer_reports::{PeerReport, WriteTimes};
use crate::raft::peer_service::PeerService;
pub use crate::raft::proposals::{COMMAND_BYTES_MAX, ProposeError};
pub use crate::raft::role::{LeaderAddress, RaftRole};
pub use crate::raft::status::{MemberStatus, RaftStatus};
use crate::raft::types::Types;

/// The log target of openraft, for filters. openraft logs every step of an election, and logs
/// normal events of a start or stop as errors.
pub const LOG_TARGET: &str = "openraft";

/// One node of the cluster: a handle, cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    node: Arc<RaftNode>,
    role: watch::Receiver<RaftRole>,
    failed: watch::Receiver<Option<NodeFailure>>,
    /// Ends the tasks.
    ending: CancellationToken,
    tasks: TaskTracker,
    /// The thread that writes to the disk.
    writer: Arc<Mutex<Option<JoinHandle<()>>>>,
    /// Cancelled when the shutdown begins, before the transfer of the leadership.
    stopping: CancellationToken,
    stopped: Arc<OnceCell<()>>,
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consensus")
            .field("node", &self.node.id())
            .field("role", &*self.role.borrow())
            .finish()
    }
}

impl Consensus {
    /// Returns the service for peers. The caller serves it on the peer port, with its own TLS and
    /// tokens.
    pub fn service(&self) -> PeerServer<PeerService> {
        // Parts are of 1 MiB, so the usual limit of 4 MiB for a message holds.
        PeerServer::new(PeerService::new(self.node.clone()))
    }

    /// Returns the state as of the newest command that this node has applied.
    pub fn state(&self) -> Arc<ClusterState> {
        self.node.state.get()
    }

    /// Returns the recent incidents among the entries that this node has applied.
    pub(crate) fn incidents(&self) -> &IncidentLog {
        &self.node.state.incidents
    }

    /// Returns this node's id, once it has one.
    pub fn node_id(&self) -> Option<NodeId> {
        self.node.id()
    }

    /// Returns true if a feature is enabled. Every member supports it then, so the log may use it.
    pub fn supports(&self, feature: Feature) -> bool {
        self.state().has(feature)
    }

    /// Returns a channel with the role of this node.
    pub fn role(&self) -> watch::Receiver<RaftRole> {
        self.role.clone()
    }

    /// Waits until this node has applied the entry at `index`. Returns false if the node stops
    /// first.
    pub async fn wait_applied(&self, index: u64) -> bool {
        self.node.state.wait(index).await
    }

    /// Waits for a failure of the node, and returns it. Never returns for a node that runs, or that
    /// was asked to stop.
    pub async fn failed(&self) -> NodeFailure {
        let mut failed = self.failed.clone();
        let failure =
            failed.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
        match failure {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    fn has_ended(&self) -> bool {
        self.ending.is_cancelled() || self.failed.borrow().is_some()
    }

    /// Returns the leader to ask, unless that is this node.
    fn other_leader(&self, forward: &ForwardToLeader<Types>) -> Option<LeaderAddress> {
        let node = NodeId(forward.leader_id?);
        let client = forward.leader_node.as_ref()?.client.clone();
        (Some(node) != self.node.id()).then_some(LeaderAddress { node, client })
    }
}
