//! Runs a case with each balancer.

use std::collections::BTreeMap;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;

use crate::cache_service::balancer;
use crate::cache_service::service::CacheService;
use crate::changes::case::{CHANGE_AT, CaseEvent, ChangeCase, RestartKind};
use crate::changes::figures::{ChangeFigures, MinuteRecord};
use crate::changes::traffic;
use crate::interval::Interval;
use crate::layout::{self, Layout};
use crate::virtual_job::Reporters;

/// The seconds between two steps of a rollout, and between two measurements of churn.
const STEP_SECONDS: u32 = 10;
/// The task numbers of one seed. A ring places tasks by their numbers, so each seed gives another
/// ring.
const NUMBERS_PER_SEED: u32 = 100;

/// The settings for all cases.
#[derive(Clone, Debug)]
pub struct ChangeExperiment {
    /// The job.
    pub spec: JobSpec,
    /// The processes that count its requests.
    pub reporters: Reporters,
    /// The usual requests in a second.
    pub rate: f64,
    /// The number of runs, at least one.
    pub seeds: u16,
}

impl ChangeExperiment {
    /// Returns the figures of Mandoline, a ring and a bounded ring. Calls `progress` after each
    /// seed.
    pub fn run(&self, case: &ChangeCase, progress: &dyn Fn()) -> [ChangeFigures; 3] {
        let mut runs: [Vec<ChangeFigures>; 3] = Default::default();
        for seed in 0..self.seeds {
            let requests = traffic::requests(case, self.rate, seed.into());
            for (balancer, runs) in
                balancer::all(&self.spec, self.reporters).into_iter().zip(&mut runs)
            {
                let service = CacheService::new(balancer, case.cache_keys);
                let first_task = u32::from(seed) * NUMBERS_PER_SEED;
                runs.push(CaseRun { case, service, first_task }.serve(&requests));
            }
            progress();
        }
        runs.map(|runs| ChangeFigures::combine(&runs))
    }
}

/// One seed of a case, with one balancer.
struct CaseRun<'a> {
    case: &'a ChangeCase,
    service: CacheService,
    first_task: u32,
}

impl CaseRun<'_> {
    fn serve(mut self, requests: &[Vec<SliceKey>]) -> ChangeFigures {
        let (before, after) = requests.split_at(CHANGE_AT as usize);
        (0..self.case.tasks.0).for_each(|task| self.service.start_task(self.first_task + task));
        self.serve_seconds(before);
        self.service.take_tally();
        let mut layout = self.service.layout();
        let mut steps = 0;
        let mut minutes = Vec::new();
        for minute in after.chunks(60) {
            let mut moved = 0.0;
            for seconds in minute.chunks(STEP_SECONDS as usize) {
                self.change_tasks(steps);
                steps += 1;
                self.serve_seconds(seconds);
                let before = std::mem::replace(&mut layout, self.service.layout());
                moved += layout::churn(&before, &layout, &Interval::default()).keys;
            }
            let key_space = key_space(&layout, self.case.tasks.1);
            minutes.push(MinuteRecord { tally: self.service.take_tally(), moved, key_space });
        }
        ChangeFigures::of(self.service.policy(), self.case, &minutes)
    }

    fn serve_seconds(&mut self, seconds: &[Vec<SliceKey>]) {
        for keys in seconds {
            self.service.tick();
            keys.iter().for_each(|key| self.service.request(*key, 1, None));
        }
    }

    /// Starts and stops the tasks that are due this many steps after the change.
    fn change_tasks(&mut self, steps: u32) {
        let (before, after) = self.case.tasks;
        if steps == 0 {
            (before..after).for_each(|task| self.service.start_task(self.first_task + task));
            (after..before).for_each(|task| self.service.stop_task(self.first_task + task));
        }
        if let Some(CaseEvent::Rollout(restart)) = self.case.event
            && steps / 2 < before
        {
            let task = self.first_task + steps / 2;
            match restart {
                _ if steps.is_multiple_of(2) => self.service.stop_task(task),
                RestartKind::NewName => self.service.start_task(task + before),
                RestartKind::SameName => {
                    self.service.clear_cache(task);
                    self.service.start_task(task);
                }
                RestartKind::CacheOnDisk => self.service.start_task(task),
            }
        }
    }
}

/// Returns the key space of each of this many tasks, over the even share.
fn key_space(layout: &Layout, tasks: u32) -> Vec<f64> {
    let mut shares: BTreeMap<u32, f64> = BTreeMap::new();
    for (slice, holders) in layout.iter() {
        let each = layout::share_of(slice.first().0, slice.last().0) / holders.len() as f64;
        holders.iter().for_each(|task| *shares.entry(*task).or_default() += each);
    }
    let mut shares: Vec<f64> = shares.values().map(|share| share * f64::from(tasks)).collect();
    // Some tasks may have no slice.
    shares.resize(tasks as usize, 0.0);
    shares
}
