//! The reasons why the state refuses a command, with what to do.

use crate::balance::plan::EditError;
use crate::log::command::ClusterId;
use crate::log::feature::Feature;
use crate::model::closest::suggestion;
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffStep};
use crate::model::name::{JobName, TaskName};
use crate::model::slice::Slice;
use crate::model::spec::{Consistency, SpecError};
use crate::model::task::{Address, SessionId, TaskInfoError};
use crate::proxies::document_store::DocumentError;
use crate::proxies::pause_flags::{PauseError, PauseId};

/// Why a command was refused. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The cluster is already founded.
    #[error("the cluster is already founded, as {0}")]
    AlreadyFounded(ClusterId),
    /// No job has this name.
    #[error(
        "there is no job {job}: `mandoline job apply` makes one{}",
        suggestion(meant.as_ref().map(JobName::as_str))
    )]
    NoSuchJob {
        /// The name.
        job: JobName,
        /// The job that was probably meant.
        meant: Option<JobName>,
    },
    /// The spec is invalid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The job's spec has another version than expected.
    #[error(
        "job {job} is at version {version}, not {expected}: read it again before you change it"
    )]
    Version {
        /// The job.
        job: JobName,
        /// The current version.
        version: u64,
        /// The expected version.
        expected: u64,
    },
    /// The consistency of a job cannot change. Data written under one rule is not valid under the
    /// other.
    #[error(
        "job {job} is {kind} and cannot become {asked}: create another job, and move the callers to it"
    )]
    Consistency {
        /// The job.
        job: JobName,
        /// The current consistency.
        kind: Consistency,
        /// The requested consistency.
        asked: Consistency,
    },
    /// The job still has tasks.
    #[error(
        "job {0} has {1} tasks: stop them first, or delete the job with `--force`, and they lose their keys"
    )]
    JobHasTasks(JobName, usize),
    /// The job is being deleted.
    #[error("job {0} is being deleted: wait until the leases of its tasks are over")]
    JobIsDeleted(JobName),
    /// Nobody has asked to delete the job.
    #[error("job {0} is not being deleted")]
    JobStays(JobName),
    /// The description of the task is invalid.
    #[error(transparent)]
    Task(#[from] TaskInfoError),
    /// Another process is registered under this name.
    #[error(
        "task {name} is still registered at {address} as {session}: if that process has died, the name is free once the leader counts the task as lost. Otherwise stop the process, or choose another name"
    )]
    NameTaken {
        /// The name.
        name: TaskName,
        /// The session with the name.
        session: SessionId,
        /// The address of that task.
        address: Address,
    },
    /// Another task is registered with this address.
    #[error("address {address} belongs to task {name}, {session}: give each task its own")]
    AddressTaken {
        /// The address.
        address: Address,
        /// The session with the address.
        session: SessionId,
        /// The name of that task.
        name: TaskName,
    },
    /// The session has ended or never existed.
    #[error("job {job} has no session {session}: it has ended, register again")]
    NoSuchSession {
        /// The job.
        job: JobName,
        /// The session.
        session: SessionId,
    },
    /// No task of the job has this name.
    #[error("job {0} has no task {1}: `mandoline task list` shows those that are")]
    NoSuchTask(JobName, TaskName),
    /// The keys overlap an existing pin for another range.
    #[error("{slice} overlaps {pinned}, which is pinned to {task}: unpin that first")]
    Pinned {
        /// The requested range.
        slice: Slice,
        /// The pinned range.
        pinned: Slice,
        /// The task of the existing pin.
        task: TaskName,
    },
    /// There is no such pin.
    #[error("job {0} has no pin of {1}: `mandoline assignment show {0}` lists its pins")]
    NoSuchPin(JobName, Slice),
    /// There is no such quarantine.
    #[error("job {0} has no quarantine of {1}: `mandoline status` lists its quarantines")]
    NotQuarantined(JobName, Slice),
    /// The range overlaps a quarantine for another range, or the ranges are out of order.
    #[error("{0} overlaps a range in quarantine, or is out of order")]
    QuarantineOverlap(Slice),
    /// The plan or the loads are for another generation.
    #[error("the command is for generation {base} of job {job}, which is at {newest}")]
    Stale {
        /// The job.
        job: JobName,
        /// The generation of the command.
        base: Generation,
        /// The current generation.
        newest: Generation,
    },
    /// The job has changed since an operator saw the plan.
    #[error("job {0} has changed since the plan was made: make the plan again")]
    PlanOutdated(JobName),
    /// The command is from before its feature was on. Only a stored log has such commands.
    #[error("the log feature {0:?} was not on yet")]
    FeatureOff(Feature),
    /// Some nodes may not know `Feature::JobStore`.
    #[error(
        "the cluster cannot record the store of a job while an assigner node runs 0.1.1 or does not answer: update or start that node"
    )]
    JobStoreUnsupported,
    /// The job cannot get `local_disks`, because it does not know the last tasks of its keys.
    #[error(
        "the tasks of job {0} have stopped, so it does not know which disk has which keys: set local_disks while all tasks run, or make a new job"
    )]
    DisksUnknown(JobName),
    /// Running tasks use the store that the job would lose.
    #[error("tasks of job {0} still use its store: stop them first")]
    StoreInUse(JobName),
    /// The plan does not fit its own assignment: a bug in the planner.
    #[error("the plan does not fit: {0}")]
    PlanMismatch(#[from] EditError),
    /// The plan gives a slice to a missing or leaving task: a bug in the planner.
    #[error("the plan gives {0} to {1}, which is gone or about to stop")]
    BadTaker(Slice, SessionId),
    /// No step fits its hand-off. The hand-off is over, in another phase, or never existed.
    #[error("hand-off {id} of job {job} has no step {act} now: it is over, or in another phase")]
    StaleHandOff {
        /// The job.
        job: JobName,
        /// The first hand-off of the command.
        id: HandOffId,
        /// Its step.
        act: HandOffStep,
    },
    /// No slice gets an owner yet, because a backup was restored.
    #[error(
        "no slice of {0} gets an owner yet: a backup was restored, and tasks of the old cluster may still serve"
    )]
    HoldOff(JobName),
    /// The pause is invalid.
    #[error(transparent)]
    Pause(#[from] PauseError),
    /// The pause is over or never existed.
    #[error("there is no pause {0}: `mandoline pause list` shows all pauses")]
    NoSuchPause(PauseId),
    /// The change of a document is refused.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// There is no hold-off for this incarnation.
    #[error("there is no hold-off for restore {0}")]
    NoHoldOff(u64),
    /// The number of loads differs from the number of slices.
    #[error("{found} loads for {expected} slices")]
    LoadCount {
        /// The number of slices.
        expected: usize,
        /// The number of loads.
        found: usize,
    },
    /// A limit is reached.
    #[error("too many {what}: the limit is {max}")]
    Limit {
        /// The limited items.
        what: &'static str,
        /// The limit.
        max: usize,
    },
}
