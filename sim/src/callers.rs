//! The callers of a service. They send the load of an interval as requests, and learn the results
//! with a delay.
//!
//! An interval has the load of each key but no order. So its requests are spread evenly over it, in
//! random order. Several callers (`CallerModel::callers`), such as proxies, each send a random part
//! of them and choose tasks by a `SpillRouter` of their own. A task counts a request when it
//! arrives, and the caller learns of it `delay` later, with the response. So no caller knows the
//! requests that others sent in the meantime.
//!
//! Requests of one key are sent in chunks, because an interval of twenty million single requests
//! would take a minute. A chunk is at most a five-hundredth of a task's share, and goes to one
//! task. So the measured load of a task may be up to 0.2 % too high. With fewer than a thousand
//! requests a task, every request is sent by itself.

use std::collections::VecDeque;
use std::time::Duration;

use mandoline_core::caller::spill::{SentMark, SpillRouter, SpillTask};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::time::Time;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::fleet::{self, FleetMember};
use crate::interval::Interval;

/// The number of chunks in a task's share of the load.
pub(crate) const CHUNKS_PER_TASK: u64 = 500;

/// How many callers there are, and how late they learn the results.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CallerModel {
    /// The number of callers, each with an equal part of the requests; 0 counts as 1.
    pub callers: usize,
    /// The time from a request to its response.
    pub delay: Duration,
    /// The length of an interval: one balancing round.
    pub round: Duration,
}

/// Four callers with responses after 50 ms, as of a slow service within one region. A round is 10
/// s, the default of a job.
impl Default for CallerModel {
    fn default() -> Self {
        Self { callers: 4, delay: Duration::from_millis(50), round: Duration::from_secs(10) }
    }
}

/// Some requests for one key that are sent together to one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestChunk {
    /// The index of the key in the interval.
    pub key_index: u32,
    /// Their cost.
    pub cost: u64,
}

/// Cuts the load of an interval into chunks, in random order.
pub fn chunks(interval: &Interval, tasks: usize, prng: &mut SplitMix64) -> Vec<RequestChunk> {
    let max_cost = (interval.total() / (tasks.max(1) as u64 * CHUNKS_PER_TASK)).max(1);
    let mut chunks = Vec::new();
    for (key_index, (_, load)) in (0..).zip(interval.loads()) {
        let mut rest = *load;
        while rest > 0 {
            let cost = rest.min(max_cost);
            chunks.push(RequestChunk { key_index, cost });
            rest -= cost;
        }
    }
    for last in (1..chunks.len()).rev() {
        chunks.swap(last, prng.random_range(0..last as u64 + 1) as usize);
    }
    chunks
}

/// The callers, and the counters of the tasks.
#[derive(Clone, Debug)]
pub struct Callers {
    model: CallerModel,
    /// The router of each caller.
    routers: Vec<SpillRouter>,
    members: Vec<FleetMember>,
    /// The newest process of each task, by task id. Invariant: it has every member.
    processes: Vec<TaskProcess>,
    /// In order of time, because all have the same delay.
    responses: VecDeque<PendingResponse>,
    prng: SplitMix64,
}

/// One run of a task, from joining the fleet until leaving it.
#[derive(Clone, Copy, Debug, Default)]
struct TaskProcess {
    /// How often the task has joined.
    incarnation: u64,
    /// The load that this process has served.
    served: u64,
}

/// A response on its way to a caller.
#[derive(Clone, Copy, Debug)]
struct PendingResponse {
    due: Time,
    caller: usize,
    /// Not the task's index, because that changes when tasks come and go.
    task_id: u32,
    /// The task's process at the time of the request.
    process: TaskProcess,
    sent_mark: SentMark,
}

impl Callers {
    /// Makes callers without any knowledge of the tasks.
    pub fn new(model: CallerModel, cap: Ratio, seed: u64) -> Self {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let router = |_| SpillRouter::new(cap, model.round, prng.next_u64());
        let routers = (0..model.callers.max(1)).map(router).collect();
        Self {
            model,
            routers,
            members: Vec::new(),
            processes: Vec::new(),
            responses: VecDeque::new(),
            prng,
        }
    }

    /// Tells all callers the present tasks, sorted by id.
    pub fn set_members(&mut self, members: &[FleetMember]) {
        if self.members == members {
            return;
        }
        for member in members {
            if fleet::index_of(&self.members, member.id).is_none() {
                self.start_process(member.id as usize);
            }
        }
        let tasks: Vec<SpillTask> = members.iter().map(|member| self.spill_task(member)).collect();
        self.members = members.to_vec();
        self.routers.iter_mut().for_each(|router| router.set_tasks(&tasks));
    }

    /// Sends requests for a key and returns the index of the task that serves them. `holders` are
    /// indexes, too, at least one.
    pub fn send(&mut self, now: Time, key: SliceKey, holders: &[u32], cost: u64) -> u32 {
        self.deliver_responses(now);
        let caller = self.prng.random_range(0..self.routers.len() as u64) as usize;
        let choice = self.routers[caller].choose(now, key, holders, cost);
        let task_index = choice.seat;
        let task_id = self.members[task_index as usize].id;
        let process = &mut self.processes[task_id as usize];
        process.served += cost;
        self.responses.push_back(PendingResponse {
            due: now + self.model.delay,
            caller,
            task_id,
            process: *process,
            sent_mark: choice.sent_mark,
        });
        task_index
    }

    fn start_process(&mut self, task_id: usize) {
        if self.processes.len() <= task_id {
            self.processes.resize(task_id + 1, TaskProcess::default());
        }
        let incarnation = self.processes[task_id].incarnation + 1;
        self.processes[task_id] = TaskProcess { incarnation, served: 0 };
    }

