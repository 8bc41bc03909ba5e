//! Decides which tasks give their slices up because they cannot reach the job's database.
//!
//! That helps only if the trouble is the task's own. When the database is down, a move would gain
//! nothing, and would end the reads of loaded keys. So other tasks must have reached the database
//! for a while, and most tasks must be well. A poll shows only that the database answers, so each
//! next owner also proves by a commit that it can save, before it takes such a task's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::store_report::StoreReach;
use crate::model::task::{SessionId, Task};
use crate::model::time::Time;

/// How long a task must have reached the database before it relieves another. After an outage the
/// tasks reconnect one by one, each within the timeout of a statement and that of a login.
const TRUSTED_AFTER: Duration = Duration::from_secs(10);

/// What a job's tasks say about their database. Soft state: they repeat it in each heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreOutages {
    /// The latest report of each task, and when the task first said so.
    reports: BTreeMap<SessionId, (StoreReach, Time)>,
    evicted: BTreeSet<SessionId>,
    /// While some task is evicted: the tasks that have not shown that they can take its keys.
    avoided: BTreeSet<SessionId>,
}

impl StoreOutages {
    /// Records a report. Returns true if the task has begun to reach the database.
    pub(crate) fn note(&mut self, now: Time, session: SessionId, reach: StoreReach) -> bool {
        if self.reports.get(&session).is_some_and(|before| before.0 == reach) {
            return false;
        }
        self.reports.insert(session, (reach, now));
        if reach != StoreReach::CutOff {
            self.evicted.remove(&session);
        }
        reach == StoreReach::Reached
    }

    /// Forgets the sessions that have ended.
    pub(crate) fn sync(&mut self, assignment: &Assignment) {
        self.reports.retain(|session, _| assignment.tasks.contains_key(session));
        self.evicted.retain(|session| assignment.tasks.contains_key(session));
    }

    /// Returns true while some task needs a verdict.
    pub(crate) fn has_cut_off_tasks(&self) -> bool {
        self.reports.values().any(|(reach, _)| *reach == StoreReach::CutOff)
    }

    /// Returns the tasks that lose their slices, by the last call of [`Self::judge`].
    pub(crate) const fn evicted(&self) -> &BTreeSet<SessionId> {
        &self.evicted
    }

    /// Iterates over the tasks that should get none of those slices.
    pub(crate) fn avoided(&self) -> impl Iterator<Item = SessionId> {
        self.avoided.iter().copied().filter(|_| !self.evicted.is_empty())
    }

    /// Decides anew which tasks lose their slices. Others get them only if they are `is_fit`.
    pub(crate) fn judge(
        &mut self,
        now: Time,
        assignment: &Assignment,
        is_fit: impl Fn(&Task) -> bool,
    ) {
        let report = |task: &Task| self.reports.get(&task.session).copied();
        let serving = || assignment.serving_tasks();
        let is_troubled = |task: &Task| report(task).is_some_and(|it| it.0.is_failing());
        let is_trusted = |task: &Task| match report(task) {
            Some((StoreReach::Reached, since)) => now.since(since) >= TRUSTED_AFTER && is_fit(task),
            _ => false,
        };

        // The others have to carry the load, and many tasks that fail point to a common cause.
        let evicted_max = (serving().count() / 3).max(1);
        let may_evict = serving().filter(|task| is_troubled(task)).count() <= evicted_max
            && serving().any(is_trusted);
        let is_cut_off = |task: &Task| report(task).is_some_and(|it| it.0 == StoreReach::CutOff);
        self.evicted =
            serving().filter(|task| may_evict && is_cut_off(task)).map(|it| it.session).collect();
        self.avoided = serving().filter(|task| !is_trusted(task)).map(|it| it.session).collect();
    }
}
