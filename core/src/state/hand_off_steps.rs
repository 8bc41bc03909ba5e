//! Applies the steps of hand-offs to a job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::assignment::SliceAssignment;
use crate::consent::consent_within;
use crate::generation::Generation;
use crate::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::key_hash::SliceKey;
use crate::plan::SLICES_MAX;
use crate::slice::Slice;
use crate::state::job::{Job, after_switch};
use crate::state::{Applied, ApplyResult, CommandError, CommandReply};

impl Job {
    /// Advances the hand-offs whose state matches the given steps. Each advances by one step at
    /// most, because tasks can only react to a state that an assignment has shown. The divisions
    /// of a slice count as one step. `allows_consent` tells whether `Feature::Consent` is on.
    pub(super) fn hand_off(
        &mut self,
        steps: &[(HandOffId, HandOffStep)],
        allows_consent: bool,
    ) -> Applied {
        let now = self.assignment.generation.next();
        let mut changed: BTreeMap<Slice, SliceAssignment> = BTreeMap::new();
        let mut cuts: BTreeMap<Slice, BTreeSet<SliceKey>> = BTreeMap::new();
        for (id, step) in steps {
            let (slice, old) = self.assignment.get(id.first);
            let Some(transit) = old.transit.as_deref().filter(|it| it.id == *id) else { continue };
            let needs_consent =
                allows_consent && consent_within(&self.assignment, transit).is_some();
            if let (HandOffStep::Divide { at }, HandOffPhase::Finishing) = (*step, transit.step) {
                if slice.split_at(at).is_some() {
                    cuts.entry(slice).or_default().insert(at);
                }
            } else if let Some(new) = after_step(old, transit, *step, now, needs_consent) {
                changed.entry(slice).or_insert(new);
            }
        }
        cuts.retain(|slice, _| !changed.contains_key(slice));
        let mut slices_left = SLICES_MAX.saturating_sub(self.assignment.slices.count());
        for (slice, cuts) in cuts {
            let (_, old) = self.assignment.get(slice.first());
            match slices_left.checked_sub(cuts.len()) {
                Some(left) => {
                    slices_left = left;
                    changed.extend(divide(slice, old, cuts));
                }
                // The owner's sealed keys would otherwise wait for the division.
                None => drop(changed.insert(slice, aborted(old))),
            }
        }
        if changed.is_empty() {
            let job = self.spec.name.clone();
            let Some((id, act)) = steps.first().copied() else {
                return Ok(CommandReply::Done.into());
            };
            return Err(CommandError::StaleHandOff { job, id, act });
        }
        let delta = self.step(vec![], changed.into_iter().collect());
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
    }
}

/// Returns a slice after a step of its hand-off, or `None` if the step does not fit.
fn after_step(
    old: &SliceAssignment,
    transit: &Transit,
    step: HandOffStep,
    now: Generation,
    needs_consent: bool,
) -> Option<SliceAssignment> {
    use HandOffPhase::{Finishing, Preparing, Releasing};
    let exclusive = old.replicas.is_exclusive();
    let in_phase = |step| SliceAssignment {
        transit: Some(Arc::new(Transit { step, ..*transit })),
        ..old.clone()
    };
    // The pieces of a slice arrive one by one, and can merge again only with equal tokens. The
    // old owner's token is smaller, unless the plan that began the hand-off also gave it the slice.
    let began = transit.id.began;
    let token = if needs_consent && old.token < began { began } else { now };
    Some(match (step, transit.step) {
        (HandOffStep::Abort, _) => aborted(old),
        (HandOffStep::AskConsent, Preparing) if needs_consent => in_phase(Finishing),
        (HandOffStep::Release, Preparing | Finishing) if exclusive => in_phase(Releasing),
        (HandOffStep::Switch, Preparing) if !exclusive => after_switch(old, transit, token),
        (HandOffStep::Acknowledged { by }, Releasing) if transit.from == Some(by) => {
            after_switch(old, transit, token)
        }
        (HandOffStep::Lapsed, Releasing) => after_switch(old, transit, token),
        _ => return None,
    })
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
