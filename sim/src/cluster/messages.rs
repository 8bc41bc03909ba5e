//! The messages between processes: those on streams follow `mandoline.v1`, the others are
//! datagrams.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::session::{LeaderMessage, Opening, TaskMessage};

use crate::cluster::key_counters::KeyCounters;
use crate::cluster::replicated_log::LogMessage;

/// The time after which an unanswered datagram is sent again.
pub(crate) const RESEND_AFTER: Duration = Duration::from_millis(400);

/// A message on a stream.
#[derive(Clone, Debug)]
pub(crate) enum StreamMessage {
    /// The first message of a task.
    Opening(Box<Opening>),
    /// The first message of a task that cannot reach this leader. A node that hears the leader
    /// relays the session.
    Unreached(NodeId, Box<Opening>),
    /// The first message of a session, from the node that relays it.
    Relayed(NodeId, Box<Opening>),
    /// A later message of a task.
    Task(TaskMessage),
    /// A message to a task.
    Leader(LeaderMessage),
    /// A clerk that holds this generation begins to watch.
    Watch(Option<Generation>),
    /// The assigner accepts the watch.
    Opened,
    /// The assigner hears no leader. It says so before `Opened`, or before it ends the watch.
    Leaderless,
    /// A full assignment.
    Full(Arc<Assignment>),
    /// The changes since the last message.
    Delta(Arc<Delta>),
}

/// A message in a datagram.
#[derive(Clone, Debug)]
pub(crate) enum Datagram {
    /// A message between assigners of one cluster. A restored cluster has a new id.
    Log { cluster: u64, packet: LogMessage },
    /// A clerk sends a request for this key to a task.
    Request(SliceKey),
    /// The task does not own the key. It holds this generation.
    Misdirected(Generation),
    /// The next owner asks for the present state of a slice.
    Pull(HandOffId),
    /// The old owner, with the session `by`, has sent the present state of a slice.
    BulkState { id: HandOffId, by: SessionId },
    /// The final state of a slice: the old owner, with the session `by`, serves it no more. If the
    /// stream broke, `data` is cut off: it has fewer keys than `length`, and another checksum.
    FinalState { id: HandOffId, by: SessionId, data: KeyCounters, length: usize, checksum: u64 },
    /// The final state has arrived.
    FinalStateReceived(HandOffId),
    /// A new owner advances the fence to its token, and reads.
    Advance { slice: Slice, token: Generation },
    /// Storage confirms the new owner.
    Advanced { slice: Slice, token: Generation },
    /// An owner writes.
    Write { key: SliceKey, token: Generation },
}

/// Returns the address of a machine. Its port is one more than the number of the machine.
pub(crate) fn address_of(machine_id: usize) -> Address {
    format!("machine:{}", machine_id + 1).parse().expect("it is a host and a port")
}

/// Returns the machine behind an address.
pub(crate) fn machine_at(address: &Address) -> usize {
    let port = address.as_str().rsplit_once(':').and_then(|(_, port)| port.parse::<usize>().ok());
    port.expect("an address has a port") - 1
}
