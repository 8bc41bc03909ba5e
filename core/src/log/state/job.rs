//! The replicated state of a job: its spec, tasks, slices and hand-offs, and the operator's
//! instructions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::balance::quarantine::Quarantine;
use crate::log::reserved_slices::ReservedSlices;
use crate::log::state::CommandError;
use crate::log::state::job_store::JobStore;
use crate::log::state::records::{MoveHistory, SpecHistory, SpecVersion};
use crate::model::assignment::{Assignment, Replica, SliceAssignment};
use crate::model::database_identity::DatabaseIdentity;
use crate::model::delta::{Delta, TaskChange};
use crate::model::generation::Generation;
use crate::model::hand_off::Transit;
use crate::model::name::TaskName;
use crate::model::origin::EntryOrigin;
use crate::model::reload::siblings;
use crate::model::slice::Slice;
use crate::model::spec::{Consistency, JobSpec, Pin, Ratio};
use crate::model::task::{SessionId, Task, TaskPhase};
use crate::model::wall_time::WallTime;

/// The replicated state of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The spec.
    pub spec: JobSpec,
    /// The version of the spec. It starts at one and grows with each change.
    pub version: u64,
    /// The current assignment.
    pub assignment: Arc<Assignment>,
    /// Whether an operator has frozen the slices, so that they move only in emergencies.
    pub frozen: bool,
    /// The pins, in order, without overlap.
    pub pins: Vec<Pin>,
    /// The slices reserved for absent tasks, by task name.
    pub reserved: BTreeMap<TaskName, ReservedSlices>,
    /// Tasks that ended and are not back, in the order of their end. The time since then is not
    /// stored.
    pub departed: VecDeque<TaskName>,
    /// The quarantines, in order, without overlap.
    pub quarantines: Vec<Quarantine>,
    /// Sessions that an operator has declared lost, until they end.
    pub declared_lost: BTreeSet<SessionId>,
    /// The totals of all plans.
    pub churn: Churn,
    /// The moves.
    pub history: Arc<MoveHistory>,
    /// The newest specs.
    pub specs: Arc<SpecHistory>,
    /// When each session began. Sessions from before `Feature::Origins` are missing.
    pub began: BTreeMap<SessionId, WallTime>,
    /// Whether the job is being deleted: no task joins, and the leader waits for the leases of
    /// owners to end.
    pub deleting: bool,
    /// The store that its tasks need.
    pub store: JobStore,
    /// The database that has that store, with the highest timeline that a task has seen.
    pub database: Option<DatabaseIdentity>,
}

/// The totals of all plans since the job began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Churn {
    /// The number of replicas that moved, were added or were removed.
    pub moves: u64,
    /// The key space that tasks began to serve, in millionths of all keys.
    pub keys: u64,
    /// The load that tasks began to serve, in millionths of the total load at the time.
    pub load: u64,
}

impl Job {
    /// Creates a job without tasks.
    pub fn new(spec: JobSpec, first: Generation) -> Self {
        let mut assignment = match spec.consistency {
            Consistency::Affinity => Assignment::new(spec.name.clone(), first),
            Consistency::Exclusive => Assignment::exclusive(spec.name.clone(), first),
        };
        assignment.spill = spec.spill.map(|spill| spill.cap);
        let assignment = Arc::new(assignment);
        Self {
            spec,
            version: 0,
            assignment,
            frozen: false,
            pins: Vec::new(),
            reserved: BTreeMap::new(),
            departed: VecDeque::new(),
            quarantines: Vec::new(),
            declared_lost: BTreeSet::new(),
            churn: Churn::default(),
            history: Arc::default(),
            specs: Arc::default(),
            began: BTreeMap::new(),
            deleting: false,
            store: JobStore::None,
            database: None,
        }
    }

    /// Sets the next version of the spec.
    pub(super) fn set_spec(&mut self, spec: JobSpec, origin: Option<EntryOrigin>) {
        debug_assert_eq!(self.spec.name, spec.name, "a job keeps its name");
        debug_assert_eq!(
            self.spec.consistency, spec.consistency,
            "data of one kind is void for the other"
        );
        if origin.is_some() {
            let specs = Arc::make_mut(&mut self.specs);
            if self.version > 0 && specs.iter().len() == 0 {
                let version = self.version;
                let spec = self.spec.clone();
                specs.push(SpecVersion { version, spec, origin: None });
            }
            let version = self.version + 1;
            let spec = spec.clone();
            specs.push(SpecVersion { version, spec, origin });
        }
        self.spec = spec;
        self.version += 1;
    }

    /// Returns the spill cap of the spec.
    pub(super) fn spill(&self) -> Option<Ratio> {
        self.spec.spill.map(|spill| spill.cap)
    }

    pub(super) fn find(&self, wanted: impl Fn(&Task) -> bool) -> Option<&Task> {
        self.assignment.tasks.values().map(Arc::as_ref).find(|task| wanted(task))
    }

    pub(super) fn task(&self, session: SessionId) -> Result<&Task, CommandError> {
        let task = self.assignment.tasks.get(&session).map(Arc::as_ref);
        task.ok_or_else(|| CommandError::NoSuchSession { job: self.spec.name.clone(), session })
    }

