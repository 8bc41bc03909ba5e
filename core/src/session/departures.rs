//! An owner's slices on their way out, and its answers to the leader.
//!
//! The application *seals* keys: it finishes its work on them, and begins no more. Two rules keep a
//! release from finding work under way:
//!
//! * The owner clears a slice only if all of it is sealed. If a part is, it asks for a division.
//! * A sealed key opens only when the assignment shows that its hand-off is over, because the
//!   leader may act on an answer at any time before.

use std::collections::BTreeMap;

use crate::assignment::Assignment;
use crate::consent::{CUTS_MAX, OwnerAnswer};
use crate::generation::Generation;
use crate::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::session::messages::TaskMessage;
use crate::session::task_event::SessionAction;
use crate::slice::{Slice, difference, intersection, union};
use crate::task::SessionId;

/// The hand-offs that have asked for this owner's consent, and are not over.
#[derive(Clone, Debug, Default)]
pub(super) struct Departures(BTreeMap<HandOffId, Departure>);

#[derive(Clone, Debug)]
struct Departure {
    slice: Slice,
    /// Whether the leader still waits for an answer.
    is_finishing: bool,
    /// The sealed parts of the slice, in order.
    sealed: Vec<Slice>,
    is_declined: bool,
}

impl Departures {
    /// Follows a new assignment. Returns the answers for slices that it has divided.
    pub(super) fn follow(
        &mut self,
        me: SessionId,
        assignment: &Assignment,
        out: &mut Vec<SessionAction>,
    ) -> Vec<TaskMessage> {
        let before = std::mem::take(self);
        let mut begun = Vec::new();
        let mut answers = Vec::new();
        for (slice, assigned) in assignment.slices.iter() {
            let own = assigned.transit.as_deref().filter(|transit| transit.from == Some(me));
            let Some(&Transit { id, step: phase, .. }) = own else { continue };
            let is_finishing = phase == HandOffPhase::Finishing;
            let mut departure =
                Departure { slice, is_finishing, sealed: Vec::new(), is_declined: false };
            match before.whole_of(id) {
                Some(whole) => {
                    departure.sealed = intersection(&[slice], &whole.sealed);
                    departure.is_declined = whole.is_declined;
                    if slice != whole.slice {
                        answers.extend(departure.answer(id));
                    }
                }
                None if is_finishing => begun.push(SessionAction::Finish(id.began, slice)),
                None => continue,
            }
            self.0.insert(id, departure);
        }

        for (id, old) in before.0 {
            let left: Vec<Slice> =
                self.within(id.began, old.slice).map(|(_, it)| it.slice).collect();
            out.extend(difference(&[old.slice], &left).into_iter().map(SessionAction::Unseal));
        }
        out.append(&mut begun);
        answers
    }

    /// Records sealed keys of the hand-offs of this generation. Returns the new answers.
    pub(super) fn seal(&mut self, began: Generation, keys: Vec<Slice>) -> Vec<TaskMessage> {
        let keys = union(keys);
        self.change(began, &keys, |departure| {
            let sealed = intersection(&[departure.slice], &keys);
            departure.sealed = union(departure.sealed.iter().copied().chain(sealed));
        })
    }

    /// Declines the hand-offs of this generation within a range, unless all their keys are sealed.
    /// Returns the new answers.
    pub(super) fn decline(&mut self, began: Generation, range: Slice) -> Vec<TaskMessage> {
        self.change(began, &[range], |departure| departure.is_declined = true)
    }

    /// Returns all answers that the leader has not acted on yet.
    pub(super) fn answers(&self) -> Vec<TaskMessage> {
        self.0.iter().filter_map(|(id, departure)| departure.answer(*id)).collect()
    }

    /// Changes the hand-offs that have one of these keys, and returns their answers.
    fn change(
        &mut self,
        began: Generation,
        keys: &[Slice],
        change: impl Fn(&mut Departure),
    ) -> Vec<TaskMessage> {
        let touched = keys.iter().flat_map(|range| self.within(began, *range));
        let mut ids: Vec<HandOffId> = touched.map(|(id, _)| *id).collect();
        ids.dedup();
        let answer = |id| {
            let departure = self.0.get_mut(&id)?;
            change(departure);
            departure.answer(id)
        };
        ids.into_iter().filter_map(answer).collect()
    }

    /// Returns the hand-offs of a generation that have a key of this range.
    fn within(
        &self,
        began: Generation,
        range: Slice,
    ) -> impl Iterator<Item = (&HandOffId, &Departure)> {
        let at = |first| HandOffId { began, first };
        let first = self.whole_of(at(range.first())).map_or(range, |whole| whole.slice).first();
        self.0.range(at(first)..=at(range.last()))
    }

    /// Returns the hand-off with this id, or the one that it is a piece of.
    fn whole_of(&self, piece: HandOffId) -> Option<&Departure> {
        let (id, whole) = self.0.range(..=piece).next_back()?;
        (id.began == piece.began && whole.slice.contains(piece.first)).then_some(whole)
    }
}

