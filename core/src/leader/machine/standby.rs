//! Lets a restarted task stand by for the slices of the next task that drains.
//!
//! If the leader filled the task at once, each slice would move twice in a rollout. But an empty
//! task is unused capacity, and in a small job its absence may overload the others. So the wait is
//! short, and no later change renews it. And if the last step of a rollout took longer than the
//! wait, the next probably will too, so the task is filled at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::log::state::Job;
use crate::model::assignment::Assignment;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// The tasks that wait for their share. Soft state: a new leader lets no task stand by.
#[derive(Clone, Debug)]
pub(super) struct Standby {
    serving: BTreeSet<SessionId>,
    draining: BTreeSet<SessionId>,
    /// When a task last stopped after a drain.
    last_stop: Option<Time>,
    /// When a task last joined as a step of a rollout.
    last_restart: Option<Time>,
    /// The last task to leave did so after the wait for it had ended.
    is_rollout_slow: bool,
    /// The tasks that have joined since load was last evened out, each with the end of its wait.
    waiting: BTreeMap<SessionId, Time>,
    /// When load was last evened out.
    last_fill: Time,
}

impl Standby {
    pub(super) fn new(now: Time, assignment: &Assignment) -> Self {
        Self {
            serving: sessions(assignment, TaskPhase::Serving),
            draining: sessions(assignment, TaskPhase::Draining),
            last_stop: None,
            last_restart: None,
            is_rollout_slow: false,
            waiting: BTreeMap::new(),
            last_fill: now,
        }
    }

    /// Follows a change of the job. Returns when to begin an early round, if a task has joined a
    /// slow rollout.
    pub(super) fn sync(&mut self, now: Time, job: &Job) -> Option<Time> {
        if self.draining.iter().any(|session| !job.assignment.tasks.contains_key(session)) {
            self.last_stop = Some(now);
        }
        let full_wait = (job.spec.balance_every * WAIT_ROUNDS).min(WAIT_MAX);
        let serving = sessions(&job.assignment, TaskPhase::Serving);
        for leaving in self.serving.difference(&serving) {
            // The slices of a draining task fill one task that waits.
            let has_slices = job.assignment.of(*leaving).next().is_some();
            if self.waiting.remove(leaving).is_none() && has_slices {
                self.waiting.pop_last();
            }
            let step = self.last_restart.map(|restart| now.since(restart));
            self.is_rollout_slow = step.is_some_and(|step| full_wait < step && step < STEP_MAX);
        }

        let is_restart = self.last_stop.is_some_and(|stop| now.since(stop) < RESTART_WITHIN);
        // Until a task reports on its returned slices, they also count at the tasks that stood in.
        let fills_early = is_restart && self.is_rollout_slow && !job.spec.return_slices;
        let wait = if fills_early {
            EARLY_FILL_AFTER.min(full_wait)
        } else if is_restart || job.spec.return_slices {
            full_wait
        } else {
            Duration::ZERO
        };
        let has_new_task = !serving.is_subset(&self.serving);
        if has_new_task && is_restart {
            self.last_restart = Some(now);
        }
        self.waiting.extend(serving.difference(&self.serving).map(|new| (*new, now + wait)));
        self.serving = serving;
        self.draining = sessions(&job.assignment, TaskPhase::Draining);
        (has_new_task && fills_early).then_some(now + wait)
    }

    /// Returns until when load is not evened out: the end of the first wait, if it is still ahead.
    pub(super) fn holds_until(&self, now: Time) -> Option<Time> {
        let until = self.waiting.values().copied().min()?.min(self.last_fill + HOLD_MAX);
        (now < until).then_some(until)
    }

    /// Returns the tasks that wait for their share.
    pub(super) fn tasks(&self) -> impl Iterator<Item = SessionId> {
        self.waiting.keys().copied()
    }

    /// Records a round that evens out load, and so fills all waiting tasks.
    pub(super) fn note_filled(&mut self, now: Time) {
        self.last_fill = now;
        self.waiting.clear();
    }
}

fn sessions(assignment: &Assignment, phase: TaskPhase) -> BTreeSet<SessionId> {
    assignment.tasks.values().filter(|task| task.phase == phase).map(|task| task.session).collect()
}

/// A task that joins this soon after a stop is probably a step of a rollout. Autoscalers take
/// longer to change their mind.
const RESTART_WITHIN: Duration = Duration::from_secs(30);
/// A rollout goes on when the task is ready, which Kubernetes probes every ten seconds by default.
const WAIT_MAX: Duration = Duration::from_secs(12);
/// After a longer pause, a drain begins a new rollout, whose pace is unknown.
const STEP_MAX: Duration = Duration::from_secs(120);
/// A new task gets one slice at once. The round must wait for that change to be done.
const EARLY_FILL_AFTER: Duration = Duration::from_secs(1);
/// A job with short rounds expects faster reactions, so its tasks wait for at most this many.
const WAIT_ROUNDS: u32 = 3;
/// In a long rollout, or beside a task that keeps restarting, some task always waits. Hot keys must
/// still move, at the price of one early fill in this time.
const HOLD_MAX: Duration = Duration::from_secs(90);
