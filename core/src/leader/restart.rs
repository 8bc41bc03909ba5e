//! Tracks tasks that stop and come back: may another task restart, and when does a grace period
//! end?
//!
//! A task may restart unless more tasks than the spec allows would then be unavailable. A task is
//! unavailable if it is draining, not back yet or not connected, or if it has permission but is
//! still there.
//!
//! All times are soft state. A new leader starts as if missing tasks had just left. It refuses
//! restarts until all permissions of its predecessor have been used or have expired.

mod absences;
mod permits;
mod grace_periods;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::leader::restart::absences::Absences;
use crate::leader::restart::grace_periods::GracePeriods;
use crate::leader::restart::permits::Permits;
use crate::log::state::Job;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::spec::Consistency;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// How many tasks to name in a refusal.
const NAMED_MAX: usize = 5;

/// The leader's record of a job's restarts.
#[derive(Clone, Debug, Default)]
pub struct Restarts {
    /// The tasks at the last update.
    known_tasks: BTreeMap<TaskName, KnownTask>,
    absences: Absences,
    permits: Permits,
    grace_periods: GracePeriods,
}

#[derive(Clone, Debug)]
struct KnownTask {
    session: SessionId,
    is_draining: bool,
}

/// Why a task may not restart now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartDenied {
    /// The limit of unavailable tasks is reached.
    #[error("{limit} may be unavailable at once, and {} (`max_unavailable` in the job's spec)", describe_tasks(.others))]
    Others {
        /// The number of tasks that may be unavailable.
        limit: usize,
        /// The other unavailable tasks.
        others: Vec<(TaskName, Unavailability)>,
    },
    /// No other task could take the slices of an exclusive or replicated job.
    #[error("no other task could take its slices: add one first, or wait until one is back")]
    Alone,
    /// All other replicas of one of its slices are unavailable.
    #[error("no other available task serves {0}: wait until its other replicas are back")]
    LastReplica(Slice),
    /// The leader is new and does not know the permissions of its predecessor.
    #[error(
        "the leader is new and does not know yet which tasks are about to restart: ask again in {0:?}"
    )]
    Unknown(Duration),
}

named_enum! {
    /// Why a task is unavailable.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Unavailability {
        /// It is draining.
        Leaves = "is draining",
        /// It has permission to restart, and is still there.
        Permitted = "was told that it may restart",
        /// It has left and is not back.
        Away = "is not back yet",
        /// It is not connected. Its session may be about to end, or a brake holds.
        Silent = "is not connected",
    }
}

