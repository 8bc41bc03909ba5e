//! Begins and ends the sessions of a job, and reserves slices for tasks that may return.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::command::EndReason;
use crate::log::reserved_slices::ReservedSlices;
use crate::log::state::job::{Job, after_switch};
use crate::log::state::{Applied, ApplyResult, CommandError, CommandReply};
use crate::model::assignment::{Replica, SliceAssignment};
use crate::model::delta::{Delta, TaskChange};
use crate::model::hand_off::Transit;
use crate::model::name::TaskName;
use crate::model::reload::{may_join, siblings};
use crate::model::slice::Slice;
use crate::model::task::{SessionId, TASKS_MAX, Task, TaskPhase};

/// How many departed tasks to remember. No more tasks than this restart at once, and removed tasks
/// do not come back.
const DEPARTED_MAX: usize = 100;

impl Job {
    pub(super) fn begin_session(&mut self, mut task: Task, stopped: Option<SessionId>) -> Delta {
        let newest = self.assignment.tasks.keys().next_back();
        debug_assert!(
            newest < Some(&task.session),
            "sessions grow, so the newest task is the last"
        );
        let stopped = stopped.filter(|session| self.assignment.tasks.contains_key(session));
        let gone = stopped.map(TaskChange::Gone);
        let reserved = self.reserved.remove(&task.info.name);
        let reserved = stopped.and_then(|session| self.reservable_slices(session)).or(reserved);
        let is_sibling = |known: &Task| may_join(&known.info, &task.info);
        if self.find(is_sibling).is_none() {
            if stopped.is_none() {
                self.note_arrival(&task.info.name);
            }
        } else if self.find(|it| is_sibling(it) && it.phase == TaskPhase::Serving).is_none() {
            // An operator's drain is meant for the task, whichever server it runs.
            task.phase = TaskPhase::Draining;
        }
        let left = stopped.map_or_else(Vec::new, |session| self.without(session));
        let slices = self.give_back(left, reserved.as_ref(), task.session);
        self.advance_generation(
            gone.into_iter().chain([TaskChange::Set(Arc::new(task))]).collect(),
            slices,
        )
    }

    /// Begins a session for an owner whose previous session has stopped. Both belong to the same
    /// process.
    ///
    /// The new session owns the same slices with the same `since`, because no other task has owned
    /// them in between. So the process knows that its state in memory is valid. The token is new,
    /// so that storage can refuse earlier writes. Hand-offs away from the task are aborted, and its
    /// phase stays the same.
    pub(super) fn resume_session(&mut self, task: Task, old: SessionId) -> Delta {
        let token = self.assignment.generation.next();
        let phase = self.assignment.tasks[&old].phase;
        let mut slices: BTreeMap<Slice, SliceAssignment> = self.without(old).into_iter().collect();
        for (slice, assigned) in self.assignment.slices.iter() {
            if assigned.replicas.of(old).is_some() {
                let session = task.session;
                let replicas = assigned.replicas.map(|owner| Replica { session, ..owner });
                let resumed =
                    SliceAssignment { replicas, token, transit: None, load: assigned.load };
                slices.insert(slice, resumed);
            }
        }
        let tasks = vec![TaskChange::Gone(old), TaskChange::Set(Arc::new(Task { phase, ..task }))];
        self.advance_generation(tasks, slices.into_iter().collect())
    }

    /// Ends a session. If it has a sibling, the task lives on, and keeps its slices.
    pub(super) fn end_session(&mut self, session: SessionId, reason: EndReason) -> Delta {
        let left = self.without(session);
        let rank = |task: &&Task| (task.phase == TaskPhase::Serving, task.info.abilities.reload);
        if let Some(heir) = siblings(&self.assignment, session).max_by_key(rank) {
            let slices = self.assignment.of(session).map(|(slice, _)| slice).collect();
            let slices =
                self.give_back(left, ReservedSlices::new(session, slices).as_ref(), heir.session);
            return self.advance_generation(vec![TaskChange::Gone(session)], slices);
        }
        if reason == EndReason::Lost || self.spec.local_disks.is_some() {
            self.reserve_slices(session);
        }
        self.departed.push_back(self.assignment.tasks[&session].info.name.clone());
        self.departed.drain(..self.departed.len().saturating_sub(DEPARTED_MAX));
        self.advance_generation(vec![TaskChange::Gone(session)], left)
    }

