//! Joins an existing cluster, and reports a member's new address to the leader.

use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use mandoline_proto::command::cluster_id;
use mandoline_proto::pb;
use openraft::async_runtime::watch::WatchReceiver;
use tonic::{Code, Status};

use crate::raft::bootstrap::{RETRY_EVERY, RaftStartError, WaitReporter, reason};
use crate::raft::node::RaftNode;
use crate::raft::peer::{
    self, FOREIGN, NO_OPERATOR_TOKEN, REMOVED, REPLY_TIMEOUT, TOO_OLD, with_timeout,
};
use crate::raft::runner::Raft;
use crate::raft::wire::{self, NodeIdentity};

/// The timeout for the admission of a new node, with the time to catch up.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(70);

/// Joins a cluster under a new id.
pub(super) async fn join(node: &RaftNode, via: &[String]) -> Result<(), RaftStartError> {
    let identity = ask_for_id(node, via).await?;
    tracing::info!(node = %identity.node, cluster = %identity.cluster, "Joining the cluster");
    node.adopt_identity(identity).await?;
    request_admission(node, via).await
}

/// Asks the cluster for a new id, however long that takes.
async fn ask_for_id(node: &RaftNode, via: &[String]) -> Result<NodeIdentity, RaftStartError> {
    let mut peers = PeerRotation::new(via);
    loop {
        let Some(peer) = peers.next() else { std::future::pending().await };
        let reply = async {
            let mut client = node.dialer.client(&peer)?;
            let message = pb::RaftJoin { features: node.feature_numbers() };
            let reply =
                with_timeout(REPLY_TIMEOUT, client.join(node.dialer.request(None, message)))
                    .await?;
            let pb::RaftJoinReply { cluster, node } = reply.into_inner();
            let cluster =
                cluster_id(&cluster).map_err(|error| Status::internal(error.to_string()))?;
            Ok(NodeIdentity { cluster, node: NodeId(node), founders: vec![] })
        };
        match reply.await {
            Ok(identity) => return Ok(identity),
            Err(status)
                if matches!(peer::rejection_kind(&status), Some(TOO_OLD | NO_OPERATOR_TOKEN)) =>
            {
                return Err(RaftStartError::refused(peer, &status));
            }
            Err(status) => peers.handle_failure(&peer, &status).await,
        }
    }
}

/// Requests admission until the log has this node as a voter.
///
/// A node whose own log already has it as a voter still asks each peer once. If it was removed, its
/// own log may not know that.
pub(super) async fn request_admission(
    node: &RaftNode,
    via: &[String],
) -> Result<(), RaftStartError> {
    let mut peers = PeerRotation::new(via);
    let mut is_confirmed = false;
    loop {
        let raft = node.raft.running().await;
        if is_voter(&raft) && (is_confirmed || peers.has_asked_all()) {
            return Ok(());
        }
        let (Some(peer), Some(id)) = (peers.next(), node.id()) else {
            return Ok(());
        };
        let admission = async {
            let mut client = node.dialer.client(&peer)?;
            let fresh = !node.is_founded().await;
            let member = Some(wire::pb_member(&node.member));
            let features = node.feature_numbers();
            let message = pb::RaftAdmit { node: id.0, member, fresh, features };
            with_timeout(ADMISSION_TIMEOUT, client.admit(node.dialer.request(None, message))).await
        };
        match admission.await {
            Ok(_) => {
                is_confirmed = true;
                // The new membership reaches this node's log a moment later.
                let wait = raft.wait(Some(REPLY_TIMEOUT));
                let became_voter = wait.metrics(
                    |m| m.membership_config.voter_ids().any(|voter| voter == id.0),
                    "admission",
                );
                drop(became_voter.await);
            }
            Err(status) if peer::rejection_kind(&status) == Some(REMOVED) => {
                return Err(RaftStartError::Removed { node: id, peer });
            }
            Err(status) if peer::rejection_kind(&status) == Some(TOO_OLD) => {
                return Err(RaftStartError::refused(peer, &status));
            }
            Err(status) if peer::rejection_kind(&status) == Some(FOREIGN) => {
                tracing::error!(
                    peer,
                    error = status.message(),
                    "Cannot join: the peer belongs to another cluster"
                );
                tokio::time::sleep(REPLY_TIMEOUT).await;
            }
            Err(status) => peers.handle_failure(&peer, &status).await,
        }
    }
}

