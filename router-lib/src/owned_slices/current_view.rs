//! The view that requests read, and the counts of the views before it.

use std::cell::LazyCell;
use std::sync::{Arc, Mutex};

use arc_swap::{ArcSwap, Guard};
use mandoline_plumbing::lock::lock;

use crate::counters::redistribute;
use crate::owned_slices::counted_slices::CountedSlices;
use crate::owned_slices::view::OwnershipView;

/// The current view. No count gets lost when it is replaced.
pub(super) struct CurrentView {
    current: ArcSwap<OwnershipView>,
    // Replaced counters that a thread may still add to. Their counts move to the current view. They
    // are dropped at the next assignment or report after their last thread has left. A thread uses
    // a view for one lookup only, so there are never more of them than threads.
    retired: Mutex<Vec<Arc<CountedSlices>>>,
}

impl CurrentView {
    pub(super) fn new(first: OwnershipView) -> Self {
        Self { current: ArcSwap::from_pointee(first), retired: Mutex::default() }
    }

    /// Returns the view for one lookup.
    #[inline]
    pub(super) fn load(&self) -> Guard<Arc<OwnershipView>> {
        self.current.load()
    }

    /// Returns the view for longer use.
    pub(super) fn load_full(&self) -> Arc<OwnershipView> {
        self.current.load_full()
    }

    /// Replaces the current view.
    pub(super) fn replace(&self, new: &Arc<OwnershipView>) {
        let mut retired = lock(&self.retired);
        let old = Arc::clone(&self.current.swap(Arc::clone(new)).slices);
        retired.push(old);
        merge_retired(&mut retired, new);
    }

    /// Returns the counts since the last call, by the slices of the current view.
    pub(super) fn take_counts(&self) -> (Arc<OwnershipView>, Vec<u64>) {
        let mut retired = lock(&self.retired);
        let view = self.current.load_full();
        merge_retired(&mut retired, &view);
        drop(retired);
        let slices = view.assignment().slices.count();
        let counts = (0..slices).map(|index| view.slices.counts.take(index)).collect();
        (view, counts)
    }

    /// Counts the replaced counters that are still in use.
    #[cfg(test)]
    pub(super) fn retired(&self) -> usize {
        self.retired.lock().unwrap().len()
    }
}

/// Moves the counts of replaced counters into the current view, and drops unused counters.
fn merge_retired(retired: &mut Vec<Arc<CountedSlices>>, view: &OwnershipView) {
    retired.retain(|old| !Arc::ptr_eq(old, &view.slices));
    if retired.is_empty() {
        return;
    }
    let slices = &view.assignment().slices;
    let mut counts = vec![0; slices.count()];
    // Read only if a slice was split, mostly around a hot key.
    let hot = LazyCell::new(|| view.hot.so_far());
    retired.retain(|old| {
        // Check this before the counts are taken. Without a view, no thread can add to them
        // afterwards.
        let is_in_use = Arc::strong_count(old) > 1;
        for (slice, late_count) in old.take_counts() {
            let is_split = slices.index_of(slice.first()) < slices.index_of(slice.last());
            redistribute(late_count, slice, slices, if is_split { &hot } else { &[] }, &mut counts);
        }
        is_in_use
    });
    for (index, late_count) in
        counts.into_iter().enumerate().filter(|(_, late_count)| *late_count > 0)
    {
        view.slices.counts.add(index, late_count);
    }
}
