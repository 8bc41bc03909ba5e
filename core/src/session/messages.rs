//! The messages on a session's stream. `mandoline.v1.Tasks` is their form on the wire.

use std::time::Duration;

use crate::leader::health::HealthReport;
use crate::log::state::CommandError;
use crate::model::consent::OwnerAnswer;
use crate::model::generation::Generation;
use crate::model::hand_off::HandOffId;
use crate::model::name::JobName;
use crate::model::node_id::NodeId;
use crate::model::report::CheckedReport;
use crate::model::task::{Address, SessionId, TaskInfo};

/// The time between heartbeats until the leader sends the job's.
pub const FIRST_HEARTBEAT: Duration = Duration::from_secs(1);
/// The time between load reports until the leader sends the job's.
pub const FIRST_REPORT_EVERY: Duration = Duration::from_secs(5);

/// The first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opening {
    /// The job of the task.
    pub job: JobName,
    /// The generation that the task has already.
    pub known: Option<Generation>,
    /// If the task has the only copy of its keys' state: the incarnation of the cluster that gave
    /// it those keys.
    pub home_cluster: Option<u64>,
    /// The session that the task asks for.
    pub request: OpeningRequest,
}

/// The session that a task asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpeningRequest {
    /// A new session.
    Register {
        /// The task.
        info: Box<TaskInfo>,
        /// An earlier session of the same process that has stopped serving.
        stopped: Option<SessionId>,
        /// Whether the task's list of assigners names two clusters.
        has_two_clusters: bool,
    },
    /// The session that the task has.
    Attach {
        /// The session.
        session: SessionId,
        /// The id of the process. A new cluster counts sessions from the start again, so the
        /// session alone does not identify the task.
        incarnation: u64,
    },
}

/// A message of a task with an attached session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskMessage {
    /// The task lives. The grant repeats this number.
    Heartbeat(u64),
    /// The task's load.
    Report(Box<CheckedReport>),
    /// The latest health check of the task's server.
    Health(HealthReport),
    /// Other tasks have pulled state from this task since its last heartbeat.
    ExportProgress,
    /// The task is ready for an incoming slice.
    Ready(HandOffId),
    /// The task answers a hand-off that waits for its consent.
    Answer(HandOffId, OwnerAnswer),
    /// The task has released a slice.
    Acknowledge(HandOffId),
    /// The task asks for the full assignment, because a delta did not fit.
    Resync,
    /// The task is about to stop, so its slices should move away.
    Drain {
        /// Whether all slices should move at once.
        hurry: bool,
    },
    /// The task stops, and serves nothing any more.
    Leave {
        /// Whether its server has died.
        crashed: bool,
    },
    /// The task's connection has ended. Only a node that relays the session sends this.
    Disconnected,
}

/// A message of an assigner to a task, other than an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderMessage {
    /// The session is attached, or its settings have changed.
    Attached(SessionSettings),
    /// The answer to a heartbeat.
    Grant {
        /// The number of the heartbeat.
        request: u64,
        /// The newest generation that the leader has applied. A grant without one renews no lease.
        generation: Option<Generation>,
    },
    /// The drain is over, so the task can stop.
    Drained {
        /// Whether the task still has slices, because no other task can take them.
        alone: bool,
    },
    /// The assigner does not lead. It names the leader if it knows one, and ends the stream.
    Redirect(Option<(NodeId, Address)>),
    /// The leader refuses the task, and ends the stream.
    Refused(Refusal),
}

/// The settings that a task receives with its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionSettings {
    /// The session.
    pub session: SessionId,
    /// The time between heartbeats.
    pub heartbeat: Duration,
    /// The time between load reports.
    pub report_every: Duration,
    /// How long the task may serve after a heartbeat. `None` in an affinity job.
    pub lease: Option<Duration>,
    /// The leader's id, by which the task can ask another node for a relay.
    pub leader: Option<NodeId>,
    /// The node that relays the session.
    pub relay: Option<NodeId>,
    /// Whether moves wait for the state of their slices. If so, the task sends
    /// [`TaskMessage::ExportProgress`], and an owner may decline a move whose transfer has failed.
    pub waits_for_state: bool,
}

/// The leader's reason to refuse a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The kind of reason.
    pub code: RefusalCode,
    /// The reason, for people.
    pub message: String,
}

/// The kind of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCode {
    /// The job does not exist.
    NoSuchJob,
    /// Another process has the task's name.
    NameTaken,
    /// Another task has the task's address.
    AddressTaken,
    /// The session has ended.
    NoSuchSession,
    /// The cluster has reached a limit.
    Limit,
    /// Any other reason.
    Invalid,
}

impl From<&CommandError> for Refusal {
    fn from(error: &CommandError) -> Self {
        let code = match error {
            CommandError::NoSuchJob { .. } => RefusalCode::NoSuchJob,
            CommandError::NameTaken { .. } => RefusalCode::NameTaken,
            CommandError::AddressTaken { .. } => RefusalCode::AddressTaken,
            CommandError::NoSuchSession { .. } => RefusalCode::NoSuchSession,
            CommandError::Limit { .. } => RefusalCode::Limit,
            _ => RefusalCode::Invalid,
        };
        Self { code, message: error.to_string() }
    }
}
