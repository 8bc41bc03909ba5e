//! Finds the heaviest keys of a stream, in bounded memory and with a bounded error.
//!
//! A key in the table is counted exactly. When the table is full, the lighter half is removed. The
//! highest count in that half becomes the *floor*: no key outside the table has a higher count, and
//! new keys start from it. So a count is never too low, and too high by at most the floor at which
//! the key entered.
//!
//! With `capacity` c the table holds 2c keys. Each time the floor rises by one, at least c counters
//! lose one for good. So the floor is at most total / c, and **every key with more than total / c
//! is in the table**. That is the bound of Space-Saving with c counters (Metwally and others,
//! 2005). This sketch needs twice the memory, but constant time per count, thanks to the purge of
//! `DataSketches`' frequent items. Sketches merge without loss: the bound holds for the sum
//! (Agarwal and others, "Mergeable summaries", 2012).
//!
//! Adding does not allocate. Slots are probed in order, starting from the key's own bits. Keys
//! chosen to collide cost up to 2c probes each, but do not make counts wrong.

use crate::model::key_hash::SliceKey;

/// A counter for the heaviest keys of a stream.
#[derive(Clone, Debug)]
pub struct Sketch {
    // Invariant: the length is a power of two, and at most half is taken. A count of zero marks a
    // free slot.
    slots: Box<[HeavyKey]>,
    // The buffer for a purge.
    purge_buffer: Vec<HeavyKey>,
    occupied: usize,
    capacity: usize,
    floor: u64,
    total: u64,
}

/// A key with its count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeavyKey {
    /// The hash of the key.
    pub key: SliceKey,
    /// Its count, which may be too high.
    pub count: u64,
    /// The maximum error of the count.
    pub error: u64,
}

const FREE: HeavyKey = HeavyKey { key: SliceKey::MIN, count: 0, error: 0 };

impl HeavyKey {
    /// Returns a lower bound of the true count.
    pub const fn at_least(self) -> u64 {
        self.count - self.error
    }
}

