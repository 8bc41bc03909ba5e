//! Estimates how many times longer a task takes than its peers.
//!
//! The time includes the task's queue, so it falls when keys leave. The estimate therefore rises in
//! steps, and falls in smaller ones.

use std::time::Duration;

use crate::leader::performance::reading::{Reading, lower_quartile, median};

/// The estimate for one task.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slowness {
    /// How many times longer the task takes than its peers, from 1 to `TIMES_MAX`.
    times: f64,
    /// For how many periods in a row the task was slower than that, or faster.
    slower_for: u32,
    faster_for: u32,
}

impl Default for Slowness {
    fn default() -> Self {
        Self { times: 1.0, slower_for: 0, faster_for: 0 }
    }
}

impl Slowness {
    /// Takes the reading of a period that was `elapsed_periods` times as long as usual.
    pub(super) fn update(&mut self, reading: &Reading, peers: &Peers, elapsed_periods: f64) {
        // A task without responses has to get some keys again, or its recovery would never show.
        let measured = peers.ratio_of(reading).unwrap_or(1.0);
        let is_slower = measured > self.times * SLOWER_ABOVE && peers.is_outlier(reading);
        let is_faster = measured < (self.times / NOISE).max(NOISE);
        self.slower_for = if is_slower { self.slower_for.saturating_add(1) } else { 0 };
        self.faster_for = if is_faster { self.faster_for.saturating_add(1) } else { 0 };
        // After a step, the queue needs a period to drain.
        if self.slower_for >= SLOWER_PERIODS && self.slower_for.is_multiple_of(2) {
            self.times = (self.times * (measured / self.times).sqrt().min(RISE_MAX)).min(TIMES_MAX);
        } else if self.faster_for >= FASTER_PERIODS {
            self.times = (self.times / FALL.powf(elapsed_periods)).max(1.0);
        }
    }

    /// Returns the part of the task's capacity that counts, if it is slow.
    pub(super) fn weight(&self) -> Option<f64> {
        (self.times > 1.0).then(|| 1.0 / self.times)
    }
}

/// The times of tasks that should be equally fast.
pub(super) struct Peers {
    /// The time and the capacity of the median task.
    usual: Duration,
    capacity: f64,
    /// The times of all keys, sorted.
    times: Vec<Duration>,
    /// How many standard deviations the ranks of a task's keys may be off by chance.
    deviations: f64,
}

impl Peers {
    pub(super) fn of(readings: &[&Reading]) -> Self {
        let tasks = readings.iter().filter_map(|it| Some((typical_time(it)?, it.capacity)));
        let mut tasks: Vec<(Duration, f64)> = tasks.collect();
        tasks.sort_by_key(|(time, _)| *time);
        let (usual, capacity) = median(&tasks).unwrap_or((TIME_MIN, 1.0));
        let mut times: Vec<Duration> = readings.iter().flat_map(|it| &it.times).copied().collect();
        times.sort_unstable();
        // Of n tasks the unluckiest is sqrt(2 ln n) deviations off.
        let deviations = (2.0 * (readings.len() as f64).ln()).sqrt().max(DEVIATIONS_MIN);
        Self { usual, capacity, times, deviations }
    }

    /// Returns how many times longer a task takes, beyond what a smaller capacity explains.
    fn ratio_of(&self, reading: &Reading) -> Option<f64> {
        let declared = (reading.capacity / self.capacity).min(1.0);
        Some(typical_time(reading)?.div_duration_f64(self.usual) * declared)
    }

    /// Returns true if the keys of a task rank as slower than chance explains (Mann and Whitney's
    /// test). A task may have a few slow keys by luck.
    fn is_outlier(&self, reading: &Reading) -> bool {
        let rank = |time: &Duration| {
            let below = self.times.partition_point(|other| other < time);
            (below + self.times.partition_point(|other| other <= time)) as f64 / 2.0
        };
        let own = reading.times.len() as f64;
        let all = self.times.len() as f64;
        let excess = reading.times.iter().map(rank).sum::<f64>() - own * all / 2.0;
        excess > self.deviations * (own * (all - own) * (all + 1.0) / 12.0).sqrt()
    }
}

/// Returns the time of a task's quick keys. Cache misses and polls do not change it, but a slow
/// machine or a standing queue does.
fn typical_time(reading: &Reading) -> Option<Duration> {
    lower_quartile(&reading.times).map(|time| time.max(TIME_MIN))
}

/// The estimate rises if a task takes this many times longer than estimated.
const SLOWER_ABOVE: f64 = 1.5;
/// The estimate rises only after this many slower periods in a row. With fewer, stalls and the
/// random queues of a busy job move keys.
const SLOWER_PERIODS: u32 = 4;
/// A slow task's keys must also rank at least this many standard deviations above those of all
/// tasks.
const DEVIATIONS_MIN: f64 = 2.0;
/// The largest step up. A full queue makes a task look far slower than it is.
const RISE_MAX: f64 = 2.0;
/// The estimate falls if a task takes less time than estimated, beyond this factor of noise.
const NOISE: f64 = 1.25;
/// The estimate falls only after this many faster periods in a row.
const FASTER_PERIODS: u32 = 3;
/// The step down. A task that was four times slower has its share again within three minutes.
const FALL: f64 = 1.1;
/// A slow task keeps at least this part (1/n) of its capacity.
const TIMES_MAX: f64 = 8.0;
/// Shorter times count as this long. They depend more on the network and the scheduler than on the
/// task, and a task that is overloaded takes longer.
const TIME_MIN: Duration = Duration::from_millis(10);
