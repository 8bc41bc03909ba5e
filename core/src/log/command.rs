//! The commands in the log: decisions, never observations.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::balance::plan::Plan;
use crate::balance::quarantine::Crash;
use crate::log::feature::Feature;
use crate::model::database_identity::DatabaseIdentity;
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffStep};
use crate::model::load::Load;
use crate::model::name::{JobName, TaskName};
use crate::model::origin::EntryOrigin;
use crate::model::slice::Slice;
use crate::model::spec::JobSpec;
use crate::model::task::{SessionId, TaskInfo};
use crate::model::work_report::LastReport;
use crate::proxies::document_store::DocumentEdit;
use crate::proxies::pause_flags::{PauseId, PauseOrder};

/// The identity of a cluster. The node that founds the cluster draws it, so that nodes of other
/// clusters are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(number) = self;
        write!(f, "{number:032x}")
    }
}

named_enum! {
    /// Why a session ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum EndReason {
        /// The task said that it stops.
        Left = "left",
        /// The task was silent for too long.
        Lost = "lost",
        /// A newer process registered and declared that this one has stopped.
        Replaced = "replaced",
    }
}

/// A command in the log, with its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The command.
    pub command: Command,
    /// The origin. `None` until every member knows [`Feature::Origins`].
    pub origin: Option<EntryOrigin>,
}

impl From<Command> for LogEntry {
    fn from(command: Command) -> Self {
        Self { command, origin: None }
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, .. } = self;
        write!(f, "{command}")
    }
}

/// A decision of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Gives the cluster its identity. Only features are enabled before it; a second one is
    /// refused.
    FoundCluster {
        /// Drawn by the founding node.
        id: ClusterId,
        /// The highest node id among the first members. New ids begin above it.
        nodes: u64,
        /// The first incarnation, in milliseconds since 1970, and so greater than that of any
        /// earlier cluster. If all disks are wiped and the cluster is founded again, running tasks
        /// and callers see it as newer.
        incarnation: u64,
    },
    /// Mints an id for a node that wants to join.
    MintNode,
    /// Creates a job, or changes its spec.
    ApplyJob {
        /// The spec.
        spec: JobSpec,
        /// The version that the operator has seen. The command is refused if the job has another.
        /// Zero: the job must not exist.
        if_version: Option<u64>,
    },
    /// Deletes a job without tasks, or with `force` any job. If tasks own slices, the job stays
    /// until the leader has waited for their leases to end.
    DeleteJob {
        /// The job.
        job: JobName,
        /// Whether to delete the job though tasks are registered.
        force: bool,
    },
    /// Removes a job that is being deleted. No task holds a lease for it any more.
    RemoveJob {
        /// The job.
        job: JobName,
    },
    /// Begins a session, after which the task may be given slices. The same process gets its
    /// existing session again.
    Register {
        /// The job.
        job: JobName,
        /// The description of the task, from its process.
        info: TaskInfo,
        /// A session of the same name that has certainly stopped, according to the new process.
        stopped: Option<SessionId>,
    },
    /// Marks a task as about to stop.
    Drain {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
    },
    /// Takes a drain back.
    Undrain {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
    },
    /// Releases the slices that were reserved for a task, because its grace period is over or an
    /// operator says so.
    ReleaseReserved {
        /// The job.
        job: JobName,
        /// The task.
        task: TaskName,
        /// The session that ended.
        session: SessionId,
    },
    /// Ends a session. Its slices are unserved until the next plan.
    EndSession {
        /// The job.
        job: JobName,
        /// The task.
        session: SessionId,
        /// Why the session ends.
        reason: EndReason,
    },
    /// Declares sessions lost, on behalf of an operator and regardless of how many are missing. The
    /// leader ends the missing ones once their leases are over. Replaces the previous declaration.
    DeclareLost {
        /// The job.
        job: JobName,
        /// The sessions.
        sessions: Vec<SessionId>,
    },
    /// Applies a plan, if the assignment has not changed since.
    ApplyPlan {
        /// The job.
        job: JobName,
        /// The plan.
        plan: Plan,
    },
    /// Applies several commands of a job in order, or none of them. An operator has seen what they
    /// do to the job at this generation and version, so at others they are refused.
    ApplyTogether {
        /// The job.
        job: JobName,
        /// The generation that the commands were made for.
        base: Generation,
        /// The version of the spec that they were made for.
        version: u64,
        /// The commands.
        commands: Vec<Self>,
    },
    /// Advances hand-offs by one step. Steps that do not match the state of their hand-off are
    /// skipped.
    HandOff {
        /// The job.
        job: JobName,
        /// The hand-offs, each with its next step.
        steps: Vec<(HandOffId, HandOffStep)>,
    },
    /// Ends the hold-off after a restore, during which exclusive slices get no owner.
    EndHoldOff {
        /// The incarnation that began with the restore.
        incarnation: u64,
    },
    /// Stores the load of every slice, so that a new leader can start from it.
    StoreLoads {
        /// The job.
        job: JobName,
        /// The generation of the assignment with these slices.
        base: Generation,
        /// The load of each slice, in order.
        loads: Vec<Load>,
    },
    /// Sets the store that a job's new tasks need.
    SetStore {
        /// The job.
        job: JobName,
        /// The store's id. `None` removes the store.
        id: Option<String>,
        /// The database that has the store. With `None`, the next task reports it.
        database: Option<DatabaseIdentity>,
    },
    /// Records the database that a task uses, if it is the job's first or follows the recorded one.
    RecordDatabase {
        /// The job.
        job: JobName,
        /// The database.
        database: DatabaseIdentity,
    },
    /// Keeps a job's slices where they are, except in emergencies.
    Freeze {
        /// The job.
        job: JobName,
    },
    /// Takes a freeze back.
    Unfreeze {
        /// The job.
        job: JobName,
    },
    /// Pins keys to a task.
    Pin {
        /// The job.
        job: JobName,
        /// The keys.
        slice: Slice,
        /// The task.
        task: TaskName,
    },
    /// Takes a pin back.
    Unpin {
        /// The job.
        job: JobName,
        /// The keys, exactly as they were pinned.
        slice: Slice,
    },
    /// Quarantines ranges of keys that crash tasks: they stay with one task, which serves nothing
    /// else. Ranges already in quarantine move to the given task.
    Quarantine {
        /// The job.
        job: JobName,
        /// The ranges, in order.
        slices: Vec<Slice>,
        /// The task.
        task: TaskName,
        /// The evidence, oldest first. If empty, existing evidence is kept.
        crashes: Vec<Crash>,
    },
    /// Ends the quarantine of a range.
    EndQuarantine {
        /// The job.
        job: JobName,
        /// The range, exactly as it was quarantined.
        slice: Slice,
    },
    /// Adds a pause: every proxy holds the matching requests.
    AddPause {
        /// The pause as ordered.
        order: PauseOrder,
    },
    /// Releases the requests held by a pause. A repeated command with another duration restarts the
    /// release with that duration.
    EndPause {
        /// The pause.
        id: PauseId,
        /// How long the release takes.
        over: Duration,
    },
    /// Removes a pause that is over.
    ClearPause {
        /// The pause.
        id: PauseId,
    },
    /// Sets or deletes a document.
    EditDocument {
        /// The change.
        edit: DocumentEdit,
    },
    /// Changes nothing. Its origin records a change that is no command, such as that of a member.
    NoteChange {
        /// The change, for people.
        what: Arc<str>,
    },
    /// Changes nothing. It tells all nodes what a session that ends has lost, so that operators
    /// learn of it even after a change of leader.
    NoteLastReport {
        /// The job.
        job: JobName,
        /// The report.
        report: Arc<LastReport>,
    },
    /// Turns on a feature that every member knows. It cannot be turned off.
    EnableFeature {
        /// The feature.
        feature: Feature,
    },
}

