//! The types that configure openraft, and short names for its generic types.

use std::sync::Arc;

use mandoline_core::log::command::LogEntry;
use mandoline_core::log::state::{ApplyResult, CommandError};

/// The addresses of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMember {
    /// The address for callers and operators: `host:port`.
    pub client: String,
    /// The address for peers: `host:port`.
    pub peer: String,
}

/// The result of a command. `None` for Raft's own entries.
pub(crate) type EntryResponse = Option<Result<ApplyResult, CommandError>>;

openraft::declare_raft_types!(
    /// The types of the log. Its entries are shared, because an entry is cloned for each peer.
    pub(crate) Types:
        D = Arc<LogEntry>,
        R = EntryResponse,
        NodeId = u64,
        Node = ClusterMember,
);

pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Payload = openraft::EntryPayload<Arc<LogEntry>, Membership>;
pub(crate) type RaftEntry = openraft::Entry<LeaderId, Payload>;
pub(crate) type Membership = openraft::Membership<u64, ClusterMember>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type RaftSnapshot = openraft::Snapshot<LeaderId, Membership, bytes::Bytes>;
