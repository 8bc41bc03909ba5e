//! The guards of running requests. A request may write only while its guard is valid.

use std::collections::BTreeMap;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::{Slice, union};
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::{HeldSlice, LeaseHolder};

/// The guard of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestGuard {
    /// The key of the request.
    pub(crate) key: SliceKey,
    /// The token for its write.
    pub(crate) token: Generation,
    since: Generation,
}

/// All guards of a task.
#[derive(Debug, Default)]
pub(crate) struct RequestGuards {
    open: BTreeMap<u64, RequestGuard>,
    last: u64,
    /// The flaw `GrantGivesBack`: guards stay valid although their slice is being released.
    pub(crate) ignores_release: bool,
}

impl RequestGuards {
    /// Opens a guard for a request on a held slice, and returns its number.
    pub(crate) fn open(&mut self, key: SliceKey, held: HeldSlice) -> u64 {
        self.last += 1;
        let guard = RequestGuard { key, token: held.token, since: held.since };
        self.open.insert(self.last, guard);
        self.last
    }

    /// Takes the guard of a finished request.
    pub(crate) fn close(&mut self, number: u64) -> Option<RequestGuard> {
        self.open.remove(&number)
    }

    /// Returns true if the task may still rely on the guard. The task must hold the key since the
    /// same generation, and the time for its release must not be over.
    pub(crate) fn is_valid(&self, guard: &RequestGuard, holder: &LeaseHolder, now: Time) -> bool {
        holder.held(now, guard.key).is_some_and(|held| {
            held.since == guard.since
                && (self.ignores_release || held.release.is_none_or(|(_, until)| now < until))
        })
    }

    /// Returns the keys of the valid guards.
    pub(crate) fn valid_keys(
        &self,
        holder: &LeaseHolder,
        now: Time,
    ) -> impl Iterator<Item = SliceKey> {
        let is_valid = move |guard: &&RequestGuard| self.is_valid(guard, holder, now);
        self.open.values().filter(is_valid).map(|guard| guard.key)
    }

    /// Returns true if a request on the slice has a guard.
    pub(crate) fn any_in(&self, slice: Slice) -> bool {
        self.open.values().any(|guard| slice.contains(guard.key))
    }

    /// Returns the keys with a guard, in order.
    pub(crate) fn busy_keys(&self) -> Vec<Slice> {
        union(self.open.values().filter_map(|guard| Slice::new(guard.key, guard.key)))
    }

    /// Drops the guards of these keys, and returns their number.
    pub(crate) fn cut(&mut self, keys: &[Slice]) -> usize {
        self.open.extract_if(.., |_, guard| keys.iter().any(|it| it.contains(guard.key))).count()
    }

    /// Drops the guards of slices that the task does not hold, and returns their number.
    pub(crate) fn retain_held(&mut self, held: &[HeldSlice]) -> usize {
        let before = self.open.len();
        self.open.retain(|_, guard| {
            held.iter()
                .any(|current| current.since == guard.since && current.slice.contains(guard.key))
        });
        before - self.open.len()
    }

    /// Drops all guards, and returns their number.
    pub(crate) fn clear(&mut self) -> usize {
        std::mem::take(&mut self.open).len()
    }
}
