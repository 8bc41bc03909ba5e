//! Forecasts the load of the next round from smoothed measurements.
//!
//! Even under steady load, the count of a slice's requests differs from round to round. A planner
//! that followed the raw counts would keep moving slices for nothing. So the forecast averages
//! them, and also works out how far the result can be trusted:
//!
//! - An *estimate* is the moving average of a slice's load (`smoothing`).
//! - *Counting noise* is the random variation of a count of n requests: about sqrt(n).
//! - The *error* is how far the estimated load of a task is typically off.
//! - A *surprise* is load that exceeds a task's forecast by more than chance explains (`accuracy`).
//!
//! The planner widens its band by errors and surprises, so that they move no slices.

mod smoothing;
mod accuracy;

use std::borrow::Cow;
use std::time::Duration;

use crate::balance::forecast::accuracy::{ErrorHistory, RoundErrors, TaskLoads};
use crate::balance::forecast::smoothing::{Estimate, to_f64};
use crate::balance::load_table::{LoadTable, Measurement};
use crate::model::assignment::Assignment;
use crate::model::load::Load;
use crate::model::report::{HotKey, load_within};
use crate::model::session_index::PerSession;
use crate::model::slice::Slice;
use crate::model::slice_map::{SliceCursor, SliceMap};
use crate::model::spec::Ratio;
use crate::model::task::SessionId;

pub use smoothing::Smoothing;

/// The expected load of each slice in the next round, and the recent forecast error.
#[derive(Clone, Debug)]
pub struct Forecast {
    estimate: SliceMap<Estimate>,
    /// The loads of the tasks that had slices at the last update.
    tasks: PerSession<Option<TaskLoads>>,
    smoothing: Smoothing,
    /// Hot keys in order, except those with a slice of their own. Each is included in the estimate
    /// of its slice.
    hot: Vec<HotKey>,
    history: ErrorHistory,
    /// The typical error of a task's estimated load, relative to the mean.
    error: Ratio,
    /// Below this load, the estimate of a task rests on too few requests.
    min_significant_load: Load,
    /// Whether any load was ever measured.
    has_measurements: bool,
}

impl Forecast {
    /// Starts from the loads stored with the assignment.
    pub fn new(assignment: &Assignment) -> Self {
        Self::with(assignment, Smoothing::STANDARD)
    }

    /// Starts with another smoothing, to study its effect.
    pub fn with(assignment: &Assignment, smoothing: Smoothing) -> Self {
        let total: Load = assignment.slices.iter().map(|(_, assigned)| assigned.load).sum();
        let mean = total.share(1, assignment.tasks.len().max(1) as u128);
        let estimate = assignment.slices.map(|_, assigned| {
            // The long-run load is not stored. But a slice with several replicas was once hot
            // enough for them, so we assume such a load. Otherwise a new leader could remove the
            // replicas of a slice that is quiet just now.
            let replicas = assigned.replicas.as_slice().len();
            let past_load =
                mean.share(if replicas > 1 { replicas as u128 } else { 0 }, REPLICA_LOAD_DIVISOR);
            Estimate::new(assigned.load, assigned.load.max(past_load), 1)
        });

        Self {
            has_measurements: has_load(&estimate),
            estimate,
            tasks: assignment.per_task(),
            smoothing,
            hot: Vec::new(),
            history: ErrorHistory::new(),
            error: Ratio::percent(0),
            min_significant_load: Load::ZERO,
        }
    }

