//! The work under way in a task, key by key.

use std::collections::BTreeMap;

use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::slice::Slice;
use crate::model::time::Time;

/// One request or socket. Ids are ordered by their keys, and then by their age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkId {
    pub(super) key: SliceKey,
    number: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Work {
    pub(super) began: Time,
    /// The number of listeners that wait for `Demand::End`.
    pub(super) listeners: u32,
    pub(super) text: Option<KeyText>,
}

impl Work {
    /// Returns true if the work ends when it is told to, as a socket does.
    pub(super) const fn is_interruptible(&self) -> bool {
        self.listeners > 0
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct WorkTable {
    work: BTreeMap<WorkId, Work>,
    last_number: u64,
}

impl WorkTable {
    pub(super) fn begin(&mut self, now: Time, key: SliceKey) -> WorkId {
        self.last_number += 1;
        let id = WorkId { key, number: self.last_number };
        self.work.insert(id, Work { began: now, listeners: 0, text: None });
        id
    }

    pub(super) fn end(&mut self, id: WorkId) {
        self.work.remove(&id);
    }

    pub(super) fn change(&mut self, id: WorkId, change: impl FnOnce(&mut Work)) {
        self.work.get_mut(&id).map(change);
    }

    /// Returns true if there is work on a key.
    pub(super) fn has(&self, key: SliceKey) -> bool {
        self.work.range(WorkId { key, number: 0 }..).next().is_some_and(|(id, _)| id.key == key)
    }

    /// Returns the work on the keys of these ranges.
    pub(super) fn within(&self, ranges: &[Slice]) -> impl Iterator<Item = (SliceKey, &Work)> {
        let in_range = |range: &Slice| {
            let first = WorkId { key: range.first(), number: 0 };
            self.work.range(first..=WorkId { key: range.last(), number: u64::MAX })
        };
        ranges.iter().flat_map(in_range).map(|(id, work)| (id.key, work))
    }

    /// Returns the work that a move has to wait for.
    pub(super) fn lasting(&self, ranges: &[Slice]) -> impl Iterator<Item = (SliceKey, &Work)> {
        self.within(ranges).filter(|(_, work)| !work.is_interruptible())
    }

    /// Returns the keys that have work that matches `predicate`, in order.
    pub(super) fn keys_with(
        &self,
        ranges: &[Slice],
        predicate: impl Fn(&Work) -> bool,
    ) -> Vec<SliceKey> {
        let matching = self.within(ranges).filter(|(_, work)| predicate(work));
        let mut keys: Vec<SliceKey> = matching.map(|(key, _)| key).collect();
        keys.dedup();
        keys
    }
}
