//! Estimates how many times longer a task takes than its peers.
//!
//! The time includes the task's queue, which also forms by chance, and which overstates its cause.
//! So the time alone needs long to prove anything. But a task with a queue works as fast as it can:
//! after a chance burst it completes more requests than its peers, and a slow task completes fewer.
//! The further a task falls behind, the shorter is the wait, and the larger the step.

use std::time::Duration;

use crate::leader::performance::evidence::Evidence;
use crate::leader::performance::reading::{Reading, lower_quartile, median};

/// Why a task counts as slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowEvidence {
    /// How long it was slow before the last step.
    pub span: Duration,
    /// The time of the task's quick keys then.
    pub time: Duration,
    /// The same for the median task.
    pub usual: Duration,
}

/// The estimate for one task.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Slowness {
    /// How many times longer the task takes than its peers, up to `TIMES_MAX`, if it is slow.
    verdict: Option<(f64, SlowEvidence)>,
    /// That the task is slower than estimated, or faster.
    slower: Evidence,
    faster: Evidence,
    /// The task's time in the last reading.
    last_time: Duration,
    /// Whether that time was well above the estimate.
    pub(super) lags: bool,
}

impl Slowness {
    /// Takes a reading of this `length`, which has begun `since_moves` after the moves of the last
    /// step had ended. Returns true if the estimate has risen.
    pub(super) fn update(
        &mut self,
        reading: &Reading,
        peers: &Peers,
        length: Duration,
        since_moves: Duration,
    ) -> bool {
        let Some(time) = typical_time(reading) else {
            // Such a task has to get some keys again, or its recovery would never show.
            self.note_faster(length);
            return false;
        };
        // These requests have queued behind keys that are gone.
        if time > since_moves {
            return false;
        }

        let last_time = std::mem::replace(&mut self.last_time, time);
        let times = self.times();
        let measured = peers.ratio_of(reading, time);
        if measured < (times / NOISE).max(NOISE) {
            self.note_faster(length);
        } else {
            self.faster = Evidence::default();
        }
        self.lags = measured > times * SLOWER_ABOVE;
        if !self.lags {
            self.slower = Evidence::default();
            return false;
        }
        // A queue that shrinks needs no help, as after a pause. And a few keys may be slow by luck.
        if time < last_time.mul_f64(SHRINKS_BELOW) || !peers.is_outlier(reading) {
            return false;
        }

        let effect = Effect {
            by_time: measured / times,
            by_throughput: (peers.throughput / reading.throughput() / times).max(1.0),
            keys: reading.times.len(),
            progress: 1.0 - time.saturating_sub(last_time).div_duration_f64(length),
        };
        self.slower.add(length, effect.wait());
        // A single reading may be all pause.
        if !self.slower.is_conclusive() || self.slower.span() == length {
            return false;
        }
        let span = std::mem::take(&mut self.slower).span();
        let evidence = SlowEvidence { span, time, usual: peers.usual };
        self.verdict = Some(((times * effect.step()).min(TIMES_MAX), evidence));
        self.times() > times
    }

    /// Returns the part of the task's capacity that counts, if it is slow.
    pub(super) fn weight(&self) -> Option<(f64, SlowEvidence)> {
        self.verdict.map(|(times, evidence)| (1.0 / times, evidence))
    }

    fn times(&self) -> f64 {
        self.verdict.map_or(1.0, |(times, _)| times)
    }

    fn note_faster(&mut self, length: Duration) {
        self.faster.add(length, FASTER_WAIT);
        if self.faster.is_conclusive() {
            let times = self.times() / FALL.powf(length.div_duration_f64(FALL_EVERY));
            self.verdict = self.verdict.filter(|_| times > 1.0).map(|(_, it)| (times, it));
        }
    }
}

