//! A task's values, in bounded memory. When it is full, values without recent requests go first.
//!
//! Values are sorted by slice key, so a slice's values lie together. The clock algorithm
//! (Corbató, 1968) chooses the values to drop. Each value has a bit, which a request sets. A hand
//! walks through the values in the order of arrival, clears set bits, and drops the first value
//! without one. This is nearly as good as least-recently-used, and a read moves nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use mandoline::transfer::HandOff;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_plumbing::lock::lock;

/// The values of a task.
#[derive(Debug)]
pub(crate) struct Store {
    bytes_max: usize,
    values: Mutex<StoredValues>,
}

#[derive(Debug, Default)]
struct StoredValues {
    // Two keys with the same slice key (one pair in 2^64) replace each other, which a cache may do.
    by_hash: BTreeMap<SliceKey, StoredValue>,
    // The hand is at the front. Invariant: each value is in the clock once, under its own arrival.
    // Entries of deleted and replaced values are skipped, and `tidy_clock` limits their number.
    clock: VecDeque<ClockEntry>,
    // The number of inserts so far. Each value has the number of its insert as its `arrival`.
    arrivals: u64,
    bytes: usize,
    // Changes in slices that are moving to another task, since the start of their copy.
    changes: BTreeMap<HandOffId, StoreChanges>,
}

/// A value's position in the clock. It is stale once the value is deleted or replaced.
#[derive(Debug)]
struct ClockEntry {
    key_hash: SliceKey,
    arrival: u64,
}

/// Key hashes of written and deleted values. Values dropped for lack of room are not included,
/// since the other cache may keep them.
#[derive(Debug)]
struct StoreChanges {
    slice: Slice,
    key_hashes: BTreeSet<SliceKey>,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreEntry {
    pub(crate) key: Box<[u8]>,
    pub(crate) value: Bytes,
}

impl StoreEntry {
    /// Returns the entry's size in a store.
    pub(crate) fn bytes(&self) -> usize {
        VALUE_OVERHEAD_BYTES + self.key.len() + self.value.len()
    }
}

#[derive(Debug)]
struct StoredValue {
    key: Box<[u8]>,
    value: Bytes,
    arrival: u64,
    /// Set by a read, and cleared when the hand passes.
    is_referenced: bool,
}

impl StoredValue {
    fn entry(&self) -> StoreEntry {
        StoreEntry { key: self.key.clone(), value: self.value.clone() }
    }

    fn bytes(&self) -> usize {
        VALUE_OVERHEAD_BYTES + self.key.len() + self.value.len()
    }
}

impl Store {
    /// Creates a store for at most this many bytes, including keys and overhead.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, values: Mutex::default() }
    }

    /// Returns the value of a key.
    pub(crate) fn read(&self, key: &[u8]) -> Option<Bytes> {
        let mut values = self.lock();
        let found =
            values.by_hash.get_mut(&SliceKey::of(key)).filter(|value| *value.key == *key)?;
        found.is_referenced = true;
        Some(found.value.clone())
    }

    /// Stores a value, and drops others if there is no room. A value larger than the whole store is
    /// dropped itself.
    pub(crate) fn write(&self, key: &[u8], value: &[u8]) {
        self.write_if(|| true, key, value);
    }

    /// Stores a value if `is_owned` returns true. That check runs under the lock, so nothing is
    /// written after [`Store::forget`] has dropped the slice.
    pub(crate) fn write_if(&self, is_owned: impl FnOnce() -> bool, key: &[u8], value: &[u8]) {
        let mut values = self.lock();
        if !is_owned() {
            return;
        }
        let key_hash = SliceKey::of(key);
        values.record_change(key_hash);
        // Copied, because the request's buffer can be much larger.
        let entry = StoreEntry { key: key.into(), value: Bytes::copy_from_slice(value) };
        values.insert(key_hash, entry, self.bytes_max);
    }

    /// Deletes a key. Returns false if there was none.
    pub(crate) fn delete(&self, key: &[u8]) -> bool {
        let mut values = self.lock();
        let key_hash = SliceKey::of(key);
        let is_stored = values.by_hash.get(&key_hash).is_some_and(|value| *value.key == *key);
        // Recorded even if the key is missing here. It may have been dropped for lack of room after
        // it was copied to the other task.
        values.record_change(key_hash);
        if is_stored {
            values.remove(key_hash);
            values.tidy_clock();
        }
        is_stored
    }

    /// Drops the values of a slice that another task owns. Returns their number.
    pub(crate) fn forget(&self, slice: Slice) -> usize {
        let mut values = self.lock();
        let removed_values: Vec<StoredValue> = values
            .by_hash
            .extract_if(slice.first()..=slice.last(), |_, _| true)
            .map(|(_, value)| value)
            .collect();
        values.bytes -= removed_values.iter().map(StoredValue::bytes).sum::<usize>();
        values.tidy_clock();
        removed_values.len()
    }

