//! Advances a job's hand-offs on the leader.
//!
//! The cluster state has the hand-offs and their phases. This tracker adds soft state: the deadline
//! of each phase, and the messages from tasks. A new leader starts each deadline anew, and tasks
//! repeat their messages to it (`docs/internals/protocol.md`, section 3).
//!
//! A job has at most one hand-off command in progress. Steps that become due meanwhile go into the
//! next command, so that a leaving task with a thousand slices does not cause a thousand
//! generations. For the same reason, the hand-offs of a large job wait a moment for those that
//! began their phase at the same time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::assignment::Assignment;
use crate::command::Command;
use crate::consent::{OwnerAnswer, consent_within};
use crate::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::key_hash::SliceKey;
use crate::lease::Margin;
use crate::name::JobName;
use crate::slice::Slice;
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
    seen: BTreeMap<HandOffId, TrackedHandOff>,
    /// For each `gather_until`, the number of hand-offs without a due step.
    silent: BTreeMap<Time, usize>,
    /// When the first step is to be proposed. It is kept up to date, so that a task's message
    /// causes no search.
    next_step: Option<Time>,
    /// Steps that were proposed, and neither applied nor rejected yet.
    proposed: Vec<(HandOffId, HandOffStep)>,
    /// When to propose again after a failed proposal.
    again: Option<Time>,
}

#[derive(Clone, Debug)]
struct TrackedHandOff {
    slice: Slice,
    transit: Transit,
    /// The step after the preparing phase.
    after_preparing: HandOffStep,
    /// When the phase ends, even without a message from the task.
    deadline: Time,
    /// Until then, the next step waits for the hand-offs that began this phase at the same time.
    gather_until: Time,
    /// The next step, if a message from a task has triggered it.
    due: Option<HandOffStep>,
    /// The further cuts, if that step divides the slice.
    cuts: Vec<SliceKey>,
}