/// How much slower than estimated a task is in one reading.
struct Effect {
    by_time: f64,
    /// At least one.
    by_throughput: f64,
    /// The number of keys that show it.
    keys: usize,
    /// How far the beginnings of its requests have advanced since the last reading, as a share of
    /// the time between the two. After a stall, the responses of many seconds belong to requests of
    /// one moment, and say nothing about later ones.
    progress: f64,
}

impl Effect {
    /// Returns how long this has to last to leave no reasonable doubt. The weight of evidence grows
    /// with the square of an effect, as in any test of a mean.
    fn wait(&self) -> Duration {
        // A task without a queue may just get fewer requests.
        let size = self.by_throughput.powi(2).min(self.by_time / SLOWER_ABOVE);
        let size = size.min(WAIT_MAX.div_duration_f64(WAIT_MIN));
        let certainty = (self.keys as f64 / KEYS_CERTAIN).min(1.0).powi(2);
        WAIT_MAX.div_f64((size * certainty * self.progress).max(1.0))
    }

    /// Returns the factor for the estimate. The truth lies between the throughput, which the
    /// requests may limit, and the time, which includes the queue.
    fn step(&self) -> f64 {
        let least = self.by_throughput.min(self.by_time);
        (least * (self.by_time / least).sqrt().min(RISE_BY_TIME_MAX)).min(RISE_MAX)
    }
}

/// The times of tasks that should be equally fast.
pub(super) struct Peers {
    /// The time and the capacity of the median task.
    usual: Duration,
    capacity: f64,
    /// The median of the tasks' good responses.
    throughput: f64,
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
        let mut throughputs: Vec<f64> = readings.iter().map(|it| it.throughput()).collect();
        throughputs.sort_by(f64::total_cmp);
        let throughput = throughputs[throughputs.len() / 2];
        Self { usual, capacity, throughput, times, deviations }
    }

    /// Returns how many times longer a task takes, beyond what a smaller capacity explains.
    fn ratio_of(&self, reading: &Reading, time: Duration) -> f64 {
        time.div_duration_f64(self.usual) * (reading.capacity / self.capacity).min(1.0)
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
pub(super) fn typical_time(reading: &Reading) -> Option<Duration> {
    lower_quartile(&reading.times).map(|time| time.max(TIME_MIN))
}

/// The estimate rises if a task takes this many times longer than estimated.
const SLOWER_ABOVE: f64 = 1.5;
/// The wait for a task that keeps up with its peers: eight reports. With less, the random queues of
/// a busy job move keys.
const WAIT_MAX: Duration = Duration::from_secs(38);
/// The wait for the largest effect: one report, which is longer than a pause that should pass.
const WAIT_MIN: Duration = Duration::from_secs(5);
/// The quartile of fewer keys is so noisy that it hardly shortens the wait.
const KEYS_CERTAIN: f64 = 7.0;
/// A queue shrinks if the time falls below this share of the last one.
const SHRINKS_BELOW: f64 = 0.7;
/// A slow task's keys must also rank at least this many standard deviations above those of all
/// tasks.
const DEVIATIONS_MIN: f64 = 2.0;
/// The largest step by the time alone. A full queue makes a task look far slower than it is.
const RISE_BY_TIME_MAX: f64 = 2.0;
/// The largest step. If costly keys are the cause, a larger one would overload the other tasks.
const RISE_MAX: f64 = 3.0;
/// The estimate falls if a task takes less time than estimated, beyond this factor of noise.
const NOISE: f64 = 1.25;
/// The estimate falls once the task has been faster for this long: three reports.
const FASTER_WAIT: Duration = Duration::from_secs(12);
/// The step down. A task that was four times slower has its share again within three minutes.
const FALL: f64 = 1.1;
const FALL_EVERY: Duration = Duration::from_secs(10);
/// A slow task keeps at least this part (1/n) of its capacity.
const TIMES_MAX: f64 = 8.0;
/// Shorter times count as this long. They depend more on the network and the scheduler than on the
/// task, and a task that is overloaded takes longer.
const TIME_MIN: Duration = Duration::from_millis(10);
