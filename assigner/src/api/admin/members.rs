//! The members of the cluster, and the transfer of its leadership.

use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::Address;
use mandoline_proto::error::WireError;
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::AdminContext;
use crate::api::admin::leader_router::at_leader;
use crate::api::admin::operator::operator_of;
use crate::api::admin::statuses::LeaderCallError;
use crate::raft::ADD_MEMBER_TIMEOUT;
use crate::raft::types::ClusterMember;

/// Adds a node, or changes the addresses of a member.
pub(super) async fn add(
    context: &AdminContext,
    request: Request<pb::AddMemberRequest>,
) -> Result<pb::AddMemberReply, Status> {
    let pb::AddMemberRequest { node, client_address, peer_address } = request.get_ref();
    let node = parse_node_id(*node)?;
    for (field, address) in [("client_address", client_address), ("peer_address", peer_address)] {
        let parsed: Result<Address, _> = address.parse();
        parsed.map_err(|error| WireError::new(field, error))?;
    }
    let member = ClusterMember { client: client_address.clone(), peer: peer_address.clone() };
    let by = operator_of(&request);
    at_leader!(context, request, add_member, async {
        context.consensus.add_member(node, member.clone(), ADD_MEMBER_TIMEOUT).await?;
        context.note_change(&by, format!("add node {node}")).await;
        Ok(pb::AddMemberReply { node: node.0 })
    })
    .await
}

/// Removes a node for good.
pub(super) async fn remove(
    context: &AdminContext,
    request: Request<pb::RemoveMemberRequest>,
) -> Result<pb::RemoveMemberReply, Status> {
    let node = parse_node_id(request.get_ref().node)?;
    let by = operator_of(&request);
    at_leader!(context, request, remove_member, async {
        context.consensus.remove_member(node).await?;
        context.note_change(&by, format!("remove node {node}")).await;
        Ok(pb::RemoveMemberReply {})
    })
    .await
}

/// Transfers the leadership to a node, or to the voter with the most log entries.
pub(super) async fn transfer(
    context: &AdminContext,
    request: Request<pb::TransferRequest>,
) -> Result<pb::TransferReply, Status> {
    let wanted = request.get_ref().node;
    let by = operator_of(&request);
    at_leader!(context, request, transfer, async {
        let successor = match wanted {
            0 => transfer_target(context)?,
            node => NodeId(node),
        };
        // After the transfer this node can write nothing, so the audit record has to come first.
        // The check keeps a refused transfer out of the audit log.
        context.consensus.check_transfer(successor)?;
        context.note_change(&by, format!("transfer the leadership to {successor}")).await;
        let leader = context.consensus.transfer_leader(successor).await?;
        Ok(pb::TransferReply { leader: leader.0 })
    })
    .await
}

/// Returns the other voter with the most log entries.
fn transfer_target(context: &AdminContext) -> Result<NodeId, LeaderCallError> {
    let status = context.consensus.status();
    let others = status.members.iter().filter(|m| m.voter && Some(m.node) != status.node);
    others.max_by_key(|member| member.matched).map(|member| member.node).ok_or_else(|| {
        LeaderCallError::Final(Status::failed_precondition(
            "no other voter can take over the leadership: add a node first",
        ))
    })
}

fn parse_node_id(node: u64) -> Result<NodeId, WireError> {
    match node {
        0 => Err(WireError::new(
            "node",
            "is zero: to add a new node, start it with `mandoline assigner --join ADDRESS`",
        )),
        node => Ok(NodeId(node)),
    }
}
