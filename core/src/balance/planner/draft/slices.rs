//! The keys of each part.

use std::collections::BTreeMap;

use crate::balance::planner::ids::PartId;
use crate::model::assignment::SliceAssignment;
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;

/// The slices of the assignment after the cuts so far. The draft calls them *parts*.
pub(crate) struct PartSlices<'a> {
    slices: &'a SliceMap<SliceAssignment>,
    /// The remaining ranges of slices that were cut.
    cut: BTreeMap<PartId, Slice>,
    /// Parts added by cuts.
    added: Vec<AddedPart>,
}

struct AddedPart {
    slice: Slice,
    /// The slice of the assignment that it was cut from.
    origin: PartId,
}

impl<'a> PartSlices<'a> {
    /// Starts with the slices of the assignment.
    pub(super) const fn new(slices: &'a SliceMap<SliceAssignment>) -> Self {
        Self { slices, cut: BTreeMap::new(), added: Vec::new() }
    }

    /// Returns the number of parts.
    pub(crate) fn count(&self) -> usize {
        self.slices.count() + self.added.len()
    }

    /// Returns all parts.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = PartId> + use<> {
        (0..self.count()).map(PartId::at)
    }

    /// Returns the parts that were added by cuts.
    pub(crate) fn added(&self) -> impl DoubleEndedIterator<Item = PartId> + use<> {
        (self.slices.count()..self.count()).map(PartId::at)
    }

    /// Returns the keys of a part.
    #[inline]
    pub(crate) fn of(&self, part: PartId) -> Slice {
        if let Some(added) = self.added_index(part) {
            return self.added[added].slice;
        }
        match self.cut.get(&part) {
            Some(slice) => *slice,
            None => self.slices.slice_at(part.index()),
        }
    }

    /// Returns true if a part has not been cut.
    pub(crate) fn is_whole(&self, part: PartId) -> bool {
        self.added_index(part).is_none() && !self.cut.contains_key(&part)
    }

    /// Finds the part that contains a key.
    pub(crate) fn find(&self, key: SliceKey) -> PartId {
        let base = PartId::at(self.slices.index_of(key));
        if self.of(base).contains(key) {
            return base;
        }
        let index = self.added.iter().rposition(|added| added.slice.contains(key));
        PartId::at(self.slices.count() + index.expect("cuts leave no gap"))
    }

    /// Returns the slice of the assignment that a part belongs to.
    pub(super) fn origin(&self, part: PartId) -> PartId {
        self.added_index(part).map_or(part, |added| self.added[added].origin)
    }

    /// Returns the state of that slice before the round.
    pub(super) fn before(&self, part: PartId) -> &'a SliceAssignment {
        self.slices.value_at(self.origin(part).index())
    }

    /// Returns true if any task ever held a part.
    pub(crate) fn was_held(&self, part: PartId) -> bool {
        self.before(part).token != Generation::ZERO
    }

    /// Replaces a part by its lower piece, and returns the new part for the upper piece.
    pub(super) fn cut(&mut self, part: PartId, [lower, upper]: [Slice; 2]) -> PartId {
        debug_assert_eq!(lower.last().next(), Some(upper.first()), "a cut leaves no gap");
        let new = PartId::at(self.count());
        let origin = self.origin(part);
        if let Some(added) = self.added_index(part) {
            self.added[added].slice = lower;
        } else {
            self.cut.insert(part, lower);
        }
        self.added.push(AddedPart { slice: upper, origin });
        new
    }

    fn added_index(&self, part: PartId) -> Option<usize> {
        part.index().checked_sub(self.slices.count())
    }
}
