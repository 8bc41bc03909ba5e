//! The change between two generations of an assignment. A known assignment advances only by deltas.

use std::sync::Arc;

use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::report::out_of_order;
use crate::model::slice::Slice;
use crate::model::spec::Ratio;
use crate::model::task::{SessionId, Task};

/// A change to a job's tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskChange {
    /// The task is new, or its description has changed.
    Set(Arc<Task>),
    /// The task is gone.
    Gone(SessionId),
}

/// The step from one generation of an assignment to a later one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The job.
    pub job: JobName,
    /// The generation that the delta applies to.
    pub from: Generation,
    /// The generation after it.
    pub to: Generation,
    /// The changed tasks.
    pub tasks: Vec<TaskChange>,
    /// The changed slices, sorted, without overlap. A merged slice appears once.
    pub slices: Vec<(Slice, SliceAssignment)>,
    /// The spill cap after the delta, changed or not.
    pub spill: Option<Ratio>,
}

/// Why a delta did not apply. The assignment is unchanged; ask for a full one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    /// The delta belongs to another job.
    #[error("the delta is for job {found}, not {expected}")]
    Job {
        /// The assignment's job.
        expected: JobName,
        /// The delta's job.
        found: JobName,
    },
    /// The delta begins at another generation than the known one, or does not advance.
    #[error("the delta leads from {from} to {to}, but {known} is known")]
    OutOfOrder {
        /// The known generation.
        known: Generation,
        /// The generation where the delta begins.
        from: Generation,
        /// The generation after it.
        to: Generation,
    },
    /// Its slices are out of order or overlap.
    #[error("the delta's slices are out of order or overlap at {0}")]
    Order(Slice),
    /// A slice would name a task that the assignment does not have, or one task twice.
    #[error("the delta would leave slice {0} with a task that is unknown or named twice")]
    Broken(Slice),
}

impl Delta {
    /// Returns the step between two assignments of a job.
    pub fn between(old: &Assignment, new: &Assignment) -> Self {
        debug_assert_eq!(old.job, new.job, "a delta stays within its job");
        let gone = old.tasks.keys().filter(|session| !new.tasks.contains_key(session));
        let set = new.tasks.iter().filter(|(session, task)| old.tasks.get(session) != Some(task));
        let set = set.map(|(_, task)| TaskChange::Set(Arc::clone(task)));
        let differs = |(slice, assigned): &(Slice, &SliceAssignment)| {
            old.get(slice.first()) != (*slice, *assigned)
        };
        let slices = new.slices.iter().filter(differs);
        Self {
            job: new.job.clone(),
            from: old.generation,
            to: new.generation,
            tasks: gone.copied().map(TaskChange::Gone).chain(set).collect(),
            slices: slices.map(|(slice, assigned)| (slice, assigned.clone())).collect(),
            spill: new.spill,
        }
    }

