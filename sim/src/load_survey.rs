//! A first pass over a recorded load: how much of it each key has, and into which intervals it
//! should be cut.

use std::collections::HashMap;
use std::time::Duration;

use crate::interval::{GrowingIntervals, Interval};
use crate::timed_request::TimedRequest;

/// The requests of a recorded load by key.
#[derive(Clone, Debug, Default)]
pub struct LoadSurvey {
    /// The number of requests.
    pub requests: u64,
    /// The time from the first request to the last.
    pub span: Duration,
    costs: HashMap<Box<str>, u64>,
}

impl LoadSurvey {
    /// Adds a request.
    pub fn take(&mut self, event: &TimedRequest) {
        self.requests += 1;
        self.span = self.span.max(event.at);
        if let Some(cost) = self.costs.get_mut(&event.key) {
            *cost += event.weight;
        } else {
            self.costs.insert(event.key.clone(), event.weight);
        }
    }

    /// Returns the number of keys.
    pub fn keys(&self) -> usize {
        self.costs.len()
    }

    /// Returns the keys with most load and their share of it, hottest first.
    pub fn hottest(&self, count: usize) -> Vec<(&str, f64)> {
        let total: u64 = self.costs.values().sum();
        let mut keys: Vec<(&str, u64)> =
            self.costs.iter().map(|(key, cost)| (&**key, *cost)).collect();
        keys.sort_unstable_by(|a, b| b.1.cmp(&a.1).then(a.0.cmp(b.0)));
        keys.truncate(count);
        keys.into_iter().map(|(key, cost)| (key, cost as f64 / total.max(1) as f64)).collect()
    }

    /// Begins to cut a load into intervals while it is read.
    pub fn gather() -> GrowingIntervals {
        GrowingIntervals::new(&LENGTHS, INTERVALS_MAX)
    }

    /// Returns the intervals of a load, with the right length for this number of tasks.
    pub fn cut(&self, gathered: GrowingIntervals, tasks: u32) -> (Vec<Interval>, Duration) {
        let length = self.interval(tasks);
        (gathered.finish(length), length)
    }

    /// Returns the length of an interval for this number of tasks. Each task should get enough
    /// requests to tell load from chance. But there should be neither too few intervals nor too
    /// many.
    pub fn interval(&self, tasks: u32) -> Duration {
        let span = self.span.as_secs();
        let enough = u128::from(span) * u128::from(tasks) * u128::from(REQUESTS_ENOUGH)
            / u128::from(self.requests.max(1));
        let wanted = enough.min(u128::from(span / INTERVALS_MIN));
        let fits = |seconds: u64| {
            span / seconds < INTERVALS_MAX
                && (u128::from(seconds) >= wanted || span / next_length(seconds) < INTERVALS_MIN)
        };
        let found = LENGTHS.into_iter().find(|seconds| fits(*seconds));
        Duration::from_secs(found.unwrap_or(LENGTHS[LENGTHS.len() - 1]))
    }
}

fn next_length(seconds: u64) -> u64 {
    LENGTHS.into_iter().find(|next| *next > seconds).unwrap_or(u64::MAX)
}

/// The maximum number of intervals: so few that all policies finish in seconds.
const INTERVALS_MAX: u64 = 200;
/// The minimum number of intervals: with fewer, the 99th percentile means little.
const INTERVALS_MIN: u64 = 40;
/// With this many requests, chance alone makes a task a tenth more or less busy, at twenty tasks.
const REQUESTS_ENOUGH: u64 = 500;
/// The possible lengths in seconds. A real job balances every 10 s.
const LENGTHS: [u64; 9] = [10, 30, 60, 300, 900, 3_600, 6 * 3_600, 86_400, 7 * 86_400];

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn survey(keys: usize, requests: usize, seconds: u64) -> LoadSurvey {
        let mut survey = LoadSurvey::default();
        for number in 0..requests {
            // Every second request has the first key.
            let key = if number % 2 == 0 { 0 } else { number / 2 % keys };
            let at = Duration::from_secs_f64(seconds as f64 * number as f64 / requests as f64);
            survey.take(&TimedRequest {
                at,
                key: format!("k{key}").into(),
                weight: 1,
                bytes: None,
                took: None,
            });
        }
        survey
    }

    #[test]
    fn intervals_are_neither_too_short_nor_too_few() {
        let length = |requests, seconds| survey(2, requests, seconds).interval(1).as_secs();
        assert_eq!(length(100_000, 600), 10);
        assert_eq!(length(100_000, 86_400), 900);
        // Few requests need long intervals, but then there would be too few intervals.
        assert_eq!(length(1_000, 86_400), 900);
        assert_eq!(length(100, 600), 10);
        assert_eq!(length(10, 0), 10);
        assert_eq!(length(10, 100_000 * 86_400), 7 * 86_400);
    }
}
