//! Applies the steps of hand-offs to a job.
//!
//! A hand-off is always in one *phase* (the field `Transit::step`). A *step* is a transition, which
//! the leader proposes. In an exclusive job, the steps are:
//!
//! ```text
//!                          Divide
//!                          +----+
//!             AskConsent   v    |   Release               Acknowledged, Lapsed
//! Preparing ------------> Finishing -------> Releasing ------------------------> moved
//!     |                                          ^
//!     +----------------- Release ----------------+
//! ```
//!
//! In an affinity job, `Switch` moves the slice straight from `Preparing`. In any job and phase,
//! `Abort` ends the hand-off and leaves the slice where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::balance::plan::SLICES_MAX;
use crate::log::state::job::{Job, after_switch};
use crate::log::state::{Applied, ApplyResult, CommandError, CommandReply};
use crate::model::assignment::SliceAssignment;
use crate::model::consent::consent_within;
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;

/// The new state of each slice that a command changes.
type ChangedSlices = BTreeMap<Slice, SliceAssignment>;
/// The keys at which each slice is to be divided.
type Divisions = BTreeMap<Slice, BTreeSet<SliceKey>>;

impl Job {
    /// Advances the hand-offs whose phase matches the given steps. Each advances by one step at
    /// most, because tasks can only react to a phase that an assignment has shown. The divisions
    /// of a slice count as one step. `allows_consent` tells whether `Feature::Consent` is on.
    pub(super) fn hand_off(
        &mut self,
        steps: &[(HandOffId, HandOffStep)],
        allows_consent: bool,
    ) -> Applied {
        let Some(&(first_id, first_step)) = steps.first() else {
            return Ok(CommandReply::Done.into());
        };

        let changed = self.slices_after_steps(steps, allows_consent);
        if changed.is_empty() {
            let job = self.spec.name.clone();
            return Err(CommandError::StaleHandOff { job, id: first_id, act: first_step });
        }

        let delta = self.advance_generation(vec![], changed.into_iter().collect());
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
    }

    /// Returns the slices that the steps change. Steps that do not fit their hand-off are skipped.
    fn slices_after_steps(
        &self,
        steps: &[(HandOffId, HandOffStep)],
        allows_consent: bool,
    ) -> ChangedSlices {
        let generation = self.assignment.generation.next();
        let mut changed = ChangedSlices::new();
        let mut divisions = Divisions::new();
        for (id, step) in steps {
            let (slice, old) = self.assignment.get(id.first);
            let Some(transit) = old.transit.as_deref().filter(|it| it.id == *id) else { continue };
            let needs_consent =
                allows_consent && consent_within(&self.assignment, transit).is_some();
            let phase = transit.step;
            if let HandOffStep::Divide { at } = *step
                && phase == HandOffPhase::Finishing
            {
                if slice.split_at(at).is_some() {
                    divisions.entry(slice).or_default().insert(at);
                }
            } else if let Some(new) = after_step(old, transit, *step, generation, needs_consent) {
                changed.entry(slice).or_insert(new);
            }
        }

        // Any other step of a hand-off takes precedence over its division.
        divisions.retain(|slice, _| !changed.contains_key(slice));
        self.divide_or_abort(divisions, &mut changed);
        changed
    }

    /// Divides slices as long as the job stays within `SLICES_MAX`. Beyond that limit it aborts the
    /// hand-off, because the keys that the owner has sealed would keep waiting for the division.
    fn divide_or_abort(&self, divisions: Divisions, changed: &mut ChangedSlices) {
        let mut slices_left = SLICES_MAX.saturating_sub(self.assignment.slices.count());
        for (slice, cuts) in divisions {
            let (_, old) = self.assignment.get(slice.first());
            if cuts.len() <= slices_left {
                slices_left -= cuts.len();
                changed.extend(divide(slice, old, cuts));
            } else {
                changed.insert(slice, aborted(old));
            }
        }
    }
}

/// Returns a slice after a step of its hand-off, or `None` if the step does not fit.
fn after_step(
    old: &SliceAssignment,
    transit: &Transit,
    step: HandOffStep,
    generation: Generation,
    needs_consent: bool,
) -> Option<SliceAssignment> {
    use HandOffPhase::{Finishing, Preparing, Releasing};
    let is_exclusive = old.replicas.is_exclusive();
    let in_phase = |phase| SliceAssignment {
        transit: Some(Arc::new(Transit { step: phase, ..*transit })),
        ..old.clone()
    };
    let token = next_token(old, transit, generation, needs_consent);

    let phase = transit.step;
    Some(match (step, phase) {
        (HandOffStep::Abort, _) => aborted(old),
        (HandOffStep::AskConsent, Preparing) if needs_consent => in_phase(Finishing),
        (HandOffStep::Release, Preparing | Finishing) if is_exclusive => in_phase(Releasing),
        (HandOffStep::Switch, Preparing) if !is_exclusive => after_switch(old, transit, token),
        (HandOffStep::Acknowledged { by }, Releasing) if transit.from == Some(by) => {
            after_switch(old, transit, token)
        }
        (HandOffStep::Lapsed, Releasing) => after_switch(old, transit, token),
        _ => return None,
    })
}

/// Returns the fencing token for the next task. Usually that is the generation of the switch.
///
/// A hand-off with consent may be divided. Its pieces switch in different generations, but can
/// merge again only if their tokens are equal. So they all get the generation in which the hand-off
/// began. But a token must grow. If one plan both gave the old owner the slice and began the
/// hand-off, the old owner has that token already, and the usual rule applies.
fn next_token(
    old: &SliceAssignment,
    transit: &Transit,
    generation: Generation,
    needs_consent: bool,
) -> Generation {
    let began = transit.id.began;
    if needs_consent && old.token < began { began } else { generation }
}

fn aborted(old: &SliceAssignment) -> SliceAssignment {
    SliceAssignment { transit: None, ..old.clone() }
}

/// Returns the pieces of a slice. They keep its owner and its token, and each has a hand-off.
fn divide(
    slice: Slice,
    old: &SliceAssignment,
    cuts: BTreeSet<SliceKey>,
) -> impl Iterator<Item = (Slice, SliceAssignment)> {
    let mut pieces = Vec::new();
    let mut rest = slice;
    for at in cuts {
        let (piece, upper) = rest.split_at(at).expect("the cuts lie within the slice, in order");
        pieces.push(piece);
        rest = upper;
    }
    pieces.into_iter().chain([rest]).map(move |piece| {
        let transit = old.transit.as_deref().map(|whole| {
            Arc::new(Transit { id: HandOffId { first: piece.first(), ..whole.id }, ..*whole })
        });
        let load = old.load.share(piece.width(), slice.width());
        (piece, SliceAssignment { transit, load, ..old.clone() })
    })
}
