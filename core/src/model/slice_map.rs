//! A map with a value for every key. It stores only the first key of each slice, so gaps and
//! overlaps are impossible.

use std::fmt;

use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;

/// A map with a value for every key, without gaps or overlaps.
#[derive(Clone, PartialEq, Eq)]
pub struct SliceMap<V> {
    // Invariant: non-empty, strictly sorted by key, and the first key is `SliceKey::MIN`.
    runs: Vec<(SliceKey, V)>,
}

/// Why a list of slices is no map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunsError {
    /// The list is empty, or its first slice does not begin at the first key.
    #[error("the first slice does not begin at {}", SliceKey::MIN)]
    Start,
    /// A slice begins at or before its predecessor.
    #[error("the slice that begins at {0} is out of order")]
    Order(SliceKey),
}

impl<V> SliceMap<V> {
    /// Creates a map with the same value for every key.
    pub fn uniform(value: V) -> Self {
        Self { runs: vec![(SliceKey::MIN, value)] }
    }

    /// Creates a map from the first key and the value of each slice, in order.
    pub fn from_runs(runs: Vec<(SliceKey, V)>) -> Result<Self, RunsError> {
        if runs.first().is_none_or(|(first, _)| *first != SliceKey::MIN) {
            return Err(RunsError::Start);
        }
        match runs.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
            Some(pair) => Err(RunsError::Order(pair[1].0)),
            None => Ok(Self { runs }),
        }
    }

    /// Returns the number of slices, at least one.
    pub fn count(&self) -> usize {
        self.runs.len()
    }

    /// Returns the index of the slice that contains `key`.
    pub fn index_of(&self, key: SliceKey) -> usize {
        self.runs.partition_point(|(first, _)| *first <= key) - 1
    }

    /// Returns the slice at an index.
    pub fn slice_at(&self, index: usize) -> Slice {
        let last = self.runs.get(index + 1).and_then(|(next, _)| next.previous());
        Slice::new(self.first_key_at(index), last.unwrap_or(SliceKey::MAX))
            .expect("runs are strictly sorted")
    }

    fn first_key_at(&self, index: usize) -> SliceKey {
        let (first, _) = &self.runs[index];
        *first
    }

    /// Returns the value at an index.
    pub fn value_at(&self, index: usize) -> &V {
        let (_, value) = &self.runs[index];
        value
    }

    /// Returns the value at an index for changes.
    pub fn value_at_mut(&mut self, index: usize) -> &mut V {
        let (_, value) = &mut self.runs[index];
        value
    }

    /// Returns the slice that contains `key`, with its value.
    pub fn get(&self, key: SliceKey) -> (Slice, &V) {
        let index = self.index_of(key);
        (self.slice_at(index), self.value_at(index))
    }

    /// Iterates over all slices in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Slice, &V)> {
        self.runs.iter().enumerate().map(|(index, (_, value))| (self.slice_at(index), value))
    }

    /// Iterates over the slices that overlap `range`. Each is returned whole.
    pub fn touching(&self, range: Slice) -> impl Iterator<Item = (Slice, &V)> {
        let first = self.index_of(range.first());
        let last = self.index_of(range.last());
        (first..=last).map(|index| (self.slice_at(index), self.value_at(index)))
    }

    /// Starts to look up slices in ascending order.
    pub const fn cursor(&self) -> SliceCursor<'_, V> {
        SliceCursor { map: self, index: 0 }
    }

    /// Returns true if both maps have the same slices.
    pub(crate) fn has_slices_of<W>(&self, other: &SliceMap<W>) -> bool {
        self.runs.iter().map(|(first, _)| first).eq(other.runs.iter().map(|(first, _)| first))
    }

    /// Iterates over all values in order.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> {
        self.runs.iter().map(|(_, value)| value)
    }

    /// Iterates over all values in order, for changes.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.runs.iter_mut().map(|(_, value)| value)
    }

    /// Creates a map of the same slices with other values.
    pub fn map<W>(&self, mut value: impl FnMut(Slice, &V) -> W) -> SliceMap<W> {
        SliceMap {
            runs: self.iter().map(|(slice, old)| (slice.first(), value(slice, old))).collect(),
        }
    }
}

/// Looks up slices in ascending order. A search for each of a hundred thousand slices takes ten
/// times as long.
#[derive(Clone, Debug)]
pub struct SliceCursor<'a, V> {
    map: &'a SliceMap<V>,
    index: usize,
}

impl<'a, V> SliceCursor<'a, V> {
    /// Returns the value of exactly this slice. Returns `None` if the map has other slices there.
    pub fn exactly(&mut self, slice: Slice) -> Option<&'a V> {
        let runs = &self.map.runs;
        while runs.get(self.index + 1).is_some_and(|(next, _)| *next <= slice.first()) {
            self.index += 1;
        }
        debug_assert!(
            self.map.first_key_at(self.index) <= slice.first(),
            "slices are asked for in order"
        );
        (self.map.slice_at(self.index) == slice).then(|| self.map.value_at(self.index))
    }
}

impl<V: Clone> SliceMap<V> {
    /// Replaces the whole range of `slice` by one slice with this value.
    pub fn set(&mut self, slice: Slice, value: V) {
        let from = self.runs.partition_point(|(first, _)| *first < slice.first());
        let to = self.runs.partition_point(|(first, _)| *first <= slice.last());
        let next = slice.last().next();
        // The remainder of the last slice continues after `slice`, unless another slice begins
        // there.
        let rest = next.filter(|next| self.runs.get(to).is_none_or(|(first, _)| first != next));
        let rest = rest.map(|next| (next, self.value_at(to - 1).clone()));
        self.runs.splice(from..to, [(slice.first(), value)].into_iter().chain(rest));
    }