/// Has the leader store this node's address, if it has changed since the last start.
pub(super) async fn update_address(node: &RaftNode) -> Result<(), RaftStartError> {
    let mut log = WaitReporter::default();
    loop {
        let raft = node.raft.running().await;
        let me = *raft.node_id();
        // Once there is a leader, this node soon knows the newest members.
        let with_leader =
            raft.wait(None).metrics(|metrics| metrics.current_leader.is_some(), "a leader").await;
        let Ok(metrics) = with_leader else {
            // Another Raft replaces this one, or the node ends and this task with it.
            tokio::time::sleep(RETRY_EVERY).await;
            continue;
        };
        let (Some(leader), Some(known)) =
            (metrics.current_leader, metrics.membership_config.get_node(&me))
        else {
            return Ok(());
        };
        if *known == node.member {
            return Ok(());
        }
        let listed_address =
            metrics.membership_config.get_node(&leader).map_or("", |member| &member.peer);
        let peer = if leader == me {
            node.member.peer.clone()
        } else {
            node.dialer.address_book().address(leader, listed_address)
        };
        let update = async {
            let mut client = node.dialer.client(&peer)?;
            let member = Some(wire::pb_member(&node.member));
            let features = node.feature_numbers();
            let message = pb::RaftAdmit { node: me, member, fresh: false, features };
            with_timeout(REPLY_TIMEOUT, client.admit(node.dialer.request(None, message))).await
        };
        match update.await {
            Ok(_) => {
                tracing::info!(peer = %node.member.peer, "The cluster has this node's new address");
            }
            Err(status) if peer::rejection_kind(&status) == Some(REMOVED) => {
                return Err(RaftStartError::Removed { node: NodeId(me), peer });
            }
            Err(status) if peer::rejection_kind(&status) == Some(TOO_OLD) => {
                return Err(RaftStartError::refused(peer, &status));
            }
            Err(status) => log.report(&format!("Waiting for {peer}: {}", reason(&status))),
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Returns true if this node votes, according to its own log.
fn is_voter(raft: &Raft) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.voter_ids().any(|voter| voter == metrics.id)
}

/// The peers to ask, one after the other. A leader that a peer has named comes first.
struct PeerRotation<'a> {
    via: &'a [String],
    next: usize,
    leader: Option<String>,
    log: WaitReporter,
}

impl<'a> PeerRotation<'a> {
    fn new(via: &'a [String]) -> Self {
        Self { via, next: 0, leader: None, log: WaitReporter::default() }
    }

    fn next(&mut self) -> Option<String> {
        if let Some(leader) = self.leader.take() {
            return Some(leader);
        }
        let peer = self.via.get(self.next % self.via.len().max(1)).cloned();
        self.next += 1;
        peer
    }

    /// Returns whether each peer was asked, and the leader that the last one named.
    const fn has_asked_all(&self) -> bool {
        self.next >= self.via.len() && self.leader.is_none()
    }

    /// Notes a better peer to ask next if the failure reveals one. Otherwise waits a moment.
    async fn handle_failure(&mut self, peer: &str, status: &Status) {
        self.leader = peer::leader_hint(status).map(str::to_owned);
        if self.leader.is_some() {
            return;
        }
        if status.code() == Code::Unimplemented
            && let Some(next) = port_after(peer)
            && self.via.iter().any(|via| via == peer)
        {
            self.log.report(&format!("{peer} is a client port, not a peer port: trying {next}"));
            self.leader = Some(next);
            return;
        }
        self.log.report(&format!("Waiting for {peer}: {}", reason(status)));
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Returns the address one port higher. By default this is a node's peer port.
fn port_after(address: &str) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(1)?))
}
