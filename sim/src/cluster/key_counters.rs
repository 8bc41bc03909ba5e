//! The state that a task keeps in memory: a counter for each key. It shows whether a new owner has
//! the state of the old one.

use std::collections::BTreeMap;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

/// The number of keys in use, spread evenly: a few for each slice.
const KEYS: u64 = 64;

/// Draws one of the keys in use.
pub(crate) fn key(prng: &mut SplitMix64) -> SliceKey {
    SliceKey(prng.random_range(0..KEYS) * (u64::MAX / KEYS) + 7)
}

/// A counter for each key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyCounters(BTreeMap<SliceKey, u64>);

impl KeyCounters {
    /// Counts a request.
    pub(crate) fn count(&mut self, key: SliceKey) {
        *self.0.entry(key).or_default() += 1;
    }

    /// Returns the counters of a slice.
    #[must_use]
    pub(crate) fn of(&self, slice: Slice) -> Self {
        let range = self.0.range(slice.first()..=slice.last());
        Self(range.map(|(key, count)| (*key, *count)).collect())
    }

    /// Removes the counters of a slice.
    pub(crate) fn forget(&mut self, slice: Slice) {
        self.0.retain(|key, _| !slice.contains(*key));
    }

    /// Replaces the counters of a slice.
    pub(crate) fn replace(&mut self, slice: Slice, imported: Self) {
        self.forget(slice);
        self.0.extend(imported.0.into_iter().filter(|(key, _)| slice.contains(*key)));
    }

    /// Drops the last counter, as a broken stream would.
    pub(crate) fn truncate(&mut self) {
        self.0.pop_last();
    }

    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a checksum over all counters, to compare two sets by one number.
    pub(crate) fn checksum(&self) -> u64 {
        self.0.iter().fold(0xCBF2_9CE4_8422_2325, |sum, (key, count)| {
            [key.0, *count].iter().fold(sum, |sum, part| {
                // FNV-1a, a word at a time.
                (sum ^ part).wrapping_mul(0x0100_0000_01B3).rotate_left(23)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn what_was_cut_off_is_noticed() {
        let mut data = KeyCounters::default();
        let mut prng = SplitMix64::seed_from_u64(1);
        (0..100).for_each(|_| data.count(key(&mut prng)));
        let (low, high) = Slice::FULL.split_at(SliceKey(1 << 63)).unwrap();
        let mut half = data.of(low);
        let whole = data.checksum();
        let other = data.of(high);
        half.replace(high, other);
        assert_eq!((half.checksum(), half.len()), (whole, data.len()));
        half.truncate();
        assert_ne!(half.checksum(), whole);
    }
}
