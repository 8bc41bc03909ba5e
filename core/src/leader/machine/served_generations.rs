//! Knows which assignment each task serves, and so which moves are too recent for all callers to
//! know.

use std::collections::BTreeMap;

use crate::balance::planner::RecentMove;
use crate::log::state::{Job, PastMove};
use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::report::CheckedReport;
use crate::model::task::SessionId;

/// The newest generation that each task is known to serve.
#[derive(Clone, Debug)]
pub(super) struct ServedGenerations {
    /// The generation when this leader began. All callers know of earlier moves.
    initial: Generation,
    tasks: BTreeMap<SessionId, Generation>,
}

impl ServedGenerations {
    /// Starts to lead at this generation.
    pub(super) const fn new(initial: Generation) -> Self {
        Self { initial, tasks: BTreeMap::new() }
    }

    /// Takes the generation from a task's report.
    pub(super) fn note(&mut self, report: &CheckedReport) {
        let served = self.tasks.entry(report.session).or_default();
        *served = report.generation.max(*served);
    }

    /// Returns the tasks that have ever reported to this leader.
    pub(super) fn reporting_tasks(&self) -> impl Iterator<Item = SessionId> {
        self.tasks.keys().copied()
    }

    /// Forgets tasks that are gone.
    pub(super) fn sync(&mut self, assignment: &Assignment) {
        self.tasks.retain(|session, _| assignment.tasks.contains_key(session));
    }

    /// Returns slices that moved to a task that has not reported since. Callers may still ask the
    /// former task for them.
    pub(super) fn recent_moves(&self, job: &Job) -> Vec<RecentMove> {
        let served = |session| self.tasks.get(&session).copied().unwrap_or(self.initial);
        // A task that is gone never reports, so its moves would stay recent.
        let is_registered = |session| job.assignment.tasks.contains_key(&session);
        let recent = |PastMove { generation, step, .. }: &PastMove| match (step.from, step.to) {
            (Some(from), Some(to)) if is_registered(to) && served(to) < *generation => {
                Some(RecentMove { slice: step.slice, from })
            }
            _ => None,
        };
        job.history.iter().filter_map(recent).collect()
    }
}