    /// Takes the measurements since the last round.
    pub fn update(&mut self, assignment: &Assignment, table: &LoadTable) {
        // If slices were split or merged since the last round, the estimates follow them first.
        if let Cow::Owned(estimate) = self.estimate_of(assignment) {
            self.estimate = estimate;
        }

        let window = table.window();
        let tasks = self.update_estimates(assignment, table);
        self.hot = self.updated_hot_keys(table, window);

        let errors = RoundErrors::of(&tasks);
        self.tasks = tasks;
        // The first measurement had no forecast, so its deviation would say nothing.
        if self.has_measurements {
            self.history.note_deviation(errors.deviation);
        }
        self.has_measurements = self.has_measurements || has_load(&self.estimate);

        let measurements = self.mean_sample_size();
        // A round that was brought forward may have no reports. The error then stays as it was.
        if !window.is_zero() {
            self.error = self.uncertainty(assignment, window, measurements);
            let seconds = window.as_secs_f64() * measurements;
            self.min_significant_load =
                Load::from_milli((SIGNIFICANT_REQUESTS * 1_000.0 / seconds).ceil() as u64);
        }
        self.history.note_surprise(errors.surprise);
    }

    /// Blends the measurement of each slice into its estimate. Returns the sums for each task.
    fn update_estimates(
        &mut self,
        assignment: &Assignment,
        table: &LoadTable,
    ) -> PerSession<Option<TaskLoads>> {
        let smoothing = self.smoothing;
        let threshold = smoothing.change_threshold(assignment.slices.count());
        let mut tasks = assignment.per_task::<Option<TaskLoads>>();
        let mut measurements = table.measurements(assignment).into_iter();

        for ((_, assigned), estimate) in assignment.slices.iter().zip(self.estimate.values_mut()) {
            let replicas = assigned.replicas.as_slice();
            let expected = estimate.load().each_of(replicas.len());

            let mut sum = Load::ZERO;
            let mut max_window = Duration::ZERO;
            for (replica, measured) in replicas.iter().zip(&mut measurements) {
                // We assume that a replica without a report had the expected load. Counting it as
                // zero would make the slice look colder than it is.
                let Measurement { window, load: measured } =
                    measured.unwrap_or(Measurement { window: Duration::ZERO, load: expected });
                if let Some(task) = tasks.get_mut(replica.session) {
                    let task = task.get_or_insert_default();
                    task.expected += expected;
                    task.measured += measured;
                }
                sum += measured;
                max_window = max_window.max(window);
            }

            if !max_window.is_zero() {
                // The long-run load rises faster than it falls, so noise alone would push it up.
                // That is why it follows a lower bound of the measurement.
                let min_load = lower_bound(sum, max_window);
                let usual = smoothing.drift(estimate.usual, min_load);
                *estimate = if self.has_measurements {
                    Estimate { usual, ..smoothing.blend(*estimate, sum, max_window, threshold) }
                } else {
                    Estimate::new(sum, min_load, 1)
                };
            }

            for replica in replicas {
                if let Some(Some(task)) = tasks.get_mut(replica.session) {
                    task.forecast += estimate.load().each_of(replicas.len());
                }
            }
        }
        tasks
    }

    /// Returns the typical error of a task's estimated load. It is the counting noise after
    /// averaging, scaled up if measurements were off by more than counting noise.
    fn uncertainty(&self, assignment: &Assignment, window: Duration, measurements: f64) -> Ratio {
        let total: Load = self.estimate.values().map(Estimate::load).sum();
        let requests = total.units() * window.as_secs_f64();
        let tasks = assignment.tasks.len().max(1) as f64;
        let mean = (requests / tasks).max(1.0);

        // Real requests come in bursts, so loads deviate more than independent requests would. The
        // burstiness compares the observed deviation with that of pure counting noise.
        let noise = (requests / tasks).sqrt() / mean;
        let burstiness = (to_f64(self.history.deviation()) / noise.max(1e-9)).max(1.0);
        let widening = burstiness.powf(to_f64(self.smoothing.burst_exponent()));

        // The variance of a count equals the count, and averaging divides it.
        let variance = requests / measurements;
        let error = (variance / tasks).sqrt() / mean * widening;
        Ratio::from_millionths((error * 1e6).min(1e6) as u32)
    }

    /// Returns how many measurements the estimates are worth on average. Each counts by its load.
    fn mean_sample_size(&self) -> f64 {
        let mut total = 0.0;
        let mut variance = 0.0;
        for estimate in self.estimate.values() {
            total += estimate.micro as f64;
            variance += estimate.micro as f64 / self.smoothing.measurements(estimate.age);
        }
        if total > 0.0 { total / variance } else { 1.0 }
    }

