//! The replicated state of a job: its spec, tasks, slices and hand-offs, and the operator's
//! instructions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::assignment::{Assignment, Replica, SliceAssignment};
use crate::delta::{Delta, TaskChange};
use crate::generation::Generation;
use crate::hand_off::Transit;
use crate::load::Load;
use crate::name::TaskName;
use crate::origin::{EntryOrigin, WallTime};
use crate::plan::{self, Move, Plan, SLICES_MAX};
use crate::quarantine::{CRASHES_MAX, Crash, QUARANTINES_MAX, Quarantine};
use crate::reserved_slices::ReservedSlices;
use crate::slice::{Slice, union};
use crate::spec::{Consistency, JobSpec, PINS_MAX, Pin, Ratio};
use crate::state::records::{MoveHistory, SpecHistory, SpecVersion};
use crate::state::{Applied, ApplyResult, CommandError, CommandReply};
use crate::task::{SessionId, TASKS_MAX, Task, TaskPhase};

/// How many departed tasks to remember. No more tasks than this restart at once, and removed tasks
/// do not come back.
const DEPARTED_MAX: usize = 100;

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
    /// Pins keys to an existing task. If the same range is already pinned, changes its task.
    pub(super) fn pin(&mut self, slice: Slice, task: TaskName) -> Applied {
        if self.find(|known| known.info.name == task).is_none() {
            return Err(CommandError::NoSuchTask(self.spec.name.clone(), task));
        }
        // Pins are sorted and do not overlap, so only the pin at this position can overlap the new
        // one.
        let index = self.pins.partition_point(|pin| pin.slice.last() < slice.first());
        let full = self.pins.len() >= PINS_MAX;
        match self.pins.get_mut(index) {
            Some(pin) if pin.slice == slice => pin.task = task,
            Some(pin) if pin.slice.overlap(slice).is_some() => {
                let pinned = pin.slice;
                let task = pin.task.clone();
                return Err(CommandError::Pinned { slice, pinned, task });
            }
            _ if full => return Err(CommandError::Limit { what: "pins of a job", max: PINS_MAX }),
            _ => self.pins.insert(index, Pin { slice, task }),
        }
        let are_apart = |one: &Pin, next: &Pin| one.slice.last() < next.slice.first();
        debug_assert!(self.pins.is_sorted_by(are_apart), "pins are in order, without overlap");
        Ok(CommandReply::Done.into())
    }

    pub(super) fn unpin(&mut self, slice: Slice) -> Applied {
        let index = self.pins.iter().position(|pin| pin.slice == slice);
        let job = &self.spec.name;
        let index = index.ok_or_else(|| CommandError::NoSuchPin(job.clone(), slice))?;
        self.pins.remove(index);
        Ok(CommandReply::Done.into())
    }

    /// Declares sessions lost on behalf of an operator.
    pub(super) fn declare_lost(&mut self, sessions: Vec<SessionId>) -> Applied {
        for session in &sessions {
            self.task(*session)?;
        }
        self.declared_lost = sessions.into_iter().collect();
        Ok(CommandReply::Done.into())
    }

    /// Quarantines ranges on one task. The new generation invalidates a plan in progress, which
    /// does not know of the quarantine.
    pub(super) fn quarantine(
        &mut self,
        slices: &[Slice],
        task: &TaskName,
        crashes: &[Crash],
    ) -> Applied {
        let mut after = self.quarantines.clone();
        for slice in slices {
            let evidence = crashes.iter().take(CRASHES_MAX).cloned();
            let index = after.partition_point(|known| known.slice.last() < slice.first());
            match after.get_mut(index) {
                Some(known) if known.slice == *slice => {
                    known.task = task.clone();
                    if !crashes.is_empty() {
                        known.crashes = evidence.collect();
                    }
                }
                Some(known) if known.slice.overlap(*slice).is_some() => {
                    return Err(CommandError::QuarantineOverlap(*slice));
                }
                _ => after.insert(
                    index,
                    Quarantine { slice: *slice, task: task.clone(), crashes: evidence.collect() },
                ),
            }
        }
        if after.len() > QUARANTINES_MAX {
            return Err(CommandError::Limit {
                what: "quarantined ranges of a job",
                max: QUARANTINES_MAX,
            });
        }
        let are_apart = |one: &Quarantine, next: &Quarantine| one.slice.last() < next.slice.first();
        debug_assert!(after.is_sorted_by(are_apart), "ranges are in order, without overlap");
        self.quarantines = after;
        Ok(ApplyResult { delta: Some(self.step(vec![], vec![])), reply: CommandReply::Done })
    }

    pub(super) fn end_quarantine(&mut self, slice: Slice) -> Applied {
        let index = self.quarantines.iter().position(|known| known.slice == slice);
        let job = &self.spec.name;
        let index = index.ok_or_else(|| CommandError::NotQuarantined(job.clone(), slice))?;
        self.quarantines.remove(index);
        Ok(CommandReply::Done.into())
    }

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

    pub(super) fn begin_session(&mut self, task: Task, stopped: Option<SessionId>) -> Delta {
        let newest = self.assignment.tasks.keys().next_back();
        debug_assert!(
            newest < Some(&task.session),
            "sessions grow, so the newest task is the last"
        );
        let stopped = stopped.filter(|session| self.assignment.tasks.contains_key(session));
        let gone = stopped.map(TaskChange::Gone);
        let reserved = self.reserved.remove(&task.info.name);
        let reserved = stopped.and_then(|session| self.reservable_slices(session)).or(reserved);
        if stopped.is_none() {
            self.note_arrival(&task.info.name);
        }
        let left = stopped.map_or_else(Vec::new, |session| self.without(session));
        let slices = self.give_back(left, reserved.as_ref(), task.session);
        self.step(gone.into_iter().chain([TaskChange::Set(Arc::new(task))]).collect(), slices)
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
        self.step(tasks, slices.into_iter().collect())
    }

    /// Reserves the slices of a session that is about to end for its task.
    pub(super) fn reserve_slices(&mut self, session: SessionId) {
        let Some(reserved) = self.reservable_slices(session) else { return };
        let name = self.assignment.tasks[&session].info.name.clone();
        if self.reserved.len() < TASKS_MAX {
            self.reserved.insert(name, reserved);
        }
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
            if let Some(replicas) = old.replicas.moved(None, Some(to)).filter(|_| whole == *slice) {
                slices.insert(*slice, SliceAssignment { replicas, token, ..old.clone() });
            }
        }
        slices.into_iter().collect()
    }

    /// Releases the slices reserved for a task.
    pub(super) fn release_reserved(&mut self, task: &TaskName, session: SessionId) -> Applied {
        if self.reserved.get(task).is_none_or(|reserved| reserved.session != session) {
            return Err(CommandError::NoSuchSession { job: self.spec.name.clone(), session });
        }
        self.reserved.remove(task);
        // A new generation invalidates plans made while the slices were reserved.
        Ok(ApplyResult { delta: Some(self.step(vec![], vec![])), reply: CommandReply::Done })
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
        let wanted = self.spec.local_disks.filter(|_| !self.is_on_disks());
        let missing =
            |it: u32| (it as usize).saturating_sub(self.assignment.serving_tasks().count());
        wanted.map_or(0, missing)
    }

    /// Returns all reserved slices.
    pub fn reserved_slices(&self) -> BTreeSet<Slice> {
        self.reserved.values().flat_map(|reserved| reserved.slices.iter().copied()).collect()
    }

    /// Records that a task has joined. If task names are random, as in a Kubernetes Deployment, it
    /// counts as the return of the one that has been gone longest.
    fn note_arrival(&mut self, task: &TaskName) {
        let index = self.departed.iter().position(|gone| gone == task).unwrap_or(0);
        self.departed.remove(index);
    }

    pub(super) fn end_session(&mut self, session: SessionId) -> Delta {
        let left = self.without(session);
        self.departed.push_back(self.assignment.tasks[&session].info.name.clone());
        self.departed.drain(..self.departed.len().saturating_sub(DEPARTED_MAX));
        self.step(vec![TaskChange::Gone(session)], left)
    }

    /// Returns the slices that `session` serves or is about to get, in their state without it.
    pub(super) fn without(&self, session: SessionId) -> Vec<(Slice, SliceAssignment)> {
        let now = self.assignment.generation.next();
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
                Some(to) if to.from == Some(session) || was_last => {
                    if self.may_take(to.to) {
                        let to = Transit { from: Some(session), ..*to };
                        return Some(after_switch(old, &to, now));
                    }
                    Some(SliceAssignment {
                        replicas: left,
                        token: now,
                        transit: None,
                        load: old.load,
                    })
                }
                _ => Some(SliceAssignment { replicas: left, token: now, ..old.clone() }),
            }
        };
        let slices = self.assignment.slices.iter();
        slices.filter_map(|(slice, old)| Some((slice, without(old)?))).collect()
    }

    pub(super) fn may_take(&self, session: SessionId) -> bool {
        self.task(session).is_ok_and(|task| task.phase == TaskPhase::Serving)
    }

    /// Returns true if a move begins a hand-off, because the owner must let go first or the next
    /// task must prepare.
    pub(super) fn hands_over(&self, step: &Move, assigned: &SliceAssignment) -> bool {
        let Some(to) = step.to.and_then(|to| self.task(to).ok()) else { return false };
        match self.spec.consistency {
            Consistency::Exclusive => step.from.is_some(),
            Consistency::Affinity => {
                let is_served = !assigned.replicas.as_slice().is_empty();
                to.info.prepares && is_served && !self.spec.prepare_within.is_zero()
            }
        }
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
                let slices = self.assignment.of(task.session).map(|(slice, _)| slice).collect();
                let reserved = ReservedSlices::new(task.session, slices);
                self.reserved.extend(reserved.map(|reserved| (task.info.name.clone(), reserved)));
            }
        }
        let mut assignment = self.assignment.as_ref().clone();
        assignment.generation = first;
        for assigned in assignment.slices.values_mut() {
            let replicas = match is_exclusive {
                true => assigned.replicas.nobody(),
                false => assigned.replicas.clone(),
            };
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
    pub(super) fn step(
        &mut self,
        tasks: Vec<TaskChange>,
        slices: Vec<(Slice, SliceAssignment)>,
    ) -> Delta {
        let from = self.assignment.generation;
        let job = self.spec.name.clone();
        let spill = self.spill();
        let delta = Delta { job, from, to: from.next(), tasks, slices, spill };
        self.assignment =
            Arc::new(delta.apply_to(&self.assignment).expect("a step is made for what there is"));
        // A declaration of loss ends with its session.
        self.declared_lost.retain(|session| self.assignment.tasks.contains_key(session));
        for change in &delta.tasks {
            if let TaskChange::Gone(session) = change {
                self.began.remove(session);
            }
        }
        delta
    }

    pub(super) fn check_generation(&self, base: Generation) -> Result<(), CommandError> {
        let newest = self.assignment.generation;
        if base == newest {
            Ok(())
        } else {
            Err(CommandError::Stale { job: self.spec.name.clone(), base, newest })
        }
    }

    pub(super) fn apply_plan(
        &mut self,
        plan: &Plan,
        hold_off: bool,
        origin: Option<&EntryOrigin>,
    ) -> Applied {
        self.check_generation(plan.base)?;
        let mut takes = plan.moves().filter_map(|step| Some((step.slice, step.to?)));
        if let Some((slice, session)) = takes.find(|(_, session)| !self.may_take(*session)) {
            return Err(CommandError::BadTaker(slice, session));
        }
        if hold_off
            && self.spec.consistency == Consistency::Exclusive
            && plan.moves().any(|step| step.to.is_some())
        {
            return Err(CommandError::HoldOff(self.spec.name.clone()));
        }
        let now = plan.base.next();
        let hands_over = |step: &Move, assigned: &SliceAssignment| self.hands_over(step, assigned);
        let (slices, touched) =
            plan::apply(&plan.edits, &self.assignment.slices, now, &hands_over)?;
        if slices.count() > SLICES_MAX {
            return Err(CommandError::Limit { what: "slices of a job", max: SLICES_MAX });
        }
        self.churn.add(plan);
        let before = &self.assignment;
        Arc::make_mut(&mut self.history).record(
            plan,
            now,
            origin,
            |session| Some(before.tasks.get(&session)?.info.name.clone()),
            |slice| !before.get(slice.first()).1.replicas.as_slice().is_empty(),
        );
        // Without overlap, so that each slice is in the delta only once.
        let touched = union(touched);
        self.reserved.retain(|_, reserved| reserved.release(&touched));
        let changed = touched.into_iter().flat_map(|range| slices.touching(range));
        let changed = changed.map(|(slice, assigned)| (slice, assigned.clone())).collect();
        let delta = self.step(vec![], changed);
        debug_assert_eq!(self.assignment.slices, slices, "a delta leads where the edits lead");
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
    }

    pub(super) fn store_loads(&mut self, base: Generation, loads: &[Load]) -> Applied {
        self.check_generation(base)?;
        let expected = self.assignment.slices.count();
        if loads.len() != expected {
            return Err(CommandError::LoadCount { expected, found: loads.len() });
        }
        let assignment = Arc::make_mut(&mut self.assignment);
        for (assigned, load) in assignment.slices.values_mut().zip(loads) {
            assigned.load = *load;
        }
        Ok(CommandReply::Done.into())
    }
}

impl Churn {
    pub(super) fn add(&mut self, plan: &Plan) {
        self.moves += plan.moves().count() as u64;
        let keys: u128 =
            plan.moves().filter(|step| step.to.is_some()).map(|step| step.slice.width()).sum();
        // In millionths of 2^64 keys.
        self.keys += (((keys >> 24) * 1_000_000) >> 40) as u64;
        let total = u128::from(plan.total.milli()).max(1);
        self.load += (u128::from(plan.moved().milli()) * 1_000_000 / total) as u64;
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
