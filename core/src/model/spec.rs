//! The spec of a job: the settings made by its operator. `docs/configuration.md#the-job-spec`
//! explains each field and when to change it.

mod check;

use std::fmt;
use std::time::Duration;

use crate::model::load::Load;
use crate::model::name::{JobName, TaskName};
use crate::model::slice::Slice;
use crate::model::task::TASKS_MAX;

/// The most homes of a job. A spec with this many still fits into one message on the wire.
pub const HOMES_MAX: usize = 10_000;
/// The most metrics of a job besides the main load. Each costs the planner a column, and every
/// report a number per slice.
pub const METRICS_MAX: usize = 4;

/// The longest lease. A restored cluster waits this long before any task owns a slice.
pub const LEASE_MAX: Duration = Duration::from_secs(60);
/// The default `resume_within` of a task whose state is only in memory. It outlasts a paused
/// virtual machine or the restart of a switch, and is still shorter than most reboots.
pub const RESUME_WITHIN_FOR_STATE: Duration = Duration::from_secs(30);

/// A share or ratio in millionths, so that it is exact and the same everywhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ratio(u32);

impl Ratio {
    /// Creates a ratio from millionths.
    pub const fn from_millionths(millionths: u32) -> Self {
        Self(millionths)
    }

    /// Creates a ratio from percent.
    pub const fn percent(percent: u32) -> Self {
        Self(percent * 10_000)
    }

    /// Returns the ratio in millionths.
    pub const fn millionths(self) -> u32 {
        self.0
    }

    /// Returns this ratio of a value, rounded down.
    pub fn of(self, whole: u64) -> u64 {
        u64::try_from(u128::from(whole) * u128::from(self.0) / 1_000_000).unwrap_or(u64::MAX)
    }
}

// Prints the ratio in percent.
impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(millionths) = self;
        write!(f, "{}%", f64::from(*millionths) / 10_000.0)
    }
}

/// How many tasks may serve one slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaBounds {
    /// Each slice has this many replicas, if there are enough tasks.
    pub min: u32,
    /// A slice that is too hot for one task may have up to this many replicas.
    pub max: u32,
}

impl ReplicaBounds {
    /// The maximum number of tasks, for `max: all`.
    pub const ALL: u32 = TASKS_MAX as u32;
}

/// How far above the mean a task's load may lie before slices are moved off it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Band {
    /// At least this far above the capacity-weighted mean, and further if loads are hard to
    /// forecast.
    Adaptive(Ratio),
    /// Exactly this far, whatever the loads do.
    Fixed {
        /// How far above the mean.
        ratio: Ratio,
        /// The base of the ratio.
        of: BandOf,
    },
}

impl Band {
    /// Returns the configured ratio.
    pub const fn ratio(self) -> Ratio {
        match self {
            Self::Adaptive(ratio) | Self::Fixed { ratio, .. } => ratio,
        }
    }
}

named_enum! {
    /// The base of a fixed band.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum BandOf {
        /// The capacity-weighted mean load of a task.
        #[default]
        Mean = "mean",
        /// The load that a task can take, `max_load_hint`. The band does not shrink when the job is
        /// idle.
        Hint = "hint",
    }
}

/// Keys that only tasks of one region may serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Home {
    /// The keys.
    pub slice: Slice,
    /// The value of the tasks' label `region`.
    pub region: String,
}

/// The most pins of a job. People set them by hand; they are no second assignment.
pub const PINS_MAX: usize = 1_000;

/// Keys that one task serves, whatever the load. The task is given by name, so the pin survives
/// restarts. While no task has that name, the pin has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The keys.
    pub slice: Slice,
    /// The task.
    pub task: TaskName,
}

/// A metric besides the main load, such as memory or connections. Each task is kept within a band
/// of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name in load reports.
    pub name: String,
    /// How far above the mean a task may lie.
    pub band: Ratio,
}

named_enum! {
    /// Whether two tasks may serve the same key for a moment.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Consistency {
        /// They may, while a new assignment spreads. Everything continues without the control
        /// plane.
        #[default]
        Affinity = "affinity",
        /// Two tasks never both believe that they own a key. A task that cannot renew its lease
        /// stops serving.
        Exclusive = "exclusive",
    }
}

named_enum! {
    /// What decides how many keys a task gets.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum BalanceBy {
        /// The counted load, and also how slowly the task answers and whether it fails.
        #[default]
        Answers = "answers",
        /// Only the counted load.
        Counts = "counts",
    }
}

/// How many tasks of a job may be unavailable at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaxUnavailable {
    /// A number of tasks.
    Tasks(u32),
    /// A share of the job's tasks, rounded down, but at least one task.
    Share(Ratio),
}

impl MaxUnavailable {
    /// Returns the limit for a job with this many tasks.
    pub fn of(self, tasks: usize) -> usize {
        match self {
            Self::Tasks(count) => count as usize,
            Self::Share(share) => {
                usize::try_from(share.of(tasks as u64)).unwrap_or(usize::MAX).max(1)
            }
        }
    }
}

/// Prints `3` or `10%`.
impl fmt::Display for MaxUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tasks(count) => count.fmt(f),
            Self::Share(share) => share.fmt(f),
        }
    }
}

/// Lets callers send a key to another task while its own task is loaded above a cap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spill {
    /// The cap, as a ratio of the mean load.
    pub cap: Ratio,
}

