//! The load of a job over keys and time, for people: where it was hot, and when.
//!
//! All keys are divided into ranges of the same width. Each minute adds a column with the highest
//! load of each range, so that a short burst stays visible. A cell has two bytes, so a day's worth
//! of jobs fits into a fixed amount of memory. With many jobs, their maps get coarser.

use std::collections::{BTreeMap, VecDeque};

use crate::model::load::Load;
use crate::model::name::JobName;
use crate::model::slice::Slice;
use crate::model::spec::Ratio;

/// The most ranges of a map.
pub const HEAT_RANGES: usize = 256;
/// The columns of a map: one for each minute of six hours.
pub const HEAT_MINUTES: usize = 360;
/// The memory for the cells of all maps.
const BYTES_MAX: usize = 64 << 20;
/// The fewest ranges of a map. A cluster has at most a thousand jobs, so they fit.
const RANGES_MIN: usize = 64;
/// A cell holds the logarithm of the load in steps of 0.07 %, so that both a tenth and a billion
/// fit.
const CELL_SCALE: f64 = 1_400.0;

/// The highest load of each range in one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeatColumn {
    /// The minute since 1970.
    pub minute: u64,
    /// The load of the busiest task over the mean, unless there is too little load to compare.
    pub busiest: Option<Ratio>,
    cells: Box<[u16]>,
}

impl HeatColumn {
    /// Returns the loads, from the lowest keys to the highest.
    pub fn loads(&self) -> impl ExactSizeIterator<Item = Load> {
        self.cells.iter().map(|cell| Load::from_milli(decode(*cell)))
    }

    /// Keeps the higher value of each figure.
    fn raise_to(&mut self, other: &Self) {
        self.busiest = self.busiest.max(other.busiest);
        self.cells.iter_mut().zip(&other.cells).for_each(|(cell, new)| *cell = (*cell).max(*new));
    }

    /// Adds up neighbours until there are no more than `ranges`.
    fn coarsen(&mut self, ranges: usize) {
        while self.cells.len() > ranges {
            let pair = |pair: &[u16]| encode(pair.iter().map(|cell| decode(*cell)).sum());
            self.cells = self.cells.chunks(2).map(pair).collect();
        }
    }
}

/// The maps of all jobs.
#[derive(Clone, Debug)]
pub struct HeatMaps {
    /// The columns of each job, oldest first. All have the same number of cells.
    maps: BTreeMap<JobName, VecDeque<HeatColumn>>,
    /// The number of cells in each column. It only shrinks.
    ranges: usize,
}

impl Default for HeatMaps {
    fn default() -> Self {
        Self { maps: BTreeMap::new(), ranges: HEAT_RANGES }
    }
}

impl HeatMaps {
    /// Adds a sample of each slice's load to its minute, and drops columns older than
    /// `HEAT_MINUTES`.
    pub fn record(
        &mut self,
        job: &JobName,
        minute: u64,
        slices: &[(Slice, Load)],
        busiest: Option<Ratio>,
    ) {
        let map = self.maps.entry(job.clone()).or_default();
        let loads = by_range(slices, self.ranges);
        let cells = loads.into_iter().map(|load| encode(load.milli())).collect();
        let column = HeatColumn { minute, busiest, cells };
        if let Some(last) = map.back_mut().filter(|last| last.minute >= minute) {
            return last.raise_to(&column);
        }
        map.push_back(column);
        let oldest = minute.saturating_sub(HEAT_MINUTES as u64 - 1);
        map.retain(|column| column.minute >= oldest);
        let ranges = ranges_for(self.maps.len());
        if ranges < self.ranges {
            self.ranges = ranges;
            self.maps.values_mut().flatten().for_each(|column| column.coarsen(ranges));
        }
    }

    /// Forgets deleted jobs.
    pub fn retain(&mut self, exists: impl Fn(&JobName) -> bool) {
        self.maps.retain(|job, _| exists(job));
    }

    /// Returns the columns of a job after a minute, oldest first.
    pub fn columns_after(&self, job: &JobName, minute: u64) -> Vec<HeatColumn> {
        let columns = self.maps.get(job).into_iter().flatten();
        columns.filter(|column| column.minute > minute).cloned().collect()
    }
}

/// Returns the number of ranges with which the maps of this many jobs fit into the memory.
const fn ranges_for(jobs: usize) -> usize {
    let mut ranges = HEAT_RANGES;
    while ranges > RANGES_MIN && jobs * ranges * HEAT_MINUTES * size_of::<u16>() > BYTES_MAX {
        ranges /= 2;
    }
    ranges
}

