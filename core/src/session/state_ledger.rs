//! Finds the slices whose state an owner loses, if that state moves by transfers.
//!
//! State can be lost in many ways: a pass fails, a request outlasts the release, the lease ends, or
//! the task stops too early. One rule covers them all. If a slice leaves before its next owner has
//! confirmed the last pass, its state counts as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::hand_off::HandOffId;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::task::SessionId;
use crate::model::time::Time;
use crate::owner::lease::HeldSlice;

/// How long a cancelled move is reported. A drain retries sooner, so its alarm stays on.
const CANCELLED_FOR: Duration = Duration::from_secs(60);

/// The slices whose state only this task has.
#[derive(Clone, Debug, Default)]
pub struct StateLedger {
    held: Vec<HeldSlice>,
    /// The hand-offs whose last pass the next owner has confirmed.
    sent: BTreeSet<HandOffId>,
    /// When the move of a slice was last cancelled, by the slice's first key.
    cancelled: BTreeMap<SliceKey, Time>,
}

impl StateLedger {
    /// Takes the slices that a session holds by a new assignment. Returns the number of slices that
    /// have left without their state.
    pub fn hold(&mut self, session: SessionId, assignment: &Assignment, held: &[HeldSlice]) -> u64 {
        // An assignment from before the session does not show whether retained slices come back.
        if !assignment.tasks.contains_key(&session) {
            return 0;
        }

        // With another `since`, the slice has had another owner in between.
        let has_left = |old: &&HeldSlice| {
            let mut parts = assignment.slices.touching(old.slice);
            parts.any(|(_, it)| it.replicas.of(session).is_none_or(|own| own.since != old.since))
        };
        let lost = self.unsent().filter(has_left).count();

        self.held = held.to_vec();
        let releases = held.iter().filter_map(|held| held.release.map(|(id, _)| id));
        self.sent = releases.filter(|id| self.sent.contains(id)).collect();
        self.cancelled.retain(|key, _| assignment.get(*key).1.replicas.of(session).is_some());
        lost as u64
    }

    /// Gives up all slices. Returns the number of slices whose state is lost by that.
    pub fn release_all(&mut self) -> u64 {
        std::mem::take(self).loaded()
    }

    /// Records that the next owner has confirmed the last pass of a hand-off.
    pub fn note_sent(&mut self, id: HandOffId) {
        self.sent.insert(id);
    }

    /// Records that a slice stays because its bulk pass has failed.
    pub fn note_cancelled(&mut self, now: Time, slice: Slice) {
        self.cancelled.insert(slice.first(), now);
    }

    /// Returns the number of slices that are still here after a recently cancelled move.
    pub fn cancelled(&self, now: Time) -> u64 {
        self.cancelled.values().filter(|at| now.since(**at) < CANCELLED_FOR).count() as u64
    }

    /// Returns the number of slices whose state a crash would lose.
    pub fn loaded(&self) -> u64 {
        self.unsent().count() as u64
    }

    fn unsent(&self) -> impl Iterator<Item = &HeldSlice> {
        self.held.iter().filter(|held| held.release.is_none_or(|(id, _)| !self.sent.contains(&id)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::assignment::{Replica, Replicas, SliceAssignment};
    use crate::model::generation::Generation;
    use crate::model::task::{Task, TaskInfo};

    const ME: SessionId = SessionId(1);

    /// What happens to the only slice. The numbers are generations.
    #[derive(Clone, Copy)]
    enum Step {
        HeldSince(u64),
        Releasing(u64),
        Sent(u64),
        Moved,
        Unregistered,
        Stopped,
    }

    fn take(ledger: &mut StateLedger, step: Step) -> u64 {
        let generation = |number| Generation { incarnation: 1, number };
        let id = |began| HandOffId { began: generation(began), first: SliceKey::MIN };
        let mut assignment = Assignment::exclusive("kv".parse().unwrap(), generation(99));
        let (session, since, release) = match step {
            Step::HeldSince(since) => (ME, generation(since), None),
            Step::Releasing(began) => (ME, generation(1), Some((id(began), Time::ZERO))),
            Step::Moved => (SessionId(2), generation(9), None),
            Step::Unregistered => return ledger.hold(ME, &assignment, &[]),
            Step::Stopped => return ledger.release_all(),
            Step::Sent(began) => {
                ledger.note_sent(id(began));
                return 0;
            }
        };

        let info = TaskInfo::new("a".parse().unwrap(), 1, "h:1".parse().unwrap());
        assignment.tasks.insert(ME, Arc::new(Task::new(ME, info)));
        let replicas = Replicas::One(Replica { session, since });
        let slice = Slice::FULL;
        assignment.slices.set(slice, SliceAssignment { replicas, ..SliceAssignment::default() });
        let held = (session == ME).then_some(HeldSlice { slice, since, token: since, release });
        ledger.hold(ME, &assignment, held.as_slice())
    }

    #[test]
    fn a_slice_that_leaves_is_lost_unless_its_last_pass_was_confirmed() {
        use Step::{HeldSince, Moved, Releasing, Sent, Stopped, Unregistered};
        let cases: [(&str, &[Step], u64); 7] = [
            ("a complete move", &[Releasing(5), Sent(5), Releasing(5), Moved, Stopped], 0),
            ("a failed pass counts once", &[Releasing(5), Moved, Moved, Stopped], 1),
            ("the pass of an aborted move", &[Releasing(5), Sent(5), Releasing(7), Moved], 1),
            ("a stop after the last pass", &[Releasing(5), Sent(5), Stopped], 0),
            ("a stop without a move", &[Stopped], 1),
            ("retained state comes back", &[Unregistered, HeldSince(1)], 0),
            ("another owner in between", &[Unregistered, HeldSince(8)], 1),
        ];
        for (name, steps, expected) in cases {
            let mut ledger = StateLedger::default();
            take(&mut ledger, HeldSince(1));
            let lost: u64 = steps.iter().map(|step| take(&mut ledger, *step)).sum();
            assert_eq!(lost, expected, "{name}");
        }
    }

    #[test]
    fn a_cancelled_move_is_reported_for_a_while_or_until_its_slice_leaves() {
        let mut ledger = StateLedger::default();
        ledger.note_cancelled(Time::ZERO, Slice::FULL);
        take(&mut ledger, Step::HeldSince(1));
        assert_eq!(ledger.cancelled(Time::ZERO), 1);
        assert_eq!(ledger.cancelled(Time::ZERO + CANCELLED_FOR), 0);
        take(&mut ledger, Step::Moved);
        assert_eq!(ledger.cancelled(Time::ZERO), 0);
    }
}
