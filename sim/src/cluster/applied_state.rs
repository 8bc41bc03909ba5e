//! The state that an assigner node has applied from its log, and its newest snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ApplyResult, ClusterState, CommandError, Job};
use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;

use crate::cluster::flaw::Flaw;

/// Applied entries between two snapshots. A restart applies only the entries after the newest
/// snapshot.
const SNAPSHOT_EVERY: usize = 100;

/// The applied state of a node with one job.
#[derive(Debug)]
pub(crate) struct AppliedState {
    /// The job.
    pub(crate) job: JobName,
    /// The state.
    pub(crate) state: ClusterState,
    /// The number of applied entries.
    pub(crate) count: usize,
    /// `count` and `state` at the newest snapshot.
    snapshot: (usize, ClusterState),
    /// Aborted hand-offs, for the flaw `AcknowledgedAfterAbort`.
    aborted: BTreeMap<HandOffId, Transit>,
}

impl AppliedState {
    /// Makes the state of a node that has never run. It begins with this snapshot.
    pub(crate) fn new(job: JobName, snapshot: ClusterState) -> Self {
        Self {
            job,
            state: ClusterState::default(),
            count: 0,
            snapshot: (0, snapshot),
            aborted: BTreeMap::new(),
        }
    }

    /// Goes back to the newest snapshot, as a restart does.
    pub(crate) fn restart(&mut self) {
        (self.count, self.state) = self.snapshot.clone();
    }

    /// Returns the newest assignment.
    pub(crate) fn assignment(&self) -> Option<&Arc<Assignment>> {
        self.state.jobs.get(&self.job).map(|job| &job.assignment)
    }

    /// Returns true if the hand-off was aborted. Only the flaw `AcknowledgedAfterAbort` records
    /// that.
    pub(crate) fn was_aborted(&self, id: HandOffId) -> bool {
        self.aborted.contains_key(&id)
    }

    /// Applies the next command, with the flaw if there is one. All nodes apply it in the same way.
    pub(crate) fn apply(
        &mut self,
        flaw: Option<Flaw>,
        command: &Command,
    ) -> Result<ApplyResult, CommandError> {
        // Only flaws need the assignment from before the command.
        let before = if flaw.is_some() { self.assignment().cloned() } else { None };
        let applied = self.state.apply(command.clone());
        if let Some(job) = self.state.jobs.get_mut(&self.job) {
            let before = before.as_deref();
            match flaw {
                Some(Flaw::GenerationTwice) => generation_twice(job, before),
                Some(Flaw::SplitWhileReleasing) => split_while_releasing(job),
                Some(Flaw::AcknowledgedAfterAbort) => {
                    let aborted = &mut self.aborted;
                    acknowledged_after_abort(job, command, aborted, before);
                }
                _ => {}
            }
        }
        self.count += 1;
        if self.count.is_multiple_of(SNAPSHOT_EVERY) {
            self.snapshot = (self.count, self.state.clone());
        }
        applied
    }
}

// --- Flaws. All nodes make the same mistake, as with a bug in `ClusterState::apply`.

/// One in this many generations is given to two assignments.
const TWICE_EVERY: u64 = 40;

/// Gives the previous generation to the new assignment, too.
fn generation_twice(job: &mut Job, before: Option<&Assignment>) {
    let Some(before) = before.map(|before| before.generation) else { return };
    if job.assignment.generation == before.next() && before.number % TWICE_EVERY == 0 {
        Arc::make_mut(&mut job.assignment).generation = before;
    }
}

/// Splits a slice in the middle while its owner releases it.
fn split_while_releasing(job: &mut Job) {
    let is_releasing = |assigned: &SliceAssignment| {
        assigned.transit.as_deref().is_some_and(|transit| transit.step == HandOffPhase::Releasing)
    };
    let slices = &job.assignment.slices;
    let is_wide = |slice: &Slice| slice.width() > 1 << 40;
    let Some((slice, _)) =
        slices.iter().find(|(slice, assigned)| is_releasing(assigned) && is_wide(slice))
    else {
        return;
    };
    let middle = slice.first().0 + (slice.last().0 - slice.first().0) / 2;
    let assignment = Arc::make_mut(&mut job.assignment);
    assignment.slices.split(SliceKey(middle));
    assignment.generation = assignment.generation.next();
}

/// Completes a hand-off when its acknowledgement comes after the abort.
fn acknowledged_after_abort(
    job: &mut Job,
    command: &Command,
    aborted: &mut BTreeMap<HandOffId, Transit>,
    before: Option<&Assignment>,
) {
    if let Command::HandOff { steps, .. } = command {
        for (id, step) in steps {
            if matches!(step, HandOffStep::Acknowledged { .. })
                && let Some(transit) = aborted.get(id)
            {
                complete_hand_off(job, transit);
            }
        }
    }
    // If the hand-off has gone and the owner is the same, it was aborted.
    let Some(before) = before else { return };
    for (slice, previous) in before.slices.iter() {
        let Some(transit) = previous.transit.as_deref() else { continue };
        let current = job.assignment.get(slice.first()).1;
        if current.transit.is_none() && current.replicas == previous.replicas {
            aborted.insert(transit.id, *transit);
        }
    }
}

fn complete_hand_off(job: &mut Job, transit: &Transit) {
    let generation = job.assignment.generation.next();
    let (slice, assigned) = job.assignment.get(transit.id.first);
    if !job.assignment.tasks.contains_key(&transit.to) {
        return;
    }
    let to = Replica { session: transit.to, since: transit.id.began };
    let Some(replicas) = assigned.replicas.moved(transit.from, Some(to)) else {
        return;
    };
    let assigned =
        SliceAssignment { replicas, token: generation, transit: None, load: assigned.load };
    let assignment = Arc::make_mut(&mut job.assignment);
    assignment.slices.set(slice, assigned);
    assignment.generation = generation;
}
