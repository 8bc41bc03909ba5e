//! Decides when to plan a job's next balancing round, and follows the plan in progress.

use crate::leader::machine::RETRY_AFTER;
use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// How many rounds to wait for a task to come back. A flapping task must not keep load uneven
/// forever.
const HELD_ROUNDS_MAX: u32 = 3;

/// The rounds of one job.
#[derive(Clone, Debug)]
pub(super) struct RoundSchedule {
    pub(super) next_round: Time,
    /// Since when a round is due that does not wait for a spike to pass.
    pub(super) hurried: Option<Time>,
    /// The plan or change in progress. There is only one at a time.
    pending: Option<PendingChange>,
    /// The newest session at the last round.
    newest_session: Option<SessionId>,
    /// Consecutive rounds without evening out load, because a task was not connected.
    rounds_held: u32,
    /// For how many rounds to tolerate excess load as a possible spike, according to the last plan.
    /// A new leader does not wait.
    pub(super) spike_wait_rounds: u32,
    spec_version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingChange {
    /// A plan for this generation is in progress.
    Planning(Generation),
    /// A change of this generation was proposed.
    Proposed(Generation),
}

impl RoundSchedule {
    /// Starts to lead. Work that the previous leader could not finish does not wait for a round.
    pub(super) fn new(now: Time, job: &Job) -> Self {
        Self {
            next_round: if is_urgent(job) { now } else { now + job.spec.balance_every },
            pending: None,
            hurried: None,
            newest_session: newest_session(&job.assignment),
            rounds_held: 0,
            spike_wait_rounds: 0,
            spec_version: job.version,
        }
    }

    /// Makes the next round due at this time, unless it is due earlier.
    pub(super) fn bring_forward(&mut self, to: Time) {
        self.next_round = self.next_round.min(to);
    }

    /// Lets the next plan move excess load at once, without waiting for a spike to pass.
    pub(super) const fn end_spike_wait(&mut self) {
        self.spike_wait_rounds = 0;
    }

    /// Returns true if a round has to begin. A hurried one waits for the change in progress,
    /// because it could plan nothing meanwhile.
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.next_round <= now || self.is_idle() && self.hurried.is_some()
    }

    /// Begins a round, and sets the time of the next one.
    pub(super) fn begin_round(&mut self, now: Time, job: &Job) {
        if self.is_idle() && self.hurried.take().is_some() {
            self.end_spike_wait();
        }
        self.next_round = now + job.spec.balance_every;
        self.newest_session = newest_session(&job.assignment).max(self.newest_session);
    }

    /// Returns true if a session has joined since the last round.
    pub(super) fn is_new(&self, session: SessionId) -> bool {
        self.newest_session.is_none_or(|newest| session > newest)
    }

    /// Counts a round in which load could be evened out.
    pub(super) const fn count_round(&mut self, all_connected: bool) {
        self.rounds_held = if all_connected { 0 } else { self.rounds_held + 1 };
    }

    /// Returns true if evening out should wait for tasks without a connection. They learn late of
    /// new slices, if ever. An empty task is unused capacity, so it waits for only one round.
    pub(super) const fn may_wait(&self, has_empty_task: bool) -> bool {
        self.rounds_held <= if has_empty_task { 1 } else { HELD_ROUNDS_MAX }
    }

    /// Returns true if no plan or change is in progress.
    pub(super) const fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Records the start of a plan for this generation.
    pub(super) const fn begin_plan(&mut self, base: Generation) {
        debug_assert!(self.pending.is_none(), "a job has one plan or change at a time");
        self.pending = Some(PendingChange::Planning(base));
    }

    /// Records the end of a plan. Returns false if it is not the one in progress.
    pub(super) fn end_plan(&mut self, base: Generation) -> bool {
        let is_expected = self.pending == Some(PendingChange::Planning(base));
        if is_expected {
            self.pending = None;
        }
        is_expected
    }

    /// Records the proposal of a plan for this generation.
    pub(super) const fn note_proposed(&mut self, base: Generation) {
        debug_assert!(self.pending.is_none(), "a job has one plan or change at a time");
        self.pending = Some(PendingChange::Proposed(base));
    }

    /// Plans again soon after a change has failed, usually because another came first.
    pub(super) fn retry(&mut self, now: Time) {
        self.pending = None;
        self.bring_forward(now + RETRY_AFTER);
    }

    /// Updates the schedule after a change of the job.
    pub(super) fn sync(&mut self, now: Time, job: &Job) {
        self.bring_forward(now + job.spec.balance_every);
        // An excess that comes from a new spec is no spike.
        if std::mem::replace(&mut self.spec_version, job.version) != job.version {
            self.end_spike_wait();
        }
        if let Some(PendingChange::Proposed(base)) = self.pending
            && base < job.assignment.generation
        {
            self.pending = None;
        }
    }
}

/// Returns the newest session.
fn newest_session(assignment: &Assignment) -> Option<SessionId> {
    assignment.tasks.keys().next_back().copied()
}

/// Returns true if something cannot wait for the next round: an unserved slice, a leaving task with
/// slices, or a task without any.
pub(super) fn is_urgent(job: &Job) -> bool {
    let assignment = &job.assignment;
    let reserved = job.reserved_slices();
    let mut busy = assignment.per_task::<bool>();
    for (slice, assigned) in assignment.slices.iter() {
        if assigned.replicas.as_slice().is_empty() && !reserved.contains(&slice) {
            return true;
        }
        // Slices in a hand-off are already taken care of.
        let settled = assigned.settled();
        let replicas = settled.as_ref().unwrap_or(&assigned.replicas).as_slice();
        for replica in replicas {
            if let Some(is_busy) = busy.get_mut(replica.session) {
                *is_busy = true;
            }
        }
    }
    assignment.tasks.values().zip(busy.iter()).any(|(task, (_, &is_busy))| match task.phase {
        TaskPhase::Draining => is_busy,
        TaskPhase::Serving => !is_busy,
    })
}
