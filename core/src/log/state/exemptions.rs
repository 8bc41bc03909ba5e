//! Keeps each task's `Exemption` in line with a job's pins and quarantines.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::command::Command;
use crate::log::feature::Feature;
use crate::log::state::job::Job;
use crate::log::state::{Applied, ClusterState};
use crate::model::delta::{Delta, TaskChange};
use crate::model::exemption::Exemption;
use crate::model::name::TaskName;
use crate::model::origin::EntryOrigin;
use crate::model::slice::Slice;
use crate::model::task::Task;

impl ClusterState {
    /// Applies a command, and updates the exemptions of its job in the same generation.
    pub(super) fn apply_and_exempt(
        &mut self,
        command: Command,
        origin: Option<EntryOrigin>,
    ) -> Applied {
        // Other commands that affect exemptions have a delta, which names the job. In a stored log,
        // `StoreLoads` brings them to a job that was pinned before the feature was enabled.
        let named_job = match &command {
            Command::Pin { job, .. }
            | Command::Unpin { job, .. }
            | Command::EndQuarantine { job, .. }
            | Command::StoreLoads { job, .. } => Some(job.clone()),
            _ => None,
        };
        let mut result = self.apply_command(command, origin)?;
        let changed_job = result.delta.as_ref().map(|delta| &delta.job);
        // A stored log has entries from before this feature, which changed no labels.
        if self.has(Feature::SpillExemptions)
            && let Some(job) =
                named_job.as_ref().or(changed_job).and_then(|job| self.jobs.get_mut(job))
        {
            job.update_exemptions(&mut result.delta);
        }
        Ok(result)
    }
}

impl Job {
    /// Adds the changed tasks to the delta of the newest generation, or else makes a generation.
    fn update_exemptions(&mut self, delta: &mut Option<Delta>) {
        let wanted = self.wanted_exemptions();
        let tasks = self.assignment.tasks.values();
        let changed: Vec<Arc<Task>> =
            tasks.filter_map(|task| with_exemption(task, wanted.get(&task.info.name))).collect();
        for task in changed {
            let changes =
                &mut delta.get_or_insert_with(|| self.advance_generation(vec![], vec![])).tasks;
            changes.retain(|it| !matches!(it, TaskChange::Set(set) if set.session == task.session));
            changes.push(TaskChange::Set(Arc::clone(&task)));
            Arc::make_mut(&mut self.assignment).tasks.insert(task.session, task);
        }
    }

    fn wanted_exemptions(&self) -> BTreeMap<&TaskName, Exemption> {
        if self.spec.spill.is_none() {
            return BTreeMap::new();
        }
        let mut pins: BTreeMap<&TaskName, Vec<Slice>> = BTreeMap::new();
        for pin in &self.pins {
            pins.entry(&pin.task).or_default().push(pin.slice);
        }
        let mut wanted: BTreeMap<_, _> =
            pins.into_iter().map(|(task, pins)| (task, Exemption::of_pins(pins))).collect();
        wanted.extend(self.quarantines.iter().map(|it| (&it.task, Exemption::Quarantine)));
        wanted
    }
}

/// Returns a task with this exemption, unless it has that already, or can have none.
fn with_exemption(task: &Task, wanted: Option<&Exemption>) -> Option<Arc<Task>> {
    let wanted = wanted.unwrap_or(&Exemption::None);
    if task.info.exemption == *wanted || task.info.exemption == Exemption::NoRoom {
        return None;
    }
    let mut task = task.clone();
    task.info.exemption = wanted.clone();
    Some(Arc::new(task))
}
