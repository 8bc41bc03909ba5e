//! The owner's side of a hand-off with consent: the slices that are leaving this task, and its
//! answers to the leader.
//!
//! The application *seals* a key when it has finished its work on the key and will begin no more.
//! Two rules ensure that a release never finds work in progress:
//!
//! * The owner answers `Clear` only if the whole slice is sealed. If only a part is, it asks the
//!   leader to divide the slice, so that the sealed keys need not wait for the busy ones.
//! * A sealed key opens again only when an assignment shows that its hand-off is over. An answer
//!   cannot be taken back, because the leader may act on it at any time until then.
//!
//! All pieces of a divided slice keep the generation in which the hand-off began, but each has its
//! own id. So the methods here find hand-offs by that generation and a range of keys.

use std::collections::BTreeMap;

use crate::model::assignment::Assignment;
use crate::model::consent::{CUTS_MAX, OwnerAnswer};
use crate::model::generation::Generation;
use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::model::slice::{Slice, difference, intersection, union};
use crate::model::task::SessionId;
use crate::session::messages::TaskMessage;
use crate::session::task_event::SessionAction;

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
    /// Updates the departures from a new assignment, and tells the application which keys to finish
    /// and which to unseal. Returns the answers for the pieces of newly divided slices.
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
                    // A piece inherits the seals of the slice that it was cut from. If it is sealed
                    // as a whole, its requests are waiting, so we answer before the next heartbeat.
                    departure.sealed = intersection(&[slice], &whole.sealed);
                    departure.is_declined = whole.is_declined;
                    if slice != whole.slice {
                        answers.extend(departure.answer(id));
                    }
                }
                None if is_finishing => begun.push(SessionAction::Finish(id.began, slice)),
                // The leader has not asked for consent, so there is nothing to answer.
                None => continue,
            }
            self.0.insert(id, departure);
        }

        // Keys that no piece covers any more have either moved or stayed, so their seals end.
        for (id, old) in before.0 {
            let pieces = self.within(id.began, old.slice);
            let still_leaving: Vec<Slice> = pieces.map(|(_, piece)| piece.slice).collect();
            let ended = difference(&[old.slice], &still_leaving);
            out.extend(ended.into_iter().map(SessionAction::Unseal));
        }

        // A key's next hand-off may begin in the assignment that ends its last one. The application
        // must hear of the end first, or that would undo the new request to finish.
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
        // The ranges are sorted, so several mentions of one hand-off are adjacent.
        ids.dedup();

        let mut answers = Vec::new();
        for id in ids {
            if let Some(departure) = self.0.get_mut(&id) {
                change(departure);
                answers.extend(departure.answer(id));
            }
        }
        answers
    }

    /// Returns the hand-offs of a generation that have a key of this range.
    fn within(
        &self,
        began: Generation,
        range: Slice,
    ) -> impl Iterator<Item = (&HandOffId, &Departure)> {
        let mut start = HandOffId { began, first: range.first() };
        let end = HandOffId { began, first: range.last() };

        // An id names the first key of its slice, which may lie before the range.
        if let Some(whole) = self.whole_of(start) {
            start.first = whole.slice.first();
        }
        self.0.range(start..=end)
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
    /// Seals take precedence over a decline, because requests for sealed keys are waiting. So a
    /// declined slice with sealed keys is divided first, and only its busy pieces stay.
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
    use crate::model::assignment::SliceAssignment;
    use crate::model::hand_off::HandOffPhase::{Finishing, Preparing, Releasing};
    use crate::model::key_hash::SliceKey;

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