    /// Returns the hot keys: those reported since the last round, smoothed, and earlier ones at
    /// half their load. Keys with a slice of their own are left out, because their slice is
    /// measured.
    fn updated_hot_keys(&self, table: &LoadTable, window: Duration) -> Vec<HotKey> {
        // A few requests for the same key can be chance.
        let seconds = window.as_secs_f64();
        let mut reported = table.hot_keys();
        reported.retain(|hot| hot.load.milli() as f64 * seconds >= HOT_REQUESTS_MIN * 1_000.0);

        let threshold = self.smoothing.change_threshold(self.estimate.count());
        let mut hot = Vec::new();
        for new in &reported {
            let load = match find_hot_key(&self.hot, new) {
                Some(old) => {
                    let old = Estimate::new(old.load, old.load, u8::MAX);
                    self.smoothing.blend(old, new.load, window, threshold).load()
                }
                None => new.load,
            };
            hot.push(HotKey { load, ..*new });
        }

        // Tasks report only their hottest keys, so a key that is missing may still have load. It
        // fades over several rounds.
        for old in &self.hot {
            if find_hot_key(&reported, old).is_none() {
                hot.push(HotKey { load: old.load.share(1, 2), ..*old });
            }
        }

        hot.retain(|hot| hot.load > Load::ZERO);
        hot.sort_unstable();
        hot.into_iter().filter_map(|hot| self.fit_into_slice(hot)).collect()
    }

    /// Limits a hot key's load to that of its slice, because the two are smoothed separately.
    /// Returns `None` if the key has a slice of its own, or has become negligible.
    fn fit_into_slice(&self, hot: HotKey) -> Option<HotKey> {
        let own = hot.slice();
        if self.estimate.touching(own).all(|(slice, _)| slice.overlap(own) == Some(slice)) {
            return None;
        }

        let around: Load = self.estimate.touching(own).map(|(_, estimate)| estimate.load()).sum();
        let load = hot.load.min(around);
        (load.milli() * HOT_LOAD_DIVISOR >= around.milli()).then_some(HotKey { load, ..hot })
    }

    /// Returns the previous estimate of a slice. If it was split or merged since, the long-run load
    /// is shared out like the load.
    fn previous_estimate(&self, cursor: &mut SliceCursor<'_, Estimate>, slice: Slice) -> Estimate {
        if let Some(same) = cursor.exactly(slice) {
            return *same;
        }

        let usual = |(part, estimate): (Slice, &Estimate)| {
            let within = self.load_within(part, estimate.load(), slice).milli();
            match (estimate.load().milli(), part.overlap(slice)) {
                // The part has no current load to go by, so we share by width.
                (0, Some(common)) => estimate.usual.share(common.width(), part.width()),
                (load, _) => estimate.usual.share(within.into(), load.max(1).into()),
            }
        };
        let usual = self.estimate.touching(slice).map(usual).sum();

        let (_, Estimate { age, .. }) = self.estimate.get(slice.first());
        Estimate::new(self.load_of(slice), usual, *age)
    }

    /// Returns the load of each slice of an assignment, in order.
    pub fn loads(&self, assignment: &Assignment) -> Vec<Load> {
        self.estimate_of(assignment).values().map(Estimate::load).collect()
    }

    /// Returns the present and the long-run load of each slice of an assignment, in order.
    pub fn loads_now_and_usual(&self, assignment: &Assignment) -> (Vec<Load>, Vec<Load>) {
        self.estimate_of(assignment).values().map(|it| (it.load(), it.usual)).unzip()
    }

