//! Advances a job's hand-offs on the leader.
//!
//! The cluster state has the hand-offs and their phases. This tracker adds soft state: the deadline
//! of each phase, and the messages from tasks. A new leader starts each deadline anew, and tasks
//! repeat their messages to it (`docs/internals/protocol.md`, section 3).
//!
//! A phase ends when a task sends the message that the phase waits for, or else at its deadline:
//!
//! | phase | waits for | at the deadline |
//! |---|---|---|
//! | `Preparing` | the next task to be ready | the hand-off goes on regardless |
//! | `Finishing` | the owner to consent | the hand-off is aborted |
//! | `Releasing` | the owner to acknowledge | the owner's right has lapsed, so the slice moves |
//!
//! A job has at most one hand-off command in progress. Steps that become due meanwhile go into the
//! next command, so that a leaving task with a thousand slices does not cause a thousand
//! generations. For the same reason, the hand-offs of a large job wait a moment for those that
//! began their phase at the same time. Such hand-offs are a *batch*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::log::command::Command;
use crate::model::assignment::Assignment;
use crate::model::consent::{OwnerAnswer, consent_within, loses_memory};
use crate::model::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::name::JobName;
use crate::model::slice::Slice;
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;
use crate::owner::lease::Margin;

/// The most steps of one command, far below the message limit of 4 MiB.
const STEPS_MAX: usize = 10_000;
/// Up to this many tasks, generations are so cheap that hand-offs gain nothing by waiting for each
/// other.
const SMALL_JOB_TASKS: usize = 12;
/// How long the leader waits for an answer beyond the owner's own limit, so that the owner has time
/// to save its keys.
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
    /// If `due` divides the slice, the other keys at which to divide it in the same command.
    cuts: Vec<SliceKey>,
}

impl HandOffTracker {
    /// Updates the hand-offs after a change of the assignment.
    ///
    /// A hand-off that would lose its owner's state is aborted. Returns the slice and the owner of
    /// each hand-off that this call has aborted for that reason.
    pub(crate) fn sync(
        &mut self,
        now: Time,
        assignment: &Assignment,
        prepare_timeout: Duration,
        margin: Margin,
    ) -> Vec<(Slice, SessionId)> {
        self.prepare_timeout = prepare_timeout;
        let mut refused = Vec::new();
        let mut old = std::mem::take(&mut self.hand_offs);

        // The pieces of a divided slice inherit its deadline from `old`. The first piece has the id
        // of the whole and removes that entry, so we go backwards to visit it last.
        for index in (0..assignment.slices.count()).rev() {
            let assigned = assignment.slices.value_at(index);
            let Some(transit) = assigned.transit.as_deref().copied() else { continue };
            let slice = assignment.slices.slice_at(index);
            let owner = transit.from.and_then(|from| assignment.tasks.get(&from));
            let consent = consent_within(assignment, &transit);

            let deadline = match transit.step {
                HandOffPhase::Preparing => now + prepare_timeout,
                HandOffPhase::Finishing => finishing_deadline(&old, transit.id)
                    .unwrap_or_else(|| now + consent.unwrap_or_default() + ANSWER_SLACK),
                // Only grants from before the release count for this slice. Their renewals were
                // sent before this leader first saw the phase, so one lease from then the owner has
                // certainly stopped.
                HandOffPhase::Releasing => {
                    let lease = owner.and_then(|owner| owner.lease).unwrap_or_default();
                    now + margin.leader_lease(lease)
                }
            };
            let after_preparing = match consent {
                Some(_) => HandOffStep::AskConsent,
                None if assigned.replicas.is_exclusive() => HandOffStep::Release,
                None => HandOffStep::Switch,
            };

            // A hand-off keeps its deadline and its due step until its phase or its keys change.
            let mut hand_off = match old.remove(&transit.id) {
                Some(known) if known.slice == slice && known.transit == transit => known,
                _ => TrackedHandOff {
                    slice,
                    transit,
                    is_sticky: owner.is_some_and(|task| task.info.abilities.state.is_sticky()),
                    after_preparing,
                    deadline,
                    batch_until: now + batch_delay(transit.step, assignment.tasks.len()),
                    due: None,
                    cuts: Vec::new(),
                },
            };

            if is_leaving(assignment, transit.to) {
                hand_off.due = Some(HandOffStep::Abort);
            } else if loses_memory(assignment, assigned) && hand_off.due != Some(HandOffStep::Abort)
            {
                hand_off.due = Some(HandOffStep::Abort);
                refused.extend(transit.from.map(|owner| (slice, owner)));
            }
            self.hand_offs.insert(transit.id, hand_off);
        }

        self.schedule_next_step();
        self.forget_applied_steps();
        refused
    }

