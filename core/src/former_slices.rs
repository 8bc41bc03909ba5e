//! Remembers the slices of tasks that have left, for jobs with `return_slices`. A task that comes back under its name
//! gets them again, because their data is still on its disk.
//!
//! This is soft state. After a change of leader, the task gets any slices.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::assignment::Assignment;
use crate::name::TaskName;
use crate::returning_tasks::AGAIN;
use crate::slice::{self, Slice};
use crate::state::Job;
use crate::task::{SessionId, Task, TaskPhase};
use crate::time::Time;

/// How long a task may be away: enough to restart its machine. Later its data is of little use.
const KEPT_FOR: Duration = Duration::from_secs(3_600);

/// The slices that tasks had before they left.
#[derive(Clone, Debug, Default)]
pub(crate) struct FormerSlices {
    /// The assignment at the last update.
    before: Option<Arc<Assignment>>,
    /// Tasks that have left: when, and with which slices. No key is listed twice.
    away: BTreeMap<TaskName, (Time, Vec<Slice>)>,
    /// Tasks that have just come back, and when.
    returned: BTreeMap<TaskName, Time>,
}

impl FormerSlices {
    /// Starts with the current tasks of a job.
    pub(crate) fn new(job: &Job) -> Self {
        let before = job.spec.return_slices.then(|| Arc::clone(&job.assignment));
        Self { before, ..Self::default() }
    }

    /// Follows a change of the job.
    pub(crate) fn sync(&mut self, now: Time, job: &Job) {
        let Some(before) = self.before.take().filter(|_| job.spec.return_slices) else {
            *self = Self::new(job);
            return;
        };
        let after = &job.assignment;
        self.away.retain(|_, (left, _)| now.since(*left) < KEPT_FOR);
        self.returned.retain(|_, came| now.since(*came) < AGAIN);
        for Task { session, info, .. } in after.serving_tasks() {
            if self.away.contains_key(&info.name) && after.of(*session).next().is_some() {
                self.away.remove(&info.name);
                self.returned.insert(info.name.clone(), now);
            }
        }
        for task in before.serving_tasks() {
            match after.tasks.get(&task.session).map(|task| task.phase) {
                Some(TaskPhase::Serving) => {}
                // It has crashed right after its return. One of its keys may be the cause.
                None if self.returned.contains_key(&task.info.name) => {}
                Some(TaskPhase::Draining) | None => self.note_departure(now, task, &before),
            }
        }
        self.before = Some(Arc::clone(after));
    }

    /// Records the slices of a task, apart from those that it held for another one that is away.
    fn note_departure(&mut self, now: Time, task: &Task, assignment: &Assignment) {
        let lent = slice::union(self.away.values().flat_map(|(_, slices)| slices).copied());
        let is_own = |slice: &Slice| {
            let next = lent.partition_point(|lent| lent.last() < slice.first());
            lent.get(next).is_none_or(|lent| slice.last() < lent.first())
        };
        let own: Vec<Slice> =
            assignment.of(task.session).map(|(slice, _)| slice).filter(is_own).collect();
        if !own.is_empty() {
            self.away.entry(task.info.name.clone()).or_insert((now, own));
        }
    }

    /// Returns the former slices of tasks that are back, each with the task's session.
    pub(crate) fn due(&self, assignment: &Assignment) -> Vec<(Slice, SessionId)> {
        let back = assignment.serving_tasks().filter_map(|task| {
            let (_, slices) = self.away.get(&task.info.name)?;
            Some(slices.iter().map(|slice| (*slice, task.session)))
        });
        back.flatten().collect()
    }
}
