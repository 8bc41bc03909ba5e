//! Runs a case with a balancer, and counts what its clients notice.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use mandoline_core::model::answers::AnswerKind;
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
    /// The same in the first two minutes after the change.
    pub failed_early: f64,
    /// The seconds from the change until the task in trouble has lost a third of its load, apart
    /// from a hot key. `None` unless that happens in each run.
    pub relief_seconds: Option<f64>,
    /// The share of the served requests that were hits.
    pub hit_rate: f64,
    /// How often the mean key has changed its task since the change.
    pub moves: f64,
    /// The requests of the first task in the last minute, over the mean.
    pub last_share: f64,
}

/// A round that has moved keys.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct QueueRound {
    /// The seconds since the change.
    pub second: u32,
    /// Each task's share of the load afterwards, apart from a hot key.
    pub shares: BTreeMap<u32, f64>,
    /// What the leader had found in the reports.
    pub evidence: Vec<String>,
}

impl QueueExperiment {
    /// Returns the figures of Mandoline, of Mandoline with `balance_by: counts`, and of a ring.
    pub fn run(&self, case: &QueueCase) -> [QueueFigures; 3] {
        [
            self.mean(case, "mandoline", &|| self.job(self.spec.balance_by)),
            self.mean(case, "counts", &|| self.job(BalanceBy::Counts)),
            self.mean(case, "ring", &balancer::ring),
        ]
    }

    /// Returns each second after the change in which Mandoline has moved keys, with the first seed.
    pub fn rounds(&self, case: &QueueCase) -> Vec<QueueRound> {
        let mut run = CaseRun::new(self, case, self.job(self.spec.balance_by), self.seeds.start);
        let mut rounds = Vec::new();
        let mut before = BTreeMap::new();
        run.serve(|run, second| {
            let shares = run.shares();
            if std::mem::replace(&mut before, shares.clone()) != shares && second >= CHANGE_AT {
                let evidence = run.balancer.findings();
                rounds.push(QueueRound { second: second - CHANGE_AT, shares, evidence });
            }
        });
        rounds
    }

    fn job(&self, balance_by: BalanceBy) -> Box<dyn Balancer> {
        let reporters = match self.spec.consistency {
            Consistency::Affinity => Reporters::Callers,
            Consistency::Exclusive => Reporters::Both,
        };
        let job = VirtualJob::new(JobSpec { balance_by, ..self.spec.clone() }, reporters);
        balancer::mandoline(job.with_callers(self.proxies))
    }

    fn mean(
        &self,
        case: &QueueCase,
        policy: &'static str,
        balancer: &dyn Fn() -> Box<dyn Balancer>,
    ) -> QueueFigures {
        let run = |seed| {
            let mut run = CaseRun::new(self, case, balancer(), seed);
            run.serve(CaseRun::watch_relief);
            run.tally
        };
        let runs: Vec<Tally> = self.seeds.clone().map(run).collect();
        let mean =
            |of: &dyn Fn(&Tally) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        QueueFigures {
            policy,
            failed: mean(&|it| it.failures / (it.hits + it.misses + it.failures)),
            failed_early: mean(&|it| it.early_failures / it.early_requests),
            relief_seconds: (runs.iter().map(|it| it.relief_seconds).sum::<Option<f64>>())
                .map(|sum| sum / runs.len() as f64),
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
    /// The requests of the first two minutes.
    early_requests: f64,
    early_failures: f64,
    /// The load of the task in trouble, at the change.
    load_at_change: Option<f64>,
    relief_seconds: Option<f64>,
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

    /// Plays the case, and calls `watch` at the beginning of each second.
    fn serve(&mut self, mut watch: impl FnMut(&mut Self, u32)) {
        let case = self.case;
        let mut prng = SplitMix64::seed_from_u64(self.seed.into());
        let ranks = Workload::zipf(case.keys.1, case.keys.0).sampler();
        (0..case.tasks).for_each(|task| self.switch(task));
        let mut now = 0.0;
        for second in 0..SECONDS {
            let due = case.switches.iter().filter(|(at, _)| CHANGE_AT + at == second);
            due.for_each(|(_, task)| self.switch(*task));
            watch(self, second);
            let rate = (case.rate)(now - f64::from(CHANGE_AT)) * f64::from(self.experiment.scale);
            while now < f64::from(second + 1) {
                let may_be_hot = case.hot_share > 0.0 && second >= CHANGE_AT;
                let is_hot = may_be_hot && prng.random_bool(case.hot_share);
                let rank = if is_hot { case.keys.0 } else { ranks.draw(&mut prng) - 1 };
                self.request(now, rank, &mut prng);
                now -= (1.0 - prng.random::<f64>()).ln() / rate;
            }
            let responses = self.responses.remove(&second).unwrap_or_default();
            responses.iter().for_each(|response| self.balancer.record_response(response));
            self.balancer.tick();
        }
    }

    /// Notes when the task in trouble has lost a third of its load. That is the owner of the hot
    /// key, or else the first task.
    fn watch_relief(&mut self, second: u32) {
        let QueueCase { keys: (hot_key, _), hot_share, switches, .. } = *self.case;
        if second < CHANGE_AT || !switches.is_empty() || self.tally.relief_seconds.is_some() {
            return;
        }
        let owner = || self.balancer.layout().get(self.key_of(hot_key)).1[0];
        let task = if hot_share > 0.0 { owner() } else { 0 };
        let load = self.shares()[&task];
        if 3.0 * load <= 2.0 * *self.tally.load_at_change.get_or_insert(load) {
            self.tally.relief_seconds = Some(f64::from(second - CHANGE_AT));
        }
    }

    /// Returns each task's share of the load by the popularity of its keys, which has no noise.
    fn shares(&self) -> BTreeMap<u32, f64> {
        let (keys, exponent) = self.case.keys;
        let layout = self.balancer.layout();
        let mut shares: BTreeMap<u32, f64> = self.servers.keys().map(|task| (*task, 0.0)).collect();
        for rank in 0..keys {
            let owners = layout.get(self.key_of(rank)).1;
            for task in owners.iter() {
                let load = (rank as f64 + 1.0).powf(-exponent) / owners.len() as f64;
                *shares.entry(*task).or_default() += load;
            }
        }
        let total: f64 = shares.values().sum();
        shares.values_mut().for_each(|share| *share /= total);
        shares
    }

    fn key_of(&self, rank: u64) -> SliceKey {
        SliceKey::of(&(u64::from(self.seed) << 32 | rank).to_le_bytes())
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
        let key = self.key_of(rank);
        let Some(task) = self.balancer.route(key, 1) else {
            return self.count(now, None, Outcome::Error);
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
            kind: match outcome {
                Outcome::Hit | Outcome::Miss | Outcome::Poll => AnswerKind::Timed,
                Outcome::Refusal => AnswerKind::Unavailable,
                Outcome::Error => AnswerKind::Failed,
            },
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
        if (0.0..120.0).contains(&(now - f64::from(CHANGE_AT))) && outcome != Outcome::Poll {
            self.tally.early_requests += 1.0;
            self.tally.early_failures +=
                f64::from(matches!(outcome, Outcome::Refusal | Outcome::Error));
        }
        if now < f64::from(self.case.counts_from()) {
            return;
        }
        match outcome {
            Outcome::Hit => self.tally.hits += 1.0,
            Outcome::Miss => self.tally.misses += 1.0,
            Outcome::Refusal | Outcome::Error => self.tally.failures += 1.0,
            Outcome::Poll => {}
        }
    }
}
