//! The borders of a job's slices, with a task's counter for each.
//!
//! Most changes of an assignment move no border. The next view then shares this, and no count has
//! to move.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;

use crate::buckets::Buckets;
use crate::counters::SliceCounters;

/// The slices of one or more assignments, and what the task has counted on them.
pub(super) struct CountedSlices {
    /// The first key of each slice.
    firsts: Box<[u64]>,
    buckets: Buckets,
    pub(super) counts: SliceCounters,
}

impl CountedSlices {
    /// Starts to count on the slices of an assignment.
    pub(super) fn new(assignment: &Assignment) -> Arc<Self> {
        let firsts: Box<[u64]> = firsts(assignment).collect();
        let buckets = Buckets::new(firsts.iter().copied());
        Arc::new(Self { counts: SliceCounters::new(firsts.len()), buckets, firsts })
    }

    /// Returns these slices if an assignment has the same, and new ones otherwise.
    pub(super) fn next(self: &Arc<Self>, assignment: &Assignment) -> Arc<Self> {
        let is_same = self.firsts.len() == assignment.slices.count()
            && firsts(assignment).eq(self.firsts.iter().copied());
        if is_same { Arc::clone(self) } else { Self::new(assignment) }
    }

    /// Returns the index of a key's slice.
    #[inline]
    pub(super) fn index_of(&self, key: SliceKey) -> usize {
        self.buckets.find(key, &self.firsts, |first| *first)
    }

    /// Takes the counts that are not zero, each with its slice.
    pub(super) fn take_counts(&self) -> impl Iterator<Item = (Slice, u64)> {
        let counts = (0..self.firsts.len()).map(|index| (index, self.counts.take(index)));
        counts.filter(|(_, count)| *count > 0).map(|(index, count)| {
            let last = self.firsts.get(index + 1).map_or(u64::MAX, |next| next - 1);
            let slice = Slice::new(SliceKey(self.firsts[index]), SliceKey(last));
            (slice.expect("the slices are in order"), count)
        })
    }
}

fn firsts(assignment: &Assignment) -> impl Iterator<Item = u64> {
    assignment.slices.iter().map(|(slice, _)| slice.first().0)
}
