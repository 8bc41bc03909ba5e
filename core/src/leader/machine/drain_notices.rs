//! Tells leaving tasks when they can stop: the last slice has moved, or no task is left to take the
//! slices.

use std::collections::BTreeSet;

use crate::model::assignment::Assignment;
use crate::model::task::{SessionId, TaskPhase};

/// The leaving tasks that were notified, by reason.
#[derive(Clone, Debug, Default)]
pub(super) struct DrainNotices {
    /// Tasks that know that their last slice has moved.
    drained: BTreeSet<SessionId>,
    /// Tasks that know that no task can take their slices.
    without_taker: BTreeSet<SessionId>,
}

impl DrainNotices {
    /// Returns the tasks to tell after a change of the assignment, once for each reason.
    pub(super) fn due(&mut self, assignment: &Assignment) -> Vec<SessionId> {
        // A task whose drain was taken back may leave again later.
        let leaves = |session: &SessionId| {
            assignment.tasks.get(session).is_some_and(|task| task.phase == TaskPhase::Draining)
        };
        self.drained.retain(leaves);
        let mut due = drained(assignment);
        due.retain(|session| self.drained.insert(*session));
        if assignment.serving_tasks().next().is_some() {
            self.without_taker.clear();
        } else {
            self.without_taker.retain(|session| assignment.tasks.contains_key(session));
            let sessions = assignment.tasks.keys().copied();
            due.extend(sessions.filter(|session| self.without_taker.insert(*session)));
        }
        due
    }
}

/// Returns the leaving tasks without slices or incoming hand-offs.
fn drained(assignment: &Assignment) -> Vec<SessionId> {
    let leaving = assignment.tasks.values().filter(|task| task.phase == TaskPhase::Draining);
    let mut drained: BTreeSet<SessionId> = leaving.map(|task| task.session).collect();
    if !drained.is_empty() {
        for (_, assigned) in assignment.slices.iter() {
            let next = assigned.transit.as_deref().map(|transit| transit.to);
            let serving = assigned.replicas.as_slice().iter().map(|replica| replica.session);
            for session in serving.chain(next) {
                drained.remove(&session);
            }
        }
    }
    drained.into_iter().collect()
}