    /// Declares sessions lost on behalf of an operator.
    pub(super) fn declare_lost(&mut self, sessions: Vec<SessionId>) -> Applied {
        for session in &sessions {
            self.task(*session)?;
        }
        self.declared_lost = sessions.into_iter().collect();
        Ok(CommandReply::Done.into())
    }

    /// Reserves the slices of a session that is about to end for its task.
    fn reserve_slices(&mut self, session: SessionId) {
        let Some(reserved) = self.reservable_slices(session) else { return };
        let name = self.assignment.tasks[&session].info.name.clone();
        if self.reserved.len() < TASKS_MAX {
            self.reserved.insert(name, reserved);
        }
    }

    /// Releases the slices reserved for a task.
    pub(super) fn release_reserved(&mut self, task: &TaskName, session: SessionId) -> Applied {
        if self.reserved.get(task).is_none_or(|reserved| reserved.session != session) {
            return Err(CommandError::NoSuchSession { job: self.spec.name.clone(), session });
        }
        self.reserved.remove(task);
        // A new generation invalidates plans made while the slices were reserved.
        Ok(ApplyResult {
            delta: Some(self.advance_generation(vec![], vec![])),
            reply: CommandReply::Done,
        })
    }

    /// Returns the slices that would be reserved if a session ended now. With local disks those are
    /// all that it leaves unserved. For a grace period, a draining task gets none, and slices in a
    /// hand-off are left out.
    pub(super) fn reservable_slices(&self, session: SessionId) -> Option<ReservedSlices> {
        if self.spec.local_disks.is_some() {
            let left = self.without(session).into_iter();
            let unserved = left.filter(|(_, assigned)| assigned.replicas.as_slice().is_empty());
            return ReservedSlices::new(session, unserved.map(|(slice, _)| slice).collect());
        }
        if self.spec.grace.is_zero() || !self.may_take(session) {
            return None;
        }
        let slices = self.assignment.slices.iter().filter(|(_, assigned)| {
            assigned.transit.is_none() && assigned.replicas.of(session).is_some()
        });
        ReservedSlices::new(session, slices.map(|(slice, _)| slice).collect())
    }

    /// Returns the slices of `left` and the reserved ones, the latter served by `session`.
    pub(super) fn give_back(
        &self,
        left: Vec<(Slice, SliceAssignment)>,
        reserved: Option<&ReservedSlices>,
        session: SessionId,
    ) -> Vec<(Slice, SliceAssignment)> {
        let token = self.assignment.generation.next();
        let mut slices: BTreeMap<Slice, SliceAssignment> = left.into_iter().collect();
        for slice in reserved.into_iter().flat_map(|reserved| &reserved.slices) {
            let (whole, known) = self.assignment.get(slice.first());
            let old = slices.get(slice).unwrap_or(known);
            let to = Replica { session, since: token };
            if let Some(replicas) = old.replicas.moved(None, Some(to))
                && whole == *slice
            {
                slices.insert(*slice, SliceAssignment { replicas, token, ..old.clone() });
            }
        }
        slices.into_iter().collect()
    }

    /// Records that a task has joined. If task names are random, as in a Kubernetes Deployment, it
    /// counts as the return of the one that has been gone longest.
    fn note_arrival(&mut self, task: &TaskName) {
        let index = self.departed.iter().position(|gone| gone == task).unwrap_or(0);
        self.departed.remove(index);
    }

    /// Returns the slices that `session` serves or is about to get, in their state without it.
    pub(super) fn without(&self, session: SessionId) -> Vec<(Slice, SliceAssignment)> {
        let token = self.assignment.generation.next();
        let without = |old: &SliceAssignment| {
            let transit = old.transit.as_deref();
            if transit.is_some_and(|transit| transit.to == session) {
                // The current task keeps the slice, or gets it back.
                return Some(SliceAssignment { transit: None, ..old.clone() });
            }
            old.replicas.of(session)?;
            let left = old.replicas.moved(Some(session), None).expect("it serves the slice");
            let was_last = left.as_slice().is_empty();
            match transit {
                Some(transit) if transit.from == Some(session) || was_last => {
                    if self.may_take(transit.to) {
                        let transit = Transit { from: Some(session), ..*transit };
                        return Some(after_switch(old, &transit, token));
                    }
                    Some(SliceAssignment { replicas: left, token, transit: None, load: old.load })
                }
                _ => Some(SliceAssignment { replicas: left, token, ..old.clone() }),
            }
        };
        let slices = self.assignment.slices.iter();
        slices.filter_map(|(slice, old)| Some((slice, without(old)?))).collect()
    }
}
