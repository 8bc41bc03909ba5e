//! The reply of a node that does not lead.

use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;

use crate::raft::RaftRole;

/// Names the leader, if it is known.
pub(super) fn redirect(role: &RaftRole) -> Reply {
    Reply::Redirect(leader_of(role))
}

/// Returns the address of the leader, or an empty one if it is not known.
pub(crate) fn leader_of(role: &RaftRole) -> pb::Redirect {
    match role {
        RaftRole::Follower { leader: Some(leader) } => {
            pb::Redirect { node: leader.node.0, address: leader.client.clone() }
        }
        RaftRole::Follower { leader: None } | RaftRole::Leader { .. } => pb::Redirect::default(),
    }
}