    /// Starts recording changes in a slice that is about to move. Drops earlier records for the
    /// same hand-off.
    pub(crate) fn note_changes(&self, hand_off: &HandOff) {
        let changes = StoreChanges { slice: hand_off.slice, key_hashes: BTreeSet::new() };
        self.lock().changes.insert(hand_off.id, changes);
    }

    /// Returns the hashes of the changed keys. Returns `None` if changes were not recorded, or were
    /// too many.
    pub(crate) fn changes(&self, hand_off: &HandOff) -> Option<Vec<SliceKey>> {
        let values = self.lock();
        let changes = values.changes.get(&hand_off.id)?;
        (changes.key_hashes.len() < CHANGES_MAX)
            .then(|| changes.key_hashes.iter().copied().collect())
    }

    /// Stops recording changes for a hand-off.
    pub(crate) fn forget_changes(&self, hand_off: &HandOff) {
        self.lock().changes.remove(&hand_off.id);
    }

    /// Returns the next entries of a slice after a key hash. They are few, since requests wait for
    /// the lock.
    pub(crate) fn entries_after(
        &self,
        after: Option<SliceKey>,
        slice: Slice,
    ) -> Vec<(SliceKey, StoreEntry)> {
        let first = after.map_or_else(|| Bound::Included(slice.first()), Bound::Excluded);
        let values = self.lock();
        let batch =
            values.by_hash.range((first, Bound::Included(slice.last()))).take(BATCH_ENTRIES);
        batch.map(|(key_hash, value)| (*key_hash, value.entry())).collect()
    }

    /// Returns the entry with this key hash.
    pub(crate) fn at(&self, key_hash: SliceKey) -> Option<StoreEntry> {
        self.lock().by_hash.get(&key_hash).map(StoredValue::entry)
    }

    /// Adds entries from another task. Entries that exist already are newer, so they stay.
    pub(crate) fn import(&self, entries: impl IntoIterator<Item = (SliceKey, StoreEntry)>) {
        let mut values = self.lock();
        for (key_hash, entry) in entries {
            if !values.by_hash.contains_key(&key_hash) {
                values.insert(key_hash, entry, self.bytes_max);
            }
        }
    }

    /// Returns the maximum size in bytes.
    pub(crate) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the number of values, and their size in bytes.
    pub(crate) fn size(&self) -> (usize, usize) {
        let values = self.lock();
        (values.by_hash.len(), values.bytes)
    }

    fn lock(&self) -> MutexGuard<'_, StoredValues> {
        // Ignores poisoning: no change here can panic half-way.
        lock(&self.values)
    }
}

impl StoredValues {
    /// Stores a value, and drops others if there is no room.
    fn insert(&mut self, key_hash: SliceKey, entry: StoreEntry, bytes_max: usize) {
        self.arrivals += 1;
        let arrival = self.arrivals;
        let StoreEntry { key, value } = entry;
        let value = StoredValue { key, value, arrival, is_referenced: false };
        self.bytes += value.bytes();
        if let Some(before) = self.by_hash.insert(key_hash, value) {
            self.bytes -= before.bytes();
        }
        self.clock.push_back(ClockEntry { key_hash, arrival });
        while self.bytes > bytes_max {
            self.advance_hand();
        }
        self.tidy_clock();
    }

    /// Records a change for every hand-off whose slice contains this key hash.
    fn record_change(&mut self, key_hash: SliceKey) {
        for changes in self.changes.values_mut() {
            if changes.slice.contains(key_hash) && changes.key_hashes.len() < CHANGES_MAX {
                changes.key_hashes.insert(key_hash);
            }
        }
    }

    fn remove(&mut self, key_hash: SliceKey) {
        if let Some(value) = self.by_hash.remove(&key_hash) {
            self.bytes -= value.bytes();
        }
    }

    /// Advances the hand by one value: clears its bit, or drops it if the bit was clear.
    fn advance_hand(&mut self) {
        let ClockEntry { key_hash, arrival } = self
            .clock
            .pop_front()
            .expect("while there are bytes there are values, each in the clock");
        match self.by_hash.get_mut(&key_hash).filter(|value| value.arrival == arrival) {
            Some(value) if value.is_referenced => {
                value.is_referenced = false;
                self.clock.push_back(ClockEntry { key_hash, arrival });
            }
            Some(_) => self.remove(key_hash),
            None => {}
        }
    }

    /// Removes entries of dropped values once they are the majority.
    fn tidy_clock(&mut self) {
        if self.clock.len() > 2 * self.by_hash.len() + CLOCK_SLACK {
            let by_hash = &self.by_hash;
            self.clock.retain(|ClockEntry { key_hash, arrival }| {
                by_hash.get(key_hash).is_some_and(|value| value.arrival == *arrival)
            });
        }
    }
}

