//! The messages between processes: those on streams follow `mandoline.v1`, the others are
//! datagrams.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::Assignment;
use mandoline_core::delta::Delta;
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::HandOffId;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::report::Report;
use mandoline_core::slice::Slice;
use mandoline_core::task::{SessionId, TaskInfo};

use crate::cluster::key_counters::KeyCounters;
use crate::cluster::replicated_log::LogMessage;

/// The time after which an unanswered datagram is sent again.
pub(crate) const RESEND_AFTER: Duration = Duration::from_millis(400);

/// A message on a stream.
#[derive(Clone, Debug)]
pub(crate) enum StreamMessage {
    /// A task asks for a session. `stopped` is an earlier session of the same process that has
    /// stopped.
    Register { info: Box<TaskInfo>, stopped: Option<SessionId> },
    /// A task attaches its session to this stream. It holds the assignment `known`.
    Attach { session: SessionId, incarnation: u64, known: Option<Generation> },
    /// The first message of a task that cannot reach this leader. A node that hears the leader
    /// relays the session.
    Unreached(usize, Box<Self>),
    /// The first message of a session, from the node that relays it.
    Relayed(Box<Self>),
    /// The relay says that the task's stream has ended.
    Disconnected,
    /// A task asks to renew its lease, by the heartbeat with this number.
    Heartbeat(u64),
    /// A task reports its load.
    Report(Box<Report>),
    /// A task is ready to take over a slice.
    Ready(HandOffId),
    /// A task has released a slice.
    Acknowledge(HandOffId),
    /// A task wants to stop, and asks to lose its slices.
    Drain,
    /// A task stops.
    Leave,
    /// A watcher asks for the full assignment.
    Resync,
    /// A clerk that holds this generation begins to watch.
    Watch(Option<Generation>),
    /// The assigner accepts the watch.
    Opened,
    /// The assigner hears no leader. It says so before `Opened`, or before it ends the watch.
    Leaderless,
    /// The assigner accepts the session. `lease` is how long the task may serve after its last
    /// heartbeat; nothing in an affinity job.
    Attached { session: SessionId, lease: Option<Duration>, is_relayed: bool },
    /// The assigner refuses the session.
    Refused(SessionRefusal),
    /// The assigner does not lead, and names the leader if it knows one.
    Redirect(Option<usize>),
    /// The leader answers the heartbeat with the number `request`, and names the newest generation.
    Grant { session: SessionId, request: u64, generation: Generation },
    /// A full assignment.
    Full(Arc<Assignment>),
    /// The changes since the last message.
    Delta(Arc<Delta>),
    /// The draining task has no slice left.
    Drained,
}

/// The reason why an assigner refuses a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionRefusal {
    /// The session has ended.
    Ended,
    /// Another session has the same name or address.
    Taken,
    /// Another reason.
    Other,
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
    Bulk { id: HandOffId, by: SessionId },
    /// The final state of a slice: the old owner, with the session `by`, serves it no more. If the
    /// stream broke, `data` is cut off: it has fewer keys than `length`, and another checksum.
    Last { id: HandOffId, by: SessionId, data: KeyCounters, length: usize, checksum: u64 },
    /// The final state has arrived.
    Got(HandOffId),
    /// A new owner advances the fence to its token, and reads.
    Advance { slice: Slice, token: Generation },
    /// Storage confirms the new owner.
    Advanced { slice: Slice, token: Generation },
    /// An owner writes.
    Write { key: SliceKey, token: Generation },
}
