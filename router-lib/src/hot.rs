//! Finds the keys and groups with the most load, at a few nanoseconds for each request.
//!
//! Each thread counts down to its next sample, and only samples touch the sketches of the thread's
//! lane. One in `every` requests is a sample, at random and independent of the others (the gaps
//! follow the geometric distribution). A sample counts `every` times its cost, so the estimate of a
//! key has no bias, whatever the pattern and the costs. `every` is 1 in a quiet window and grows
//! with the samples of the window, up to 32.
//!
//! Errors: the sketch hides at most a 512th of all load (`core::sketch`). Sampling adds a standard
//! error of `sqrt((every - 1) / n)` for a key with `n` requests of equal cost. With 20,000 requests
//! for each window and lane, a key of 1 % is off by at most 11 %, one of 10 % by 4 %; with ten
//! million, by 1.8 % and 0.6 %.
//!
//! No thread waits for the lock of a lane. If it is taken, by another thread or by a report, the
//! thread uses the next lane. If all are taken, the sample is lost.

use std::cell::Cell;
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::report::HotKey;
use mandoline_core::model::sketch::{HeavyKey, Sketch};
use mandoline_core::model::slice::Slice;
use mandoline_plumbing::lock::lock;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::counters::{ONE_UNIT, lane, lanes, per_second};
use crate::key_texts::KeyTexts;

/// The size of a sketch. It finds each key above a 512th of the load, half the threshold for
/// reports. So the error of the sketch (at most a 512th) does not decide about a report. It takes
/// 48 KiB, which only samples touch.
const CAPACITY: usize = 512;
/// Each time a lane has this many samples in a window, the sampling interval grows by one: 9,000 of
/// 20,000 requests are sampled.
const SAMPLES_PER_STEP: u32 = 4_096;
/// The longest sampling interval. A sample costs some 50 ns in each sketch, so about three for each
/// request then.
const MAX_SAMPLE_INTERVAL: u32 = 32;
/// With fewer samples, a key may be heavy by chance.
const MIN_SAMPLES: u64 = 4;
/// A reported key has more than this fraction of the task's load. So tasks with up to five times
/// the mean load report a key with 2 % of the mean. There are never more than `HOT_MAX` such keys.
const MIN_LOAD_FRACTION: u64 = 256;

/// A finder of the keys with the most load.
pub(crate) struct HotKeyFinder {
    // At least two, so that one is free while a report empties the other.
    lanes: Box<[Mutex<SketchLane>]>,
    /// The texts of the keys.
    pub(crate) key_texts: KeyTexts,
}

#[derive(Default)]
struct SketchLane {
    /// None before the first sample, and again after a window without any.
    sketches: Option<Sketches>,
    samples: u32,
}

/// Counts each sample twice: by its key, and by the first key of its group.
struct Sketches {
    keys: Sketch,
    groups: Sketch,
}

impl Sketches {
    fn new() -> Self {
        Self { keys: Sketch::new(CAPACITY), groups: Sketch::new(CAPACITY) }
    }

    fn add(&mut self, key: SliceKey, weight: u64) {
        self.keys.add(key, weight);
        self.groups.add(Slice::group_around(key).first(), weight);
    }

    fn merge(&mut self, other: &Self) {
        self.keys.merge(&other.keys);
        self.groups.merge(&other.groups);
    }

    fn clear(&mut self) {
        self.keys.clear();
        self.groups.clear();
    }
}

/// The samples since the last call of [`HotKeyFinder::take`].
pub(crate) struct HotKeySample {
    sketches: Sketches,
    samples: u64,
}

impl HotKeyFinder {
    /// Makes an empty finder.
    pub(crate) fn new() -> Self {
        Self::with_lanes(lanes().max(2))
    }

    fn with_lanes(lanes: usize) -> Self {
        Self {
            lanes: (0..lanes).map(|_| Mutex::default()).collect(),
            key_texts: KeyTexts::default(),
        }
    }

    /// Counts a request and its cost.
    #[inline]
    pub(crate) fn note(&self, key: SliceKey, thousandths: u64) {
        let skip = NEXT_SAMPLE.with(|next| {
            let left = next.left.get();
            next.left.set(left.wrapping_sub(1));
            left > 0
        });
        if !skip {
            self.sample(key, thousandths);
        }
    }

    #[cold]
    #[inline(never)]
    fn sample(&self, key: SliceKey, thousandths: u64) {
        NEXT_SAMPLE.with(|next| {
            let every = next.every.get();
            let weight = thousandths.saturating_mul(u64::from(every));
            let samples = self.free_lane().map_or(0, |mut lane| {
                lane.sketches.get_or_insert_with(Sketches::new).add(key, weight);
                lane.samples = lane.samples.saturating_add(1);
                lane.samples
            });
            next.draw(1 + samples / SAMPLES_PER_STEP);
        });
    }

