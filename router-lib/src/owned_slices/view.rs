//! An assignment from the point of view of one of its tasks, as every request reads it.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::{Slice, difference, intersection, union};
use mandoline_core::model::task::{Address, SessionId};

use crate::hot::HotKeyFinder;
use crate::owned_slices::counted_slices::CountedSlices;
use crate::owned_slices::holdings::{Holding, Holdings};
use crate::owned_slices::lease_end::LeaseEnd;

/// An assignment from the point of view of one of its tasks.
pub(crate) struct OwnershipView {
    /// The task's session; none before the registration and after the session's end.
    pub(crate) session: Option<SessionId>,
    /// The session of the last lease, after that has ended.
    lapsed: Option<SessionId>,
    assignment: Arc<Assignment>,
    /// True for each slice of the assignment that the task holds.
    pub(super) mine: Box<[bool]>,
    /// The holdings of a task in an exclusive job, with the end of its lease.
    holdings: Option<Holdings>,
    pub(super) slices: Arc<CountedSlices>,
    /// Shared by all views: hot keys do not depend on the slices' borders.
    pub(super) hot: Arc<HotKeyFinder>,
}

impl OwnershipView {
    /// Makes the first view, without a session.
    pub(super) fn new(assignment: Arc<Assignment>) -> Self {
        let mine = vec![false; assignment.slices.count()].into();
        let slices = CountedSlices::new(&assignment);
        let hot = Arc::new(HotKeyFinder::new());
        Self { session: None, lapsed: None, assignment, mine, holdings: None, slices, hot }
    }

    /// Makes the next view of a task without a lease.
    pub(super) fn next(&self, session: Option<SessionId>, assignment: Arc<Assignment>) -> Self {
        let slices = &assignment.slices;
        let mine =
            |index| session.is_some_and(|own| slices.value_at(index).replicas.of(own).is_some());
        let mine = (0..slices.count()).map(mine).collect();
        let slices = self.slices.next(&assignment);
        let hot = Arc::clone(&self.hot);
        let lapsed = self.holdings.as_ref().map(|it| it.lease_end.session).or(self.lapsed);
        Self { session, lapsed, assignment, mine, holdings: None, slices, hot }
    }

    /// Returns this view of an affinity job before the application is ready for the slices in
    /// `added`.
    pub(super) fn without(&self, added: &[Slice]) -> Self {
        let mut view = self.next(self.session, Arc::clone(&self.assignment));
        for (mine, (slice, _)) in view.mine.iter_mut().zip(self.assignment.slices.iter()) {
            *mine = *mine && intersection(&[slice], added).is_empty();
        }
        view
    }

    /// Makes the next view of an owner. It owns only its holdings, whatever the assignment says.
    pub(super) fn next_of_owner(&self, holdings: Holdings, assignment: Arc<Assignment>) -> Self {
        let session = Some(holdings.lease_end.session);
        let mine = holdings.are_held();
        let slices = self.slices.next(&assignment);
        let hot = Arc::clone(&self.hot);
        Self { session, lapsed: None, assignment, mine, holdings: Some(holdings), slices, hot }
    }

    /// Returns the index of a key's slice.
    pub(crate) fn index_of(&self, key: SliceKey) -> usize {
        self.slices.index_of(key)
    }

    /// Returns the holdings, in an exclusive job.
    pub(crate) const fn holdings(&self) -> Option<&Holdings> {
        self.holdings.as_ref()
    }

    /// Returns the holding of a key, in an exclusive job.
    pub(crate) fn holding(&self, key: SliceKey) -> Option<(&LeaseEnd, &Holding)> {
        let holdings = self.holdings.as_ref()?;
        Some((&holdings.lease_end, holdings.of(self.index_of(key), key)?))
    }

    /// Returns true if the task holds the key, even while the slice is being released.
    pub(crate) fn holds(&self, key: SliceKey) -> bool {
        match self.holdings {
            None => self.mine[self.index_of(key)],
            Some(_) => self.holding(key).is_some(),
        }
    }

    /// Returns true if all keys of a slice were announced to the application, in an exclusive job.
    pub(crate) fn holds_whole(&self, slice: Slice) -> bool {
        self.holding(slice.first()).is_some_and(|(_, holding)| holding.is_announced())
    }

    /// Returns true if the task would own the key, had its lease not ended.
    pub(crate) fn lacks_lease_for(&self, key: SliceKey) -> bool {
        self.lapsed.is_some_and(|lapsed| self.assignment().get(key).1.replicas.of(lapsed).is_some())
    }

    /// Returns true if a key, whose slice has this index, accepts new work.
    fn accepts(&self, index: usize, key: SliceKey) -> bool {
        match &self.holdings {
            None => self.mine[index],
            Some(holdings) => holdings.accepts(index, key),
        }
    }

    /// Records the text of a key.
    pub(crate) fn name(&self, key: SliceKey, text: &[u8]) {
        self.hot.key_texts.note(key, text);
    }

    /// Counts the cost of a request.
    pub(crate) fn count(&self, index: usize, key: SliceKey, thousandths: u64) {
        self.slices.counts.add(index, thousandths);
        self.hot.note(key, thousandths);
    }

    /// Returns the assignment.
    pub(crate) const fn assignment(&self) -> &Arc<Assignment> {
        &self.assignment
    }

    /// Returns true if the task owns `key`.
    pub(crate) fn owns(&self, key: SliceKey) -> bool {
        self.accepts(self.index_of(key), key)
    }