impl Departure {
    /// Returns the answer for the leader, if one is due.
    ///
    /// Sealed keys come first, because their requests wait. So a declined slice is divided, and
    /// only its busy pieces stay.
    fn answer(&self, id: HandOffId) -> Option<TaskMessage> {
        if !self.is_finishing {
            return None;
        }
        let answer = match self.sealed[..] {
            [] => self.is_declined.then_some(OwnerAnswer::Decline)?,
            [all] if all == self.slice => OwnerAnswer::Clear,
            _ => {
                let borders =
                    self.sealed.iter().flat_map(|it| [Some(it.first()), it.last().next()]);
                let cuts = borders.flatten().filter(|at| self.slice.split_at(*at).is_some());
                OwnerAnswer::Divide(cuts.take(CUTS_MAX).collect())
            }
        };
        Some(TaskMessage::Answer(id, answer))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::assignment::SliceAssignment;
    use crate::hand_off::HandOffPhase::{Finishing, Preparing, Releasing};
    use crate::key_hash::SliceKey;

    const ME: SessionId = SessionId(1);

    const fn number(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    fn describe(answers: &[TaskMessage]) -> Vec<String> {
        let describe = |message: &TaskMessage| match message {
            TaskMessage::Answer(id, OwnerAnswer::Divide(cuts)) => {
                let cuts: Vec<u64> = cuts.iter().map(|at| at.0).collect();
                format!("divide {} at {cuts:?}", id.first.0)
            }
            TaskMessage::Answer(id, answer) => format!("{answer:?} {}", id.first.0),
            other => panic!("{other:?}"),
        };
        answers.iter().map(describe).collect()
    }

    /// Shows an assignment with these hand-offs of one generation. Returns actions and answers.
    fn follow(
        departures: &mut Departures,
        began: u64,
        moves: &[(u64, u64, HandOffPhase)],
    ) -> Vec<String> {
        let mut assignment = Assignment::exclusive("kv".parse().unwrap(), number(99));
        for &(first, last, step) in moves {
            let id = HandOffId { began: number(began), first: SliceKey(first) };
            let transit = Some(Arc::new(Transit { id, from: Some(ME), to: SessionId(2), step }));
            let assigned = SliceAssignment { transit, ..SliceAssignment::default() };
            assignment.slices.set(slice(first, last), assigned);
        }
        let mut out = Vec::new();
        let answers = departures.follow(ME, &assignment, &mut out);
        let actions = out.iter().map(|action| match action {
            SessionAction::Finish(_, it) => format!("finish {}-{}", it.first().0, it.last().0),
            SessionAction::Unseal(it) => format!("unseal {}-{}", it.first().0, it.last().0),
            other => panic!("{other:?}"),
        });
        actions.chain(describe(&answers)).collect()
    }

    /// Returns an owner that is finishing the keys 10 to 19, and has sealed all but 15.
    fn busy_at_15() -> Departures {
        let mut departures = Departures::default();
        assert_eq!(follow(&mut departures, 5, &[(10, 19, Preparing)]), [""; 0]);
        assert_eq!(follow(&mut departures, 5, &[(10, 19, Finishing)]), ["finish 10-19"]);
        let answers = departures.seal(number(5), vec![slice(16, 30), slice(0, 14)]);
        assert_eq!(describe(&answers), ["divide 10 at [15, 16]"]);
        departures
    }

    #[test]
    fn quiet_keys_go_first_and_a_busy_key_follows() {
        let mut departures = busy_at_15();
        let pieces = [(10, 14, Finishing), (15, 15, Finishing), (16, 19, Finishing)];
        assert_eq!(follow(&mut departures, 5, &pieces), ["Clear 10", "Clear 16"]);
        assert_eq!(
            follow(&mut departures, 5, &[(10, 14, Releasing), pieces[1], pieces[2]]),
            [""; 0]
        );
        assert_eq!(describe(&departures.answers()), ["Clear 16"]);
        assert_eq!(follow(&mut departures, 5, &[pieces[1]]), ["unseal 10-14", "unseal 16-19"]);
        assert_eq!(describe(&departures.seal(number(5), vec![slice(15, 15)])), ["Clear 15"]);
    }

    #[test]
    fn a_decline_keeps_only_the_keys_that_are_not_sealed() {
        let mut departures = busy_at_15();
        assert_eq!(
            describe(&departures.decline(number(5), Slice::FULL)),
            ["divide 10 at [15, 16]"]
        );
        let pieces = [(10, 14, Finishing), (15, 15, Finishing), (16, 19, Finishing)];
        assert_eq!(follow(&mut departures, 5, &pieces), ["Clear 10", "Decline 15", "Clear 16"]);
    }

    #[test]
    fn a_seal_does_not_count_for_the_next_hand_off() {
        let mut departures = busy_at_15();
        let next = follow(&mut departures, 7, &[(10, 19, Finishing)]);
        assert_eq!(next, ["unseal 10-19", "finish 10-19"]);
        assert_eq!(departures.seal(number(5), vec![Slice::FULL]), []);
        assert_eq!(departures.answers(), []);
    }
}
