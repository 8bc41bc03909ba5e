//! Remembers the tasks that have left and are expected back.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::name::TaskName;
use crate::model::time::Time;

/// How long to wait for a task to come back. After that it counts as removed.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);

/// The absent tasks, each with the time when it left.
#[derive(Clone, Debug, Default)]
pub(super) struct Absences(BTreeMap<TaskName, Time>);

impl Absences {
    pub(super) fn note_departures(&mut self, now: Time, tasks: impl Iterator<Item = TaskName>) {
        self.0.extend(tasks.map(|task| (task, now)));
    }

    /// Ends one absence. Task names may be random, as in a Kubernetes Deployment, so a new name
    /// counts as the return of the task that has been absent longest.
    pub(super) fn note_arrival(&mut self, task: &TaskName) {
        let longest = || self.0.iter().min_by_key(|(_, since)| **since);
        if let Some((returned, _)) = self.0.get_key_value(task).or_else(longest) {
            self.0.remove(&returned.clone());
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.0.retain(|_, left_at| now.since(*left_at) < RETURN_TIMEOUT);
    }

    pub(super) fn tasks(&self) -> impl ExactSizeIterator<Item = &TaskName> {
        self.0.keys()
    }
}
