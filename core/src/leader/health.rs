//! Decides which unhealthy tasks lose their slices, and which tasks may take them.
//!
//! Health checks often fail on all servers at once, because they share a database. A move would
//! then gain nothing, and lose state. So an unhealthy task keeps its slices until another task
//! proves that the trouble is not shared. That takes two things:
//!
//! 1. The other task has passed a check that began after the first report of `Unhealthy`. So it is
//!    not merely the last one to notice.
//! 2. The unhealthy task has failed a check that began while the other one was healthy. So it is
//!    not merely the last one to recover.
//!
//! A task without checks, such as one that links the library, counts as healthy once it has been
//! connected for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::task::{SessionId, Task};
use crate::model::time::Time;

/// The state of a server after a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The check has passed.
    Passing,
    /// The server has failed a check lately. It keeps its slices, but relieves no other task.
    Doubtful,
    /// The server has failed this check and enough before it. A healthy task should take its
    /// slices.
    Unhealthy,
}

/// A task's report of its latest health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthReport {
    /// The result.
    pub health: Health,
    /// The time since the check began.
    pub age: Duration,
}

/// The latest health checks of a job's tasks. Soft state: tasks repeat theirs for a new leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthTable(BTreeMap<SessionId, TaskHealth>);

#[derive(Clone, Copy, Debug)]
struct TaskHealth {
    health: Health,
    /// When the latest check began, unless the task has reported none.
    checked_at: Option<Time>,
    /// When this state began.
    since: Time,
    /// When the wait of a new or recovered task ends.
    trusted_from: Time,
}

impl TaskHealth {
    /// Returns true if the task was healthy before `until`, and has passed a check after `from`.
    fn was_healthy(&self, from: Time, until: Time) -> bool {
        let is_current = self.checked_at.is_none_or(|checked_at| from < checked_at);
        self.health == Health::Passing && self.since.max(self.trusted_from) < until && is_current
    }
}

/// What the health of tasks means for a plan.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthVerdict {
    /// The tasks that lose their slices.
    pub(crate) evicted: BTreeSet<SessionId>,
    /// The tasks that get no slices if any other can take them.
    pub(crate) avoided: BTreeSet<SessionId>,
}

impl HealthVerdict {
    /// Returns true if a task keeps its slices, but should get no more. Tasks that lose their
    /// slices are no reason to stop balancing among the others.
    pub(crate) fn avoids_a_staying_task(&self, assignment: &Assignment) -> bool {
        let mut sessions = assignment.serving_tasks().map(|task| task.session);
        sessions.any(|it| self.avoided.contains(&it) && !self.evicted.contains(&it))
    }
}

impl HealthTable {
    /// Records that a task has connected. Its first report may still be on its way.
    pub(crate) fn note_connected(&mut self, now: Time, session: SessionId) {
        let trusted_from = now + RECOVERY_SPREAD;
        let unchecked =
            TaskHealth { health: Health::Passing, checked_at: None, since: now, trusted_from };
        self.0.entry(session).or_insert(unchecked);
    }

    /// Records a report.
    pub(crate) fn note(&mut self, now: Time, session: SessionId, report: HealthReport) {
        let HealthReport { health, age } = report;
        let before = self.0.get(&session).filter(|before| before.checked_at.is_some());
        let since = before.filter(|it| it.health == health).map_or(now, |it| it.since);
        // A few failed checks do not restart the wait. A busy server fails one now and then, and
        // must still take the slices of a dead one.
        let trusted_from = before
            .filter(|it| it.health != Health::Unhealthy)
            .map_or(now + RECOVERY_SPREAD, |it| it.trusted_from);
        let checked_at = Some(Time::ZERO + now.since(Time::ZERO + age));
        self.0.insert(session, TaskHealth { health, checked_at, since, trusted_from });
    }

    /// Forgets the sessions that have ended.
    pub(crate) fn sync(&mut self, assignment: &Assignment) {
        self.0.retain(|session, _| assignment.tasks.contains_key(session));
    }

    /// Returns the latest report of a task, if it has sent one.
    pub(crate) fn of(&self, session: SessionId) -> Option<Health> {
        self.0.get(&session).filter(|task| task.checked_at.is_some()).map(|task| task.health)
    }

    /// Iterates over the unhealthy tasks.
    pub(crate) fn unhealthy(&self) -> impl Iterator<Item = SessionId> {
        let unhealthy = self.0.iter().filter(|(_, task)| task.health == Health::Unhealthy);
        unhealthy.map(|(session, _)| *session)
    }

    /// Judges the unhealthy tasks. Only the reports of a task that `is_connected` are current.
    /// The keeper of a quarantine takes slices only if all other tasks lose theirs.
    pub(crate) fn judge(
        &self,
        assignment: &Assignment,
        is_connected: impl Fn(SessionId) -> bool,
        is_keeper: impl Fn(&Task) -> bool,
    ) -> HealthVerdict {
        let connected = || assignment.serving_tasks().filter(|task| is_connected(task.session));
        let unhealthy: BTreeSet<SessionId> = self.unhealthy().collect();
        let evicted = connected().map(|task| task.session).filter(|it| unhealthy.contains(it));
        let evicted: BTreeSet<SessionId> = evicted.collect();
        let all_stay = HealthVerdict { evicted: BTreeSet::new(), avoided: unhealthy };

        // The period in which all of these tasks were unhealthy.
        let from = evicted.iter().map(|session| self.0[session].since).max();
        let until = evicted.iter().filter_map(|session| self.0[session].checked_at).min();
        let (Some(from), Some(until)) = (from, until) else { return all_stay };
        let needs_keepers =
            assignment.serving_tasks().all(|it| is_keeper(it) || evicted.contains(&it.session));
        let takers =
            connected().filter(|task| needs_keepers || !is_keeper(task)).map(|task| task.session);
        let is_healthy =
            |task: &SessionId| self.0.get(task).is_some_and(|it| it.was_healthy(from, until));
        let takers: BTreeSet<SessionId> = takers.filter(is_healthy).collect();
        if takers.is_empty() {
            return all_stay;
        }
        let avoided = assignment.tasks.keys().copied().filter(|it| !takers.contains(it)).collect();
        HealthVerdict { evicted, avoided }
    }
}

/// How long a new or recovered task waits before it counts as healthy. Servers reconnect to
/// their database one by one, and the first must not get the slices of all others.
const RECOVERY_SPREAD: Duration = Duration::from_secs(5);