    /// Counts the load that a key had over a whole period. A sample of such sums would be far off.
    pub(crate) fn note_sum(&self, key: SliceKey, thousandths: u64) {
        if let Some(mut lane) = self.free_lane() {
            lane.sketches.get_or_insert_with(Sketches::new).add(key, thousandths);
            // The sum is as sure as one sample for each of its units.
            let units = u32::try_from(thousandths.div_ceil(ONE_UNIT)).unwrap_or(u32::MAX);
            lane.samples = lane.samples.saturating_add(units);
        }
    }

    fn free_lane(&self) -> Option<MutexGuard<'_, SketchLane>> {
        let last = self.lanes.len() - 1;
        let from = lane();
        (0..=last).find_map(|step| match self.lanes[(from + step) & last].try_lock() {
            Ok(lane) => Some(lane),
            Err(TryLockError::Poisoned(lane)) => Some(lane.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        })
    }

    /// Returns all samples and starts anew.
    pub(crate) fn take(&self) -> HotKeySample {
        self.visit(|lane| match std::mem::take(&mut lane.samples) {
            0 => lane.sketches = None,
            _ => lane.sketches.iter_mut().for_each(Sketches::clear),
        })
    }

    /// Returns the hot keys and groups so far with their counts, sorted.
    pub(crate) fn so_far(&self) -> Vec<HotKey> {
        self.visit(|_| ()).counts()
    }

    /// Adds up the lanes, and calls `after_merge` on each.
    fn visit(&self, after_merge: impl Fn(&mut SketchLane)) -> HotKeySample {
        let mut found = HotKeySample { sketches: Sketches::new(), samples: 0 };
        for lane in &self.lanes {
            let mut lane = lock(lane);
            if let (Some(sketches), 1..) = (&lane.sketches, lane.samples) {
                found.sketches.merge(sketches);
                found.samples += u64::from(lane.samples);
            }
            after_merge(&mut lane);
        }
        found
    }
}

impl HotKeySample {
    /// Returns the heaviest keys and groups for a report over `window`, sorted.
    pub(crate) fn hot_keys(&self, window: Duration) -> Vec<HotKey> {
        let rate = |hot: HotKey| HotKey { load: per_second(hot.load.milli(), window), ..hot };
        self.counts().into_iter().map(rate).collect()
    }

    /// Returns the heaviest keys and groups, sorted. Their loads are counts, not rates.
    fn counts(&self) -> Vec<HotKey> {
        let count = |heavy: HeavyKey| Load::from_milli(heavy.at_least());
        let keys = self.reportable().into_iter().map(|it| HotKey::new(it.key, count(it)));
        let groups = self.sketches.groups.top(self.threshold());
        let groups = groups.into_iter().map(|it| HotKey::group(it.key, count(it)));
        HotKey::list(keys.collect(), groups, Load::from_milli(self.threshold()))
    }

    /// Returns the keys to report, the heaviest first.
    fn reportable(&self) -> Vec<HeavyKey> {
        let mut top = self.sketches.keys.top(self.threshold());
        top.retain(|heavy| heavy.at_least() > 0);
        top
    }

    /// Returns the least count that is reported.
    fn threshold(&self) -> u64 {
        let total = self.sketches.keys.total();
        let by_chance =
            u128::from(total) * u128::from(MIN_SAMPLES) / u128::from(self.samples.max(1));
        (total / MIN_LOAD_FRACTION).max(u64::try_from(by_chance).unwrap_or(u64::MAX)).max(1)
    }
}

/// The countdown of a thread to its next sample. All finders of a thread share it; each request
/// still has the same chance.
struct SampleCountdown {
    left: Cell<u32>,
    every: Cell<u32>,
    prng: Cell<Option<SplitMix64>>,
}

thread_local! {
    static NEXT_SAMPLE: SampleCountdown =
        const { SampleCountdown { left: Cell::new(0), every: Cell::new(1), prng: Cell::new(None) } };
}

impl SampleCountdown {
    /// Draws the number of requests before the next sample, at one in `every`.
    fn draw(&self, every: u32) {
        let every = every.min(MAX_SAMPLE_INTERVAL);
        self.every.set(every);
        if every == 1 {
            self.left.set(0);
            return;
        }
        // Each thread has its own random sequence, with an arbitrary seed.
        let mut prng = self.prng.take().unwrap_or_else(|| SplitMix64::seed_from_u64(lane() as u64));
        let unit = 1.0 - prng.random::<f64>();
        let pass = 1.0 - 1.0 / f64::from(every);
        self.left.set((unit.ln() / pass.ln()) as u32);
        self.prng.set(Some(prng));
    }
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;

    const ONE_UNIT: u64 = 1_000;

    /// Counts the requests of one window: one in a hundred for one key, the others among a million.
    fn window(hot: &HotKeyFinder, requests: u64, prng: &mut SplitMix64) -> u64 {
        for _ in 0..requests {
            let key = if prng.random_range(0..100_u64) == 0 {
                7
            } else {
                1_000 + prng.random_range(0..1_000_000)
            };
            hot.note(SliceKey(key), ONE_UNIT);
        }
        let found = hot.take().reportable();
        found.iter().find(|heavy| heavy.key == SliceKey(7)).map_or(0, |heavy| heavy.count)
    }