/// Returns the load of each of `ranges` equal parts of all keys. `ranges` is a power of two. The
/// load of a slice in several ranges is divided by its keys.
pub fn by_range(slices: &[(Slice, Load)], ranges: usize) -> Vec<Load> {
    debug_assert!(ranges > 1 && ranges.is_power_of_two(), "ranges halve the keys");
    let shift = 64 - ranges.trailing_zeros();
    let mut loads = vec![Load::ZERO; ranges];
    for (slice, load) in slices {
        let first = (slice.first().0 >> shift) as usize;
        let last = (slice.last().0 >> shift) as usize;
        for (range, sum) in loads.iter_mut().enumerate().take(last + 1).skip(first) {
            let start = (range as u128) << shift;
            let end = start + (1_u128 << shift);
            let overlap =
                end.min(u128::from(slice.last().0) + 1) - start.max(slice.first().0.into());
            *sum += load.share(overlap, slice.width());
        }
    }
    loads
}

fn encode(milli: u64) -> u16 {
    // The logarithm of the greatest load is 44.4, so the product fits.
    ((milli as f64).ln_1p() * CELL_SCALE).round() as u16
}

fn decode(cell: u16) -> u64 {
    (f64::from(cell) / CELL_SCALE).exp_m1().round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::key_hash::SliceKey;

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    fn units(units: u64) -> Load {
        Load::from_milli(units * 1_000)
    }

    #[test]
    fn the_load_of_a_wide_slice_is_divided_and_narrow_ones_are_added_up() {
        let quarter = 1 << 62;
        let slices = [
            (slice(0, 2 * quarter - 1), units(10)),
            (slice(2 * quarter, 2 * quarter), units(70)),
            (slice(2 * quarter + 1, 3 * quarter - 1), units(5)),
            (slice(3 * quarter, u64::MAX), units(1)),
        ];
        assert_eq!(by_range(&slices, 4), [5, 5, 75, 1].map(units));
        assert_eq!(by_range(&slices, 2), [10, 76].map(units));
        assert_eq!(by_range(&[(slice(0, u64::MAX), units(256))], 256), [units(1); 256]);
    }

    #[test]
    fn a_cell_keeps_small_and_large_loads() {
        for milli in [0, 1, 999, 123_456, 1 << 40, u64::MAX / 2] {
            let back = decode(encode(milli));
            assert!(back.abs_diff(milli) <= milli / 2_000, "{milli} became {back}");
        }
    }

    #[test]
    fn a_map_forgets_what_is_old_and_shows_what_is_missing() {
        let mut maps = HeatMaps::default();
        let job = "kv".parse().unwrap();
        let all = [(slice(0, u64::MAX), units(256))];
        for minute in [1_000, 1_000, 1_001, 1_005] {
            maps.record(&job, minute, &all, None);
        }
        let minutes = |maps: &HeatMaps, after| {
            maps.columns_after(&job, after).iter().map(|it| it.minute).collect::<Vec<_>>()
        };
        assert_eq!(minutes(&maps, 0), [1_000, 1_001, 1_005]);
        assert_eq!(minutes(&maps, 1_001), [1_005]);
        maps.record(&job, 1_360, &all, None);
        assert_eq!(minutes(&maps, 0), [1_001, 1_005, 1_360]);
        maps.retain(|_| false);
        assert_eq!(minutes(&maps, 0), Vec::<u64>::new());
    }

    #[test]
    fn a_minute_keeps_a_burst_that_has_ended_within_it() {
        let mut maps = HeatMaps::default();
        let job = "kv".parse().unwrap();
        for load in [0, 100, 0] {
            maps.record(&job, 7, &[(slice(0, 0), units(load))], None);
        }
        let [column] = &maps.columns_after(&job, 0)[..] else { panic!("not one column") };
        assert_eq!(column.loads().next().map(|load| load.units().round() as u64), Some(100));
    }

    #[test]
    fn many_jobs_have_coarser_maps() {
        assert_eq!([1, 364, 365, 1_000].map(ranges_for), [256, 256, 128, 64]);
        let mut maps = HeatMaps::default();
        let all = [(slice(0, u64::MAX), units(256))];
        for number in 0..365 {
            maps.record(&format!("j{number}").parse().unwrap(), 7, &all, None);
        }
        let columns = maps.columns_after(&"j0".parse().unwrap(), 0);
        let loads: Vec<_> = columns[0].loads().map(|load| load.units().round() as u64).collect();
        assert_eq!(loads, [2; 128]);
    }
}
