//! Conversions between openraft's types and `mandoline.v1`, for the disk and for peers.
//!
//! They are here and not in `proto`, because only this folder may name openraft. `pb_x` encodes,
//! `x` decodes. A decoding error is a [`WireError`] with the name of the field.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mandoline_core::log::command::{ClusterId, LogEntry};
use mandoline_core::log::feature::Feature;
use mandoline_core::model::node_id::NodeId;
use mandoline_proto::command::{cluster_bytes, cluster_id};
use mandoline_proto::error::{WireError, need};
use mandoline_proto::pb;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::raft::types::{
    ClusterMember, LeaderId, LogId, Membership, Payload, RaftEntry, SnapshotMeta, StoredMembership,
    Types, Vote,
};

/// The identity of a node. It is the first record that a node writes to its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The founding members of the cluster, in the order of their ids from one. Empty for a node
    /// that joined.
    pub(crate) founders: Vec<ClusterMember>,
}

pub(crate) fn pb_identity(identity: &NodeIdentity) -> pb::RaftIdentity {
    pb::RaftIdentity {
        cluster: cluster_bytes(identity.cluster),
        node: identity.node.0,
        founders: identity.founders.iter().map(pb_member).collect(),
    }
}

pub(crate) fn identity(wire: pb::RaftIdentity) -> Result<NodeIdentity, WireError> {
    if wire.node == 0 {
        return Err(WireError::new("node", "is zero"));
    }
    Ok(NodeIdentity {
        cluster: cluster_id(&wire.cluster).map_err(|error| error.within("identity"))?,
        node: NodeId(wire.node),
        founders: wire.founders.into_iter().map(member).collect(),
    })
}

