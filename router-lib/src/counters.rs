//! Counts the load of each slice. Every request passes through here, so it only adds to one atomic
//! and takes no lock.
//!
//! If all threads added to the same counter, they would contend for its cache line (measured: 90 ns
//! instead of 10). So each counter exists once in each of several *lanes*, and a thread always uses
//! the same lane. A report sums the lanes.
//!
//! Counters belong to one assignment, and a thread may still add to them after a new assignment has
//! replaced them. `owned_slices/current_view.rs` keeps draining such counters until no thread has
//! them, so that no count is lost or doubled.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mandoline_core::model::load::{LOAD_MAX_UNITS, Load};
use mandoline_core::model::report::HotKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;

/// The highest cost of one request, in units. A `u64` of thousandths holds 10^10 such requests in a
/// window.
pub const COST_MAX_UNITS: f64 = 1e6;
/// The most counters of one assignment (8 MiB), lanes times slices. Beyond it there are fewer
/// lanes.
const CELLS_MAX: usize = 1 << 20;
/// The most lanes. More would hardly reduce contention.
const LANES_MAX: usize = 16;

/// The error for an invalid cost. Nothing was counted.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("invalid cost {0}: give 0 to {COST_MAX_UNITS:e} units")]
pub struct CostError(pub f64);

/// Converts a cost from units to thousandths, unless it is NaN, negative or beyond
/// `COST_MAX_UNITS`.
pub(crate) fn thousandths(units: f64) -> Result<u64, CostError> {
    if (0.0..=COST_MAX_UNITS).contains(&units) {
        Ok((units * 1_000.0).round() as u64)
    } else {
        Err(CostError(units))
    }
}

/// The cost of one request, unless the application gives another.
pub(crate) const ONE_UNIT: u64 = 1_000;

/// One counter for each slice of one assignment, in thousandths of a unit.
pub(crate) struct SliceCounters {
    // Invariant: the number of lanes is a power of two, and each has one counter for each slice.
    lanes: Box<[Box<[AtomicU64]>]>,
}

impl SliceCounters {
    /// Makes counters at zero.
    pub(crate) fn new(slices: usize) -> Self {
        Self::with_lanes(slices, lanes_for(slices, threads()))
    }

    fn with_lanes(slices: usize, lanes: usize) -> Self {
        let lane = || (0..slices).map(|_| AtomicU64::new(0)).collect();
        Self { lanes: (0..lanes).map(|_| lane()).collect() }
    }

    /// Adds to the counter of a slice, given by its index.
    pub(crate) fn add(&self, index: usize, thousandths: u64) {
        // Relaxed is enough, because a counter publishes no other memory.
        let lane = lane() & (self.lanes.len() - 1);
        self.lanes[lane][index].fetch_add(thousandths, Ordering::Relaxed);
    }

    /// Returns the count of a slice and resets it to zero.
    pub(crate) fn take(&self, index: usize) -> u64 {
        let cells = self.lanes.iter().map(|lane| &lane[index]);
        // Most slices belong to other tasks and stay at zero, so we read before the costlier swap.
        // If a request is added in between, the next report gets it.
        let counted = cells.filter(|cell| cell.load(Ordering::Relaxed) != 0);
        counted.map(|cell| cell.swap(0, Ordering::Relaxed)).fold(0, u64::saturating_add)
    }
}

/// Converts a count over a window to load.
pub(crate) fn per_second(thousandths: u64, window: Duration) -> Load {
    let rate = u128::from(thousandths) * 1_000_000_000 / window.as_nanos().max(1);
    let max = (LOAD_MAX_UNITS * 1_000.0) as u64;
    Load::from_milli(u64::try_from(rate).unwrap_or(max).min(max))
}

/// The number and the cost of all requests since the task began. Never reset.
pub(crate) struct ServedTotals {
    // Invariant: the number of lanes is a power of two, and each has a cache line of its own.
    lanes: Box<[TotalsLane]>,
}

#[derive(Default)]
#[repr(align(64))]
struct TotalsLane {
    requests: AtomicU64,
    thousandths: AtomicU64,
}

impl ServedTotals {
    /// Makes totals at zero.
    pub(crate) fn new() -> Self {
        Self { lanes: (0..lanes()).map(|_| TotalsLane::default()).collect() }
    }

    /// Adds a request.
    pub(crate) fn add(&self, thousandths: u64) {
        let line = &self.lanes[lane() & (self.lanes.len() - 1)];
        line.requests.fetch_add(1, Ordering::Relaxed);
        line.thousandths.fetch_add(thousandths, Ordering::Relaxed);
    }

    /// Returns the number of requests, and their cost in thousandths of a unit.
    pub(crate) fn sum(&self) -> (u64, u64) {
        let mut requests = 0;
        let mut thousandths = 0_u64;
        for lane in &self.lanes {
            requests += lane.requests.load(Ordering::Relaxed);
            thousandths = thousandths.saturating_add(lane.thousandths.load(Ordering::Relaxed));
        }
        (requests, thousandths)
    }
}

/// Distributes the count of an old slice over the current slices. The sorted `hot` keys and groups
/// bring their own counts to their slices; the rest is shared by width. The parts add up to the
/// whole.
pub(crate) fn redistribute<V>(
    mut counted: u64,
    slice: Slice,
    slices: &SliceMap<V>,
    hot: &[HotKey],
    into: &mut [u64],
) {
    for hot in HotKey::overlapping(hot, slice) {
        let carried = hot.load_on(slice).milli().min(counted);
        spread(carried, hot.slice().overlap(slice).expect("they overlap"), slices, into);
        counted -= carried;
    }
    spread(counted, slice, slices, into);
}