    /// Splits a slice so that one begins at `at`. Both parts keep the value.
    pub fn split(&mut self, at: SliceKey) {
        let index = self.index_of(at);
        if self.first_key_at(index) != at {
            let value = self.value_at(index).clone();
            self.runs.insert(index + 1, (at, value));
        }
    }

    /// Replaces several slices in a single pass. `patches` must be sorted and must not overlap.
    pub fn set_all(&mut self, patches: &[(Slice, V)]) {
        // A splice moves the tail. For more than a few patches it is cheaper to copy the list once.
        if patches.len() <= 4 {
            for (slice, value) in patches {
                self.set(*slice, value.clone());
            }
            return;
        }
        *self = self.patched(patches);
    }

    /// Returns a copy with several slices replaced. `patches` must be sorted and must not overlap.
    #[must_use]
    pub fn patched(&self, patches: &[(Slice, V)]) -> Self {
        debug_assert!(
            patches.windows(2).all(|pair| pair[0].0.last() < pair[1].0.first()),
            "patches are sorted"
        );
        let mut runs = Vec::with_capacity(self.runs.len() + 2 * patches.len());
        let mut old = 0;
        for (index, (patch, value)) in patches.iter().enumerate() {
            while old < self.runs.len() && self.first_key_at(old) < patch.first() {
                runs.push(self.runs[old].clone());
                old += 1;
            }
            runs.push((patch.first(), value.clone()));
            while old < self.runs.len() && self.first_key_at(old) <= patch.last() {
                old += 1;
            }
            // The remainder of the last slice continues after the patch, unless another slice
            // begins there.
            if let Some(next) = patch.last().next()
                && self.runs.get(old).is_none_or(|(first, _)| *first != next)
                && patches.get(index + 1).is_none_or(|(patch, _)| patch.first() != next)
            {
                runs.push((next, self.value_at(old - 1).clone()));
            }
        }
        runs.extend_from_slice(&self.runs[old..]);
        Self { runs }
    }
}

impl<V: fmt::Debug> fmt::Debug for SliceMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(slice, value)| (slice.to_string(), value))).finish()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    #[test]
    fn lists_that_leave_a_gap_or_overlap_are_refused() {
        assert_eq!(SliceMap::<u8>::from_runs(vec![]), Err(RunsError::Start));
        assert_eq!(SliceMap::from_runs(vec![(SliceKey(1), 'a')]), Err(RunsError::Start));
        let twice = vec![(SliceKey(0), 'a'), (SliceKey(9), 'b'), (SliceKey(9), 'c')];
        assert_eq!(SliceMap::from_runs(twice), Err(RunsError::Order(SliceKey(9))));
    }

    #[test]
    fn setting_a_slice_replaces_what_lay_there() {
        let mut map = SliceMap::uniform('a');
        map.set(slice(10, 19), 'b');
        map.set(slice(15, 29), 'c');
        map.set(slice(0, 4), 'd');
        let text: Vec<String> =
            map.iter().map(|(s, v)| format!("{}-{}{v}", s.first().0, s.last().0)).take(4).collect();
        assert_eq!(text, ["0-4d", "5-9a", "10-14b", "15-29c"]);
        map.set(Slice::FULL, 'e');
        assert_eq!(map, SliceMap::uniform('e'));
    }

    #[test]
    fn many_patches_at_once_do_what_one_after_the_other_does() {
        let mut prng = SplitMix64::seed_from_u64(1);
        for round in 0..200 {
            let mut one = SliceMap::uniform(0_u32);
            for value in 0..20 {
                let first = prng.random_range(0..1_000);
                one.set(slice(first, first + prng.random_range(0..50)), value);
            }
            let mut all = one.clone();
            let mut at = 0;
            let mut patches = Vec::new();
            for value in 100..100 + prng.random_range(0..12_u64) as u32 {
                let first = at + prng.random_range(0..60);
                let last = first + prng.random_range(0..60);
                patches.push((slice(first, last), value));
                at = last + 1;
            }
            if round % 3 == 0 {
                patches.push((slice(at, u64::MAX), 999));
            }
            all.set_all(&patches);
            for (slice, value) in patches {
                one.set(slice, value);
            }
            assert_eq!(all, one, "round {round}");
        }
    }

    #[test]
    fn a_cursor_finds_the_slices_that_are_the_same() {
        let mut map = SliceMap::uniform(0);
        map.set(slice(10, 19), 1);
        map.set(slice(30, 39), 2);
        let mut cursor = map.cursor();
        let found = [slice(0, 9), slice(10, 14), slice(15, 19), slice(20, 29), slice(30, 39)];
        let found = found.map(|slice| cursor.exactly(slice).copied());
        assert_eq!(found, [Some(0), None, None, Some(0), Some(2)]);
    }

    #[test]
    fn a_split_moves_nothing() {
        let mut map = SliceMap::uniform('a');
        map.split(SliceKey(8));
        map.split(SliceKey(8));
        map.split(SliceKey(0));
        assert_eq!(map.count(), 2);
        assert_eq!(map.get(SliceKey(7)), (slice(0, 7), &'a'));
        assert_eq!(map.touching(slice(3, 8)).count(), 2);
    }
}
