//! Sends the requests of a user's log to a service of caches, at their recorded times.

use std::collections::HashSet;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;

use crate::cache_service::balancer::{self, Balancer};
use crate::cache_service::service::{CacheService, RequestTally};
use crate::percentile::Percentiles;
use crate::timed_request::TimedRequest;
use crate::virtual_job::Reporters;

/// The maximum number of requests that are replayed. They take 80 MB, and some seconds.
const REQUESTS_MAX: usize = 2_000_000;
/// The maximum number of simulated seconds times tasks, for the same reason: a day with twenty
/// tasks.
const TASK_SECONDS_MAX: u64 = 20 * 86_400;
/// The maximum number of tasks. They join one by one, and each join plans a round.
pub const TASKS_MAX: u32 = 200;
/// By default all caches together have room for one key in this many. With room for all keys, no
/// balancer would differ from another.
const KEYS_PER_CACHED_KEY: u64 = 4;

/// The beginning of a log.
#[derive(Debug)]
pub struct LogReplay {
    tasks: u32,
    requests: Vec<LoggedRequest>,
}

#[derive(Debug)]
struct LoggedRequest {
    second: u64,
    key: SliceKey,
    cost: u64,
    took: Option<Duration>,
}

/// The result of a replay.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct ReplayOutcome {
    /// The name of the balancer.
    pub policy: &'static str,
    /// The share of the requests that found their key in a cache.
    pub hit_rate: f64,
    /// The load of the busiest task over the mean: the median of the intervals with requests.
    pub busiest: f64,
    /// The busiest task's time on requests over the mean, as a median, if the log has such times.
    pub busiest_by_time: Option<f64>,
}

impl LogReplay {
    /// Begins to collect the requests for a service with this many tasks. Returns `None` above
    /// `TASKS_MAX`.
    pub fn new(tasks: u32) -> Option<Self> {
        (1..=TASKS_MAX).contains(&tasks).then(|| Self { tasks, requests: Vec::new() })
    }

    /// Adds the next request, unless it lies beyond the limits.
    pub fn take(&mut self, request: &TimedRequest) {
        let second = request.at.as_secs();
        if self.requests.len() < REQUESTS_MAX && second < TASK_SECONDS_MAX / u64::from(self.tasks) {
            let key = SliceKey::of(request.key.as_bytes());
            self.requests.push(LoggedRequest {
                second,
                key,
                cost: request.weight,
                took: request.took,
            });
        }
    }

    /// Returns the number of requests to replay.
    pub const fn requests(&self) -> usize {
        self.requests.len()
    }

    /// Returns the number of keys in a task's cache, unless the user names one.
    pub fn default_cache_keys(&self) -> u64 {
        let keys: HashSet<SliceKey> = self.requests.iter().map(|request| request.key).collect();
        (keys.len() as u64).div_ceil(KEYS_PER_CACHED_KEY * u64::from(self.tasks))
    }

    /// Replays the requests for each balancer, and calls `progress` after each request.
    pub fn run(
        &self,
        spec: &JobSpec,
        cache_keys: u64,
        interval: Duration,
        progress: &dyn Fn(),
    ) -> [ReplayOutcome; 3] {
        let interval = interval.as_secs().max(1);
        balancer::all(spec, Reporters::Callers)
            .map(|balancer| self.run_with(balancer, cache_keys, interval, progress))
    }

    fn run_with(
        &self,
        balancer: Box<dyn Balancer>,
        cache_keys: u64,
        interval: u64,
        progress: &dyn Fn(),
    ) -> ReplayOutcome {
        let mut service = CacheService::new(balancer, cache_keys);
        (0..self.tasks).for_each(|task| service.start_task(task));
        let mut now = 0;
        let mut tallies = Vec::new();
        for requests in self.requests.chunk_by(|a, b| a.second / interval == b.second / interval) {
            for request in requests {
                while now < request.second {
                    service.tick();
                    now += 1;
                }
                service.request(request.key, request.cost, request.took);
                progress();
            }
            tallies.push(service.take_tally());
        }
        let busiest = tallies.iter().map(|tally| tally.busiest(self.tasks)).collect();
        let by_time = tallies.iter().filter_map(|it| it.busiest_by_time(self.tasks)).collect();
        ReplayOutcome {
            policy: service.policy(),
            hit_rate: RequestTally::sum(&tallies).hit_rate(),
            busiest: Percentiles::of(busiest).unwrap_or_default().p50,
            busiest_by_time: Percentiles::of(by_time).map(|it| it.p50),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::workload::Workload;

    fn request(at: Duration, key: u64) -> TimedRequest {
        TimedRequest { at, key: key.to_string().into(), weight: 1, bytes: None, took: None }
    }

    #[test]
    fn a_skewed_log_is_more_even_than_on_a_ring_and_hits_more_than_on_a_bounded_one() {
        let zipf = "zipf:0.99,keys=3000".parse::<Workload>().unwrap().sampler();
        let mut log = LogReplay::new(8).unwrap();
        let mut prng = SplitMix64::seed_from_u64(1);
        for nth in 0..60_000 {
            log.take(&request(Duration::from_millis(10 * nth), zipf.draw(&mut prng)));
        }
        let spec = JobSpec::new("kv".parse().unwrap());
        let [mandoline, ring, bounded] =
            log.run(&spec, log.default_cache_keys(), Duration::from_secs(60), &|| ());
        assert!(mandoline.busiest < 1.2 && ring.busiest > 1.4, "{mandoline:?} {ring:?}");
        assert!(mandoline.hit_rate > bounded.hit_rate, "{mandoline:?} {bounded:?}");
    }

    #[test]
    fn the_times_of_a_log_show_a_costly_key_that_counts_hide() {
        let mut log = LogReplay::new(4).unwrap();
        for nth in 0..6_000 {
            let took = Some(Duration::from_millis(if nth % 500 == 0 { 5_000 } else { 10 }));
            log.take(&TimedRequest { took, ..request(Duration::from_millis(20 * nth), nth % 500) });
        }
        let spec = JobSpec::new("kv".parse().unwrap());
        let [ours, ..] = log.run(&spec, 100, Duration::from_secs(60), &|| ());
        assert!(ours.busiest < 1.3 && ours.busiest_by_time > Some(2.0), "{ours:?}");
    }

    #[test]
    fn only_the_beginning_of_a_long_log_is_replayed() {
        let mut log = LogReplay::new(20).unwrap();
        for hours in [0, 23, 24, 10_000] {
            log.take(&request(Duration::from_secs(3_600 * hours), 1));
        }
        assert_eq!((log.requests(), log.default_cache_keys()), (2, 1));
        assert!(LogReplay::new(TASKS_MAX + 1).is_none());
    }
}