    /// Returns the estimates for the slices of an assignment.
    fn estimate_of(&self, assignment: &Assignment) -> Cow<'_, SliceMap<Estimate>> {
        if self.estimate.has_slices_of(&assignment.slices) {
            return Cow::Borrowed(&self.estimate);
        }
        let mut cursor = self.estimate.cursor();
        Cow::Owned(assignment.slices.map(|slice, _| self.previous_estimate(&mut cursor, slice)))
    }

    /// Returns the load of a task, as of the last update.
    pub fn load_of_task(&self, session: SessionId) -> Load {
        self.tasks.get(session).copied().flatten().unwrap_or_default().forecast
    }

    /// Returns true if the load of a task rests on too few requests to tell it from chance.
    /// Requests add up over rounds.
    pub fn has_too_few_requests(&self, session: SessionId) -> bool {
        self.load_of_task(session) < self.min_significant_load
    }

    /// Estimates the load of any slice. If it was split or merged since, hot keys count where they
    /// lie, and the rest is shared out by width.
    pub fn load_of(&self, slice: Slice) -> Load {
        let parts = self.estimate.touching(slice);
        parts.map(|(part, estimate)| self.load_within(part, estimate.load(), slice)).sum()
    }

    fn load_within(&self, part: Slice, load: Load, slice: Slice) -> Load {
        let common = part.overlap(slice);
        common.map_or(Load::ZERO, |common| load_within(common, part, load, &self.hot))
    }

    /// Returns the hot keys without a slice of their own, in order.
    pub fn hot(&self) -> &[HotKey] {
        &self.hot
    }

    /// Returns true if no task had any load at the last update.
    pub fn is_idle(&self) -> bool {
        let mut tasks = self.tasks.iter().filter_map(|(_, loads)| *loads).peekable();
        tasks.peek().is_some() && tasks.all(|task| task.measured == Load::ZERO)
    }

    /// Returns true if no load was ever measured.
    pub const fn is_fresh(&self) -> bool {
        !self.has_measurements
    }

    /// Returns the recent error of estimated task loads, relative to the mean task load.
    pub const fn error(&self) -> Ratio {
        self.error
    }

    /// Returns how far the worst task's load exceeded its forecast beyond chance, relative to the
    /// mean task load. This is the median of the last rounds.
    pub fn surprise(&self) -> Ratio {
        self.history.median_surprise()
    }
}

/// Returns the entry for the same key or group in a sorted list.
fn find_hot_key<'a>(list: &'a [HotKey], hot: &HotKey) -> Option<&'a HotKey> {
    let index = list.binary_search_by_key(&hot.place(), HotKey::place).ok()?;
    Some(&list[index])
}

/// Returns a lower bound of a load despite counting noise: two standard deviations less.
fn lower_bound(load: Load, window: Duration) -> Load {
    let seconds = window.as_secs_f64();
    let noise = 2.0 * (load.milli() as f64 * seconds / 1_000.0).sqrt() * 1_000.0 / seconds;
    load.saturating_sub(Load::from_milli(noise as u64))
}

/// The assumed load of a replica when it was added: the mean task load divided by this.
const REPLICA_LOAD_DIVISOR: u128 = 12;

/// The load of a task is significant from this many requests on. Counting noise is still a fifth of
/// the load then.
const SIGNIFICANT_REQUESTS: f64 = 20.0;

/// A key can be hot from this many requests in a round on. That is three standard deviations of
/// counting above zero.
const HOT_REQUESTS_MIN: f64 = 9.0;

/// A hot key is forgotten when its load falls below that of its slice divided by this.
const HOT_LOAD_DIVISOR: u64 = 1_000;

