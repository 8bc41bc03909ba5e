//! Advances a job's hand-offs on the leader.
//!
//! The cluster state has the hand-offs and their phases. This tracker adds soft state: the deadline
//! of each phase, and the messages from tasks. A new leader starts each deadline anew, and tasks
//! repeat their messages to it (`docs/internals/protocol.md`, section 3).
//!
//! A job has at most one hand-off command in progress. Steps that become due meanwhile go into the
//! next command, so that a leaving task with a thousand slices does not cause a thousand
//! generations. For the same reason, the hand-offs of a large job wait a moment for those that
//! began their phase at the same time. Such hand-offs are a *batch*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::assignment::Assignment;
use crate::command::Command;
use crate::consent::{OwnerAnswer, consent_within, loses_memory};
use crate::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::key_hash::SliceKey;
use crate::lease::Margin;
use crate::name::JobName;
use crate::slice::Slice;
use crate::sticky::is_sticky;
use crate::task::{SessionId, TaskPhase};
use crate::time::Time;

/// The most steps of one command, far below the message limit of 4 MiB.
const STEPS_MAX: usize = 10_000;
/// Up to this many tasks, generations are so cheap that hand-offs gain nothing by waiting for each
/// other.
const SMALL_JOB_TASKS: usize = 12;
/// How much longer than its own limit an owner has for its answer: time to store the keys.
const ANSWER_SLACK: Duration = Duration::from_secs(120);

/// The hand-offs of one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandOffTracker {
    hand_offs: BTreeMap<HandOffId, TrackedHandOff>,
    /// For each `batch_until`, the number of hand-offs without a due step.
    pending_in_batch: BTreeMap<Time, usize>,
    /// When the first step is to be proposed. It is kept up to date, so that a task's message
    /// causes no search.
    next_step: Option<Time>,
    /// Steps that were proposed, and neither applied nor rejected yet.
    proposed: Vec<(HandOffId, HandOffStep)>,
    /// When to propose again after a failed proposal.
    retry_at: Option<Time>,
    /// How long the preparing phase may last without progress.
    prepare_timeout: Duration,
}

#[derive(Clone, Debug)]
struct TrackedHandOff {
    slice: Slice,
    transit: Transit,
    /// Whether the owner has sticky keys.
    is_sticky: bool,
    /// The step after the preparing phase.
    after_preparing: HandOffStep,
    /// When the phase ends, even without a message from the task.
    deadline: Time,
    /// Until then, the next step waits for the hand-offs that began this phase at the same time.
    batch_until: Time,
    /// The next step, if a message from a task has triggered it.
    due: Option<HandOffStep>,
    /// The further cuts, if that step divides the slice.
    cuts: Vec<SliceKey>,
}