    /// Aborts the hand-offs to tasks that should get no slices.
    pub(crate) fn abort_to(&mut self, is_unwanted: impl Fn(SessionId) -> bool) {
        for hand_off in self.hand_offs.values_mut().filter(|it| is_unwanted(it.transit.to)) {
            hand_off.due = Some(HandOffStep::Abort);
        }
        self.schedule_next_step();
    }

    /// Releases the slices of an owner with sticky keys without its consent. Such an owner has
    /// nothing to save, and only waits until its keys are idle.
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

    /// Removes the proposed steps that have taken effect, so that the next command can be proposed.
    /// We are not told which command was applied, but an applied step ends its hand-off or changes
    /// it so that the step does not fit any more.
    fn forget_applied_steps(&mut self) {
        let Self { hand_offs, proposed, .. } = self;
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
                // The answer may predate an earlier division, so some cuts may lie outside this
                // piece.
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

    /// Makes a step due, unless one is due already: tasks repeat their messages, and none of them
    /// may override an abort.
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
        const AT_ONCE: Time = Time::ZERO;

        match hand_off.due {
            None => hand_off.deadline,
            Some(HandOffStep::Abort) => AT_ONCE,
            Some(_) if self.is_batch_incomplete(hand_off) => hand_off.batch_until,
            Some(_) => AT_ONCE,
        }
    }

    /// Returns true if a hand-off of the same batch is still waiting for a message from its task.
    fn is_batch_incomplete(&self, hand_off: &TrackedHandOff) -> bool {
        self.pending_in_batch.get(&hand_off.batch_until).is_some_and(|pending| *pending > 0)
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

        // A command costs one generation however many steps it has, so it takes every due step,
        // including those that could still wait for their batch.
        let due = self.hand_offs.iter().flat_map(|(id, hand_off)| {
            let mut step = hand_off.due_step(now);
            if step.is_some() && is_away(hand_off.transit.to) {
                step = Some(HandOffStep::Abort);
            }
            hand_off.with_further_cuts(step).map(|step| (*id, step))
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

    /// Returns the step that a task's message or the deadline has made due.
    fn due_step(&self, now: Time) -> Option<HandOffStep> {
        if self.due.is_some() || now < self.deadline {
            return self.due;
        }
        Some(match self.transit.step {
            HandOffPhase::Preparing => self.after_preparing,
            // The owner still has its session, and may have work that a release would abort.
            HandOffPhase::Finishing => HandOffStep::Abort,
            HandOffPhase::Releasing => HandOffStep::Lapsed,
        })
    }

    /// Returns a step, followed by the other cuts if it is a division.
    fn with_further_cuts(&self, step: Option<HandOffStep>) -> impl Iterator<Item = HandOffStep> {
        let divides = matches!(step, Some(HandOffStep::Divide { .. }));
        let cuts: &[SliceKey] = if divides { &self.cuts } else { &[] };
        step.into_iter().chain(cuts.iter().map(|at| HandOffStep::Divide { at: *at }))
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

/// Returns true if a task is draining or gone, so that it should get no more slices.
fn is_leaving(assignment: &Assignment, session: SessionId) -> bool {
    assignment.tasks.get(&session).is_none_or(|task| task.phase == TaskPhase::Draining)
}

/// Returns the deadline of a slice that was finishing already, whole or as a part of another one. A
/// new deadline for each piece would let an owner extend its time by dividing the slice.
fn finishing_deadline(old: &BTreeMap<HandOffId, TrackedHandOff>, piece: HandOffId) -> Option<Time> {
    let (id, whole) = old.range(..=piece).next_back()?;
    let contains_piece = id.began == piece.began && whole.slice.contains(piece.first);
    (contains_piece && whole.transit.step == HandOffPhase::Finishing).then_some(whole.deadline)
}

/// Returns how long hand-offs wait for each other at most. Each generation costs every task and
/// caller some work, so a larger job waits longer. The times come from measurements with
/// slices that move all the time.
fn batch_delay(phase: HandOffPhase, tasks: usize) -> Duration {
    let (delay_per_task, max_delay) = match phase {
        // The owner still serves the slice, so no request notices the delay.
        HandOffPhase::Preparing => (Duration::from_micros(2_500), Duration::from_millis(100)),
        // Requests for the slice may be waiting, so the delay adds to their latency.
        HandOffPhase::Finishing | HandOffPhase::Releasing => {
            (Duration::from_micros(500), Duration::from_millis(20))
        }
    };
    max_delay.min(delay_per_task * tasks.saturating_sub(SMALL_JOB_TASKS) as u32)
}