/// Names the first tasks that are unavailable, and counts the others.
fn describe_tasks(tasks: &[(TaskName, Unavailability)]) -> String {
    let named = tasks.iter().take(NAMED_MAX).map(|(name, reason)| format!("{name} {reason}"));
    let named = named.collect::<Vec<_>>().join(", ");
    match tasks.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl Restarts {
    /// Starts with the current tasks of a job.
    pub fn new(now: Time, job: &Job) -> Self {
        let has_tasks = !job.assignment.tasks.is_empty();
        let mut restarts = Self { permits: Permits::new(now, has_tasks), ..Self::default() };
        restarts.sync(now, job);
        restarts.absences.note_departures(now, job.departed.iter().cloned());
        restarts
    }

    /// Updates the tasks after a change of the job.
    pub fn sync(&mut self, now: Time, job: &Job) {
        self.expire(now);
        self.grace_periods.sync(now, job);
        let tasks = job.assignment.tasks.values().map(|task| {
            let is_draining = task.phase == TaskPhase::Draining;
            (task.info.name.clone(), KnownTask { session: task.session, is_draining })
        });
        let before = std::mem::replace(&mut self.known_tasks, tasks.collect());
        let tasks = &self.known_tasks;
        for name in tasks.keys().filter(|name| !before.contains_key(*name)) {
            self.absences.note_arrival(name);
        }
        let departed = before.into_keys().filter(|name| !tasks.contains_key(name));
        self.absences.note_departures(now, departed);
        self.permits.remove_used(|name, session| {
            tasks.get(name).is_some_and(|task| task.session == session && !task.is_draining)
        });
    }

    fn expire(&mut self, now: Time) {
        self.absences.expire(now);
        self.permits.expire(now);
    }

    /// Returns the expired grace periods. Each is returned again until its end was applied.
    pub fn expired_graces(&mut self, now: Time) -> Vec<(TaskName, SessionId)> {
        self.grace_periods.poll_expired(now)
    }

    /// Returns when to call `expired_graces` next.
    pub fn deadline(&self) -> Option<Time> {
        self.grace_periods.deadline()
    }

    /// Checks if a task may restart now. If so, it counts as unavailable from then on.
    pub fn may_restart(
        &mut self,
        now: Time,
        job: &Job,
        task: &TaskName,
        is_connected: impl Fn(SessionId) -> bool,
    ) -> Result<(), RestartDenied> {
        self.expire(now);
        if let Some(until) = self.permits.unknown_until() {
            return Err(RestartDenied::Unknown(until.since(now)));
        }

        let others = self.other_unavailable_tasks(job, task, &is_connected);
        let tasks = self.known_tasks.len() + self.absences.tasks().len();
        let limit = job.spec.max_unavailable.of(tasks);
        if others.len() >= limit {
            return Err(RestartDenied::Others { limit, others: others.into_iter().collect() });
        }

        let stays_available = |session: SessionId| {
            let other = &job.assignment.tasks[&session];
            other.phase == TaskPhase::Serving
                && other.info.name != *task
                && is_connected(session)
                && !self.permits.contains(&other.info.name)
        };
        let is_replicated = job.spec.replicas.min > 1;
        let hands_off =
            job.spec.consistency == Consistency::Exclusive && job.spec.local_disks.is_none();
        if (is_replicated || hands_off)
            && !job.assignment.tasks.keys().any(|other| stays_available(*other))
        {
            return Err(RestartDenied::Alone);
        }
        if is_replicated && let Some(slice) = last_replica(job, task, stays_available) {
            return Err(RestartDenied::LastReplica(slice));
        }

        if let Some(known) = self.known_tasks.get(task) {
            self.permits.grant(now, task.clone(), known.session);
        }
        Ok(())
    }

    /// Returns the other unavailable tasks, each with the reason.
    fn other_unavailable_tasks(
        &self,
        job: &Job,
        task: &TaskName,
        is_connected: impl Fn(SessionId) -> bool,
    ) -> BTreeMap<TaskName, Unavailability> {
        let reserved = job.reserved.keys().filter(|name| !self.known_tasks.contains_key(*name));
        let away = self.absences.tasks().chain(reserved).map(|name| (name, Unavailability::Away));
        let disconnected =
            self.known_tasks.iter().filter(|(_, known)| !is_connected(known.session));
        let disconnected = disconnected.map(|(name, _)| (name, Unavailability::Silent));
        let permitted = self.permits.tasks().map(|name| (name, Unavailability::Permitted));
        let leaving = self.known_tasks.iter().filter(|(_, known)| known.is_draining);
        let leaving = leaving.map(|(name, _)| (name, Unavailability::Leaves));
        let all = away
            .chain(disconnected)
            .chain(permitted)
            .chain(leaving)
            .filter(|(name, _)| *name != task);
        all.map(|(name, reason)| (name.clone(), reason)).collect()
    }
}

/// Finds a slice of a task without another replica that stays.
fn last_replica(
    job: &Job,
    task: &TaskName,
    stays_available: impl Fn(SessionId) -> bool,
) -> Option<Slice> {
    let tasks = &job.assignment.tasks;
    let own = tasks.values().find(|known| known.info.name == *task)?.session;
    let mut slices = job.assignment.slices.iter();
    let last = slices.find(|(_, assigned)| {
        let mut others = assigned.replicas.as_slice().iter();
        assigned.replicas.of(own).is_some()
            && !others.any(|replica| stays_available(replica.session))
    });
    last.map(|(slice, _)| slice)
}
