//! Runs a case with a balancer, and counts what its clients notice.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::{BalanceBy, Consistency, JobSpec};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::cache_service::balancer::{self, Balancer, TaskResponse};
use crate::queues::case::{CHANGE_AT, QueueCase, Request, SECONDS, Trouble};
use crate::queues::server::{Outcome, Server};
use crate::virtual_job::{Reporters, VirtualJob};
use crate::workload::Workload;

/// The settings for all cases.
#[derive(Clone, Debug)]
pub struct QueueExperiment {
    /// The job. If it is exclusive, each server has a gate.
    pub spec: JobSpec,
    /// The number of proxies, at least one.
    pub proxies: usize,
    /// The factor for the rate, the workers and the queues, at least one.
    pub scale: u32,
    /// One seed for each run, at least one.
    pub seeds: Range<u32>,
}

/// What a case costs with one balancer, as means over the seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct QueueFigures {
    /// The name of the balancer.
    pub policy: &'static str,
    /// The share of the requests that failed.
    pub failed: f64,
    /// The share of the served requests that were hits.
    pub hit_rate: f64,
    /// How often the mean key has changed its task since the change.
    pub moves: f64,
    /// The requests of the first task in the last minute, over the mean.
    pub last_share: f64,
}

impl QueueExperiment {
    /// Returns the figures of Mandoline, of Mandoline with `balance_by: counts`, and of a ring.
    pub fn run(&self, case: &QueueCase) -> [QueueFigures; 3] {
        let reporters = match self.spec.consistency {
            Consistency::Affinity => Reporters::Callers,
            Consistency::Exclusive => Reporters::Both,
        };
        let job = |balance_by| {
            let job = VirtualJob::new(JobSpec { balance_by, ..self.spec.clone() }, reporters);
            balancer::mandoline(job.with_callers(self.proxies))
        };
        [
            self.mean(case, "mandoline", &|| job(self.spec.balance_by)),
            self.mean(case, "counts", &|| job(BalanceBy::Counts)),
            self.mean(case, "ring", &balancer::ring),
        ]
    }

    fn mean(
        &self,
        case: &QueueCase,
        policy: &'static str,
        balancer: &dyn Fn() -> Box<dyn Balancer>,
    ) -> QueueFigures {
        let run = |seed| CaseRun::new(self, case, balancer(), seed).serve();
        let runs: Vec<Tally> = self.seeds.clone().map(run).collect();
        let mean =
            |of: &dyn Fn(&Tally) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        QueueFigures {
            policy,
            failed: mean(&|it| it.failures / (it.hits + it.misses + it.failures)),
            hit_rate: mean(&|it| it.hits / (it.hits + it.misses)),
            moves: mean(&|it| it.moves / case.keys.0 as f64),
            last_share: mean(&|it| it.last_at_first_task / it.last_at_mean_task),
        }
    }
}

/// One seed of a case, with one balancer.
struct CaseRun<'a> {
    experiment: &'a QueueExperiment,
    case: &'a QueueCase,
    balancer: Box<dyn Balancer>,
    seed: u32,
    servers: BTreeMap<u32, Server>,
    keys: BTreeMap<u64, KeyHistory>,
    /// The responses under way, by the second in which they arrive.
    responses: BTreeMap<u32, Vec<TaskResponse>>,
    tally: Tally,
}

struct KeyHistory {
    task: u32,
    task_at_change: u32,
    moves: u64,
}

#[derive(Default)]
struct Tally {
    hits: f64,
    misses: f64,
    failures: f64,
    moves: f64,
    /// The requests of the last minute.
    last_at_first_task: f64,
    last_at_mean_task: f64,
}

impl<'a> CaseRun<'a> {
    fn new(
        experiment: &'a QueueExperiment,
        case: &'a QueueCase,
        balancer: Box<dyn Balancer>,
        seed: u32,
    ) -> Self {
        let (servers, keys, responses, tally) = Default::default();
        Self { experiment, case, balancer, seed, servers, keys, responses, tally }
    }