    fn spill_task(&self, member: &FleetMember) -> SpillTask {
        let incarnation = self.processes[member.id as usize].incarnation;
        SpillTask {
            session: incarnation << 32 | u64::from(member.id),
            name: SplitMix64::seed_from_u64(u64::from(member.id)).next_u64(),
            capacity: f64::from(member.capacity) / 1_000.0,
            region: 0,
            is_open: true,
        }
    }

    /// Delivers the responses that are due. Drops those of processes that have ended.
    fn deliver_responses(&mut self, now: Time) {
        while let Some(response) = self.responses.pop_front_if(|response| response.due <= now) {
            let PendingResponse { due, caller, task_id, process, sent_mark } = response;
            if let Some(task_index) = fleet::index_of(&self.members, task_id)
                && self.processes[task_id as usize].incarnation == process.incarnation
            {
                let router = &mut self.routers[caller];
                router.record_answer(due, task_index as u32, sent_mark, process.served);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: Ratio = Ratio::percent(115);

    fn members(count: u32) -> Vec<FleetMember> {
        let member = |id| FleetMember { id, capacity: 1_000, revision: 0 };
        (0..count).map(member).collect()
    }

    #[test]
    fn chunks_make_up_the_interval() {
        let interval = Interval::new(vec![(SliceKey(1), 3), (SliceKey(2), 10_000)]);
        let chunks = chunks(&interval, 2, &mut SplitMix64::seed_from_u64(1));
        let cost = |key_index| -> u64 {
            chunks.iter().filter(|chunk| chunk.key_index == key_index).map(|chunk| chunk.cost).sum()
        };
        assert_eq!((cost(0), cost(1)), (3, 10_000));
        assert!(chunks.iter().all(|chunk| chunk.cost <= 10));
        assert!(chunks.iter().take(500).any(|chunk| chunk.key_index == 0) || chunks.len() > 1_000);
    }

    #[test]
    fn one_key_on_three_tasks_spreads_over_as_many_as_it_needs() {
        for callers in [1, 4, 16] {
            let mut service =
                Callers::new(CallerModel { callers, ..CallerModel::default() }, CAP, 7);
            service.set_members(&members(3));
            let mut prng = SplitMix64::seed_from_u64(1);
            let mut counts = [0_u64; 3];
            // 3,000 requests per second; three in four are for one key of the first task.
            for n in 0..90_000_u64 {
                let key = if prng.random_range(0..4_u64) < 3 { 1 } else { prng.next_u64() };
                let holder = if key == 1 { 0 } else { (key % 3) as u32 };
                let now = Time::from_nanos(n * 333_333);
                let task_index = service.send(now, SliceKey(key), &[holder], 1);
                if n >= 60_000 {
                    counts[task_index as usize] += 1;
                }
            }
            let imbalance = *counts.iter().max().unwrap() as f64 / 10_000.0;
            assert!(imbalance <= 1.16, "{callers} callers: {counts:?}");
        }
    }

    /// Runs a balanced service in which one key suddenly gets a tenth of all load. Returns the
    /// imbalance of each second.
    fn flash(tasks: u32, callers: usize, rate: u64, delay_ms: u64, seconds: u64) -> Vec<f64> {
        let model = CallerModel {
            callers,
            delay: Duration::from_millis(delay_ms),
            ..CallerModel::default()
        };
        let mut service = Callers::new(model, CAP, 5);
        service.set_members(&members(tasks));
        let mut prng = SplitMix64::seed_from_u64(5);
        let total = u64::from(tasks) * rate;
        let step = 4_370_000_000_u64;
        let end = 4_370_000_000 + seconds * 1_000_000_000;
        let gap = 1_000_000_000 / total;
        let mut imbalances = Vec::new();
        let mut counts = vec![0_u64; tasks as usize];
        let mut until = step + 1_000_000_000;
        for n in 0..=end / gap {
            let at = n * gap;
            let is_hot = at >= step && prng.random_range(0..10_u64) == 0;
            let key = if is_hot { 1 << 40 } else { prng.random_range(0..50 * u64::from(tasks)) };
            let holder = if is_hot { 0 } else { (key % u64::from(tasks)) as u32 };
            let task_index = service.send(Time::from_nanos(at), SliceKey(key), &[holder], 1);
            if at >= until {
                let sum: u64 = counts.iter().sum();
                imbalances
                    .push(*counts.iter().max().unwrap() as f64 * f64::from(tasks) / sum as f64);
                counts.fill(0);
                until += 1_000_000_000;
            }
            if at >= step {
                counts[task_index as usize] += 1;
            }
        }
        imbalances
    }

    /// A thousand tasks with 2,000 requests per second each, and four callers.
    #[test]
    #[ignore = "slow: ten million requests"]
    fn a_flash_crowd_among_a_thousand_tasks_is_spread_within_a_second() {
        let imbalances = flash(1_000, 4, 2_000, 50, 5);
        assert!(imbalances[1..].iter().all(|imbalance| *imbalance <= 1.25), "{imbalances:?}");
    }

    #[test]
    fn a_flash_crowd_is_spread_within_a_second_however_many_callers_and_late_answers() {
        for (callers, delay_ms) in [(1, 50), (4, 50), (16, 50), (4, 5), (4, 200)] {
            let imbalances = flash(50, callers, 2_000, delay_ms, 3);
            assert!(
                imbalances[1..].iter().all(|imbalance| *imbalance <= 1.25),
                "{callers} callers, {delay_ms} ms: {imbalances:?}"
            );
        }
    }
}
