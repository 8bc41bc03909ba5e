//! Statistics of a run: totals for the whole run, and the load of the latest window, which shows
//! the balance.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use http::{Method, StatusCode};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_plumbing::lock::lock;
use mandoline_sim::log_reader::SkippedLines;
use tokio::time::Instant;

use crate::drive::client::DriverReply;
use crate::drive::histogram::Histogram;

/// The totals of a run.
#[derive(Clone, Debug, Default)]
pub struct RunTotals {
    /// The run's duration so far, or in all.
    pub elapsed: Duration,
    /// Requests that were answered or failed, with fills.
    pub requests: u64,
    /// Requests without a response, or with a status from 500 on.
    pub failed: u64,
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found none.
    pub misses: u64,
    /// Values written after a miss.
    pub fills: u64,
    /// Requests with another status below 500, such as 421 or 429.
    pub refused: u64,
    /// Requests given up when the run was stopped.
    pub abandoned: u64,
    /// Requests without a response so far.
    pub in_flight: u64,
    /// Requests sent at least `LATE` after they were due. Either the driver or the machine was too
    /// slow, or too many requests were running.
    pub late: u64,
    /// The longest delay.
    pub late_max: Duration,
    /// The cost of all answered requests.
    pub cost: u64,
    /// Totals by task, for responses that name their task.
    pub by_task: BTreeMap<Box<str>, TaskTotals>,
    /// Time from sending a request to the end of its response.
    pub latency: Histogram,
    /// Texts of the first failures.
    pub errors: Vec<String>,
    /// Number of passes over the recording.
    pub passes: u64,
    /// Lines of an access log that were skipped.
    pub skipped: SkippedLines,
}

/// A few lines for the user.
impl fmt::Display for RunTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
        let seconds = self.elapsed.as_secs_f64();
        write!(
            f,
            "load       {} requests in {seconds:.1} s, of cost {}: ",
            self.requests, self.cost
        )?;
        write!(f, "{} hits, {} misses, {} fills", self.hits, self.misses, self.fills)?;
        write!(f, ", {} refused, {} failed", self.refused, self.failed)?;
        if self.abandoned > 0 {
            write!(f, ", {} cancelled at the end", self.abandoned)?;
        }
        let p50 = self.latency.quantile(0.5);
        let p99 = self.latency.quantile(0.99);
        write!(f, "\nlatency    p50 {}, p99 {}", millis(p50), millis(p99))?;
        write!(f, ", max {}", millis(self.latency.max()))?;
        if self.late > 0 {
            write!(f, "; {} sent late, by up to {}", self.late, millis(self.late_max))?;
        }
        if self.passes > 1 {
            write!(f, "\nrecording  played {} times", self.passes)?;
        }
        let SkippedLines { malformed, without_key, far_off, late } = self.skipped;
        if self.skipped != SkippedLines::default() {
            write!(
                f,
                "\nlog        skipped lines: {malformed} malformed, {without_key} without the key"
            )?;
            write!(
                f,
                ", {far_off} with an implausible time; {late} logged more than ten minutes late"
            )?;
        }
        Ok(())
    }
}

/// Totals of one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskTotals {
    /// Answered requests.
    pub requests: u64,
    /// Their cost.
    pub cost: u64,
}

/// The load in a window of time.
#[derive(Clone, Debug, Default)]
pub struct RunWindow {
    /// Cost by task.
    pub by_task: BTreeMap<Box<str>, u64>,
    // Cost by key, for the first `WINDOW_KEYS` keys.
    by_key: HashMap<SliceKey, u64>,
    other_keys: u64,
}

impl RunWindow {
    /// Returns the greatest cost of a task over the mean of `tasks` tasks, or 1 without load.
    pub(crate) fn imbalance(&self, tasks: usize) -> f64 {
        let total: u64 = self.by_task.values().sum();
        over_mean(self.by_task.values().copied().max().unwrap_or(0), total, tasks)
    }

    /// Returns the imbalance of a good plan, made with knowledge of this window: the most expensive
    /// keys first, each to the task with the least load. Every key stays whole.
    pub(crate) fn best_imbalance(&self, tasks: usize) -> f64 {
        let mut costs: Vec<u64> = self.by_key.values().copied().collect();
        costs.sort_unstable_by_key(|cost| Reverse(*cost));
        let mut sums: BinaryHeap<Reverse<u64>> = (0..tasks).map(|_| Reverse(0)).collect();
        for cost in &costs {
            let Some(mut least) = sums.peek_mut() else { break };
            least.0 += cost;
        }
        let total = costs.iter().sum::<u64>() + self.other_keys;
        over_mean(sums.iter().map(|sum| sum.0).max().unwrap_or(0), total, tasks)
    }