    #[test]
    fn a_key_of_one_percent_is_found_without_bias() {
        let hot = HotKeyFinder::with_lanes(2);
        let mut prng = SplitMix64::seed_from_u64(1);
        let rounds = 40;
        let found: Vec<u64> = (0..rounds).map(|_| window(&hot, 20_000, &mut prng)).collect();
        let mean = found.iter().sum::<u64>() / rounds / ONE_UNIT;
        // 200 are expected, with an error of 26 for one window and 4 for the mean. Each thread
        // draws its own, so allow five times that.
        assert!((180..220).contains(&mean), "{mean}");
        assert!(found.iter().all(|each| (70_000..330_000).contains(each)), "{found:?}");
    }

    #[test]
    fn a_quiet_window_is_counted_exactly() {
        let hot = HotKeyFinder::with_lanes(2);
        for n in 0..2_000 {
            hot.note(SliceKey(n % 10), 500);
        }
        let found = hot.take().reportable();
        assert_eq!(found.len(), 10);
        assert!(found.iter().all(|heavy| (heavy.count, heavy.error) == (100_000, 0)), "{found:?}");
        assert!(hot.take().reportable().is_empty(), "taken once");
    }

    #[test]
    fn patterns_and_costs_make_no_bias() {
        // Every eighth request costs as much as the seven others together, and 64 keys take turns.
        let hot = HotKeyFinder::with_lanes(2);
        let requests = 2_000_000_u64;
        for n in 0..requests {
            hot.note(SliceKey(n % 64), if n % 8 == 0 { 7_000 } else { 1_000 });
        }
        let found = hot.take();
        let total = requests / 8 * 14_000;
        assert!(
            found.sketches.keys.total().abs_diff(total) < total / 20,
            "{} {total}",
            found.sketches.keys.total()
        );
        for heavy in found.reportable() {
            let truth = requests / 64 * if heavy.key.0 % 8 == 0 { 7_000 } else { 1_000 };
            assert!(heavy.count.abs_diff(truth) < truth / 4, "{heavy:?} {truth}");
        }
    }

    #[test]
    fn what_may_be_chance_is_not_told() {
        let hot = HotKeyFinder::with_lanes(2);
        let mut prng = SplitMix64::seed_from_u64(3);
        for _ in 0..100 {
            hot.note(SliceKey(prng.next_u64()), ONE_UNIT);
        }
        (0..5).for_each(|_| hot.note(SliceKey(1), ONE_UNIT));
        let reported = hot.take().reportable();
        assert_eq!(reported.iter().map(|heavy| heavy.key).collect::<Vec<_>>(), [SliceKey(1)]);
    }

    #[test]
    fn a_group_of_many_light_members_is_found_and_a_lone_hot_key_is_no_group() {
        let hot = HotKeyFinder::with_lanes(2);
        let mut prng = SplitMix64::seed_from_u64(2);
        let lone = SliceKey::of(b"lone");
        for member in 0..1_000_u64 {
            hot.note(SliceKey::grouped(b"tenant", &member.to_le_bytes()), ONE_UNIT);
            hot.note(SliceKey(prng.next_u64()), ONE_UNIT);
            hot.note(lone, ONE_UNIT);
        }
        let each = Load::from_milli(1_000 * ONE_UNIT);
        let mut expected =
            [HotKey::group(Slice::of_group(b"tenant").first(), each), HotKey::new(lone, each)];
        expected.sort_unstable();
        assert_eq!(hot.take().hot_keys(Duration::from_secs(1)), expected);
    }

    #[test]
    fn threads_lose_nothing() {
        let hot = HotKeyFinder::with_lanes(8);
        std::thread::scope(|scope| {
            for thread in 0..4_u64 {
                let hot = &hot;
                scope.spawn(move || {
                    (0..200).for_each(|_| hot.note(SliceKey(thread), ONE_UNIT));
                    (0..200).for_each(|_| hot.note(SliceKey(9), ONE_UNIT));
                });
            }
        });
        let found = hot.take().reportable();
        assert_eq!(found[0], HeavyKey { key: SliceKey(9), count: 800 * ONE_UNIT, error: 0 });
        assert_eq!(found.len(), 5);
    }

    #[test]
    fn a_request_allocates_nothing() {
        let hot = HotKeyFinder::with_lanes(2);
        let mut prng = SplitMix64::seed_from_u64(4);
        let mut take_in =
            || (0..20_000).for_each(|_| hot.note(SliceKey(prng.next_u64()), ONE_UNIT));
        // A thread allocates at its first call.
        hot.note(SliceKey(0), 1);
        assert_eq!(allocation_counter::measure(&mut take_in).count_total, 0);
    }
}