    /// Returns the assignment after the delta. `old` stays unchanged.
    pub fn apply_to(&self, old: &Assignment) -> Result<Assignment, DeltaError> {
        if self.job != old.job {
            return Err(DeltaError::Job { expected: old.job.clone(), found: self.job.clone() });
        }
        if self.from != old.generation || self.to <= self.from {
            return Err(DeltaError::OutOfOrder {
                known: old.generation,
                from: self.from,
                to: self.to,
            });
        }
        if let Some(at) = out_of_order(self.slices.iter().map(|(slice, _)| *slice)) {
            return Err(DeltaError::Order(at));
        }

        let mut tasks = old.tasks.clone();
        for change in &self.tasks {
            match change {
                TaskChange::Set(task) => tasks.insert(task.session, Arc::clone(task)),
                TaskChange::Gone(session) => tasks.remove(session),
            };
        }
        let job = old.job.clone();
        let slices = old.slices.patched(&self.slices);
        let new = Assignment { job, generation: self.to, tasks, slices, spill: self.spill };

        // Any slice may name a task that is gone. Other faults show in a changed slice, or in the
        // one after it.
        let is_one_gone = self.tasks.iter().any(|change| matches!(change, TaskChange::Gone(_)));
        let broken = if is_one_gone {
            new.broken_slice()
        } else {
            new.broken_near(self.slices.iter().map(|(slice, _)| *slice))
        };
        broken.map_or(Ok(new), |slice| Err(DeltaError::Broken(slice)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::assignment::{Replica, Replicas};
    use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
    use crate::model::key_hash::SliceKey;
    use crate::model::task::TaskInfo;

    fn task(id: u64) -> Arc<Task> {
        let name = format!("t{id}").parse().unwrap();
        let info = TaskInfo::new(name, id, format!("127.0.0.1:{id}").parse().unwrap());
        Arc::new(Task::new(SessionId(id), info))
    }

    fn served_by(id: u64) -> SliceAssignment {
        let replica = Replica { session: SessionId(id), since: Generation::ZERO };
        SliceAssignment { replicas: Replicas::One(replica), ..SliceAssignment::default() }
    }

    fn number(number: u64) -> Generation {
        Generation { incarnation: 0, number }
    }

    fn delta(
        from: u64,
        to: u64,
        tasks: Vec<TaskChange>,
        slices: Vec<(Slice, SliceAssignment)>,
    ) -> Delta {
        let from = number(from);
        let to = number(to);
        Delta { job: "kv".parse().unwrap(), from, to, tasks, slices, spill: None }
    }

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    #[test]
    fn a_delta_leads_from_one_generation_to_a_later_one() {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let first = delta(0, 1, vec![TaskChange::Set(task(1))], vec![(Slice::FULL, served_by(1))]);
        let one = first.apply_to(&start).unwrap();
        let second = delta(1, 2, vec![TaskChange::Set(task(2))], vec![(slice(0, 9), served_by(2))]);
        let two = second.apply_to(&one).unwrap();
        assert_eq!((two.generation, two.slices.count(), two.tasks.len()), (number(2), 2, 2));
    }

    #[test]
    fn a_delta_that_does_not_fit_changes_nothing_and_says_why() {
        let known = Assignment::new("kv".parse().unwrap(), number(5));
        let full = |id| vec![(Slice::FULL, served_by(id))];
        let cases = [
            (delta(4, 6, vec![], vec![]), "the delta leads from 0.4 to 0.6, but 0.5 is known"),
            (delta(6, 7, vec![], vec![]), "the delta leads from 0.6 to 0.7, but 0.5 is known"),
            (delta(5, 5, vec![], vec![]), "the delta leads from 0.5 to 0.5, but 0.5 is known"),
            (
                delta(5, 6, vec![], full(9)),
                "would leave slice 0000000000000000..ffffffffffffffff with a task that is unknown",
            ),
            (
                delta(
                    5,
                    6,
                    vec![],
                    vec![
                        (slice(0, 9), SliceAssignment::default()),
                        (slice(9, 10), SliceAssignment::default()),
                    ],
                ),
                "out of order or overlap at 0000000000000009..000000000000000a",
            ),
        ];
        for (delta, message) in cases {
            let error = delta.apply_to(&known).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        let other = Delta { job: "other".parse().unwrap(), ..delta(5, 6, vec![], vec![]) };
        assert!(matches!(other.apply_to(&known), Err(DeltaError::Job { .. })));
    }

    #[test]
    fn a_cap_for_spill_comes_and_goes() {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let cap = Some(Ratio::percent(115));
        let with = Delta { spill: cap, ..delta(0, 1, vec![], vec![]) }.apply_to(&start).unwrap();
        assert_eq!((with.spill, &with.slices), (cap, &start.slices));
        assert_eq!(delta(1, 2, vec![], vec![]).apply_to(&with).unwrap().spill, None);
    }

    #[test]
    fn a_task_cannot_leave_while_a_slice_names_it() {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let served = delta(0, 1, vec![TaskChange::Set(task(1))], vec![(Slice::FULL, served_by(1))]);
        let served = served.apply_to(&start).unwrap();
        let gone = delta(1, 2, vec![TaskChange::Gone(SessionId(1))], vec![]);
        assert_eq!(gone.apply_to(&served), Err(DeltaError::Broken(Slice::FULL)));
    }

    #[test]
    fn a_delta_that_breaks_a_slice_without_naming_it_is_refused() {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let id = HandOffId { began: number(1), first: SliceKey(100) };
        let from = Some(SessionId(1));
        let to = SessionId(2);
        let transit = Transit { id, from, to, step: HandOffPhase::Preparing };
        let moving = SliceAssignment { transit: Some(Arc::new(transit)), ..served_by(1) };
        let tasks = vec![TaskChange::Set(task(1)), TaskChange::Set(task(2))];
        let slices = vec![(slice(0, 99), served_by(1)), (slice(100, 199), moving)];
        let known = delta(0, 1, tasks, slices).apply_to(&start).unwrap();
        let broken = |slices| delta(1, 2, vec![], slices).apply_to(&known).err();

        // After the cut, the hand-off begins before its slice.
        let cut = vec![(slice(50, 149), served_by(2))];
        assert_eq!(broken(cut), Some(DeltaError::Broken(slice(150, 199))));
        // The first slice sets the kind of all.
        let owned = SliceAssignment { replicas: Replicas::Owner(None), ..served_by(1) };
        let kinds = vec![(slice(0, 99), owned.clone()), (slice(100, 299), owned)];
        assert_eq!(broken(kinds), Some(DeltaError::Broken(slice(300, u64::MAX))));
    }
}