    /// Adds a later window to this one.
    pub(crate) fn add(&mut self, later: &Self) {
        for (task, cost) in &later.by_task {
            *entry(&mut self.by_task, task) += cost;
        }
        for (key, cost) in &later.by_key {
            self.count_key(*key, *cost);
        }
        self.other_keys += later.other_keys;
    }

    fn count_key(&mut self, key: SliceKey, cost: u64) {
        let has_capacity = self.by_key.len() < WINDOW_KEYS;
        match self.by_key.entry(key) {
            Entry::Occupied(mut sum) => *sum.get_mut() += cost,
            Entry::Vacant(slot) if has_capacity => *slot.insert(0) += cost,
            Entry::Vacant(_) => self.other_keys += cost,
        }
    }
}

fn over_mean(max: u64, total: u64, tasks: usize) -> f64 {
    if total == 0 { 1.0 } else { (max as f64 * tasks as f64 / total as f64).max(1.0) }
}

/// The outcome of one request.
pub(crate) struct DriverOutcome<'a> {
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) cost: u64,
    pub(crate) key_hash: SliceKey,
    pub(crate) took: Duration,
    /// The response, or the reason for its absence.
    pub(crate) reply: &'a Result<DriverReply, String>,
}

/// Shared statistics of a run's requests.
#[derive(Debug)]
pub(crate) struct RunStats {
    start: Instant,
    // Held for a few lines without `.await`. That takes 0.2 us for a request, and sending one takes
    // some 50.
    sums: Mutex<RunSums>,
}

#[derive(Debug, Default)]
struct RunSums {
    totals: RunTotals,
    window: RunWindow,
    has_ended: bool,
}

impl RunStats {
    pub(crate) fn new(start: Instant) -> Self {
        Self { start, sums: Mutex::default() }
    }

    pub(crate) const fn start(&self) -> Instant {
        self.start
    }

    /// Records that a request was sent, `late` after its due time.
    pub(crate) fn record_sent(&self, late: Duration) {
        let totals = &mut self.lock().totals;
        totals.in_flight += 1;
        totals.late += u64::from(late >= LATE);
        totals.late_max = totals.late_max.max(late);
    }

    /// Records the end of a request.
    pub(crate) fn record(&self, outcome: &DriverOutcome<'_>) {
        let mut sums = self.lock();
        let RunSums { totals, window, .. } = &mut *sums;
        totals.in_flight -= 1;
        totals.requests += 1;
        totals.latency.record(outcome.took);

        let error = match outcome.reply {
            Ok(reply) if reply.status.is_server_error() => Some(reply.to_string()),
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        };
        if let Some(error) = error {
            totals.failed += 1;
            if totals.errors.len() < ERRORS_MAX {
                let after = self.start.elapsed().as_secs_f64();
                let path: String = outcome.path.chars().take(80).collect();
                totals
                    .errors
                    .push(format!("{} {path} after {after:.1} s: {error}", outcome.method));
            }
        }

        let Ok(reply) = outcome.reply else { return };
        match (outcome.method, reply.status) {
            (_, status) if status.is_server_error() => {}
            (&Method::GET, status) if status.is_success() => totals.hits += 1,
            (&Method::GET, StatusCode::NOT_FOUND) => totals.misses += 1,
            (_, status) if status.is_success() => totals.fills += 1,
            (_, _) => totals.refused += 1,
        }

        totals.cost += outcome.cost;
        window.count_key(outcome.key_hash, outcome.cost);
        let Some(task) = &reply.task else { return };
        if totals.by_task.len() >= TASKS_MAX && !totals.by_task.contains_key(task) {
            return;
        }
        let of_task = entry(&mut totals.by_task, task);
        of_task.requests += 1;
        of_task.cost += outcome.cost;
        *entry(&mut window.by_task, task) += outcome.cost;
    }

    /// Records that a request was given up because the run was stopped.
    pub(crate) fn record_abandoned(&self) {
        let totals = &mut self.lock().totals;
        totals.in_flight -= 1;
        totals.abandoned += 1;
    }

    /// Records the current pass over the recording, and the lines that were skipped.
    pub(crate) fn record_pass(&self, passes: u64, skipped: SkippedLines) {
        let totals = &mut self.lock().totals;
        totals.passes = passes;
        totals.skipped = skipped;
    }