    fn serve(mut self) -> Tally {
        let case = self.case;
        let mut prng = SplitMix64::seed_from_u64(self.seed.into());
        let ranks = Workload::zipf(case.keys.1, case.keys.0).sampler();
        (0..case.tasks).for_each(|task| self.switch(task));
        let mut now = 0.0;
        for second in 0..SECONDS {
            let due = case.switches.iter().filter(|(at, _)| CHANGE_AT + at == second);
            due.for_each(|(_, task)| self.switch(*task));
            let rate = (case.rate)(now - f64::from(CHANGE_AT)) * f64::from(self.experiment.scale);
            while now < f64::from(second + 1) {
                self.request(now, ranks.draw(&mut prng) - 1, &mut prng);
                now -= (1.0 - prng.random::<f64>()).ln() / rate;
            }
            let responses = self.responses.remove(&second).unwrap_or_default();
            responses.iter().for_each(|response| self.balancer.record_response(response));
            self.balancer.tick();
        }
        self.tally
    }

    /// Starts a task, or stops it if it runs.
    fn switch(&mut self, task: u32) {
        if self.servers.remove(&task).is_some() {
            self.balancer.remove(task);
        } else {
            self.servers.insert(task, Server::new(self.case, self.experiment.scale));
            self.balancer.add(task);
        }
    }

    fn request(&mut self, now: f64, rank: u64, prng: &mut SplitMix64) {
        let (size, luck) = prng.random();
        let caller = prng.random_range(0..self.experiment.proxies);
        let key = SliceKey::of(&(u64::from(self.seed) << 32 | rank).to_le_bytes());
        let Some(task) = self.balancer.route(key, 1) else {
            return self.count(now, None, Outcome::Failure);
        };

        let at = now - f64::from(CHANGE_AT);
        let history =
            self.keys.entry(rank).or_insert(KeyHistory { task, task_at_change: task, moves: 0 });
        let has_moved = std::mem::replace(&mut history.task, task) != task;
        history.moves += u64::from(has_moved);
        if at < 0.0 {
            history.task_at_change = task;
        } else {
            self.tally.moves += f64::from(has_moved);
        }

        let former_task = history.task_at_change;
        let request = Request { at, key: rank, task, former_task, caller, size, luck };
        let trouble = if at >= 0.0 { (self.case.trouble)(&request) } else { None };
        // The owner of an exclusive key has to load it again after it was away.
        let entry = match self.experiment.spec.consistency {
            Consistency::Affinity => rank,
            Consistency::Exclusive => history.moves << 32 | rank,
        };
        let server = self.servers.get_mut(&task).expect("only running tasks get requests");
        let (outcome, took) = server.serve(&request, entry, trouble);

        let delay = if let Some(Trouble::Link(delay)) = trouble { delay } else { 0.0 };
        self.responses.entry((now + took + delay) as u32).or_default().push(TaskResponse {
            key,
            task,
            took: Duration::from_secs_f64(took),
            has_failed: outcome == Outcome::Failure,
            caller,
            delay: Duration::from_secs_f64(delay),
        });
        self.count(now, Some(task), outcome);
    }

    fn count(&mut self, now: f64, task: Option<u32>, outcome: Outcome) {
        if now >= f64::from(SECONDS - 60) {
            self.tally.last_at_first_task += f64::from(task == Some(0));
            self.tally.last_at_mean_task += 1.0 / self.servers.len() as f64;
        }
        if now < f64::from(self.case.counts_from()) {
            return;
        }
        match outcome {
            Outcome::Hit => self.tally.hits += 1.0,
            Outcome::Miss => self.tally.misses += 1.0,
            Outcome::Failure => self.tally.failures += 1.0,
            Outcome::Poll => {}
        }
    }
}