/// Overhead of a value: its entries in the tree and in the clock.
const VALUE_OVERHEAD_BYTES: usize = 128;
/// Limit of recorded changes for a hand-off. Above it the state does not move at all, rather than
/// in part.
const CHANGES_MAX: usize = 1_000_000;
/// Entries copied at once. Requests wait some 10 us for that.
const BATCH_ENTRIES: usize = 64;
/// Avoids a sweep at each write while there are few values.
const CLOCK_SLACK: usize = 64;

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    #[test]
    fn what_was_asked_for_stays_and_the_rest_goes_first() {
        let store = Store::new(10 * (VALUE_OVERHEAD_BYTES + 2));
        for key in 0..10_u8 {
            store.write(&[key], b"v");
        }
        assert!(store.read(&[0]).is_some() && store.read(&[5]).is_some());
        for key in 100..108_u8 {
            store.write(&[key], b"v");
        }
        assert!(
            store.read(&[0]).is_some() && store.read(&[5]).is_some() && store.read(&[1]).is_none()
        );
        assert_eq!(store.size(), (10, 10 * (VALUE_OVERHEAD_BYTES + 2)));
    }

    #[test]
    fn a_value_larger_than_the_bound_is_not_kept() {
        let store = Store::new(1_000);
        store.write(b"small", b"v");
        store.write(b"large", &[0; 1_000]);
        assert_eq!((store.read(b"large"), store.size().0), (None, 0));
        store.write(b"small", b"w");
        assert_eq!(store.read(b"small").as_deref(), Some(&b"w"[..]));
    }

    #[test]
    fn a_slice_that_left_takes_its_values_with_it() {
        let store = Store::new(1 << 20);
        for key in 0..100_u8 {
            store.write(&[key], b"v");
        }
        let lower = Slice::new(SliceKey::MIN, SliceKey(u64::MAX / 2)).unwrap();
        let left = store.forget(lower);
        assert!(left > 20 && store.size().0 == 100 - left);
        assert!(
            (0..100_u8)
                .all(|key| store.read(&[key]).is_some() != lower.contains(SliceKey::of(&[key])))
        );
    }

    #[test]
    fn what_changes_in_a_slice_that_leaves_is_noted_until_that_is_over() {
        let store = Store::new(1 << 20);
        let began = mandoline_core::model::generation::Generation { incarnation: 1, number: 1 };
        let slice = Slice::new(SliceKey::MIN, SliceKey(u64::MAX / 2)).unwrap();
        let hand_off = HandOff { id: HandOffId { began, first: SliceKey::MIN }, slice };
        let within = (0..).map(|n: u8| [n]).filter(|key| slice.contains(SliceKey::of(key)));
        let [written, deleted, dropped, _] = within.take(4).collect::<Vec<_>>()[..] else {
            panic!("there are enough")
        };
        store.write(&written, b"before");
        assert_eq!(store.changes(&hand_off), None);
        store.note_changes(&hand_off);
        assert_eq!(store.changes(&hand_off), Some(Vec::new()));
        store.write(&written, b"v");
        store.write(&deleted, b"v");
        // The key is missing here, but an earlier copy may have it.
        assert!(store.delete(&deleted) && !store.delete(&dropped));
        for key in (0..=u8::MAX).filter(|key| !slice.contains(SliceKey::of(&[*key]))) {
            store.write(&[key], b"elsewhere");
        }
        let mut noted = [written, deleted, dropped].map(|key| SliceKey::of(&key));
        noted.sort_unstable();
        assert_eq!(store.changes(&hand_off), Some(noted.to_vec()));
        store.note_changes(&hand_off);
        assert_eq!(store.changes(&hand_off), Some(Vec::new()), "a bulk pass begins anew");
        store.forget_changes(&hand_off);
        assert_eq!(store.changes(&hand_off), None);
    }

    #[test]
    fn its_books_balance_whatever_happens() {
        let store = Store::new(20_000);
        let mut prng = SplitMix64::seed_from_u64(11);
        for _ in 0..20_000 {
            let key = [prng.random_range(0..200_u64) as u8];
            match prng.random_range(0..8_u64) {
                0 => drop(store.delete(&key)),
                1..4 => drop(store.read(&key)),
                4 if prng.random_range(0..50_u64) == 0 => drop(store.forget(Slice::FULL)),
                _ => store.write(&key, &vec![0; prng.random_range(0..400_u64) as usize]),
            }
            let values = store.lock();
            assert!(values.bytes <= 20_000);
            assert_eq!(
                values.bytes,
                values.by_hash.values().map(StoredValue::bytes).sum::<usize>()
            );
            assert!(values.clock.len() <= 2 * values.by_hash.len() + CLOCK_SLACK);
        }
    }
}
