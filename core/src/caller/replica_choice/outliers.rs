//! Detects failing tasks, and ejects them for a while.
//!
//! A task may be alive, send heartbeats, and still fail every request. Only its
//! callers see that. Each caller judges alone, by two measures of Envoy's outlier detection:
//! consecutive failures, and a success rate far below that of the other tasks.
//!
//! Such a task is ejected for a while, longer each time. Only a part of all tasks can be ejected:
//! if most of them fail, the fault lies elsewhere. If all replicas of a slice are ejected, they get
//! requests all the same.
//!
//! There are no probes. The first request after an ejection decides: if it fails, the task is
//! ejected again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::task::SessionId;
use crate::model::time::Time;

/// A task is ejected after this many consecutive failures (Envoy: `consecutive_5xx`).
pub const CONSECUTIVE_FAILURES: u32 = 5;
/// The shortest window for success rates (Envoy: `interval`).
const WINDOW: Duration = Duration::from_secs(10);
/// Success rates count only if this many tasks had this many requests each (Envoy:
/// `success_rate_minimum_hosts`, `success_rate_request_volume`).
const RATED_TASKS: usize = 5;
const RATED_REQUESTS: u64 = 100;
/// A task is ejected if its success rate is this many standard deviations below the mean (Envoy:
/// `success_rate_stdev_factor`).
const DEVIATIONS: f64 = 1.9;
/// A task with a higher success rate is never ejected for it. Of five tasks, the only one with an
/// error is always two deviations off, however rare its errors are.
const GOOD_RATE: f64 = 0.95;
/// An ejection lasts this long times the number of ejections (Envoy: `base_ejection_time`), up to a
/// maximum (`max_ejection_time`).
const EJECTION: Duration = Duration::from_secs(30);
const EJECTION_MAX: Duration = Duration::from_secs(300);
/// One task in this many may be ejected, and at least one. Envoy's tenth would be one of three, and
/// still one of twenty. With more than a third ejected, the others would have half as much again to
/// do.
const EJECTED_ONE_OF: usize = 3;

/// The results of a caller's requests to one task. Requests that the task refused, for instance as
/// not the owner of the key, are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptCounts {
    /// Failures since the last success.
    pub consecutive_failures: u32,
    /// Requests that were served.
    pub served: u64,
    /// Requests that failed.
    pub failed: u64,
}

/// Why a task is ejected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OutlierReason {
    /// This many consecutive requests failed.
    ConsecutiveFailures(u32),
    /// Its success rate, and the mean success rate.
    SuccessRate(f64, f64),
}

/// A task that has just been ejected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ejection {
    /// The session of the task.
    pub session: SessionId,
    /// The end of the ejection.
    pub until: Time,
    /// The reason.
    pub reason: OutlierReason,
}

/// Detects failing tasks and ejects them.
#[derive(Clone, Debug, Default)]
pub struct OutlierDetector {
    tasks: BTreeMap<SessionId, EjectionHistory>,
    /// When the current window for success rates began.
    window: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct EjectionHistory {
    // The counts when the window began.
    before: AttemptCounts,
    // The end of the last ejection, and the number of ejections less those forgiven.
    until: Time,
    times: u32,
}

impl OutlierDetector {
    /// Judges all tasks by their results, after a failure. Returns the newly ejected tasks. Tasks
    /// without results are forgotten.
    pub fn judge(
        &mut self,
        now: Time,
        tallies: &BTreeMap<SessionId, AttemptCounts>,
    ) -> Vec<Ejection> {
        self.tasks.retain(|session, _| tallies.contains_key(session));
        let mut found: Vec<(SessionId, OutlierReason)> = tallies
            .iter()
            .filter(|(_, tally)| tally.consecutive_failures >= CONSECUTIVE_FAILURES)
            .map(|(session, tally)| {
                (*session, OutlierReason::ConsecutiveFailures(tally.consecutive_failures))
            })
            .collect();
        if now.since(self.window) >= WINDOW {
            found.extend(self.success_rate_outliers(tallies));
            self.window = now;
            for (session, tally) in tallies {
                self.tasks.entry(*session).or_default().before = *tally;
            }
        }

        let mut ejected: BTreeSet<SessionId> =
            self.tasks.iter().filter(|(_, task)| now < task.until).map(|(s, _)| *s).collect();
        let max_ejected = ejections_max(tallies.len());
        let mut new = Vec::new();
        debug_assert!(max_ejected < tallies.len().max(1), "one task is always left");
        for (session, why) in found {
            if ejected.len() < max_ejected && ejected.insert(session) {
                let until = self.tasks.entry(session).or_default().eject(now);
                new.push(Ejection { session, until, reason: why });
            }
        }
        new
    }

