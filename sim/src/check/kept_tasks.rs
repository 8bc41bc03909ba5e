//! An affinity job whose tasks all live but reach no node keeps its assignment.

use std::time::Duration;

use mandoline_core::model::task::{SessionId, TaskPhase};
use mandoline_core::model::time::Time;

use crate::check::{CheckResult, Observation, ServiceView};

/// The name of the check in violations.
pub(crate) const NAME: &str = "kept";
/// How long the job must have been healthy before. Otherwise the leader may be about to end a
/// session for an earlier fault.
const HEALTHY_FOR: Duration = Duration::from_secs(15);

/// The check that isolated tasks keep their keys.
#[derive(Debug, Default)]
pub(crate) struct KeptTasks {
    /// Since when all tasks have a way to the leader, without a fault.
    healthy_since: Option<Time>,
    /// The serving sessions of the job when it was last healthy.
    sessions: Vec<SessionId>,
}

impl KeptTasks {
    /// Checks the assignment of a job whose tasks are isolated.
    pub(crate) fn observe(&mut self, at: Time, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Service(view) if view.are_tasks_isolated => return self.check(view),
            Observation::Service(view) => {
                let is_healthy = !view.clerks.is_empty();
                self.healthy_since = self.healthy_since.or(Some(at)).filter(|_| is_healthy);
                let settled =
                    self.healthy_since.is_some_and(|since| at.since(since) >= HEALTHY_FOR);
                let assignment = view.affinity_assignment.iter().filter(|_| settled);
                let serving = assignment.flat_map(|assignment| assignment.serving_tasks());
                self.sessions = serving.map(|task| task.session).collect();
            }
            Observation::Disturbed => self.healthy_since = None,
            // The process before it may have had one of the sessions.
            Observation::Started(_) => *self = Self::default(),
            _ => {}
        }
        Ok(())
    }

    fn check(&mut self, view: &ServiceView) -> CheckResult {
        let Some(assignment) = &view.affinity_assignment else { return Ok(()) };
        // The leader may learn of a drain just before the links break. A draining task is not held.
        let drains = |session: &SessionId| {
            assignment.tasks.get(session).is_some_and(|task| task.phase == TaskPhase::Draining)
        };
        self.sessions.retain(|session| !drains(session));
        match self.sessions.iter().find(|session| !assignment.tasks.contains_key(session)) {
            Some(ended) => {
                Err((format!("all tasks live and are cut off, but {ended} was ended"), None))
            }
            None => Ok(()),
        }
    }
}
