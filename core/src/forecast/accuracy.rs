//! Tracks how far the measured loads of tasks were from their forecasts. All ratios are relative to
//! the mean load of a task.

use crate::load::Load;
use crate::session_index::PerSession;

/// The sums over the slices of one task, at an update.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskLoads {
    /// The forecast before the update.
    pub(super) expected: Load,
    pub(super) measured: Load,
    /// The forecast after the update.
    pub(super) forecast: Load,
}

/// Returns the typical error and the worst surprise, in millionths of the mean.
///
/// The typical error is the median over the tasks, so one outlier has little weight. For a normal
/// distribution a standard deviation is 1.48 medians. Of n tasks the unluckiest is sqrt(2 ln n)
/// deviations off by chance; anything beyond that is a surprise.
pub(super) fn errors(tasks: &PerSession<Option<TaskLoads>>) -> (u32, u32) {
    let tasks = tasks.iter().filter_map(|(_, loads)| *loads);
    let tasks: Vec<(Load, Load)> = tasks.map(|task| (task.expected, task.measured)).collect();
    let total: u64 = tasks.iter().map(|(_, measured)| measured.milli()).sum();
    let count = tasks.len() as u64;
    let mean = u128::from((total / count.max(1)).max(1));
    let mut errors: Vec<u64> = tasks.iter().map(|(e, m)| e.milli().abs_diff(m.milli())).collect();
    errors.sort_unstable();
    let median = errors.get(errors.len() / 2).copied().unwrap_or(0);
    let above = tasks.iter().map(|(e, m)| m.milli().saturating_sub(e.milli()));
    let worst = u128::from(above.max().unwrap_or(0)) * 1_000_000 / mean;
    let deviation = u128::from(median) * 1_480_000 / mean;
    // ln n = 0.693 log2 n; the root in thousandths.
    let unluckiest = (2 * 693 * 1_000 * u64::from(count.max(2).ilog2())).isqrt();
    let by_chance = deviation * u128::from(unluckiest) / 1_000;
    let bounded = |millionths: u128| millionths.min(MOST) as u32;
    (bounded(deviation), bounded(worst.saturating_sub(by_chance)))
}

/// An error counts as one mean load at most, in millionths.
const MOST: u128 = 1_000_000;
