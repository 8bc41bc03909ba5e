//! The next balancing round of a job as the leader would plan it now, for explanations and dry
//! runs.

use std::fmt;
use std::time::Duration;

use crate::balance::planner::Round;
use crate::balance::surge::Excess;
use crate::leader::performance::TaskLimit;
use crate::model::task::SessionId;

/// The next round of a job.
#[derive(Clone, Debug)]
pub struct NextRound {
    /// The input of the planner. `None` if nothing would be planned.
    pub round: Option<Round>,
    /// Why load is not evened out, if so.
    pub hold: Option<BalanceHold>,
    /// The time until the round.
    pub due: Duration,
    /// The tasks that get fewer keys.
    pub limits: Vec<(SessionId, TaskLimit)>,
    /// The last excess for which a round came early, with its age, if it is recent.
    pub surge: Option<(Duration, Excess)>,
}

impl NextRound {
    /// Describes the evidence on which the leader has acted, with a sentence for each finding.
    /// `task` names a session.
    pub fn findings(&self, task: impl Fn(SessionId) -> String) -> Vec<String> {
        let surge = self.surge.map(|(age, Excess { task: session, of_mean, .. })| {
            format!(
                "{} s ago a round came early, because {} had {of_mean:.1} times the mean load, after a rise in two reports that was unusual for this job",
                age.as_secs(),
                task(session)
            )
        });
        let limit = |(session, limit): &(SessionId, TaskLimit)| {
            format!("{} {limit}: {}", task(*session), limit.evidence())
        };
        self.limits.iter().map(limit).chain(surge).collect()
    }
}

/// Why the leader does not even out the load of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalanceHold {
    /// The job is being deleted.
    Deleting,
    /// A backup was restored, and tasks of the old cluster may still own slices.
    Restored,
    /// No task takes slices.
    NoTasks,
    /// The first placement on local disks waits for more tasks.
    DisksMissing,
    /// The data of keys is on local disks.
    LocalDisks,
    /// The job is frozen by an operator.
    Frozen,
    /// Too many tasks are missing at once.
    Brake,
    /// A task is not connected, and may come back.
    TaskAway,
    /// A task fails its health checks.
    Unhealthy,
    /// A restarted task stands by for the slices of the next one.
    Rollout,
    /// A task passes its slices to a new server.
    Reload,
}

impl BalanceHold {
    /// Returns a short name for programs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deleting => "deleting",
            Self::Restored => "restored",
            Self::NoTasks => "no_tasks",
            Self::DisksMissing => "disks_missing",
            Self::LocalDisks => "local_disks",
            Self::Frozen => "frozen",
            Self::Brake => "brake",
            Self::TaskAway => "task_away",
            Self::Unhealthy => "unhealthy",
            Self::Rollout => "rollout",
            Self::Reload => "reload",
        }
    }
}

impl fmt::Display for BalanceHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Deleting => "the job is being deleted",
            Self::Restored => {
                "a backup was restored, and tasks of the old cluster may still own slices"
            }
            Self::NoTasks => "no task takes slices",
            Self::DisksMissing => "fewer tasks have joined than `local_disks` in the job's spec",
            Self::LocalDisks => "the job has `local_disks`, so only a drain or a pin moves keys",
            Self::Frozen => {
                "an operator has frozen the job: `mandoline assignment unfreeze` ends that"
            }
            Self::Brake => "too many tasks are missing at once: `mandoline status` shows them",
            Self::TaskAway => "a task is not connected, and may come back",
            Self::Unhealthy => "tasks fail their health checks: `mandoline check` names them",
            Self::Rollout => "a task has just joined, and the next one may be about to restart",
            Self::Reload => "a task is reloading",
        })
    }
}