impl HandOffTracker {
    /// Updates the hand-offs after a change of the assignment.
    ///
    /// The preparing phase lasts for `prepare_timeout`, unless [`Self::note_progress`] extends it.
    /// The releasing phase lasts until the owner's right to the slice has certainly ended: one
    /// lease from when this leader first saw the phase. That is no earlier than the start of its
    /// leadership, and no earlier than the release was applied. `allows_consent` tells whether
    /// `Feature::Consent` is on.
    ///
    /// A hand-off that would lose its owner's memory is aborted. Returns the slice and the owner of
    /// each hand-off that this call has aborted for that reason.
    pub(crate) fn sync(
        &mut self,
        now: Time,
        assignment: &Assignment,
        prepare_timeout: Duration,
        margin: Margin,
        allows_consent: bool,
    ) -> Vec<(Slice, SessionId)> {
        self.prepare_timeout = prepare_timeout;
        let mut refused = Vec::new();
        let mut old = std::mem::take(&mut self.hand_offs);
        // From the end, so that the pieces of a divided slice still find it.
        for index in (0..assignment.slices.count()).rev() {
            let assigned = assignment.slices.value_at(index);
            let Some(transit) = assigned.transit.as_deref().copied() else { continue };
            let slice = assignment.slices.slice_at(index);
            let consent = if allows_consent { consent_within(assignment, &transit) } else { None };
            let deadline = match transit.step {
                HandOffPhase::Preparing => now + prepare_timeout,
                HandOffPhase::Finishing => finishing_deadline(&old, transit.id)
                    .unwrap_or_else(|| now + consent.unwrap_or_default() + ANSWER_SLACK),
                HandOffPhase::Releasing => {
                    let from = transit.from.and_then(|from| assignment.tasks.get(&from)?.lease);
                    now + margin.leader_lease(from.unwrap_or_default())
                }
            };
            let after_preparing = match consent {
                Some(_) => HandOffStep::AskConsent,
                None if assigned.replicas.is_exclusive() => HandOffStep::Release,
                None => HandOffStep::Switch,
            };
            let batch_until = now + batch_delay(transit.step, assignment.tasks.len());
            let cuts = Vec::new();
            let owner = transit.from.and_then(|from| assignment.tasks.get(&from));
            let new = TrackedHandOff {
                slice,
                transit,
                is_sticky: owner.is_some_and(|task| is_sticky(&task.info)),
                after_preparing,
                deadline,
                batch_until,
                due: None,
                cuts,
            };

            let known = old.remove(&transit.id);
            let mut hand_off =
                known.filter(|it| (it.slice, it.transit) == (slice, transit)).unwrap_or(new);
            let leaves = |task: SessionId| {
                assignment.tasks.get(&task).is_none_or(|task| task.phase == TaskPhase::Draining)
            };
            if leaves(transit.to) {
                hand_off.due = Some(HandOffStep::Abort);
            } else if loses_memory(assignment, assigned, allows_consent)
                && hand_off.due.replace(HandOffStep::Abort) != Some(HandOffStep::Abort)
            {
                refused.extend(transit.from.map(|owner| (slice, owner)));
            }
            self.hand_offs.insert(transit.id, hand_off);
        }

        self.schedule_next_step();
        self.forget_applied_steps();
        refused
    }

    /// Calls off the hand-offs to tasks that should get no slices.
    pub(crate) fn abort_to(&mut self, is_unwanted: impl Fn(SessionId) -> bool) {
        for hand_off in self.hand_offs.values_mut().filter(|it| is_unwanted(it.transit.to)) {
            hand_off.due = Some(HandOffStep::Abort);
        }
        self.schedule_next_step();
    }

    /// Releases the slices of an owner with sticky keys without its consent. Such an owner has
    /// nothing to store, and only waits until its keys are idle.
    pub(crate) fn overrule_sticky(&mut self, owner: SessionId) {
        for hand_off in self.hand_offs.values_mut() {
            let Transit { from, step, .. } = hand_off.transit;
            if hand_off.is_sticky && from == Some(owner) && step == HandOffPhase::Finishing {
                hand_off.due.get_or_insert(HandOffStep::Release);
            }
        }
        self.schedule_next_step();
    }

    /// Counts the hand-offs that each batch waits for, and finds the time of the next proposal.
    fn schedule_next_step(&mut self) {
        self.pending_in_batch.clear();
        for hand_off in self.hand_offs.values().filter(|hand_off| hand_off.due.is_none()) {
            *self.pending_in_batch.entry(hand_off.batch_until).or_default() += 1;
        }
        self.next_step = self.hand_offs.values().map(|hand_off| self.propose_at(hand_off)).min();
    }

    fn forget_applied_steps(&mut self) {
        let Self { hand_offs, proposed, .. } = self;
        // A step that was applied has changed its hand-off.
        proposed
            .retain(|(id, step)| hand_offs.get(id).is_some_and(|hand_off| hand_off.allows(*step)));
    }

