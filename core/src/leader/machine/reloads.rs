//! Passes the slices of a task that reloads from one of its sessions to another.
//!
//! The newest session that is not unhealthy is the *receiver*, and the others are *givers*. So a
//! gate calls a reload off by reporting its new server unhealthy. No session has to drain for that:
//! a pass has no deadline, cuts no answer, and cannot take keys from their local disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::balance::plan::{Edit, Move, Plan, Reason};
use crate::leader::health::{Health, HealthTable};
use crate::model::assignment::{Assignment, Replica};
use crate::model::load::Load;
use crate::model::name::TaskName;
use crate::model::spec::Ratio;
use crate::model::task::{SessionId, Task, TaskPhase};

/// The reloads of a job: the receiver of each giver.
#[derive(Clone, Debug, Default)]
pub(super) struct Reloads(BTreeMap<SessionId, SessionId>);

impl Reloads {
    /// Finds the tasks with several sessions. If all of a task's sessions drain, their slices go to
    /// other tasks as usual.
    pub(super) fn find(assignment: &Assignment, health: &HealthTable) -> Self {
        let mut tasks: BTreeMap<&TaskName, Vec<&Task>> = BTreeMap::new();
        if assignment.tasks.values().any(|task| task.info.abilities.reload > 0) {
            for task in assignment.tasks.values() {
                tasks.entry(&task.info.name).or_default().push(task);
            }
        }
        let mut receivers = BTreeMap::new();
        for sessions in tasks.values_mut() {
            sessions.sort_by_key(|task| task.info.abilities.reload);
            let serving = || sessions.iter().filter(|task| task.phase == TaskPhase::Serving);
            let fit = serving().rfind(|task| health.of(task.session) != Some(Health::Unhealthy));
            let Some(receiver) = fit.or_else(|| serving().next()) else { continue };
            let givers = sessions.iter().filter(|task| task.session != receiver.session);
            receivers.extend(givers.map(|giver| (giver.session, receiver.session)));
        }
        Self(receivers)
    }

    /// Returns the reloads whose receivers pass a test.
    pub(super) fn filtered(&self, is_ready: impl Fn(SessionId) -> bool) -> Self {
        let mut ready = self.clone();
        ready.0.retain(|_, receiver| is_ready(*receiver));
        ready
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn givers(&self) -> impl Iterator<Item = SessionId> {
        self.0.keys().copied()
    }

    pub(super) fn is_giver(&self, session: SessionId) -> bool {
        self.0.contains_key(&session)
    }

    /// Returns true if a session is a giver or a receiver.
    pub(super) fn has(&self, session: SessionId) -> bool {
        self.is_giver(session) || self.0.values().any(|receiver| *receiver == session)
    }

    /// Returns the moves of the givers' slices, if any can begin. The slices with the indexes in
    /// `staying` have to wait.
    pub(super) fn plan(&self, assignment: &Assignment, mut staying: Vec<u32>) -> Option<Plan> {
        staying.sort_unstable();
        let mut edits = Vec::new();
        for (index, (slice, assigned)) in (0..).zip(assignment.slices.iter()) {
            if assigned.transit.is_some() || staying.binary_search(&index).is_ok() {
                continue;
            }
            let mut holders = assigned.replicas.as_slice().iter().map(|replica| replica.session);
            let pass = holders.find_map(|from| Some((from, *self.0.get(&from)?)));
            edits.extend(pass.map(|(from, to)| {
                Edit::Move(Move {
                    slice,
                    from: Some(from),
                    to: Some(to).filter(|to| assigned.replicas.of(*to).is_none()),
                    reason: Reason::Reload,
                    load: assigned.load,
                    before: Load::ZERO,
                    after: Load::ZERO,
                })
            }));
        }
        let total = assignment.slices.values().map(|assigned| assigned.load).sum();
        let unknown = Ratio::from_millionths(0);
        let base = assignment.generation;
        let plan = Plan { base, edits, imbalance: (unknown, unknown), total, patience: 0 };
        (!plan.edits.is_empty()).then_some(plan)
    }

    /// Returns the assignment as it will be after all passes, with one session for each task. Adds
    /// the indexes of the slices that have yet to pass to `moving`.
    pub(super) fn after_passes(
        &self,
        mut assignment: Arc<Assignment>,
        moving: &mut Vec<u32>,
    ) -> Arc<Assignment> {
        for (giver, receiver) in &self.0 {
            let after = Arc::make_mut(&mut assignment);
            after.tasks.remove(giver);
            for (index, assigned) in (0..).zip(after.slices.values_mut()) {
                let Some(replica) = assigned.replicas.of(*giver) else { continue };
                let is_new = assigned.replicas.of(*receiver).is_none();
                let to = is_new.then_some(Replica { session: *receiver, ..replica });
                assigned.replicas =
                    assigned.replicas.moved(Some(*giver), to).expect("the giver has the slice");
                moving.push(index);
            }
        }
        assignment
    }
}
