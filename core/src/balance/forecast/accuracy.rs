//! Tracks how far the measured loads of tasks were from their forecasts. All ratios are relative to
//! the mean load of a task.

use std::collections::VecDeque;

use crate::model::load::Load;
use crate::model::session_index::PerSession;
use crate::model::spec::Ratio;

/// The sums over the slices of one task, at an update.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskLoads {
    /// The forecast before the update.
    pub(super) expected: Load,
    pub(super) measured: Load,
    /// The forecast after the update.
    pub(super) forecast: Load,
}

/// The forecast errors of one round.
pub(super) struct RoundErrors {
    /// The standard deviation of the tasks' errors. It is derived from their median, so one outlier
    /// has little weight.
    pub(super) deviation: Ratio,
    /// How far the worst task exceeded its forecast, beyond chance.
    pub(super) surprise: Ratio,
}

impl RoundErrors {
    /// Compares the measured load of each task with its forecast.
    pub(super) fn of(tasks: &PerSession<Option<TaskLoads>>) -> Self {
        let tasks: Vec<TaskLoads> = tasks.iter().filter_map(|(_, loads)| *loads).collect();
        let total: u64 = tasks.iter().map(|task| task.measured.milli()).sum();
        let count = tasks.len() as u64;
        let mean = u128::from((total / count.max(1)).max(1));
        let error = |task: &TaskLoads| task.expected.milli().abs_diff(task.measured.milli());
        let mut errors: Vec<u64> = tasks.iter().map(error).collect();
        errors.sort_unstable();
        let median = errors.get(errors.len() / 2).copied().unwrap_or(0);
        let excess = |task: &TaskLoads| task.measured.milli().saturating_sub(task.expected.milli());
        let max_excess = tasks.iter().map(excess).max().unwrap_or(0);

        // Until they are capped, these ratios may be too large for a `Ratio`.
        let wide = |ratio: Ratio| u128::from(ratio.millionths());
        let capped = |ratio: u128| Ratio::from_millionths(ratio.min(wide(ERROR_MAX)) as u32);
        let worst = u128::from(max_excess) * wide(ONE) / mean;
        let deviation = u128::from(median) * wide(DEVIATION_PER_MEDIAN) / mean;
        let by_chance = deviation * wide(expected_maximum(count)) / wide(ONE);
        Self { deviation: capped(deviation), surprise: capped(worst.saturating_sub(by_chance)) }
    }
}

/// The forecast errors of the last rounds.
#[derive(Clone, Debug)]
pub(super) struct ErrorHistory {
    deviation: Ratio,
    /// The newest is last.
    surprises: VecDeque<Ratio>,
}

impl ErrorHistory {
    pub(super) const fn new() -> Self {
        Self { deviation: Ratio::percent(0), surprises: VecDeque::new() }
    }

    /// Adds a round's deviation to the moving average, with a weight of a fifth.
    pub(super) const fn note_deviation(&mut self, deviation: Ratio) {
        self.deviation = match self.deviation.millionths() {
            0 => deviation,
            old => Ratio::from_millionths(old / 10 * 8 + deviation.millionths() / 10 * 2),
        };
    }

    pub(super) fn note_surprise(&mut self, surprise: Ratio) {
        self.surprises.push_back(surprise);
        self.surprises.drain(..self.surprises.len().saturating_sub(SURPRISE_ROUNDS));
    }

    /// Returns the typical difference between a task's measured load and its forecast.
    pub(super) const fn deviation(&self) -> Ratio {
        self.deviation
    }

    pub(super) fn median_surprise(&self) -> Ratio {
        // Missing rounds count as zero, because the first measurements of a job are always a
        // surprise.
        let mut sorted = [Ratio::percent(0); SURPRISE_ROUNDS];
        sorted.iter_mut().zip(&self.surprises).for_each(|(slot, surprise)| *slot = *surprise);
        sorted.sort_unstable();
        sorted[SURPRISE_ROUNDS / 2]
    }
}

/// Returns how many standard deviations the unluckiest of n tasks is off by chance: sqrt(2 ln n).
fn expected_maximum(tasks: u64) -> Ratio {
    let square = 2 * LN_2.millionths() * tasks.max(2).ilog2();
    // The root of millionths is in thousandths.
    Ratio::from_millionths(square.isqrt() * 1_000)
}

const ONE: Ratio = Ratio::percent(100);
const LN_2: Ratio = Ratio::from_millionths(693_000);
/// The standard deviation of a normal distribution, relative to its median absolute error.
const DEVIATION_PER_MEDIAN: Ratio = Ratio::percent(148);
/// An error counts as one mean load at most.
const ERROR_MAX: Ratio = ONE;
/// How many rounds of surprises to remember. Their median ignores single events.
const SURPRISE_ROUNDS: usize = 9;