pub(crate) fn pb_log_id(id: &LogId) -> pb::RaftLogId {
    pb::RaftLogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(crate) fn log_id(wire: pb::RaftLogId) -> LogId {
    LogId::new(LeaderId { term: wire.term, node_id: wire.node }, wire.index)
}

pub(crate) fn pb_vote(vote: &Vote) -> pb::RaftVote {
    pb::RaftVote {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub(crate) fn vote(wire: pb::RaftVote) -> Vote {
    Vote { leader_id: LeaderId { term: wire.term, node_id: wire.node }, committed: wire.committed }
}

pub(crate) fn pb_member(member: &ClusterMember) -> pb::RaftMember {
    pb::RaftMember { client: member.client.clone(), peer: member.peer.clone() }
}

pub(crate) fn member(wire: pb::RaftMember) -> ClusterMember {
    ClusterMember { client: wire.client, peer: wire.peer }
}

pub(crate) fn pb_membership(membership: &Membership) -> pb::RaftMembership {
    let voters = |set: &BTreeSet<u64>| pb::RaftVoters { nodes: set.iter().copied().collect() };
    pb::RaftMembership {
        configs: membership.get_joint_config().iter().map(voters).collect(),
        nodes: membership.nodes().map(|(id, member)| (*id, pb_member(member))).collect(),
    }
}

pub(crate) fn membership(wire: pb::RaftMembership) -> Result<Membership, WireError> {
    let configs: Vec<BTreeSet<u64>> =
        wire.configs.into_iter().map(|voters| voters.nodes.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, ClusterMember> =
        wire.nodes.into_iter().map(|(id, wire)| (id, member(wire))).collect();
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|error| WireError::new("membership", error))
}

pub(crate) fn pb_stored_membership(stored: &StoredMembership) -> pb::RaftStoredMembership {
    pb::RaftStoredMembership {
        log_id: stored.log_id().as_ref().map(pb_log_id),
        membership: Some(pb_membership(stored.membership())),
    }
}

pub(crate) fn stored_membership(
    wire: pb::RaftStoredMembership,
) -> Result<StoredMembership, WireError> {
    let members = membership(wire.membership.unwrap_or_default())?;
    Ok(StoredMembership::new(wire.log_id.map(log_id), members))
}

pub(crate) fn pb_entry(entry: &RaftEntry) -> pb::RaftEntry {
    use pb::raft_entry::Payload as Wire;
    let payload = match &entry.payload {
        Payload::Blank => Wire::Blank(pb::RaftBlank {}),
        Payload::Normal(entry) => Wire::Command(pb::Command::from(&**entry)),
        Payload::Membership(membership) => Wire::Membership(pb_membership(membership)),
    };
    pb::RaftEntry { log_id: Some(pb_log_id(&entry.log_id)), payload: Some(payload) }
}

pub(crate) fn entry(wire: pb::RaftEntry) -> Result<RaftEntry, WireError> {
    use pb::raft_entry::Payload as Wire;
    let log_id = log_id(need(wire.log_id, "log_id")?);
    let payload = match need(wire.payload, "payload")? {
        Wire::Blank(pb::RaftBlank {}) => Payload::Blank,
        Wire::Command(wire) => Payload::Normal(Arc::new(
            LogEntry::try_from(wire).map_err(|error| error.within("command"))?,
        )),
        Wire::Membership(wire) => Payload::Membership(membership(wire)?),
    };
    Ok(RaftEntry { log_id, payload })
}

/// Reads features from their numbers, without those that only newer versions support.
pub(crate) fn features(numbers: &[u32]) -> BTreeSet<Feature> {
    numbers.iter().copied().filter_map(Feature::from_number).collect()
}

/// Returns the feature that an entry enables, if only newer versions support it.
pub(crate) fn unknown_feature(entry: &pb::RaftEntry) -> Option<u32> {
    let Some(pb::raft_entry::Payload::Command(command)) = &entry.payload else { return None };
    match command.command {
        Some(pb::command::Command::Enable(number)) => {
            Feature::from_number(number).is_none().then_some(number)
        }
        _ => None,
    }
}

/// The metadata of a snapshot: its format, and the length and checksum that prove it whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHeader {
    pub(crate) format: u32,
    pub(crate) meta: SnapshotMeta,
    pub(crate) length: u64,
    pub(crate) checksum: u64,
}

/// Encodes a header. The vote is only for peers, not for the disk.
pub(crate) fn pb_head(head: &SnapshotHeader, vote: Option<&Vote>) -> pb::RaftSnapshotHead {
    pb::RaftSnapshotHead {
        format: head.format,
        last_log_id: head.meta.last_log_id.as_ref().map(pb_log_id),
        membership: Some(pb_stored_membership(&head.meta.last_membership)),
        length: head.length,
        checksum: head.checksum,
        vote: vote.map(pb_vote),
    }
}

pub(crate) fn head(wire: pb::RaftSnapshotHead) -> Result<SnapshotHeader, WireError> {
    Ok(SnapshotHeader {
        format: wire.format,
        meta: SnapshotMeta {
            last_log_id: wire.last_log_id.map(log_id),
            last_membership: stored_membership(need(wire.membership, "membership")?)?,
        },
        length: wire.length,
        checksum: wire.checksum,
    })
}

pub(crate) fn pb_append(request: &AppendEntriesRequest<Types>) -> pb::RaftAppend {
    pb::RaftAppend {
        vote: Some(pb_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(pb_log_id),
        entries: request.entries.iter().map(pb_entry).collect(),
        committed: request.leader_commit.as_ref().map(pb_log_id),
    }
}

pub(crate) fn append(wire: pb::RaftAppend) -> Result<AppendEntriesRequest<Types>, WireError> {
    let named = |(at, wire)| entry(wire).map_err(|error| error.within(format!("entries[{at}]")));
    let entries = wire.entries.into_iter().enumerate().map(named).collect::<Result<Vec<_>, _>>()?;
    let first = wire.previous.as_ref().map_or(0, |previous| previous.index + 1);
    // Raft checks the last id alone, so a hole would go unnoticed.
    if let Some((expected, odd)) =
        (first..).zip(&entries).find(|(expected, entry)| entry.log_id.index != *expected)
    {
        let problem = format!("index {} instead of {expected}", odd.log_id.index);
        return Err(WireError::new("entries", problem));
    }
    Ok(AppendEntriesRequest {
        vote: vote(need(wire.vote, "vote")?),
        prev_log_id: wire.previous.map(log_id),
        entries,
        leader_commit: wire.committed.map(log_id),
    })
}

fn pb_flushed(log_id: Option<&LogId>) -> pb::RaftFlushed {
    pb::RaftFlushed { log_id: log_id.map(pb_log_id) }
}

pub(crate) fn pb_append_reply(result: &AppendResult<Types>) -> pb::RaftAppendReply {
    use pb::raft_append_reply::Reply;
    let reply = match result {
        Ok(flushed) => Reply::Flushed(pb_flushed(flushed.as_ref())),
        // The hint would only shorten the search for the last common entry.
        Err(AppendError::Conflict { log_id, hint: _ }) => Reply::Conflict(pb_log_id(log_id)),
        Err(AppendError::HigherVote(higher)) => Reply::Higher(pb_vote(higher)),
    };
    pb::RaftAppendReply { reply: Some(reply) }
}

pub(crate) fn append_reply(wire: pb::RaftAppendReply) -> Result<AppendResult<Types>, WireError> {
    use pb::raft_append_reply::Reply;
    Ok(match need(wire.reply, "reply")? {
        Reply::Flushed(flushed) => Ok(flushed.log_id.map(log_id)),
        Reply::Conflict(at) => Err(AppendError::Conflict { log_id: log_id(at), hint: None }),
        Reply::Higher(higher) => Err(AppendError::HigherVote(vote(higher))),
    })
}

pub(crate) fn pb_vote_request(request: &VoteRequest<Types>, pre: bool) -> pb::RaftVoteRequest {
    pb::RaftVoteRequest {
        vote: Some(pb_vote(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(pb_log_id),
        // A node of 0.1.1 reads `transferred_by` only with this flag.
        transfer: request.leadership_transfer_from.is_some(),
        transferred_by: request.leadership_transfer_from.as_ref().map(pb_vote),
        pre,
    }
}

pub(crate) fn vote_request(wire: pb::RaftVoteRequest) -> Result<VoteRequest<Types>, WireError> {
    Ok(VoteRequest {
        vote: vote(need(wire.vote, "vote")?),
        last_log_id: wire.last_log_id.map(log_id),
        leadership_transfer_from: wire.transferred_by.map(vote),
    })
}

pub(crate) fn pb_vote_reply(response: &VoteResponse<Types>) -> pb::RaftVoteReply {
    pb::RaftVoteReply {
        vote: Some(pb_vote(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(pb_log_id),
    }
}

pub(crate) fn vote_reply(wire: pb::RaftVoteReply) -> Result<VoteResponse<Types>, WireError> {
    let last_log_id = wire.last_log_id.map(log_id);
    Ok(VoteResponse::new(vote(need(wire.vote, "vote")?), last_log_id, wire.granted))
}

pub(crate) fn pb_transfer(request: &TransferLeaderRequest<Types>) -> pb::RaftTransfer {
    pb::RaftTransfer {
        from: Some(pb_vote(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(pb_log_id),
    }
}

pub(crate) fn transfer(wire: pb::RaftTransfer) -> Result<TransferLeaderRequest<Types>, WireError> {
    let from = vote(need(wire.from, "from")?);
    Ok(TransferLeaderRequest::new(from, wire.to, wire.last_log_id.map(log_id)))
}

pub(crate) fn pb_transfer_reply(response: &TransferLeaderResponse<Types>) -> pb::RaftTransferReply {
    use pb::raft_transfer_reply::Refused;
    let refused = response.as_ref().err().map(|error| match error {
        TransferLeaderError::VoteChanged { actual, .. } => Refused::Vote(pb_vote(actual)),
        TransferLeaderError::LogNotFlushed { actual, .. } => {
            Refused::Flushed(pb_flushed(actual.as_ref()))
        }
    });
    pb::RaftTransferReply { refused }
}

/// Decodes the answer to `request`. An error also needs the expected values from `request`.
pub(crate) fn transfer_reply(
    wire: pb::RaftTransferReply,
    request: &TransferLeaderRequest<Types>,
) -> TransferLeaderResponse<Types> {
    use pb::raft_transfer_reply::Refused;
    match wire.refused {
        None => Ok(()),
        Some(Refused::Vote(actual)) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: vote(actual),
        }),
        Some(Refused::Flushed(flushed)) => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: flushed.log_id.map(log_id),
        }),
    }
}
