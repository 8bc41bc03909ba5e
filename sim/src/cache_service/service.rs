//! Tasks with a cache each, behind a balancer.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::answers::AnswerKind;
use mandoline_core::model::key_hash::SliceKey;

use crate::cache_service::balancer::{Balancer, TaskResponse};
use crate::layout::Layout;
use crate::lru::Lru;

/// A service of caches.
pub struct CacheService {
    balancer: Box<dyn Balancer>,
    cache_keys: u64,
    caches: BTreeMap<u32, Lru>,
    tally: RequestTally,
}

/// The requests of a span of time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestTally {
    /// The number of requests.
    pub requests: u64,
    /// The requests that found their key in a cache.
    pub hits: u64,
    /// The load of each task that had a request.
    pub loads: BTreeMap<u32, u64>,
    /// The time that each task has spent on requests with a known time.
    pub times: BTreeMap<u32, Duration>,
}

impl CacheService {
    /// Creates a service without tasks. Each task will cache this many keys.
    pub fn new(balancer: Box<dyn Balancer>, cache_keys: u64) -> Self {
        Self { balancer, cache_keys, caches: BTreeMap::new(), tally: RequestTally::default() }
    }

    /// Returns the name of the balancer.
    pub fn policy(&self) -> &'static str {
        self.balancer.name()
    }

    /// Starts a task. It has the cache that it had when it stopped, if any.
    pub fn start_task(&mut self, task: u32) {
        self.balancer.add(task);
    }

    /// Stops a task. Its cache stays, as on a disk.
    pub fn stop_task(&mut self, task: u32) {
        self.balancer.remove(task);
    }

    /// Empties the cache of a task.
    pub fn clear_cache(&mut self, task: u32) {
        self.caches.remove(&task);
    }

    /// Serves a request. If its time is known, the balancer learns of it.
    pub fn request(&mut self, key: SliceKey, cost: u64, took: Option<Duration>) {
        self.tally.requests += 1;
        let Some(task) = self.balancer.route(key, cost) else { return };
        let cache = self.caches.entry(task).or_insert_with(|| Lru::new(self.cache_keys));
        self.tally.hits += u64::from(cache.touch(key.0));
        *self.tally.loads.entry(task).or_default() += cost;
        if let Some(took) = took {
            *self.tally.times.entry(task).or_default() += took;
            let delay = Duration::ZERO;
            let response =
                TaskResponse { key, task, took, kind: AnswerKind::Timed, caller: 0, delay };
            self.balancer.record_response(&response);
        }
    }

    /// Lets a second pass.
    pub fn tick(&mut self) {
        self.balancer.tick();
    }

    /// Returns the tasks of all keys.
    pub fn layout(&self) -> Layout {
        self.balancer.layout()
    }

    /// Returns the requests since the last call.
    pub fn take_tally(&mut self) -> RequestTally {
        std::mem::take(&mut self.tally)
    }
}

impl RequestTally {
    /// Adds up spans of time.
    pub fn sum<'a>(spans: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for span in spans {
            sum.requests += span.requests;
            sum.hits += span.hits;
            for (task, load) in &span.loads {
                *sum.loads.entry(*task).or_default() += load;
            }
            for (task, time) in &span.times {
                *sum.times.entry(*task).or_default() += *time;
            }
        }
        sum
    }

    /// Returns the share of the requests that were hits.
    pub fn hit_rate(&self) -> f64 {
        self.hits as f64 / self.requests.max(1) as f64
    }

    /// Returns the load of the busiest of this many tasks, over the mean.
    pub fn busiest(&self, tasks: u32) -> f64 {
        self.over_mean(self.loads.values().max(), tasks)
    }

    /// Returns the busiest task's time on requests over the mean, if any time is known.
    pub fn busiest_by_time(&self, tasks: u32) -> Option<f64> {
        let max = self.times.values().max().filter(|max| !max.is_zero())?;
        Some(max.div_duration_f64(self.times.values().sum()) * f64::from(tasks))
    }

    /// Returns the load of the idlest of this many tasks, over the mean.
    pub fn idlest(&self, tasks: u32) -> f64 {
        if self.loads.len() < tasks as usize {
            // Some task had no request.
            return 0.0;
        }
        self.over_mean(self.loads.values().min(), tasks)
    }

    fn over_mean(&self, load: Option<&u64>, tasks: u32) -> f64 {
        let total = self.loads.values().sum::<u64>().max(1);
        load.map_or(0.0, |load| *load as f64 * f64::from(tasks) / total as f64)
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::spec::JobSpec;

    use super::*;
    use crate::cache_service::balancer;
    use crate::virtual_job::Reporters;

    /// Returns a service of four tasks for each balancer.
    fn services() -> [CacheService; 3] {
        balancer::all(&JobSpec::new("kv".parse().unwrap()), Reporters::Callers).map(|balancer| {
            let mut service = CacheService::new(balancer, 1_000);
            (0..4).for_each(|task| service.start_task(task));
            service
        })
    }

    fn ask_for_all(service: &mut CacheService) -> RequestTally {
        (0..1_000_u64).for_each(|key| service.request(SliceKey::of(&key.to_le_bytes()), 1, None));
        service.take_tally()
    }

    #[test]
    fn the_keys_of_a_stopped_task_miss_once() {
        let [mandoline, ring, _] = services();
        for mut service in [mandoline, ring] {
            let first = ask_for_all(&mut service);
            assert_eq!((first.hits, ask_for_all(&mut service).hits), (0, 1_000));
            service.stop_task(3);
            let after = ask_for_all(&mut service);
            assert_eq!(after.hits, 1_000 - first.loads[&3], "{}", service.policy());
            assert_eq!((after.idlest(4), ask_for_all(&mut service).hits), (0.0, 1_000));
        }
    }

    #[test]
    fn only_a_bounded_ring_spreads_a_hot_key_at_once() {
        let busiest = services().map(|mut service| {
            (0..400).for_each(|_| service.request(SliceKey(7), 1, None));
            service.take_tally().busiest(4)
        });
        assert_eq!(busiest, [4.0, 4.0, 1.15]);
    }
}
