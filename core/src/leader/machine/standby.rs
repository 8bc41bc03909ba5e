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
    /// The tasks at the last `sync`, from which the next one learns who has joined or left.
    tasks: TasksByPhase,
    rollout: Rollout,
    /// The tasks that have joined since load was last evened out, each with the end of its wait.
    waiting: BTreeMap<SessionId, Time>,
    /// When load was last evened out.
    last_fill: Time,
}

#[derive(Clone, Debug)]
struct TasksByPhase {
    serving: BTreeSet<SessionId>,
    draining: BTreeSet<SessionId>,
}

/// What the leader has seen of a job's rollouts. Nothing tells it that one begins or ends, so it
/// takes a task that joins soon after a stop for a restart.
///
/// ```text
///          a task stops              a task restarts          a task leaves late
/// Unseen ---------------> Stopped -------------------> Quick --------------------> Slow
///                                                            <--------------------
///                                                         a task leaves at another time
/// ```
#[derive(Clone, Copy, Debug)]
enum Rollout {
    /// No task has stopped after a drain.
    Unseen,
    /// A task has stopped at this time, but none has restarted. The job may only have shrunk.
    Stopped(Time),
    /// The next task will probably leave while a restarted one waits, or the pace is unknown.
    Quick(LastStep),
    /// The last task to leave did so after the wait for it had ended, and so will the next one.
    Slow(LastStep),
}

/// The latest events of a rollout.
#[derive(Clone, Copy, Debug)]
struct LastStep {
    stop: Time,
    restart: Time,
}

/// When a task that joins gets its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fill {
    /// In the next round, because the job grows.
    NextRound,
    /// From the next task that drains, or in the first round after the wait.
    AfterWait,
    /// In an early round, because the wait would be in vain.
    Early,
}

impl Standby {
    pub(super) fn new(now: Time, assignment: &Assignment) -> Self {
        Self {
            tasks: TasksByPhase::of(assignment),
            rollout: Rollout::Unseen,
            waiting: BTreeMap::new(),
            last_fill: now,
        }
    }

    /// Follows a change of the job. Returns when to begin an early round, if a task has joined a
    /// slow rollout.
    pub(super) fn sync(&mut self, now: Time, job: &Job) -> Option<Time> {
        let before = std::mem::replace(&mut self.tasks, TasksByPhase::of(&job.assignment));
        let full_wait = (job.spec.balance_every * WAIT_ROUNDS).min(WAIT_MAX);

        if before.draining.iter().any(|session| !job.assignment.tasks.contains_key(session)) {
            self.rollout.note_stop(now);
        }

        for leaving in before.serving.difference(&self.tasks.serving) {
            // The slices of a draining task fill one task that waits.
            let has_slices = job.assignment.of(*leaving).next().is_some();
            if self.waiting.remove(leaving).is_none() && has_slices {
                self.waiting.pop_last();
            }
            self.rollout.note_leave(now, full_wait);
        }

        if self.tasks.serving.is_subset(&before.serving) {
            return None;
        }
        let usual_fill = self.rollout.note_join(now);
        // Until a task reports on its returned slices, they also count at the tasks that stood in.
        let fill = if job.spec.return_slices { Fill::AfterWait } else { usual_fill };
        let until = match fill {
            Fill::NextRound => now,
            Fill::AfterWait => now + full_wait,
            Fill::Early => now + EARLY_FILL_AFTER.min(full_wait),
        };
        let joined = self.tasks.serving.difference(&before.serving);
        self.waiting.extend(joined.map(|session| (*session, until)));
        (fill == Fill::Early).then_some(until)
    }

    /// Lets all tasks that wait get their share in an early round. Returns when to begin it, if any
    /// task waits.
    pub(super) fn shorten_waits(&mut self, now: Time, job: &Job) -> Option<Time> {
        if self.waiting.is_empty() || job.spec.return_slices {
            return None;
        }
        let soon = now + EARLY_FILL_AFTER;
        self.waiting.values_mut().for_each(|until| *until = soon.min(*until));
        Some(soon)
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

impl TasksByPhase {
    fn of(assignment: &Assignment) -> Self {
        let sessions = |phase: TaskPhase| {
            let tasks = assignment.tasks.values().filter(|task| task.phase == phase);
            tasks.map(|task| task.session).collect()
        };
        Self { serving: sessions(TaskPhase::Serving), draining: sessions(TaskPhase::Draining) }
    }
}

impl Rollout {
    /// Records that a task has stopped after its drain.
    const fn note_stop(&mut self, now: Time) {
        match self {
            Self::Unseen | Self::Stopped(_) => *self = Self::Stopped(now),
            Self::Quick(step) | Self::Slow(step) => step.stop = now,
        }
    }

    /// Records that a task has ceased to serve. The time since the last restart gives the pace.
    fn note_leave(&mut self, now: Time, full_wait: Duration) {
        let (Self::Quick(step) | Self::Slow(step)) = *self else { return };
        let pause = now.since(step.restart);
        let is_late = full_wait < pause && pause < STEP_MAX;
        *self = if is_late { Self::Slow(step) } else { Self::Quick(step) };
    }

    /// Records that a task has joined, and returns when to fill it.
    fn note_join(&mut self, now: Time) -> Fill {
        let is_recent = |stop: Time| now.since(stop) < RESTART_WITHIN;
        let restarted = |stop: Time| LastStep { stop, restart: now };
        match *self {
            Self::Stopped(stop) | Self::Quick(LastStep { stop, .. }) if is_recent(stop) => {
                *self = Self::Quick(restarted(stop));
                Fill::AfterWait
            }
            Self::Slow(LastStep { stop, .. }) if is_recent(stop) => {
                *self = Self::Slow(restarted(stop));
                Fill::Early
            }
            _ => Fill::NextRound,
        }
    }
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
