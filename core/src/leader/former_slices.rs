//! Remembers the slices of tasks that have left. In a job with `return_slices`, a task that comes
//! back under its name gets them again, because their data is still on its disk. In any job, so
//! does a server that has only failed some health checks.
//!
//! A task that stood in for another and then left too remembers the same keys. The task that had
//! them first wins.
//!
//! This is soft state. After a change of leader, a returning task is treated like a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::balance::planner::FormerSlice;
use crate::leader::returning_tasks::REPEAT_CRASH_WINDOW;
use crate::log::state::Job;
use crate::model::assignment::{Assignment, Replica};
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, Task, TaskPhase};
use crate::model::time::Time;

/// How long a task may be away: enough to restart its machine. Later its data is of little use.
const RETENTION: Duration = Duration::from_secs(3_600);

/// How long a task may be away in a job without `return_slices`. By then the other tasks have
/// filled their caches.
const RECOVERY_RETENTION: Duration = Duration::from_secs(90);

/// The slices that tasks had before they left.
#[derive(Clone, Debug)]
pub(crate) struct FormerSlices {
    /// The assignment at the last update.
    before: Arc<Assignment>,
    departures: BTreeMap<TaskName, Departure>,
    /// Unhealthy tasks whose departure is recorded already, although their sessions last.
    evicted: BTreeSet<SessionId>,
}

/// The last time that a task left.
#[derive(Clone, Debug)]
struct Departure {
    left_at: Time,
    returned_at: Option<Time>,
    /// Its slices in order, each with the generation since which it had the slice.
    slices: Vec<(Slice, Generation)>,
}

impl Departure {
    fn new(now: Time, assignment: &Assignment, session: SessionId) -> Self {
        let slices = assignment.of(session).map(|(slice, it)| (slice, it.since)).collect();
        Self { left_at: now, returned_at: None, slices }
    }

    /// Returns true if the task has just come back. Slices in a hand-off need more than one plan to
    /// reach it.
    fn has_just_ended(&self, now: Time) -> bool {
        self.returned_at.is_some_and(|returned_at| now.since(returned_at) < REPEAT_CRASH_WINDOW)
    }

    /// Returns since when the task had a key, if it had it.
    fn since(&self, key: SliceKey) -> Option<Generation> {
        let at = self.slices.partition_point(|(slice, _)| slice.last() < key);
        self.slices.get(at).filter(|(slice, _)| slice.contains(key)).map(|(_, since)| *since)
    }
}

impl FormerSlices {
    /// Starts with the current tasks of a job.
    pub(crate) fn new(job: &Job) -> Self {
        Self {
            before: Arc::clone(&job.assignment),
            departures: BTreeMap::new(),
            evicted: BTreeSet::new(),
        }
    }

    /// Follows a change of the job.
    pub(crate) fn sync(&mut self, now: Time, job: &Job) {
        let after = &job.assignment;
        let before = std::mem::replace(&mut self.before, Arc::clone(after));
        let retention = if job.spec.return_slices { RETENTION } else { RECOVERY_RETENTION };
        self.departures.retain(|_, departure| now.since(departure.left_at) < retention);

        for task in before.serving_tasks() {
            let phase = after.tasks.get(&task.session).map(|task| task.phase);
            if phase == Some(TaskPhase::Serving) || self.evicted.remove(&task.session) {
                continue;
            }
            let last = self.departures.remove(&task.info.name);
            // If it crashes right after its return, one of its keys may be the cause.
            let may_return =
                job.spec.return_slices && !last.is_some_and(|it| it.has_just_ended(now));
            if phase.is_some() || may_return {
                let departure = Departure::new(now, &before, task.session);
                self.departures.insert(task.info.name.clone(), departure);
            }
        }

        let returns = |task: &Task| job.spec.return_slices || task.info.abilities.has_recovered;
        for task in
            after.serving_tasks().filter(|it| returns(it) && !self.evicted.contains(&it.session))
        {
            if let Some(departure) = self.departures.get_mut(&task.info.name) {
                departure.returned_at.get_or_insert(now);
            }
        }
    }

    /// Records the slices of tasks that serve, but that drain in the assignment for a plan.
    pub(crate) fn note_evictions(&mut self, now: Time, planned: &Assignment) {
        for task in self.before.serving_tasks() {
            let phase = planned.tasks.get(&task.session).map(|task| task.phase);
            if phase == Some(TaskPhase::Draining) && self.evicted.insert(task.session) {
                let departure = Departure::new(now, &self.before, task.session);
                self.departures.insert(task.info.name.clone(), departure);
            }
        }
    }

    /// Records that a task passes its health checks. Returns true if it was evicted, and so is
    /// due to get its slices back.
    pub(crate) fn note_recovery(&mut self, now: Time, session: SessionId) -> bool {
        if self.evicted.remove(&session)
            && let Some(task) = self.before.tasks.get(&session)
            && let Some(departure) = self.departures.get_mut(&task.info.name)
        {
            departure.returned_at = Some(now);
            return true;
        }
        false
    }

    /// Returns the slices that tasks have not got back yet. Older claims come first.
    pub(crate) fn due(&self, now: Time, assignment: &Assignment) -> Vec<FormerSlice> {
        let mut due = Vec::new();
        for task in assignment.serving_tasks() {
            let departure = self.departures.get(&task.info.name);
            let Some(departure) = departure.filter(|it| it.has_just_ended(now)) else { continue };
            for (former, since) in &departure.slices {
                let moves = self.moves_back(
                    assignment,
                    *former,
                    Replica { session: task.session, since: *since },
                );
                due.extend(moves.map(|slice_move| (*since, slice_move)));
            }
        }
        due.sort_by_key(|(since, _)| *since);
        due.into_iter().map(|(_, slice_move)| slice_move).collect()
    }

    /// Returns the moves that give a range back. Each replaces the task that was the last to get
    /// the keys.
    fn moves_back(
        &self,
        assignment: &Assignment,
        range: Slice,
        claim: Replica,
    ) -> impl Iterator<Item = FormerSlice> {
        let lacking = assignment.slices.touching(range);
        let lacking = lacking.filter(move |(_, it)| it.replicas.of(claim.session).is_none());
        lacking.filter_map(move |(slice, assigned)| {
            let slice = slice.overlap(range)?;
            let held_since = |replica: &Replica| {
                let task = assignment.tasks.get(&replica.session);
                let departure = task.and_then(|task| self.departures.get(&task.info.name));
                departure.and_then(|it| it.since(slice.first())).unwrap_or(replica.since)
            };
            let latest = assigned.replicas.as_slice().iter().max_by_key(|it| held_since(it));
            let has_older_claim = latest.is_some_and(|latest| held_since(latest) <= claim.since);
            let from = latest.map(|replica| replica.session);
            (!has_older_claim).then_some(FormerSlice { slice, from, to: claim.session })
        })
    }
}
