//! The holdings of a task in an exclusive job, slice by slice, as every request reads them.

use std::collections::BTreeSet;
use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::{Slice, union};
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::owner::lease::HeldSlice;

use crate::guard_count::{GuardCount, SliceGuards};
use crate::owned_slices::lease_end::LeaseEnd;

/// A slice held by the task.
#[derive(Debug)]
pub(crate) struct Holding {
    /// The generation since which it has been held without a break.
    pub(crate) since: Generation,
    /// Its fencing token.
    pub(crate) token: Generation,
    pub(crate) guards: SliceGuards,
    /// Set while the slice is being released.
    pub(crate) release: Option<Release>,
    /// The parts not yet announced to the application. Pieces of one hand-off arrive one by one,
    /// and may merge before the last one is announced.
    unannounced: Box<[Slice]>,
}

/// The release of a held slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release {
    /// The hand-off that releases the slice.
    pub(crate) id: HandOffId,
    /// The end of the ownership even if guards remain, on the lease clock.
    deadline_nanos: u64,
}

impl Holding {
    /// Returns true if all its keys were announced to the application.
    pub(super) fn is_announced(&self) -> bool {
        self.unannounced.is_empty()
    }

    /// Returns the end of the ownership of this slice, if it comes before the end of the lease.
    pub(crate) fn limit(&self) -> u64 {
        self.release.map_or(u64::MAX, |release| release.deadline_nanos)
    }
}

/// All holdings of the task.
#[derive(Debug)]
pub(crate) struct Holdings {
    pub(crate) lease_end: Arc<LeaseEnd>,
    held: Vec<Holding>,
    /// For each slice of the assignment, its index in `held`, or [`NOT_HELD`].
    by_slice: Box<[u32]>,
}

/// Marks a slice that is not held. No list of holdings has this index.
const NOT_HELD: u32 = u32::MAX;

impl Holdings {
    /// Takes over the holdings of an older view, with their guards. They must be held without a
    /// break, and be `ready` at least in part.
    pub(crate) fn carry_over(
        lease_end: &Arc<LeaseEnd>,
        old: Option<(&Self, &Assignment)>,
        assignment: &Assignment,
        held: &[HeldSlice],
        ready: &SliceMap<Option<Generation>>,
    ) -> Self {
        let mut by_slice: Box<[u32]> = vec![NOT_HELD; assignment.slices.count()].into();
        let mut holdings = Vec::with_capacity(held.len());
        let old = old.filter(|(old, _)| Arc::ptr_eq(&old.lease_end, lease_end));
        for HeldSlice { slice, since, token, release } in held {
            let unannounced = unannounced_parts(ready, *slice, *since);
            if unannounced == [*slice] {
                continue;
            }
            let guards = old.map(|(old, before)| old.guards_of(*slice, *since, before));
            let guards = guards.unwrap_or_else(SliceGuards::open);
            let release =
                release.map(|(id, until)| Release { id, deadline_nanos: until.as_nanos() });
            by_slice[assignment.slices.index_of(slice.first())] = holdings.len() as u32;
            let unannounced = unannounced.into();
            holdings.push(Holding { since: *since, token: *token, guards, release, unannounced });
        }
        Self { lease_end: Arc::clone(lease_end), held: holdings, by_slice }
    }

    /// Returns the counters of a slice, from those of the former slices with its keys.
    fn guards_of(&self, slice: Slice, since: Generation, before: &Assignment) -> SliceGuards {
        let parts: Vec<Slice> = before.slices.touching(slice).map(|(part, _)| part).collect();
        let holding = |part: &Slice| {
            let holding = self.at(before.slices.index_of(part.first()))?;
            (holding.since == since).then_some(holding)
        };
        let known: Vec<&Holding> = parts.iter().filter_map(holding).collect();
        match known.as_slice() {
            [same] if parts == [slice] => same.guards.carry_over(),
            [] => SliceGuards::open(),
            _ => SliceGuards::replacing(known.iter().map(|holding| &holding.guards)),
        }
    }

    /// Returns the holding at an index.
    fn at(&self, index: usize) -> Option<&Holding> {
        self.held.get(self.by_slice[index] as usize)
    }

    /// Returns the holding of a key, whose slice has this index.
    pub(crate) fn of(&self, index: usize, key: SliceKey) -> Option<&Holding> {
        self.at(index).filter(|it| !it.unannounced.iter().any(|part| part.contains(key)))
    }

    /// Returns for each slice of the assignment whether it is held.
    pub(crate) fn are_held(&self) -> Box<[bool]> {
        self.by_slice.iter().map(|index| *index != NOT_HELD).collect()
    }

    /// Returns true if a key, whose slice has this index, accepts new work.
    pub(crate) fn accepts(&self, index: usize, key: SliceKey) -> bool {
        self.of(index, key).is_some_and(|holding| holding.release.is_none())
            && self.lease_end.may_serve(u64::MAX)
    }

    /// Closes the counters of released slices, and redirects new guards from replaced counters to
    /// the new ones. Call it after the view with these holdings is published.
    pub(crate) fn update_guard_counts(&self, old: Option<&Self>) {
        let in_use: BTreeSet<*const GuardCount> =
            self.iter().map(|holding| Arc::as_ptr(holding.guards.own())).collect();
        let replaced = old.into_iter().flat_map(Self::iter);
        for holding in replaced.filter(|old| !in_use.contains(&Arc::as_ptr(old.guards.own()))) {
            holding.guards.supersede();
        }
        for holding in self.iter() {
            if holding.release.is_some() {
                // The waiting release checks if the counter has drained.
                let _is_drained = holding.guards.close();
            } else {
                holding.guards.reopen();
            }
        }
    }

    /// Revokes all guards for good.
    pub(crate) fn revoke(&self) {
        self.iter().for_each(|holding| holding.guards.revoke());
    }

    /// Returns true if a slice being released has no guard left.
    pub(crate) fn is_drained(&self, id: HandOffId) -> bool {
        let released = |holding: &&Holding| holding.release.is_some_and(|release| release.id == id);
        // A slice that is missing here is still being prepared, and cannot be passed on before
        // that.
        self.iter().find(released).is_some_and(|it| it.is_announced() && it.guards.is_drained())
    }

    fn iter(&self) -> impl Iterator<Item = &Holding> {
        self.held.iter()
    }
}

/// Returns the parts of a held slice that are not `ready`.
pub(super) fn unannounced_parts(
    ready: &SliceMap<Option<Generation>>,
    slice: Slice,
    since: Generation,
) -> Vec<Slice> {
    let parts = ready.touching(slice).filter(|(_, known)| **known != Some(since));
    union(parts.filter_map(|(part, _)| part.overlap(slice)))
}