    /// Records that an owner's transfers advance, and restarts the timeout of each hand-off that
    /// may be waiting for them.
    ///
    /// Both ends run only a few transfers at once. So a slice may wait in the queue of this owner,
    /// or come from another owner and wait in the queue of a task that pulls from this one.
    pub(crate) fn note_progress(&mut self, now: Time, owner: SessionId) {
        let preparing = self.hand_offs.values().filter(|it| it.is_preparing());
        let from_owner = preparing.filter(|it| it.transit.from == Some(owner));
        let pullers: BTreeSet<SessionId> = from_owner.map(|it| it.transit.to).collect();

        for hand_off in self.hand_offs.values_mut() {
            if hand_off.is_preparing() && pullers.contains(&hand_off.transit.to) {
                hand_off.deadline = hand_off.deadline.max(now + self.prepare_timeout);
            }
        }
        self.schedule_next_step();
    }

    /// Records that the next task is ready for a slice.
    pub(crate) fn note_ready(&mut self, session: SessionId, id: HandOffId) {
        if let Some(hand_off) = self.hand_offs.get(&id)
            && hand_off.transit.to == session
            && hand_off.transit.step == HandOffPhase::Preparing
        {
            self.note_due(id, hand_off.after_preparing);
        }
    }

    /// Records the answer of an owner that is asked for its consent. Returns the slice if the owner
    /// has declined its move.
    pub(crate) fn note_answer(
        &mut self,
        session: SessionId,
        id: HandOffId,
        answer: OwnerAnswer,
    ) -> Option<Slice> {
        let hand_off = self.hand_offs.get_mut(&id).filter(|hand_off| {
            hand_off.transit.from == Some(session)
                && hand_off.transit.step == HandOffPhase::Finishing
                && hand_off.due.is_none()
        })?;
        let slice = hand_off.slice;
        let step = match answer {
            OwnerAnswer::Clear => HandOffStep::Release,
            OwnerAnswer::Decline => HandOffStep::Abort,
            OwnerAnswer::Divide(mut cuts) => {
                // The answer may be from before an earlier division.
                cuts.retain(|at| slice.split_at(*at).is_some());
                let at = cuts.pop()?;
                hand_off.cuts = cuts;
                HandOffStep::Divide { at }
            }
        };
        self.note_due(id, step);
        (step == HandOffStep::Abort).then_some(slice)
    }

    /// Records that the former task has released a slice. Messages about another hand-off, task or
    /// phase are stale and ignored.
    pub(crate) fn note_acknowledged(&mut self, session: SessionId, id: HandOffId) {
        if let Some(hand_off) = self.hand_offs.get(&id)
            && hand_off.transit.from == Some(session)
            && hand_off.transit.step == HandOffPhase::Releasing
        {
            self.note_due(id, HandOffStep::Acknowledged { by: session });
        }
    }

    fn note_due(&mut self, id: HandOffId, step: HandOffStep) {
        let Some(hand_off) = self.hand_offs.get_mut(&id).filter(|hand_off| hand_off.due.is_none())
        else {
            return;
        };
        hand_off.due = Some(step);
        *self.pending_in_batch.get_mut(&hand_off.batch_until).expect("`sync` has counted it") -= 1;
        let propose_at = self.propose_at(&self.hand_offs[&id]);
        self.next_step = self.next_step.map(|next| next.min(propose_at));
    }

    /// Returns when the next step of a hand-off is to be proposed.
    fn propose_at(&self, hand_off: &TrackedHandOff) -> Time {
        let is_batch_incomplete =
            || self.pending_in_batch.get(&hand_off.batch_until).is_some_and(|n| *n > 0);
        match hand_off.due {
            None => hand_off.deadline,
            Some(step) if step != HandOffStep::Abort && is_batch_incomplete() => {
                hand_off.batch_until
            }
            Some(_) => Time::ZERO,
        }
    }

    /// Records a proposal that failed or has no known result. Steps that are still due are proposed
    /// again at `retry_at`.
    pub(crate) fn note_failed(&mut self, retry_at: Time) {
        self.proposed.clear();
        self.retry_at = Some(retry_at);
    }

