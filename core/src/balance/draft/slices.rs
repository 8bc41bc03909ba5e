//! The keys of each part.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::assignment::SliceAssignment;
use crate::generation::Generation;
use crate::key_hash::SliceKey;
use crate::slice::Slice;
use crate::slice_map::SliceMap;

/// The slices of the assignment after the cuts so far. The draft calls them *parts*.
///
/// A part is a number. The slices of the assignment come first, in order; parts added by cuts follow.
pub(crate) struct PartSlices<'a> {
    slices: &'a SliceMap<SliceAssignment>,
    /// The remaining ranges of slices that were cut.
    cut: BTreeMap<u32, Slice>,
    /// Parts added by cuts, each with the slice of the assignment it was cut from.
    added: Vec<(Slice, u32)>,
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
    pub(crate) fn all(&self) -> Range<u32> {
        0..self.count() as u32
    }

    /// Returns the parts that were added by cuts.
    pub(crate) fn added(&self) -> Range<u32> {
        self.slices.count() as u32..self.count() as u32
    }

    /// Returns the keys of a part.
    #[inline]
    pub(crate) fn of(&self, part: u32) -> Slice {
        if let Some(added) = self.added_index(part) {
            return self.added[added].0;
        }
        match self.cut.get(&part) {
            Some(slice) => *slice,
            None => self.slices.slice_at(part as usize),
        }
    }

    /// Returns true if a part has not been cut.
    pub(crate) fn is_whole(&self, part: u32) -> bool {
        self.added_index(part).is_none() && !self.cut.contains_key(&part)
    }

    /// Finds the part that contains a key.
    pub(crate) fn find(&self, key: SliceKey) -> u32 {
        let base = self.slices.index_of(key) as u32;
        if self.of(base).contains(key) {
            return base;
        }
        let place = self.added.iter().rposition(|(slice, _)| slice.contains(key));
        self.slices.count() as u32 + place.expect("cuts leave no gap") as u32
    }

    /// Returns the slice of the assignment that a part belongs to.
    pub(super) fn origin(&self, part: u32) -> u32 {
        self.added_index(part).map_or(part, |added| self.added[added].1)
    }

    /// Returns the state of that slice before the round.
    pub(super) fn before(&self, part: u32) -> &'a SliceAssignment {
        self.slices.value_at(self.origin(part) as usize)
    }

    /// Returns true if any task ever held a part.
    pub(crate) fn was_held(&self, part: u32) -> bool {
        self.before(part).token != Generation::ZERO
    }

    /// Replaces a part by its lower piece, and returns the new part for the upper piece.
    pub(super) fn cut(&mut self, part: u32, [lower, upper]: [Slice; 2]) -> u32 {
        debug_assert_eq!(lower.last().next(), Some(upper.first()), "a cut leaves no gap");
        let new = self.count() as u32;
        let origin = self.origin(part);
        match self.added_index(part) {
            Some(added) => self.added[added].0 = lower,
            None => drop(self.cut.insert(part, lower)),
        }
        self.added.push((upper, origin));
        new
    }

    fn added_index(&self, part: u32) -> Option<usize> {
        (part as usize).checked_sub(self.slices.count())
    }
}