    /// Returns tasks with a success rate far below the others', the worst first.
    fn success_rate_outliers(
        &self,
        tallies: &BTreeMap<SessionId, AttemptCounts>,
    ) -> Vec<(SessionId, OutlierReason)> {
        let mut rates: Vec<(SessionId, f64)> = Vec::new();
        for (session, tally) in tallies {
            let before =
                self.tasks.get(session).map_or_else(AttemptCounts::default, |task| task.before);
            let served = tally.served.saturating_sub(before.served);
            let all = served + tally.failed.saturating_sub(before.failed);
            if all >= RATED_REQUESTS {
                rates.push((*session, served as f64 / all as f64));
            }
        }
        if rates.len() < RATED_TASKS {
            return vec![];
        }

        let count = rates.len() as f64;
        let mean = rates.iter().map(|(_, rate)| rate).sum::<f64>() / count;
        let variance = rates.iter().map(|(_, rate)| (rate - mean).powi(2)).sum::<f64>() / count;
        let min_rate = GOOD_RATE.min(mean - DEVIATIONS * variance.sqrt());
        rates.sort_by(|(_, a), (_, b)| a.total_cmp(b));
        let far_below = rates.into_iter().filter(|(_, rate)| *rate < min_rate);
        far_below.map(|(session, rate)| (session, OutlierReason::SuccessRate(rate, mean))).collect()
    }
}

impl EjectionHistory {
    /// Counts an ejection and returns its end. Each window without a new one forgives one ejection.
    fn eject(&mut self, now: Time) -> Time {
        let windows = now.since(self.until).as_secs() / WINDOW.as_secs();
        self.times = self.times.saturating_sub(u32::try_from(windows).unwrap_or(u32::MAX)) + 1;
        self.until = now + EJECTION.saturating_mul(self.times).min(EJECTION_MAX);
        self.until
    }
}

/// Returns the number of tasks that may be ejected at a time: never all.
pub(crate) fn ejections_max(tasks: usize) -> usize {
    if tasks < 2 { 0 } else { (tasks / EJECTED_ONE_OF).max(1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Time {
        Time::from_millis(second * 1_000)
    }

    fn tallies(of: &[(u32, u64, u64)]) -> BTreeMap<SessionId, AttemptCounts> {
        let tally = |(n, &(in_a_row, served, failed)): (u64, &(u32, u64, u64))| {
            (SessionId(n), AttemptCounts { consecutive_failures: in_a_row, served, failed })
        };
        (1..).zip(of).map(tally).collect()
    }

    fn sessions(out: &[Ejection]) -> Vec<u64> {
        out.iter().map(|out| out.session.0).collect()
    }

    #[test]
    fn five_failures_in_a_row_are_too_many_and_each_pause_is_longer() {
        let mut outliers = OutlierDetector::default();
        assert_eq!(outliers.judge(at(1), &tallies(&[(4, 0, 4), (0, 9, 0)])), []);
        let five = tallies(&[(5, 0, 5), (0, 9, 0)]);
        let mut now = at(1);
        for pause in [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300] {
            let out = outliers.judge(now, &five);
            assert_eq!(out[0].until, now + Duration::from_secs(pause));
            assert_eq!(
                (sessions(&out), out[0].reason),
                (vec![1], OutlierReason::ConsecutiveFailures(5))
            );
            // No task is ejected twice at once, and no ejection ends early.
            assert_eq!(outliers.judge(now + Duration::from_secs(pause - 1), &five), []);
            // The ejection ends, and the first request decides.
            now = out[0].until;
        }
        // A minute and a half without failures forgives nine ejections.
        let out = outliers.judge(now + Duration::from_secs(90), &five);
        assert_eq!(out[0].until, now + Duration::from_secs(90 + 3 * 30));
    }

    #[test]
    fn never_more_than_a_third_is_out_and_never_the_only_one() {
        for (tasks, max_ejected) in [(1, 0), (2, 1), (3, 1), (5, 1), (6, 2), (100, 33)] {
            let all = tallies(&vec![(9, 0, 9); tasks]);
            let mut outliers = OutlierDetector::default();
            assert_eq!(outliers.judge(at(1), &all).len(), max_ejected, "{tasks} tasks");
            assert_eq!(outliers.judge(at(2), &all).len(), 0, "{tasks} tasks");
        }
    }

    #[test]
    fn a_success_rate_far_below_the_others_is_found() {
        let mut outliers = OutlierDetector::default();
        let half = [(0, 500, 500), (0, 999, 1), (0, 998, 2), (0, 999, 1), (0, 997, 3)];
        assert_eq!(outliers.judge(at(5), &tallies(&half)), [], "the window is not over");
        let out = outliers.judge(at(10), &tallies(&half));
        assert_eq!(sessions(&out), [1]);
        assert!(
            matches!(out[0].reason, OutlierReason::SuccessRate(own, mean) if own < 0.6 && mean > 0.8),
            "{out:?}"
        );
        // The next window starts here, with too few requests for a rate.
        let few = [(0, 500, 550), (0, 1_000, 1), (0, 1_000, 2), (0, 1_000, 1), (0, 1_000, 3)];
        assert_eq!(outliers.judge(at(60), &tallies(&few)), []);
        // With four tasks a rate says little. If all are alike, none is far below the mean.
        assert_eq!(OutlierDetector::default().judge(at(10), &tallies(&half[..4])), []);
        let alike = tallies(&[(0, 500, 500); 8]);
        assert_eq!(OutlierDetector::default().judge(at(10), &alike), []);
    }

    #[test]
    fn a_few_errors_in_thousands_eject_nobody() {
        let ejected = |failed| {
            let mut counts = [(0, 1_000, 0); 5];
            counts[0].2 = failed;
            OutlierDetector::default().judge(at(10), &tallies(&counts)).len()
        };
        assert_eq!([1, 40, 60].map(ejected), [0, 0, 1]);
    }
}