/// The settings of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSpec {
    /// The job's name.
    pub name: JobName,
    /// Whether slow and failing tasks get fewer keys.
    pub balance_by: BalanceBy,
    /// How far above the capacity-weighted mean a task's load may lie before slices are moved off
    /// it.
    pub band: Band,
    /// How much of the job's load one balancing round may move, except in emergencies.
    pub churn_budget: Ratio,
    /// The maximum load to give a newcomer in one round, as a share of the mean task load.
    pub fill_rate: Ratio,
    /// The load that a task of capacity 1 can take.
    pub max_load_hint: Option<Load>,
    /// Assumed load that lies evenly over all keys, as a share of the load hint of all tasks.
    ///
    /// It is soft: the measured load stays within the band in any case. If two tasks could both
    /// take an unserved slice, the one with fewer keys gets it.
    pub reservation: Ratio,
    /// How many tasks may serve one slice.
    pub replicas: ReplicaBounds,
    /// The label whose values the replicas of a slice are spread over, such as `zone`.
    pub spread: Option<String>,
    /// Keys with a home region, in order, without overlap.
    pub homes: Vec<Home>,
    /// Other metrics to balance by.
    ///
    /// They are balanced even in a job without requests, and `churn_budget` is then a share of the
    /// metric. A slice with over 35 % of a task's mean is split first.
    pub metrics: Vec<Metric>,
    /// When callers may send a key to another task than its own; `None` for never.
    ///
    /// A change reaches callers with the assignment, as a new generation.
    pub spill: Option<Spill>,
    /// Whether two tasks may serve the same key for a moment. It cannot change after the job was
    /// created.
    pub consistency: Consistency,
    /// How long an owner in an exclusive job may serve after it sent a renewal. In all jobs, also
    /// the time within which the brake counts losses.
    pub lease: Duration,
    /// How long the session of a silent owner lasts, if that is longer than the lease. The same
    /// process can resume it with its state, and no task serves its keys meanwhile.
    pub resume_within: Option<Duration>,
    /// How long the next task may prepare for a slice before the move continues without it.
    pub prepare_within: Duration,
    /// How long slices are reserved for a task that stopped without a drain.
    pub grace: Duration,
    /// Whether a task that comes back under its name gets its former slices, though others have
    /// served them meanwhile.
    ///
    /// The slices go back at once, whatever `churn_budget` and `fill_rate` say. Without this, a
    /// restarted task gets the slices of the next task that leaves.
    pub return_slices: bool,
    /// Set if the data of a key lies on the disk of its task. Then only an operator moves a slice
    /// to a task of another name. The first placement waits for this many tasks.
    pub local_disks: Option<u32>,
    /// The share of tasks that may be lost within one lease before the brake stops reassignments.
    /// At 100% it never does.
    pub brake: Ratio,
    /// How many tasks may be unavailable at once, including one that asks for permission to
    /// restart.
    pub max_unavailable: MaxUnavailable,
    /// Keys are quarantined after this many crashes of tasks that served them. 0: never.
    pub confine_after: u32,
    /// How often a task sends a heartbeat.
    pub heartbeat: Duration,
    /// How often a task reports its load.
    pub report_every: Duration,
    /// How often load is balanced.
    pub balance_every: Duration,
}

/// Why a spec was refused. The previous spec stays in force.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}: {hint}")]
pub struct SpecError {
    /// The field.
    pub field: &'static str,
    /// Its value.
    pub value: String,
    /// The valid values.
    pub hint: &'static str,
}

impl JobSpec {
    /// Creates a spec with defaults.
    pub const fn new(name: JobName) -> Self {
        Self {
            name,
            balance_by: BalanceBy::Answers,
            // The planner's own minimum. In a narrower band, counting noise alone would move
            // slices.
            band: Band::Adaptive(Ratio::percent(2)),
            // No limit: after doubling, a job is even again after one round
            // (docs/internals/adr/0010).
            churn_budget: Ratio::percent(100),
            fill_rate: Ratio::percent(100),
            max_load_hint: None,
            reservation: Ratio::percent(0),
            // Only the application knows whether two tasks may serve the same key at once.
            replicas: ReplicaBounds { min: 1, max: 1 },
            spread: None,
            homes: Vec::new(),
            metrics: Vec::new(),
            spill: None,
            consistency: Consistency::Affinity,
            // Slicer's clients and Chubby's sessions use longer ones. This is enough for three
            // heartbeats and two elections.
            lease: Duration::from_secs(5),
            // Without state that is worth the wait, other tasks should serve the keys at once.
            resume_within: None,
            prepare_within: Duration::from_secs(10),
            // No grace period, so that slices of a crashed task are served elsewhere at once.
            grace: Duration::ZERO,
            // It moves each key twice in a rollout, which is only worth it if data survives a
            // restart.
            return_slices: false,
            local_disks: None,
            brake: Ratio::percent(50),
            max_unavailable: MaxUnavailable::Tasks(1),
            // One crash is chance and two may be. With three, the keys are to blame.
            confine_after: 3,
            heartbeat: Duration::from_secs(1),
            report_every: Duration::from_secs(5),
            balance_every: Duration::from_secs(10),
        }
    }

    /// Returns the lease of the job's tasks, if the job is exclusive.
    pub fn owner_lease(&self) -> Option<Duration> {
        (self.consistency == Consistency::Exclusive).then_some(self.lease)
    }

    /// Checks every value, and the combinations.
    pub fn check(&self) -> Result<(), SpecError> {
        check::check(self)
    }
}
