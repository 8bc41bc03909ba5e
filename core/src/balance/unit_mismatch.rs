//! Detects tasks that report load in another unit than the rest, by mistake or on purpose. One such
//! report must not decide the placement of all keys.
//!
//! Real load concentrates on few keys, and the balancer spreads it. So a task may carry a thousand
//! times the load of others, but not on each of its slices. If the median slice of a task weighs a
//! thousand times the mean slice of the others, the units differ, such as bytes and requests.
//!
//! The reported loads are then scaled: the task's median slice weighs as much as the mean slice of
//! the others. The differences between the task's own slices still count.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::balance::load_table::UnitScale;
use crate::model::load::Load;
use crate::model::report::Report;
use crate::model::task::SessionId;

/// A median slice above this multiple of the others' mean slice indicates another unit.
const MISMATCH_FACTOR: u64 = 1_000;
/// With fewer slices, a hot key could be the median.
const SLICES_MIN: usize = 8;
/// The units that the other tasks must have counted for a comparison.
const SIGNIFICANT_UNITS: u128 = 20;

/// Returns the tasks that report in another unit, judged by the newest report of each task.
pub fn find_unit_mismatches<'a>(
    reports: impl Iterator<Item = &'a Report>,
) -> BTreeMap<SessionId, UnitScale> {
    let reports: Vec<(&Report, u128)> = reports.map(|report| (report, total(report))).collect();
    let all: u128 = reports.iter().map(|(_, total)| total).sum();
    let slices: usize = reports.iter().map(|(report, _)| report.slices.len()).sum();
    let scale = |(report, total): &(&Report, u128)| {
        let others = all - total;
        let count = slices - report.slices.len();
        let mean = u64::try_from(others / count.max(1) as u128).unwrap_or(u64::MAX);
        let has_few_slices = report.slices.len() < SLICES_MIN;
        if has_few_slices || mean == 0 || *total < others || !is_significant(others, report.window)
        {
            return None;
        }
        let median = median(report);
        let is_mismatch = median.milli() > mean.saturating_mul(MISMATCH_FACTOR);
        is_mismatch
            .then_some((report.session, UnitScale { counts: Load::from_milli(mean), of: median }))
    };
    reports.iter().filter_map(scale).collect()
}

fn total(report: &Report) -> u128 {
    report.slices.iter().map(|(_, load)| u128::from(load.milli())).sum()
}

fn is_significant(load: u128, window: Duration) -> bool {
    load * window.as_millis() >= SIGNIFICANT_UNITS * 1_000_000
}

/// Returns the median load of the reported slices.
fn median(report: &Report) -> Load {
    let mut loads: Vec<Load> = report.slices.iter().map(|(_, load)| *load).collect();
    loads.sort_unstable();
    loads.get(loads.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::generation::Generation;
    use crate::model::key_hash::SliceKey;
    use crate::model::slice::Slice;

    /// Builds a report with one slice for each load, in units.
    fn report(session: u64, loads: &[u64]) -> Report {
        let slice = |at: u64| Slice::new(SliceKey(at), SliceKey(at)).unwrap();
        let load = |(at, load): (u64, &u64)| (slice(at), Load::from_milli(load * 1_000));
        let slices = (0..).zip(loads.iter().flat_map(|load| [load; 4])).map(load).collect();
        Report::new(SessionId(session), Generation::ZERO, Duration::from_secs(5), slices)
    }

    fn found(reports: &[Report]) -> Vec<u64> {
        find_unit_mismatches(reports.iter()).keys().map(|session| session.0).collect()
    }

    #[test]
    fn one_that_counts_in_another_unit_is_found_and_scaled() {
        let reports = [report(1, &[10, 20, 30]), report(2, &[1_000_000_000, 2_000_000_000, 5])];
        assert_eq!(found(&reports), [2]);
        let scale = find_unit_mismatches(reports.iter())[&SessionId(2)];
        let units = |units: u64| scale.apply(Load::from_milli(units * 1_000)).milli() / 1_000;
        assert_eq!([units(1_000_000_000), units(2_000_000_000), units(5)], [20, 40, 0]);
    }

    #[test]
    fn heat_is_not_odd() {
        let cases: [(&str, &[Report]); 5] = [
            ("a hot key", &[report(1, &[10, 20, 30]), report(2, &[1_000_000_000, 20, 5])]),
            ("ten times the load", &[report(1, &[10, 20, 30]), report(2, &[100, 200, 300])]),
            ("nothing to compare with", &[report(1, &[0, 0, 0]), report(2, &[1_000_000; 3])]),
            ("a hot key of its own", &[report(1, &[10, 20]), report(2, &[1_000_000])]),
            ("nobody", &[]),
        ];
        for (what, reports) in cases {
            assert_eq!(found(reports), [], "{what}");
        }
    }
}