/// Shares a count out by width, among the current slices in a range.
fn spread<V>(counted: u64, slice: Slice, slices: &SliceMap<V>, into: &mut [u64]) {
    let mut given = 0;
    let mut covered = 0;
    let indexes = slices.index_of(slice.first())..=slices.index_of(slice.last());
    for (index, sum) in indexes.clone().zip(&mut into[indexes]) {
        let part =
            slices.slice_at(index).overlap(slice).expect("the slices in between overlap the slice");

        // We round the running total, and not each part, so that the parts add up exactly.
        covered += part.width();
        let due = share(counted, covered, slice.width());
        *sum = sum.saturating_add(due - given);
        given = due;
    }
}

/// Returns `counted * covered / width`, rounded down, and exactly `counted` if `covered` is
/// `width`.
fn share(counted: u64, covered: u128, width: u128) -> u64 {
    // The whole key space has the width 2^64. We halve both widths in that case, so that both
    // factors fit in 64 bits.
    let shift = u32::from(width > u128::from(u64::MAX));
    let share = u128::from(counted) * (covered >> shift) / (width >> shift);
    u64::try_from(share).expect("no part is more than the whole")
}

fn lanes_for(slices: usize, threads: usize) -> usize {
    let mut lanes = threads.next_power_of_two().min(LANES_MAX);
    while lanes > 1 && lanes * slices > CELLS_MAX {
        lanes /= 2;
    }
    lanes
}

/// Returns a useful number of lanes for small counters.
pub(crate) fn lanes() -> usize {
    lanes_for(1, threads())
}

/// Returns a number for this thread. Callers mask it with their number of lanes, which is a power
/// of two.
#[inline]
pub(crate) fn lane() -> usize {
    LANE.with(|lane| *lane)
}

fn threads() -> usize {
    static THREADS: OnceLock<usize> = OnceLock::new();
    *THREADS.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

static NEXT_LANE: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static LANE: usize = NEXT_LANE.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;
    use rand::{Rng, RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    #[test]
    fn what_threads_count_is_taken_once() {
        let tally = SliceCounters::with_lanes(3, 4);
        std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| (0..1_000).for_each(|n| tally.add(n % 3, ONE_UNIT)));
            }
        });
        let taken: u64 = (0..3).map(|index| tally.take(index)).sum();
        assert_eq!(taken, 6_000 * ONE_UNIT);
        assert_eq!((0..3).map(|index| tally.take(index)).sum::<u64>(), 0);
    }

    #[test]
    fn what_is_no_cost_is_refused_by_name() {
        assert_eq!(thousandths(0.0), Ok(0));
        assert_eq!(thousandths(2.5), Ok(2_500));
        for bad in [-1.0, f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1.1e6] {
            assert!(thousandths(bad).is_err(), "{bad}");
        }
        assert_eq!(
            thousandths(-1.0).unwrap_err().to_string(),
            "invalid cost -1: give 0 to 1e6 units"
        );
    }

    #[test]
    fn a_split_shares_by_width_and_loses_nothing() {
        let mut slices = SliceMap::uniform(());
        slices.split(SliceKey(1 << 62));
        let mut into = [0, 0];
        redistribute(1_001, Slice::FULL, &slices, &[], &mut into);
        assert_eq!(into, [250, 751]);
        let mut into = [0, 0];
        let key = |key, count| HotKey::new(SliceKey(key), Load::from_milli(count));
        let hot = [key(5, 600), key(1 << 62, 1)];
        redistribute(1_001, Slice::FULL, &slices, &hot, &mut into);
        assert_eq!(into, [700, 301]);
        let mut into = [0, 0];
        redistribute(400, Slice::FULL, &slices, &hot, &mut into);
        assert_eq!(into, [400, 0], "an estimate is no more than the whole");
        slices.split(SliceKey(1 << 31));
        let mut into = [0, 0, 0];
        let group = HotKey::group(SliceKey(0), Load::from_milli(600));
        redistribute(1_000, Slice::FULL, &slices, &[group], &mut into);
        assert_eq!(into, [300, 400, 300], "a group lies evenly in its range");

        let mut prng = SplitMix64::seed_from_u64(3);
        for _ in 0..100 {
            let mut before = SliceMap::uniform(());
            let mut after = SliceMap::uniform(());
            for _ in 0..10 {
                before.split(SliceKey(prng.next_u64()));
                after.split(SliceKey(prng.next_u64()));
            }
            let mut into = vec![0; after.count()];
            let mut hot: Vec<_> =
                (0..5).map(|_| key(prng.next_u64(), prng.random_range(0..1 << 41))).collect();
            hot.sort_unstable();
            let mut total = 0;
            for (slice, ()) in before.iter() {
                let counted = prng.random_range(0..1 << 40);
                total += counted;
                redistribute(counted, slice, &after, &hot, &mut into);
            }
            assert_eq!(into.iter().sum::<u64>(), total);
        }
    }

    #[test]
    fn many_slices_get_fewer_lanes() {
        assert_eq!(lanes_for(1_000, 3), 4);
        assert_eq!(lanes_for(1_000, 200), 16);
        assert_eq!(lanes_for(200_000, 200), 4);
        assert_eq!(lanes_for(1_000_000, 8), 1);
    }
}