impl HandOffTracker {
    /// Updates the hand-offs after a change of the assignment.
    ///
    /// The preparing phase lasts for `prepare` at most. The releasing phase lasts until the owner's
    /// right to the slice has certainly ended: one lease from when this leader first saw the phase.
    /// That is no earlier than the start of its leadership, and no earlier than the release was
    /// applied. `allows_consent` tells whether `Feature::Consent` is on.
    pub(crate) fn sync(
        &mut self,
        now: Time,
        assignment: &Assignment,
        prepare: Duration,
        margin: Margin,
        allows_consent: bool,
    ) {
        let mut old = std::mem::take(&mut self.seen);
        // From the end, so that the pieces of a divided slice still find it.
        for index in (0..assignment.slices.count()).rev() {
            let assigned = assignment.slices.value_at(index);
            let Some(transit) = assigned.transit.as_deref().copied() else { continue };
            let slice = assignment.slices.slice_at(index);
            let consent = consent_within(assignment, &transit).filter(|_| allows_consent);
            let deadline = match transit.step {
                HandOffPhase::Preparing => now + prepare,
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
            let gather_until = now + gather_time(transit.step, assignment.tasks.len());
            let cuts = Vec::new();
            let new = TrackedHandOff {
                slice,
                transit,
                after_preparing,
                deadline,
                gather_until,
                due: None,
                cuts,
            };
            let known = old.remove(&transit.id);
            let mut seen =
                known.filter(|it| (it.slice, it.transit) == (slice, transit)).unwrap_or(new);
            let leaves = |task: SessionId| {
                assignment.tasks.get(&task).is_none_or(|task| task.phase == TaskPhase::Draining)
            };
            if leaves(transit.to) {
                seen.due = Some(HandOffStep::Abort);
            }
            self.seen.insert(transit.id, seen);
        }
        self.silent.clear();
        for seen in self.seen.values().filter(|seen| seen.due.is_none()) {
            *self.silent.entry(seen.gather_until).or_default() += 1;
        }
        self.next_step = self.seen.values().map(|seen| self.acts_at(seen)).min();
        let Self { seen, proposed, .. } = self;
        // A step that was applied has changed its hand-off.
        proposed.retain(|(id, act)| seen.get(id).is_some_and(|seen| seen.fits(*act)));
    }

    /// Records that the next task is ready for a slice.
    pub(crate) fn note_ready(&mut self, session: SessionId, id: HandOffId) {
        if let Some(seen) = self.seen.get(&id)
            && seen.transit.to == session
            && seen.transit.step == HandOffPhase::Preparing
        {
            self.note_due(id, seen.after_preparing);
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
        let seen = self.seen.get_mut(&id).filter(|seen| {
            seen.transit.from == Some(session)
                && seen.transit.step == HandOffPhase::Finishing
                && seen.due.is_none()
        })?;
        let slice = seen.slice;
        let step = match answer {
            OwnerAnswer::Clear => HandOffStep::Release,
            OwnerAnswer::Decline => HandOffStep::Abort,
            OwnerAnswer::Divide(mut cuts) => {
                // The answer may be from before an earlier division.
                cuts.retain(|at| slice.split_at(*at).is_some());
                let at = cuts.pop()?;
                seen.cuts = cuts;
                HandOffStep::Divide { at }
            }
        };
        self.note_due(id, step);
        (step == HandOffStep::Abort).then_some(slice)
    }

    /// Records that the former task has released a slice. Messages about another hand-off, task or
    /// phase are stale and ignored.
    pub(crate) fn note_acknowledged(&mut self, session: SessionId, id: HandOffId) {
        if let Some(seen) = self.seen.get(&id)
            && seen.transit.from == Some(session)
            && seen.transit.step == HandOffPhase::Releasing
        {
            self.note_due(id, HandOffStep::Acknowledged { by: session });
        }
    }

    fn note_due(&mut self, id: HandOffId, step: HandOffStep) {
        let Some(seen) = self.seen.get_mut(&id).filter(|seen| seen.due.is_none()) else { return };
        seen.due = Some(step);
        *self.silent.get_mut(&seen.gather_until).expect("`sync` has counted it") -= 1;
        let acts_at = self.acts_at(&self.seen[&id]);
        self.next_step = self.next_step.map(|next| next.min(acts_at));
    }

    /// Returns when the next step of a hand-off is to be proposed.
    fn acts_at(&self, seen: &TrackedHandOff) -> Time {
        let has_silent_others = || self.silent.get(&seen.gather_until).is_some_and(|n| *n > 0);
        match seen.due {
            None => seen.deadline,
            Some(step) if step != HandOffStep::Abort && has_silent_others() => seen.gather_until,
            Some(_) => Time::ZERO,
        }
    }

    /// Records a proposal that failed or has no known result. Steps that are still due are proposed
    /// again at `again`.
    pub(crate) fn note_failed(&mut self, again: Time) {
        self.proposed.clear();
        self.again = Some(again);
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
        self.again = None;
        let due = self.seen.iter().flat_map(|(id, seen)| {
            let step = seen.act(now);
            let step =
                step.map(|step| if is_away(seen.transit.to) { HandOffStep::Abort } else { step });
            let divides = matches!(step, Some(HandOffStep::Divide { .. }));
            let cuts = seen.cuts.iter().filter(move |_| divides);
            let steps = step.into_iter().chain(cuts.map(|at| HandOffStep::Divide { at: *at }));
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
        Some(self.again.map_or(next, |again| next.max(again)))
    }

    /// Returns true if there is no hand-off.
    pub(crate) fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }
}

impl TrackedHandOff {
    fn act(&self, now: Time) -> Option<HandOffStep> {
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
    fn fits(&self, act: HandOffStep) -> bool {
        let phase = self.transit.step;
        match act {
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
    let is_of_it = id.began == piece.began && whole.slice.contains(piece.first);
    (is_of_it && whole.transit.step == HandOffPhase::Finishing).then_some(whole.deadline)
}

/// Returns how long hand-offs wait for each other at most. Each generation costs every task and
/// caller some work, so a larger job waits longer. The times are from `bench moving`.
fn gather_time(phase: HandOffPhase, tasks: usize) -> Duration {
    let (each_task, most) = match phase {
        // The owner still serves.
        HandOffPhase::Preparing => (Duration::from_micros(2_500), Duration::from_millis(100)),
        // Requests for the slice wait.
        HandOffPhase::Finishing | HandOffPhase::Releasing => {
            (Duration::from_micros(500), Duration::from_millis(20))
        }
    };
    most.min(each_task * tasks.saturating_sub(SMALL_JOB_TASKS) as u32)
}