impl Sketch {
    /// Creates an empty sketch. It finds every key with more than 1/`capacity` of the total.
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.max(1);
        let slots = vec![FREE; (capacity * 4).next_power_of_two()].into_boxed_slice();
        let purge_buffer = Vec::with_capacity(capacity * 2);
        Self { slots, purge_buffer, occupied: 0, capacity, floor: 0, total: 0 }
    }

    /// Adds to the count of a key.
    pub fn add(&mut self, key: SliceKey, weight: u64) {
        if weight == 0 {
            return;
        }
        self.total = self.total.saturating_add(weight);
        let mut slot = self.slot_of(key);
        if self.slots[slot].count > 0 {
            let count = &mut self.slots[slot].count;
            *count = count.saturating_add(weight);
            return;
        }
        if self.occupied == self.capacity * 2 {
            self.purge();
            slot = self.slot_of(key);
        }
        debug_assert!(self.occupied < self.capacity * 2, "a purge makes room");
        let count = self.floor.saturating_add(weight);
        let error = self.floor;
        self.slots[slot] = HeavyKey { key, count, error };
        self.occupied += 1;
    }

    /// Adds all counts of another sketch.
    pub fn merge(&mut self, other: &Self) {
        let mut all = Vec::with_capacity(self.occupied + other.occupied);
        for mine in self.entries() {
            let theirs = other.find(mine.key);
            all.push(plus(
                *mine,
                theirs.map_or((other.floor, other.floor), |t| (t.count, t.error)),
            ));
        }
        let fresh = other.entries().filter(|theirs| self.find(theirs.key).is_none());
        all.extend(fresh.map(|theirs| plus(*theirs, (self.floor, self.floor))));
        self.floor = self.floor.saturating_add(other.floor);
        self.total = self.total.saturating_add(other.total);
        while all.len() > self.capacity * 2 {
            self.floor = halve(&mut all);
        }
        self.fill(&all);
    }

    /// Returns the keys with a count of `at_least` this much, the heaviest first.
    pub fn top(&self, at_least: u64) -> Vec<HeavyKey> {
        let mut top: Vec<HeavyKey> =
            self.entries().filter(|heavy| heavy.count >= at_least).copied().collect();
        top.sort_unstable_by_key(|heavy| (std::cmp::Reverse(heavy.count), heavy.key));
        top
    }

    /// Returns the total of all counts.
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Removes all counts.
    pub fn clear(&mut self) {
        self.slots.fill(FREE);
        self.occupied = 0;
        self.floor = 0;
        self.total = 0;
    }

    fn entries(&self) -> impl Iterator<Item = &HeavyKey> {
        self.slots.iter().filter(|heavy| heavy.count > 0)
    }

    fn find(&self, key: SliceKey) -> Option<HeavyKey> {
        let heavy = self.slots[self.slot_of(key)];
        (heavy.count > 0).then_some(heavy)
    }

    /// Returns the slot of a key, or the free slot for it.
    fn slot_of(&self, key: SliceKey) -> usize {
        let last = self.slots.len() - 1;
        // Members of a group share their upper half, so multiply by the golden ratio to spread
        // them.
        let mixed = (key.0 ^ (key.0 >> 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mut slot = (mixed >> 32) as usize & last;
        while self.slots[slot].count > 0 && self.slots[slot].key != key {
            slot = (slot + 1) & last;
        }
        slot
    }

    /// Removes the lighter half of the keys.
    fn purge(&mut self) {
        let mut entries = std::mem::take(&mut self.purge_buffer);
        entries.clear();
        entries.extend(self.slots.iter().filter(|heavy| heavy.count > 0));
        self.floor = halve(&mut entries);
        self.fill(&entries);
        self.purge_buffer = entries;
    }

    fn fill(&mut self, entries: &[HeavyKey]) {
        self.slots.fill(FREE);
        for heavy in entries {
            let slot = self.slot_of(heavy.key);
            self.slots[slot] = *heavy;
        }
        self.occupied = entries.len();
    }
}

fn plus(heavy: HeavyKey, (count, error): (u64, u64)) -> HeavyKey {
    let count = heavy.count.saturating_add(count);
    let error = heavy.error.saturating_add(error);
    HeavyKey { count, error, ..heavy }
}

/// Removes at least half of the keys, and returns the highest removed count.
fn halve(entries: &mut Vec<HeavyKey>) -> u64 {
    let half = entries.len() / 2;
    let (_, middle, _) = entries.select_nth_unstable_by_key(half, |heavy| heavy.count);
    let floor = middle.count;
    entries.retain(|heavy| heavy.count > floor);
    floor
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    type Exact = BTreeMap<SliceKey, u64>;

    /// Draws keys by Zipf's law: the n-th of `keys` has a share proportional to 1 / n^alpha.
    struct Zipf(Vec<f64>);

    impl Zipf {
        fn new(keys: u32, alpha: f64) -> Self {
            let mut sum = 0.0;
            let cumulated = (1..=keys).map(|rank| {
                sum += f64::from(rank).powf(-alpha);
                sum
            });
            Self(cumulated.collect())
        }

        fn draw(&self, prng: &mut SplitMix64) -> SliceKey {
            let at = prng.random_range(0..1_u64 << 50) as f64 / (1_u64 << 50) as f64;
            let at = at * self.0.last().unwrap();
            SliceKey::of(&self.0.partition_point(|sum| *sum < at).to_le_bytes())
        }
    }

    fn count(sketch: &mut Sketch, exact: &mut Exact, key: SliceKey, weight: u64) {
        sketch.add(key, weight);
        *exact.entry(key).or_default() += weight;
    }

    /// Checks the bounds promised by the module.
    fn check(sketch: &Sketch, exact: &Exact) {
        let total: u64 = exact.values().sum();
        assert_eq!(sketch.total(), total);
        assert!(sketch.floor <= total / sketch.capacity as u64, "the floor is too high");
        let top = sketch.top(0);
        assert!(top.is_sorted_by_key(|heavy| std::cmp::Reverse(heavy.count)));
        let found: BTreeMap<SliceKey, HeavyKey> =
            top.iter().map(|heavy| (heavy.key, *heavy)).collect();
        assert_eq!((found.len(), sketch.occupied), (top.len(), top.len()), "no key is there twice");
        for (key, truth) in exact {
            match found.get(key) {
                Some(heavy) => {
                    assert!(
                        heavy.at_least() <= *truth && *truth <= heavy.count,
                        "{heavy:?} {truth}"
                    );
                    assert!(heavy.error <= sketch.floor);
                }
                None => assert!(*truth <= sketch.floor, "{key} has {truth} and is not there"),
            }
        }
    }

    #[test]
    fn what_carries_more_than_its_part_is_found() {
        for (seed, alpha) in [(1, 0.0), (2, 0.5), (3, 0.99), (4, 1.2)] {
            for capacity in [1, 7, 100, 512] {
                let zipf = Zipf::new(5_000, alpha);
                let mut prng = SplitMix64::seed_from_u64(seed);
                let mut sketch = Sketch::new(capacity);
                let mut exact = Exact::new();
                for _ in 0..20_000 {
                    let weight = 1 + prng.random_range(0..9) * prng.random_range(0..2) * 100;
                    count(&mut sketch, &mut exact, zipf.draw(&mut prng), weight);
                }
                check(&sketch, &exact);
            }
        }
    }

    #[test]
    fn a_stream_without_heavy_keys_keeps_the_bound() {
        let mut sketch = Sketch::new(100);
        let mut exact = Exact::new();
        for n in 0..10_000_u64 {
            count(&mut sketch, &mut exact, SliceKey(n << 32), 1);
        }
        check(&sketch, &exact);
    }

    #[test]
    fn merged_sketches_keep_the_bound_of_the_sum() {
        let zipf = Zipf::new(5_000, 0.99);
        let mut prng = SplitMix64::seed_from_u64(5);
        let mut exact = Exact::new();
        let mut lanes: Vec<Sketch> = (0..6).map(|lane| Sketch::new(50 + lane * 20)).collect();
        for n in 0..30_000_u64 {
            // Each lane has keys that are more frequent there than in others.
            let lane = (n % 6) as usize;
            let key = SliceKey(zipf.draw(&mut prng).0.rotate_left(lane as u32 / 2));
            count(&mut lanes[lane], &mut exact, key, 1 + n % 5);
        }
        let mut sum = Sketch::new(50);
        lanes.iter().for_each(|lane| sum.merge(lane));
        check(&sum, &exact);
        assert!(sum.floor > 0 && !sum.top(sum.total() / 50).is_empty());
    }

    #[test]
    fn few_keys_are_counted_exactly() {
        let mut sketch = Sketch::new(100);
        for n in 0..1_000 {
            sketch.add(SliceKey(n % 200), 3);
        }
        sketch.add(SliceKey(7), 1);
        sketch.add(SliceKey(8), 0);
        assert_eq!(sketch.top(16), [HeavyKey { key: SliceKey(7), count: 16, error: 0 }]);
        assert_eq!((sketch.top(0).len(), sketch.floor), (200, 0));
        sketch.clear();
        assert!(sketch.total == 0 && sketch.top(0).is_empty());
    }

    #[test]
    fn the_same_stream_makes_the_same_sketch() {
        let make = || {
            let mut prng = SplitMix64::seed_from_u64(9);
            let mut sketch = Sketch::new(10);
            (0..5_000).for_each(|_| {
                sketch.add(SliceKey(prng.random_range(0..400)), prng.random_range(0..50));
            });
            sketch.top(0)
        };
        assert_eq!(make(), make());
    }

    #[test]
    fn counts_end_at_the_most_that_there_is() {
        let mut sketch = Sketch::new(2);
        for n in 0..9 {
            sketch.add(SliceKey(n), u64::MAX / 2);
            sketch.add(SliceKey(0), u64::MAX);
        }
        assert_eq!(sketch.total(), u64::MAX);
        assert!(sketch.top(0).iter().all(|heavy| heavy.error <= heavy.count));
    }
}
