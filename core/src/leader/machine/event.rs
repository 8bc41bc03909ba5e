//! The events that the leader handles, and the actions that it returns.

use crate::balance::plan::Plan;
use crate::balance::planner::Round;
use crate::leader::health::HealthReport;
use crate::log::command::Command;
use crate::model::consent::OwnerAnswer;
use crate::model::generation::Generation;
use crate::model::hand_off::HandOffId;
use crate::model::name::JobName;
use crate::model::report::CheckedReport;
use crate::model::store_report::StoreStatus;
use crate::model::task::{Address, SessionId};

/// An event for the leader.
#[derive(Clone, Debug)]
pub enum LeaderEvent {
    /// A session opened a connection to this node.
    Connected {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// A session sent a heartbeat.
    Heartbeat {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// An owner asked to renew its lease.
    RenewalRequested {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
        /// The number of the renewal, which the grant repeats.
        request: u64,
    },
    /// The requested confirmation of leadership is back. True if this node has led at some time
    /// since the request.
    LeadershipConfirmed(bool),
    /// Other tasks have pulled state from an owner since its last heartbeat.
    ExportProgressed {
        /// The job.
        job: JobName,
        /// The owner.
        session: SessionId,
    },
    /// A task is ready for a slice that is on its way to it.
    Ready {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
        /// The hand-off.
        id: HandOffId,
    },
    /// An owner has answered a hand-off that waits for its consent.
    Answered {
        /// The job.
        job: JobName,
        /// The owner.
        session: SessionId,
        /// The hand-off.
        id: HandOffId,
        /// The answer.
        answer: OwnerAnswer,
    },
    /// A task has released a slice.
    Acknowledged {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
        /// The hand-off.
        id: HandOffId,
    },
    /// A task asked to drain without a pace, because its server cannot serve meanwhile.
    DrainHurried {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// A task reported a health check of its server.
    HealthChecked {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
        /// The result.
        report: HealthReport,
    },
    /// A task reported the status of its store, with a heartbeat or before it left.
    StoreReported {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
        /// The status.
        status: StoreStatus,
    },
    /// A task has given up all its slices and left, because its server has died.
    Crashed {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// A session's connection broke.
    Disconnected {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// The node that relayed a session is gone. That says nothing about the task.
    RelayLost {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// A session reported its load.
    Reported {
        /// The job.
        job: JobName,
        /// The report.
        report: CheckedReport,
    },
    /// A requested plan is ready.
    Planned {
        /// The job.
        job: JobName,
        /// The plan.
        plan: Plan,
    },
    /// Another process wants to register under the name of a session, because it believes that the
    /// session is gone.
    NameContested {
        /// The job.
        job: JobName,
        /// The session with that name.
        session: SessionId,
    },
    /// A task wants to register at an address.
    AddressClaimed {
        /// The job of the task.
        job: JobName,
        /// The address.
        address: Address,
    },
    /// A command for this job was applied, so its assignment or its spec may have changed.
    Applied {
        /// The job.
        job: JobName,
    },
    /// The flags have changed.
    FlagsChanged,
    /// A proposal was refused, or its result is unknown.
    ProposalFailed(Command),
}

/// An action for the shell.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "there are few at a time, and each is gone in a moment"
)]
pub enum LeaderAction {
    /// Propose a command to the log. If that fails, report `ProposalFailed`.
    Propose(Command),
    /// Confirm this node's leadership with a new quorum round, and report `LeadershipConfirmed`.
    ConfirmLeadership,
    /// Grant an owner's renewal.
    Grant {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
        /// The number of the renewal.
        request: u64,
        /// The newest generation that was applied.
        generation: Generation,
    },
    /// Run `planner::plan` on a worker, and report `Planned`.
    Plan(Box<Round>),
    /// Tell a leaving task that it can stop: its last slice has moved, or no task is left to take
    /// its slices.
    Drained {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
    },
}
