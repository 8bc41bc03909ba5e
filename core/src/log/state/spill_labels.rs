//! Keeps the labels of `spill::exemption` in line with a job's pins and quarantines.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::caller::spill::exemption::{NO_SPILL, QUARANTINE, pins_label};
use crate::log::command::Command;
use crate::log::feature::Feature;
use crate::log::state::job::Job;
use crate::log::state::{Applied, ClusterState};
use crate::model::delta::{Delta, TaskChange};
use crate::model::name::TaskName;
use crate::model::origin::EntryOrigin;
use crate::model::slice::Slice;
use crate::model::task::Task;

impl ClusterState {
    /// Applies a command, and updates the labels of its job in the same generation.
    pub(super) fn apply_and_label(
        &mut self,
        command: Command,
        origin: Option<EntryOrigin>,
    ) -> Applied {
        // Other commands that affect the labels have a delta, which names the job. Stored loads
        // bring the labels to a balanced job whose pins are older than the feature.
        let named_job = match &command {
            Command::Pin { job, .. }
            | Command::Unpin { job, .. }
            | Command::EndQuarantine { job, .. }
            | Command::StoreLoads { job, .. } => Some(job.clone()),
            _ => None,
        };
        let mut result = self.apply_command(command, origin)?;
        let changed_job = result.delta.as_ref().map(|delta| &delta.job);
        if self.has(Feature::SpillExemptions)
            && let Some(job) =
                named_job.as_ref().or(changed_job).and_then(|job| self.jobs.get_mut(job))
        {
            job.update_labels(&mut result.delta);
        }
        Ok(result)
    }
}

impl Job {
    /// Adds the changed labels to the delta of the newest generation, or else makes a generation.
    fn update_labels(&mut self, delta: &mut Option<Delta>) {
        let labels = self.wanted_labels();
        let tasks = self.assignment.tasks.values();
        let changed: Vec<Arc<Task>> =
            tasks.filter_map(|task| relabel(task, labels.get(&task.info.name))).collect();
        for task in changed {
            let changes =
                &mut delta.get_or_insert_with(|| self.advance_generation(vec![], vec![])).tasks;
            changes.retain(|it| !matches!(it, TaskChange::Set(set) if set.session == task.session));
            changes.push(TaskChange::Set(Arc::clone(&task)));
            Arc::make_mut(&mut self.assignment).tasks.insert(task.session, task);
        }
    }

    fn wanted_labels(&self) -> BTreeMap<&TaskName, String> {
        if self.spec.spill.is_none() {
            return BTreeMap::new();
        }
        let mut pins: BTreeMap<&TaskName, Vec<Slice>> = BTreeMap::new();
        for pin in &self.pins {
            pins.entry(&pin.task).or_default().push(pin.slice);
        }
        let mut labels: BTreeMap<_, _> =
            pins.into_iter().map(|(task, pins)| (task, pins_label(pins))).collect();
        labels.extend(self.quarantines.iter().map(|it| (&it.task, QUARANTINE.to_owned())));
        labels
    }
}

/// Returns a task with this value of the label, unless it has the value already, or too many
/// labels.
fn relabel(task: &Task, value: Option<&String>) -> Option<Arc<Task>> {
    if task.info.labels.get(NO_SPILL) == value {
        return None;
    }
    let mut task = task.clone();
    match value {
        Some(value) => task.info.labels.insert(NO_SPILL.to_owned(), value.clone()),
        None => task.info.labels.remove(NO_SPILL),
    };
    // Callers refuse an assignment in which a task has too many labels.
    task.info.check().is_ok().then(|| Arc::new(task))
}
