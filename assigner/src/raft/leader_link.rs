//! A follower's connection to the leader's peer port, for the calls that it relays.

use mandoline_core::model::node_id::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::raft::Consensus;
use crate::raft::peer::{PeerRejection, calling_node};
use crate::raft::role::RaftRole;

/// A link to a leader that has contacted this node recently.
#[derive(Debug)]
pub struct LeaderLink {
    consensus: Consensus,
    leader: NodeId,
    address: String,
    /// The connection.
    pub channel: Channel,
}

impl Consensus {
    /// Returns a link to a node, if this node follows it and has had recent contact.
    pub fn link_to(&self, leader: NodeId) -> Option<LeaderLink> {
        if !self.follows(leader, 1) {
            return None;
        }
        let metrics = self.node.raft.current()?.metrics();
        let listed = metrics.borrow_watched().membership_config.get_node(&leader.0)?.peer.clone();
        let address = self.node.dialer.address_book().address(leader.0, &listed);
        let channel = self.node.relay_dialer.channel(&address).ok()?;
        Some(LeaderLink { consensus: self.clone(), leader, address, channel })
    }

    /// Admits a call that a member of this cluster relays to this node, and returns that member.
    pub fn admit_relay(&self, metadata: &MetadataMap) -> Result<NodeId, Status> {
        self.node.identity.admit(metadata)?;
        let relay = self.node.identity.get().and_then(|ours| calling_node(metadata, &ours));
        Ok(relay.ok_or(PeerRejection::NoCluster)?)
    }

    /// Returns true if this node follows a leader, and has heard it within this many timeouts of a
    /// quorum.
    fn follows(&self, leader: NodeId, timeouts: u32) -> bool {
        let within = self.node.raft.silence_limit(timeouts);
        matches!(&*self.role.borrow(), RaftRole::Follower { leader: Some(it) } if it.node == leader)
            && self.last_leader_contact().is_some_and(|at| at.elapsed() < within)
    }
}

impl LeaderLink {
    /// Returns a request of this node for the leader.
    pub fn request<T>(&self, message: T) -> Request<T> {
        self.consensus.node.relay_dialer.request(Some(self.leader), message)
    }

    /// Records a call that failed on the way.
    pub fn note_failure(&self, status: &Status) {
        self.consensus.node.relay_dialer.renew_after(&self.address, status);
    }

    /// Waits until another node leads, or the leader has been silent for a while. A task waits for
    /// a second or two before it looks for another way itself.
    pub async fn until_lost(&self) {
        while self.consensus.follows(self.leader, 2) {
            sleep(self.consensus.node.raft.timings().heartbeat).await;
        }
    }
}
