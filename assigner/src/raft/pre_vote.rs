//! Refuses to support an election while the leader may only be stalling.
//!
//! openraft's timers are fixed, so a follower asks for pre-votes after each longer silence. That
//! changes nothing unless a majority agrees. So only the voters need to apply the tolerance for
//! stalls (see `stalls`).

use mandoline_core::model::node_id::NodeId;
use openraft::RaftMetrics;
use tokio::time::timeout;

use crate::raft::node::RaftNode;
use crate::raft::role::role_of;
use crate::raft::types::Types;

/// Returns true if this node refuses a pre-vote that openraft might grant.
pub(crate) async fn refuses_pre_vote(node: &RaftNode, metrics: &RaftMetrics<Types>) -> bool {
    let Some(leader) = metrics.current_leader else { return false };
    if leader == metrics.id {
        return role_of(metrics, node.raft.step_down_timeout()).leader_term().is_some();
    }
    let Some(member) = metrics.membership_config.get_node(&leader) else { return false };
    node.raft.stalls.explain_silence(NodeId(leader)) && !is_gone(node, leader, &member.peer).await
}

/// Returns true if the leader's process has ended, or does not lead any more. A process that stalls
/// gives no answer, but the host of a dead one refuses the call at once.
async fn is_gone(node: &RaftNode, leader: u64, listed_at: &str) -> bool {
    let address = node.dialer.address_book().address(leader, listed_at);
    match timeout(node.raft.timings().heartbeat, node.dialer.hello(&address)).await {
        Ok(Ok(reply)) => reply.leader != listed_at || reply.lacks_quorum,
        Ok(Err(_)) => true,
        Err(_) => false,
    }
}