/// A short description for logs.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FoundCluster { id, .. } => write!(f, "found cluster {id}"),
            Self::MintNode => write!(f, "mint node"),
            Self::ApplyJob { spec, .. } => write!(f, "apply job {}", spec.name),
            Self::DeleteJob { job, force: false } => write!(f, "delete job {job}"),
            Self::DeleteJob { job, force: true } => write!(f, "delete job {job} with its tasks"),
            Self::RemoveJob { job } => write!(f, "remove the deleted job {job}"),
            Self::Register { job, info, .. } => {
                write!(f, "register {job}/{} at {}", info.name, info.address)
            }
            Self::Drain { job, session } => write!(f, "drain {job}/{session}"),
            Self::Undrain { job, session } => write!(f, "undrain {job}/{session}"),
            Self::ReleaseReserved { job, task, session } => {
                write!(f, "release the slices reserved for {job}/{task}, which was {session}")
            }
            Self::EndSession { job, session, reason } => {
                write!(f, "end {job}/{session} ({reason})")
            }
            Self::DeclareLost { job, sessions } => {
                write!(f, "declare {} sessions of {job} lost", sessions.len())
            }
            Self::ApplyPlan { job, plan } => {
                write!(f, "apply a plan to {job} {}: {} edits", plan.base, plan.edits.len())
            }
            Self::ApplyTogether { job, commands, .. } => {
                write!(f, "apply {} commands to {job} together", commands.len())
            }
            Self::HandOff { job, steps } => {
                write!(f, "advance {} hand-offs of {job}", steps.len())?;
                steps.first().map_or(Ok(()), |(id, step)| write!(f, ", such as {id}: {step}"))
            }
            Self::EndHoldOff { incarnation } => {
                write!(f, "end the hold-off after restore {incarnation}")
            }
            Self::StoreLoads { job, loads, .. } => {
                write!(f, "store {} loads of {job}", loads.len())
            }
            Self::SetStore { job, id: Some(id), .. } => write!(f, "set the store of {job} to {id}"),
            Self::SetStore { job, id: None, .. } => write!(f, "remove the store of {job}"),
            Self::RecordDatabase { job, .. } => write!(f, "record the database of {job}"),
            Self::Freeze { job } => write!(f, "freeze {job}"),
            Self::Unfreeze { job } => write!(f, "unfreeze {job}"),
            Self::Pin { job, slice, task } => write!(f, "pin {slice} of {job} to {task}"),
            Self::Unpin { job, slice } => write!(f, "unpin {slice} of {job}"),
            Self::Quarantine { job, slices, task, .. } => {
                write!(f, "quarantine {} ranges of {job} on {task}", slices.len())
            }
            Self::EndQuarantine { job, slice } => {
                write!(f, "end the quarantine of {slice} of {job}")
            }
            Self::AddPause { order } => write!(f, "pause {} for {:?}", order.scope, order.lasts),
            Self::EndPause { id, over } => write!(f, "end pause {id} over {over:?}"),
            Self::ClearPause { id } => write!(f, "clear pause {id}"),
            Self::EditDocument { edit } => {
                let verb = if edit.text.is_some() { "set" } else { "delete" };
                write!(f, "{verb} document {}", edit.name)
            }
            Self::NoteChange { what } => f.write_str(what),
            Self::NoteLastReport { job, report } => {
                write!(f, "note the last report of {job}/{}", report.session)
            }
            Self::EnableFeature { feature } => write!(f, "enable {feature:?}"),
        }
    }
}
