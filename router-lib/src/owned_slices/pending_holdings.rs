//! The next holdings of an owner, before they become a view.
//!
//! A change is *announced* by calling the application's `on_added` or `on_removed`. A new slice is
//! *ready*, and can be served, once that call has returned.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::slice::{Slice, difference, union};
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::owner::lease::HeldSlice;
use mandoline_core::session::{AfterSession, RetainedSlices, still_held};

use crate::owned_slices::holdings::{Holdings, unannounced_parts};
use crate::owned_slices::lease_end::LeaseEnd;
use crate::owned_slices::view::OwnershipView;

/// The next holdings of an owner, and the changes that are not announced yet.
#[derive(Default)]
pub(super) struct PendingHoldings {
    /// The end of the current lease.
    pub(super) lease_end: Option<Arc<LeaseEnd>>,
    held: Vec<HeldSlice>,
    /// The slices announced to the application, with the generation since which each is held.
    ready: Option<SliceMap<Option<Generation>>>,
    /// Lost slices that the application has yet to release.
    removed: Vec<Slice>,
    /// Slices from hand-offs, with their state still staged.
    arrived: Vec<ArrivedSlice>,
    /// Slices that the application retains after the end of the lease.
    retained: RetainedSlices,
}

/// Changes for the application.
pub(super) struct Announcement {
    /// The slices to release.
    pub(super) removed: Vec<Slice>,
    /// The decisions about staged state.
    pub(super) staged: Vec<StagedAction>,
    /// The new slices.
    pub(super) added: Vec<HeldSlice>,
}

/// A slice from a hand-off.
struct ArrivedSlice {
    id: HandOffId,
    slice: Slice,
    /// The assignment with the new owner. Older assignments do not show it yet.
    known: Generation,
}

/// The decision about the staged state of an arrived slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StagedAction {
    /// Commit it before the slice is served.
    Keep(HandOffId),
    /// Discard it: the slice was lost again before it was served.
    Discard(HandOffId),
}

impl PendingHoldings {
    /// Replaces the holdings by those of an assignment. New ones are not ready before they are
    /// announced.
    pub(super) fn replace(
        &mut self,
        lease_end: Option<Arc<LeaseEnd>>,
        assignment: &Assignment,
        held: Vec<HeldSlice>,
        after: AfterSession,
    ) {
        let before = self.ready.take().unwrap_or_else(|| SliceMap::uniform(None));
        let leases = lease_end.as_ref().zip(self.lease_end.as_ref());
        let is_same_lease = leases.is_some_and(|(new, old)| Arc::ptr_eq(new, old));
        let ready =
            if is_same_lease { still_held(&before, &held) } else { SliceMap::uniform(None) };
        match after {
            AfterSession::Release => {
                self.removed.extend(difference(&announced(&before), &announced(&ready)));
            }
            AfterSession::Retain => {
                for (slice, since) in before.iter() {
                    if let Some(since) = since {
                        self.retained.insert(slice, *since);
                    }
                }
            }
        }
        if let Some(lease_end) = &lease_end
            && is_same_lease
        {
            self.removed.extend(self.retained.reclaim(lease_end.session, assignment, &held));
        }
        if !is_same_lease {
            // They came to an ended session. The next session may start with lower generations.
            self.arrived.iter_mut().for_each(|arrival| arrival.known = Generation::ZERO);
        }
        self.lease_end = lease_end;
        self.held = held;
        self.ready = Some(ready);
    }

    /// Returns the holdings that are ready, with the guards of the view before.
    pub(super) fn ready_holdings(
        &self,
        old: &OwnershipView,
        assignment: &Assignment,
    ) -> Option<Holdings> {
        let lease_end = self.lease_end.as_ref()?;
        let ready = self.ready.as_ref()?;
        let before = old.holdings().map(|holdings| (holdings, old.assignment().as_ref()));
        Some(Holdings::carry_over(lease_end, before, assignment, &self.held, ready))
    }

    /// Releases the retained slices. Returns true if the application has any slices to release.
    pub(super) fn release_retained(&mut self) -> bool {
        self.removed.extend(self.retained.release());
        !self.removed.is_empty()
    }

    /// Records that a hand-off has brought a slice, by an assignment about to be installed.
    pub(super) fn arrive(&mut self, id: HandOffId, by: &Assignment) {
        let (slice, _) = by.get(id.first);
        self.arrived.push(ArrivedSlice { id, slice, known: by.generation });
    }

    /// Returns true if a change is not announced yet.
    pub(super) fn has_changes(&self) -> bool {
        !(self.removed.is_empty() && self.arrived.is_empty() && self.unannounced().is_empty())
    }

    /// Takes the changes that are not announced yet. `known` is the generation in
    /// force. Returns `None` if there are no changes.
    pub(super) fn take_announcement(&mut self, known: Generation) -> Option<Announcement> {
        let removed = std::mem::take(&mut self.removed);
        let held: Vec<_> = self.held.iter().map(|held| (held.slice, held.since)).collect();
        let staged = self.settle_arrived(known, &held);
        let added = self.unannounced();
        // From here on these count as new slices.
        for held in &added {
            self.retained.take(held.slice);
        }
        let is_empty = removed.is_empty() && staged.is_empty() && added.is_empty();
        (!is_empty).then(|| Announcement { removed: union(removed), staged, added })
    }

    /// Makes announced slices ready. Those lost since the announcement are to be released.
    pub(super) fn make_ready(&mut self, added: &[HeldSlice]) {
        let mut still_owned: Vec<(Slice, Generation)> = Vec::new();
        for known in added {
            let held = self.held.iter().filter(|held| held.since == known.since);
            let still = held.filter_map(|held| held.slice.overlap(known.slice));
            still_owned.extend(still.map(|slice| (slice, known.since)));
        }
        let owned_ranges = union(still_owned.iter().map(|(slice, _)| *slice));
        self.removed.extend(difference(&union(added.iter().map(|held| held.slice)), &owned_ranges));
        if let Some(ready) = &mut self.ready {
            still_owned.into_iter().for_each(|(slice, since)| ready.set(slice, Some(since)));
        }
    }

    /// Returns the held slices that are not announced yet.
    fn unannounced(&self) -> Vec<HeldSlice> {
        let Some(ready) = &self.ready else { return Vec::new() };
        let parts = |held: &HeldSlice| {
            let held = *held;
            let parts = unannounced_parts(ready, held.slice, held.since);
            parts.into_iter().map(move |slice| HeldSlice { slice, ..held })
        };
        self.held.iter().flat_map(parts).collect()
    }

    /// Removes the slices that have arrived by an assignment, and decides about their staged state.
    /// If a part of a slice has left again, the rest starts empty: the state of the lost part would
    /// stay behind here.
    pub(super) fn settle_arrived(
        &mut self,
        known: Generation,
        held: &[(Slice, Generation)],
    ) -> Vec<StagedAction> {
        let arrived = self.arrived.extract_if(.., |arrival| arrival.known <= known);
        let decide = |ArrivedSlice { id, slice, .. }| {
            let since = held.iter().filter(|(_, since)| *since == id.began);
            let here = union(since.map(|(slice, _)| *slice));
            if difference(&[slice], &here).is_empty() {
                StagedAction::Keep(id)
            } else {
                StagedAction::Discard(id)
            }
        };
        arrived.map(decide).collect()
    }
}

/// Returns the announced ranges.
fn announced(ready: &SliceMap<Option<Generation>>) -> Vec<Slice> {
    union(ready.iter().filter(|(_, since)| since.is_some()).map(|(slice, _)| slice))
}