fn has_load(estimate: &SliceMap<Estimate>) -> bool {
    estimate.values().any(|estimate| estimate.load() > Load::ZERO)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::assignment::{Replica, Replicas, SliceAssignment};
    use crate::model::generation::Generation;
    use crate::model::report::Report;
    use crate::model::task::{Task, TaskInfo};

    fn served_by_one(milli: u64) -> Assignment {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let one = Replica { session: SessionId(1), since: Generation::ZERO };
        let load = Load::from_milli(milli);
        assignment.slices.set(
            Slice::FULL,
            SliceAssignment { replicas: Replicas::One(one), load, ..SliceAssignment::default() },
        );
        assignment
    }

    fn measured(milli: u64) -> LoadTable {
        let mut table = LoadTable::default();
        let slices = vec![(Slice::FULL, Load::from_milli(milli))];
        let window = Duration::from_secs(10);
        let report = Report::new(SessionId(1), Generation::ZERO, window, slices);
        table.receive(report.try_into().unwrap());
        table
    }

    #[test]
    fn chance_moves_an_estimate_a_little_and_news_all_the_way() {
        let assignment = served_by_one(10_000);
        let update = |milli| {
            let mut forecast = Forecast::new(&assignment);
            forecast.update(&assignment, &measured(milli));
            forecast.loads(&assignment)[0].milli()
        };
        // 100 requests were expected. 120 may be chance, 200 are not.
        assert_eq!(update(12_000), 11_000);
        assert_eq!(update(20_000), 20_000);
    }

    #[test]
    fn the_long_run_load_outlasts_a_calm_moment_and_a_split() {
        let whole = served_by_one(10_000);
        let mut forecast = Forecast::new(&whole);
        forecast.update(&whole, &measured(1_000));
        let now = forecast.loads(&whole)[0];
        let usual = forecast.loads_now_and_usual(&whole).1[0];
        assert!(usual.milli() > 2 * now.milli(), "{usual:?} {now:?}");
        let mut halves = whole;
        halves.slices.split(crate::model::key_hash::SliceKey(1 << 63));
        assert_eq!(forecast.loads(&halves), [now.share(1, 2); 2]);
        let halves: Load = forecast.loads_now_and_usual(&halves).1.into_iter().sum();
        assert!(halves.milli().abs_diff(usual.milli()) <= 1, "{halves:?} {usual:?}");
    }

    /// Returns a job with one task that has measured these loads, round by round.
    fn after(loads: impl IntoIterator<Item = u64>) -> Forecast {
        let mut assignment = served_by_one(0);
        let info = TaskInfo::new("t".parse().unwrap(), 1, "h:1".parse().unwrap());
        assignment.tasks.insert(SessionId(1), Arc::new(Task::new(SessionId(1), info)));
        let mut forecast = Forecast::new(&assignment);
        loads.into_iter().for_each(|milli| forecast.update(&assignment, &measured(milli)));
        forecast
    }

    #[test]
    fn a_request_now_and_then_is_not_rounded_away() {
        // One request in ten rounds is 10 thousandths a second.
        let tenth = |round: u64| if round.is_multiple_of(10) { 100 } else { 0 };
        assert_eq!(after((0..205).map(tenth)).load_of(Slice::FULL).milli(), 10);
    }

    #[test]
    fn small_counts_add_up_until_they_say_something_and_fade_when_the_job_is_idle() {
        let too_few = |busy: usize, idle: usize| {
            // Six requests in a round.
            let loads = [vec![600; busy], vec![0; idle]].concat();
            after(loads).has_too_few_requests(SessionId(1))
        };
        assert_eq!([too_few(3, 0), too_few(4, 0), too_few(50, 200)], [true, false, true]);
    }

    #[test]
    fn a_round_without_reports_keeps_the_error() {
        let mut forecast = after([10_000; 3]);
        let error = forecast.error();
        assert!(error > Ratio::percent(1), "{error:?}");
        forecast.update(&served_by_one(0), &LoadTable::default());
        assert_eq!(forecast.error(), error);
    }

    #[test]
    fn without_a_report_the_stored_load_stands() {
        let assignment = served_by_one(10_000);
        let mut forecast = Forecast::new(&assignment);
        forecast.update(&assignment, &LoadTable::default());
        assert_eq!(forecast.loads(&assignment), [Load::from_milli(10_000)]);
        assert_eq!(forecast.error(), Ratio::from_millionths(0));
    }

    #[test]
    fn the_load_of_a_split_slice_is_shared_by_width() {
        let forecast = Forecast::new(&served_by_one(10_000));
        let (low, _) = Slice::FULL.split_at(Slice::FULL.middle().unwrap()).unwrap();
        assert_eq!(forecast.load_of(low), Load::from_milli(5_000));
    }
}