    /// Returns true if the job has local disks, and its keys have been placed on them.
    pub fn is_on_disks(&self) -> bool {
        let is_served = |(_, it): (Slice, &SliceAssignment)| !it.replicas.as_slice().is_empty();
        self.spec.local_disks.is_some()
            && (!self.reserved.is_empty() || self.assignment.slices.iter().any(is_served))
    }

    /// Returns true if keys have had a task, and are neither served nor reserved now.
    pub(super) fn has_forgotten_owners(&self) -> bool {
        let reserved = self.reserved_slices();
        let is_forgotten = |(slice, it): (Slice, &SliceAssignment)| {
            it.replicas.as_slice().is_empty() && !reserved.contains(&slice)
        };
        self.churn.moves > 0 && self.assignment.slices.iter().any(is_forgotten)
    }

    /// Returns the number of tasks that the first placement on local disks still waits for.
    pub fn missing_disks(&self) -> usize {
        let Some(wanted) = self.spec.local_disks else { return 0 };
        if self.is_on_disks() {
            return 0;
        }
        (wanted as usize).saturating_sub(self.assignment.serving_tasks().count())
    }

    /// Returns all reserved slices.
    pub fn reserved_slices(&self) -> BTreeSet<Slice> {
        self.reserved.values().flat_map(|reserved| reserved.slices.iter().copied()).collect()
    }

    pub(super) fn may_take(&self, session: SessionId) -> bool {
        self.task(session).is_ok_and(|task| task.phase == TaskPhase::Serving)
    }

    /// Forgets the moves of those `changed` slices whose hand-off has ended since `before` without
    /// a switch to the next task.
    pub(super) fn forget_cancelled_moves(
        &mut self,
        before: &Assignment,
        changed: impl Iterator<Item = Slice>,
    ) {
        let cancelled = |slice: Slice| {
            let transit = before.get(slice.first()).1.transit.as_deref()?;
            let (_, after) = self.assignment.get(slice.first());
            let is_cancelled = after.transit.is_none() && after.replicas.of(transit.to).is_none();
            is_cancelled.then_some((slice, *transit))
        };
        let cancelled: BTreeMap<Slice, Transit> = changed.filter_map(cancelled).collect();
        if !cancelled.is_empty() {
            Arc::make_mut(&mut self.history).forget(&cancelled);
        }
    }

    /// Begins anew after a restore, with generation `first`.
    ///
    /// Tasks of an affinity job serve without an assigner, so they keep their slices. They return
    /// with the sessions that the backup knows, or the leader finds them missing. An exclusive job
    /// has no tasks and no owners. Slices on local disks stay reserved for the names of their
    /// tasks.
    pub(super) fn restart(&mut self, first: Generation) {
        debug_assert!(first > self.assignment.generation, "generations grow, even after a restore");
        let is_exclusive = self.spec.consistency == Consistency::Exclusive;
        if self.spec.local_disks.is_none() {
            self.reserved.clear();
        } else if is_exclusive {
            for task in self.assignment.tasks.values() {
                let sessions = siblings(&self.assignment, task.session).chain([task.as_ref()]);
                let held = sessions.flat_map(|it| self.assignment.of(it.session));
                let mut slices: Vec<Slice> = held.map(|(slice, _)| slice).collect();
                slices.sort();
                let reserved = ReservedSlices::new(task.session, slices);
                self.reserved.extend(reserved.map(|reserved| (task.info.name.clone(), reserved)));
            }
        }

        let mut assignment = self.assignment.as_ref().clone();
        assignment.generation = first;
        for assigned in assignment.slices.values_mut() {
            let replicas =
                if is_exclusive { assigned.replicas.nobody() } else { assigned.replicas.clone() };
            *assigned = SliceAssignment { replicas, token: first, transit: None, ..*assigned };
        }
        if is_exclusive {
            assignment.tasks.clear();
            self.began.clear();
            self.declared_lost.clear();
        }
        self.assignment = Arc::new(assignment);
        self.departed.clear();
    }

    /// Advances the assignment by one generation.
    pub(super) fn advance_generation(
        &mut self,
        tasks: Vec<TaskChange>,
        slices: Vec<(Slice, SliceAssignment)>,
    ) -> Delta {
        let from = self.assignment.generation;
        let job = self.spec.name.clone();
        let spill = self.spill();
        let delta = Delta { job, from, to: from.next(), tasks, slices, spill };
        self.assignment =
            Arc::new(delta.apply_to(&self.assignment).expect("the delta fits this assignment"));
        // A declaration of loss ends with its session.
        self.declared_lost.retain(|session| self.assignment.tasks.contains_key(session));
        for change in &delta.tasks {
            if let TaskChange::Gone(session) = change {
                self.began.remove(session);
            }
        }
        delta
    }
}

/// Returns a slice after its hand-off, served by the next task.
pub(super) fn after_switch(
    old: &SliceAssignment,
    transit: &Transit,
    token: Generation,
) -> SliceAssignment {
    let to = Replica { session: transit.to, since: transit.id.began };
    let replicas = old.replicas.moved(transit.from, Some(to)).expect("a hand-off fits its slice");
    SliceAssignment { replicas, token, transit: None, ..old.clone() }
}
