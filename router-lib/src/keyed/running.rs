//! The maps that run in this process.
//!
//! Two maps with one name would take turns as the job's task, and each would read and overwrite the
//! other's values. The leader cannot tell that from a restart, so the process has to.

use std::sync::Mutex;

use mandoline_plumbing::lock::lock;
use tokio_util::sync::CancellationToken;

use crate::keyed::error::StartError;
use crate::keyed::map::Keyed;
use crate::slicelet;

/// The task that a map runs as.
pub(super) struct TaskIdentity {
    job: String,
    task: String,
    /// Tests may run several clusters with the same names in one process.
    assigners: Vec<String>,
}

struct RunningMap {
    identity: TaskIdentity,
    /// The map gives up its name at either of these steps of its drain.
    last_steps: [CancellationToken; 2],
}

impl TaskIdentity {
    pub(super) fn of(builder: &slicelet::Builder) -> Self {
        let slicelet::Builder { job, task, assigners, .. } = builder;
        Self { job: job.clone(), task: task.clone(), assigners: assigners.clone() }
    }

    /// Calls `start`, unless another map of this process runs as the same task.
    pub(super) fn start_once<T>(
        self,
        start: impl FnOnce() -> Result<Keyed<T>, StartError>,
    ) -> Result<Keyed<T>, StartError> {
        // Held throughout, because two threads may start at once.
        let mut running = lock(&RUNNING);
        running.retain(|map| !map.last_steps.iter().any(CancellationToken::is_cancelled));
        if running.iter().any(|map| map.identity.is_same(&self)) {
            return Err(StartError::SecondMap { job: self.job, task: self.task });
        }

        let map = start()?;
        let steps = &map.shared.task.steps;
        let last_steps = [steps.left.clone(), steps.forced.clone()];
        running.push(RunningMap { identity: self, last_steps });
        Ok(map)
    }

    fn is_same(&self, other: &Self) -> bool {
        let shares_cluster = self.assigners.iter().any(|it| other.assigners.contains(it));
        shares_cluster && self.job == other.job && self.task == other.task
    }
}

static RUNNING: Mutex<Vec<RunningMap>> = Mutex::new(Vec::new());