    /// Stops the clock.
    pub(crate) fn end(&self) {
        let mut sums = self.lock();
        sums.totals.elapsed = self.start.elapsed();
        sums.has_ended = true;
    }

    pub(crate) fn totals(&self) -> RunTotals {
        let sums = self.lock();
        let elapsed = if sums.has_ended { sums.totals.elapsed } else { self.start.elapsed() };
        RunTotals { elapsed, ..sums.totals.clone() }
    }

    pub(crate) fn take_window(&self) -> RunWindow {
        std::mem::take(&mut self.lock().window)
    }

    fn lock(&self) -> MutexGuard<'_, RunSums> {
        // Ignores poisoning: after each line here, the numbers are valid.
        lock(&self.sums)
    }
}

/// Returns a task's entry, and copies its name only for the first one.
fn entry<'a, V: Default>(by_task: &'a mut BTreeMap<Box<str>, V>, task: &str) -> &'a mut V {
    if !by_task.contains_key(task) {
        by_task.insert(task.into(), V::default());
    }
    by_task.get_mut(task).expect("it was there or has just been put there")
}

/// A request is late from this delay on: ten times a timer's tick.
pub(crate) const LATE: Duration = Duration::from_millis(10);
/// Number of failures with their text: enough to see a cause.
const ERRORS_MAX: usize = 8;
/// Number of tasks with their own totals, as many as a job may have.
const TASKS_MAX: usize = 10_000;
/// Number of keys with their own load in a window (4 MiB). The load of further keys counts as
/// freely divisible.
const WINDOW_KEYS: usize = 1 << 17;

#[cfg(test)]
mod tests {
    use super::*;

    fn window(by_task: &[(&str, u64)], by_key: &[u64]) -> RunWindow {
        let by_task = by_task.iter().map(|(task, cost)| ((*task).into(), *cost)).collect();
        let by_key = (0..).map(SliceKey).zip(by_key.iter().copied()).collect();
        RunWindow { by_task, by_key, other_keys: 0 }
    }

    #[test]
    fn imbalance_is_the_most_over_the_mean_of_all_tasks() {
        let window = window(&[("a", 30), ("b", 10)], &[]);
        assert_eq!(window.imbalance(2), 1.5);
        assert_eq!(window.imbalance(4), 3.0, "two tasks idle");
        assert_eq!(RunWindow::default().imbalance(4), 1.0);
    }

    #[test]
    fn the_best_keeps_each_key_whole() {
        assert_eq!(window(&[], &[4, 3, 2, 2, 1]).best_imbalance(2), 1.0);
        assert_eq!(window(&[], &[6, 1, 1]).best_imbalance(2), 1.5, "one key is too hot");
        assert_eq!(RunWindow::default().best_imbalance(3), 1.0);
        let mut sum = window(&[("a", 1)], &[4, 0]);
        sum.add(&window(&[("a", 1), ("b", 2)], &[0, 4]));
        assert_eq!((sum.best_imbalance(2), sum.imbalance(2)), (1.0, 1.0));
    }

    #[test]
    fn totals_are_told_in_a_few_lines() {
        let mut totals = RunTotals {
            requests: 7,
            hits: 4,
            elapsed: Duration::from_secs(2),
            ..RunTotals::default()
        };
        totals.latency.record(Duration::from_millis(3));
        let expected = "load       7 requests in 2.0 s, of cost 0: 4 hits, 0 misses, 0 fills, 0 refused, 0 failed\n\
                    latency    p50 3.0 ms, p99 3.0 ms, max 3.0 ms";
        assert_eq!(totals.to_string(), expected);
        totals.passes = 2;
        totals.abandoned = 1;
        totals.late = 5;
        totals.late_max = Duration::from_millis(20);
        totals.skipped = SkippedLines { malformed: 1, without_key: 2, far_off: 4, late: 3 };
        let expected = "load       7 requests in 2.0 s, of cost 0: 4 hits, 0 misses, 0 fills, 0 refused, 0 failed, 1 cancelled at the end\n\
                    latency    p50 3.0 ms, p99 3.0 ms, max 3.0 ms; 5 sent late, by up to 20.0 ms\n\
                    recording  played 2 times\n\
                    log        skipped lines: 1 malformed, 2 without the key, 4 with an implausible time; 3 logged more than ten minutes late";
        assert_eq!(totals.to_string(), expected);
    }
}