    /// Returns the command to propose, if a step is due and no command is in progress.
    ///
    /// A hand-off to a task that is away is aborted when its time comes. The former task then keeps
    /// the slice or gets it back, so the slice does not end up unserved.
    pub(crate) fn propose(
        &mut self,
        now: Time,
        job: &JobName,
        is_away: impl Fn(SessionId) -> bool,
    ) -> Option<Command> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        self.retry_at = None;
        let due = self.hand_offs.iter().flat_map(|(id, hand_off)| {
            let step = hand_off.due_step(now);
            let step = step
                .map(|step| if is_away(hand_off.transit.to) { HandOffStep::Abort } else { step });
            let divides = matches!(step, Some(HandOffStep::Divide { .. }));
            let cuts: &[SliceKey] = if divides { &hand_off.cuts } else { &[] };
            let steps =
                step.into_iter().chain(cuts.iter().map(|at| HandOffStep::Divide { at: *at }));
            steps.map(|step| (*id, step))
        });
        self.proposed = due.take(STEPS_MAX).collect();
        let job = job.clone();
        let steps = self.proposed.clone();
        (!steps.is_empty()).then_some(Command::HandOff { job, steps })
    }

    /// Returns when to call `propose` next.
    pub(crate) fn deadline(&self) -> Option<Time> {
        if !self.proposed.is_empty() {
            return None;
        }
        let next = self.next_step?;
        Some(self.retry_at.map_or(next, |retry_at| next.max(retry_at)))
    }

    /// Returns true if there is no hand-off.
    pub(crate) fn is_empty(&self) -> bool {
        self.hand_offs.is_empty()
    }
}

impl TrackedHandOff {
    /// Returns true if the hand-off waits for the next task to get ready.
    fn is_preparing(&self) -> bool {
        self.transit.step == HandOffPhase::Preparing && self.due.is_none()
    }

    fn due_step(&self, now: Time) -> Option<HandOffStep> {
        self.due.or_else(|| {
            (self.deadline <= now).then_some(match self.transit.step {
                HandOffPhase::Preparing => self.after_preparing,
                // The owner lives, and may have work that a release would cut.
                HandOffPhase::Finishing => HandOffStep::Abort,
                HandOffPhase::Releasing => HandOffStep::Lapsed,
            })
        })
    }

    /// Returns true if a step is possible in the current phase.
    fn allows(&self, step: HandOffStep) -> bool {
        let phase = self.transit.step;
        match step {
            HandOffStep::Abort => true,
            HandOffStep::AskConsent | HandOffStep::Switch => phase == HandOffPhase::Preparing,
            HandOffStep::Divide { at } => {
                phase == HandOffPhase::Finishing && self.slice.split_at(at).is_some()
            }
            HandOffStep::Release => phase != HandOffPhase::Releasing,
            HandOffStep::Acknowledged { .. } | HandOffStep::Lapsed => {
                phase == HandOffPhase::Releasing
            }
        }
    }
}

/// Returns the deadline of a slice that was finishing already, whole or as a part of another one.
fn finishing_deadline(old: &BTreeMap<HandOffId, TrackedHandOff>, piece: HandOffId) -> Option<Time> {
    let (id, whole) = old.range(..=piece).next_back()?;
    let contains_piece = id.began == piece.began && whole.slice.contains(piece.first);
    (contains_piece && whole.transit.step == HandOffPhase::Finishing).then_some(whole.deadline)
}

/// Returns how long hand-offs wait for each other at most. Each generation costs every task and
/// caller some work, so a larger job waits longer. The times are from `bench moving`.
fn batch_delay(phase: HandOffPhase, tasks: usize) -> Duration {
    let (delay_per_task, max_delay) = match phase {
        // The owner still serves.
        HandOffPhase::Preparing => (Duration::from_micros(2_500), Duration::from_millis(100)),
        // Requests for the slice wait.
        HandOffPhase::Finishing | HandOffPhase::Releasing => {
            (Duration::from_micros(500), Duration::from_millis(20))
        }
    };
    max_delay.min(delay_per_task * tasks.saturating_sub(SMALL_JOB_TASKS) as u32)
}
