//! The gate's copies of keys that its server is told to forget, with `--carry`.
//!
//! A move can be called off after the server has forgotten a key. So the gate keeps the key's bytes
//! until the key has left, or until it has put them back. A key with a copy gets no requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mandoline::{Slice, SliceKey};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::gate::key_table::{NamedKey, range_from};

/// What the server had for a key. `None` if it had nothing.
pub(super) type KeyMemory = Option<Bytes>;

/// The copies of a gate.
#[derive(Default)]
pub(super) struct Copies {
    copies: Mutex<BTreeMap<NamedKey, KeyCopy>>,
    added: Notify,
}

struct KeyCopy {
    memory: KeyMemory,
    /// Whether the server may have forgotten the key.
    may_be_forgotten: bool,
    /// The share of the gate's memory that the copy's batch has.
    _budget: Arc<OwnedSemaphorePermit>,
}

impl Copies {
    /// Keeps a copy, unless the key has one from an earlier attempt.
    pub(super) fn keep(&self, key: NamedKey, memory: KeyMemory, budget: Arc<OwnedSemaphorePermit>) {
        self.lock().entry(key).or_insert(KeyCopy {
            memory,
            may_be_forgotten: false,
            _budget: budget,
        });
        self.added.notify_one();
    }

    /// Records a call of the hook with `moved`: the keys that are busy, or `None` if it has failed.
    pub(super) fn note_call(&self, keys: &[NamedKey], busy: Option<&[NamedKey]>) {
        let mut copies = self.lock();
        for key in keys {
            let Some(copy) = copies.get_mut(key) else { continue };
            copy.may_be_forgotten |= busy.is_none_or(|busy| !busy.contains(key));
            if !copy.may_be_forgotten {
                // The server works on the key, so the copy is outdated.
                copies.remove(key);
            }
        }
    }

    /// Returns the copy of a key, if it has one.
    pub(super) fn get(&self, key: &NamedKey) -> Option<KeyMemory> {
        self.lock().get(key).map(|copy| copy.memory.clone())
    }

    /// Returns the keys of these ranges that have a copy.
    pub(super) fn within(&self, ranges: &[Slice]) -> Vec<NamedKey> {
        let copies = self.lock();
        let of_range = |range: &Slice| {
            let keys = copies.range(range_from(*range)).map(|(key, _)| key.clone());
            let last = range.last();
            keys.take_while(move |key| key.hash <= last)
        };
        ranges.iter().flat_map(of_range).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Drops the copy of a key that the server has again.
    pub(super) fn remove(&self, key: &NamedKey) {
        self.lock().remove(key);
    }

    /// Drops the copies of these ranges. Returns the keys that had memory.
    pub(super) fn remove_within(&self, ranges: &[Slice]) -> Vec<SliceKey> {
        let keys = self.within(ranges);
        let mut copies = self.lock();
        keys.iter().filter_map(|key| copies.remove(key)?.memory.map(|_| key.hash)).collect()
    }

    /// Waits until there is a copy.
    pub(super) async fn until_any(&self) {
        while self.count() == 0 {
            self.added.notified().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NamedKey, KeyCopy>> {
        self.copies.lock().expect("no holder of this lock panics")
    }
}