    /// Returns true if the task owns `key`. Counts the cost of the request in either case.
    pub(crate) fn claim(&self, key: SliceKey, thousandths: u64) -> bool {
        let index = self.slices.index_of(key);
        self.slices.counts.add(index, thousandths);
        let mine = self.accepts(index, key);
        if mine {
            // A misrouted request is counted by the right task later.
            self.hot.note(key, thousandths);
        }
        mine
    }

    /// Returns true if callers of the job may spill requests.
    pub(crate) fn lets_spill(&self) -> bool {
        self.assignment.spill.is_some()
    }

    /// Returns true if the task accepts spilled requests.
    pub(crate) fn takes_spilled(&self) -> bool {
        self.session.is_some() && self.lets_spill()
    }

    /// Returns the address of another task that serves `key`, if one is known.
    pub(crate) fn other_owner(&self, key: SliceKey) -> Option<Address> {
        let (_, assigned) = self.assignment().get(key);
        let other = assigned
            .replicas
            .as_slice()
            .iter()
            .find(|replica| Some(replica.session) != self.session)?;
        Some(self.assignment().tasks.get(&other.session)?.info.address.clone())
    }

    /// Returns the generation to name when the task refuses `key`.
    ///
    /// A new slice may not be ready here. Callers that know the new assignment must retry, so this
    /// is the generation before it. A slice that the task holds is on its way to another task:
    /// callers wait for a newer assignment.
    pub(crate) fn refusing_generation(&self, key: SliceKey) -> Generation {
        let (_, assigned) = self.assignment().get(key);
        let own = self.session.and_then(|session| assigned.replicas.of(session));
        match own {
            Some(own) if !self.holds(key) => before(own.since),
            _ => self.assignment().generation,
        }
    }

    /// Counts the owned slices.
    pub(crate) fn owned(&self) -> usize {
        self.mine.iter().filter(|mine| **mine).count()
    }

    /// Returns the owned slices, each with the generation since which it is owned.
    pub(super) fn held(&self) -> Vec<(Slice, Generation)> {
        let Some(session) = self.session else { return Vec::new() };
        self.assignment().of(session).map(|(slice, replica)| (slice, replica.since)).collect()
    }
}

/// Returns the generation before another. Callers that are refused by it take the task for late, so
/// they retry soon, and wait for no new assignment.
pub(crate) const fn before(Generation { incarnation, number }: Generation) -> Generation {
    Generation { incarnation, number: number.saturating_sub(1) }
}

/// The difference between two views, for the application's callbacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SliceChanges {
    pub(super) added: Vec<Slice>,
    pub(super) removed: Vec<Slice>,
    /// Slices that were lost and came back between the views. They are in `added`, too.
    pub(super) regained: Vec<Slice>,
}

/// Compares two views by ranges of keys. A split or merge that moves nothing is no change.
pub(super) fn slice_changes(old: &OwnershipView, new: &OwnershipView) -> SliceChanges {
    let same_session = old.session == new.session;
    let known = old.assignment().generation;
    let is_fresh = |since: Generation| !same_session || since > known;
    let keys = |held: Vec<(Slice, Generation)>| union(held.into_iter().map(|(slice, _)| slice));
    let had = keys(old.held());
    let has = keys(new.held());
    let mut fresh = new.held();
    fresh.retain(|(_, since)| is_fresh(*since));
    let regained = intersection(&had, &keys(fresh));
    let added = difference(&has, &had).into_iter().chain(regained.iter().copied());
    SliceChanges { added: union(added), removed: difference(&had, &has), regained }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::owned_slices::tests::{slice, view};

    #[test]
    fn a_split_or_merge_that_moves_nothing_is_not_told() {
        let whole = view(1, 5, &[(0, 1, 3), (100, 2, 3)]);
        let parted = view(1, 6, &[(0, 1, 3), (50, 1, 3), (100, 2, 3)]);
        assert_eq!(slice_changes(&whole, &parted), SliceChanges::default());
        assert_eq!(slice_changes(&parted, &whole), SliceChanges::default());
    }

    #[test]
    fn what_comes_and_goes_is_told_as_ranges() {
        let before = view(1, 5, &[(0, 1, 3), (100, 2, 3), (200, 2, 3), (300, 1, 3)]);
        let after = view(1, 6, &[(0, 1, 3), (50, 2, 6), (100, 1, 6), (200, 1, 6), (300, 1, 3)]);
        let expected = SliceChanges {
            added: vec![slice(100, 299)],
            removed: vec![slice(50, 99)],
            regained: vec![],
        };
        assert_eq!(slice_changes(&before, &after), expected);
    }

    #[test]
    fn what_was_lost_and_came_back_unseen_goes_and_comes() {
        let before = view(1, 5, &[(0, 1, 3), (100, 2, 3)]);
        let after = view(1, 9, &[(0, 1, 8), (100, 2, 3)]);
        let gone = vec![slice(0, 99)];
        let expected = SliceChanges { added: gone.clone(), removed: vec![], regained: gone };
        assert_eq!(slice_changes(&before, &after), expected);
    }

    #[test]
    fn another_session_holds_nothing_of_the_one_before() {
        let before = view(1, 5, &[(0, 1, 3), (100, 2, 3)]);
        let after = view(2, 5, &[(0, 1, 3), (100, 2, 3)]);
        let change = slice_changes(&before, &after);
        assert_eq!(
            (change.added, change.removed),
            (vec![slice(100, u64::MAX)], vec![slice(0, 99)])
        );
    }
}
