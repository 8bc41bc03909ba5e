//! Runs policies against each other on one scenario, with the same intervals and the same measures.
//!
//! The intervals of a seed are made once and shown to all policies in turn, because 60 intervals of
//! a million keys take a gigabyte. The next interval is made while the policies plan. The number of
//! threads changes only the time that it takes.

use std::sync::Mutex;
use std::time::Duration;

use mandoline_plumbing::lock::lock;

use crate::fleet::FleetMember;
use crate::interval::Interval;
use crate::percentile::Percentiles;
use crate::policy::{CompetingPolicy, IntervalResult, PolicyRound};
use crate::scenario::Scenario;

/// Makes a policy for a seed.
pub type PolicyFactory<'a> = Box<dyn Fn(u64) -> Box<dyn CompetingPolicy> + Sync + 'a>;

/// Returns the CPU time of the calling thread. Only differences are used.
pub type CpuClock<'a> = &'a (dyn Fn() -> Duration + Sync);

/// The result of one interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct IntervalFigures {
    /// The seed of the run.
    pub seed: u64,
    /// The number of the interval, from 0.
    pub interval: usize,
    /// The load of the busiest task in relation to its share: its load over capacity, divided by
    /// that of all tasks together. `None` if there was no load.
    pub imbalance: Option<f64>,
    /// The share of the load on tasks that did not hold its keys before.
    pub load_churn: f64,
    /// The share of the key space on tasks that did not hold it before.
    pub key_churn: f64,
    /// The share of the load that every even plan must move, because tasks came or went.
    pub forced_churn: f64,
    /// Replicas that came, went or moved.
    pub moves: u64,
    /// The CPU time for planning, in milliseconds.
    pub plan_ms: f64,
    /// The number of slices.
    pub slices: usize,
    /// The share of the load without a task.
    pub unserved: f64,
}

/// The result of a policy over all seeds. Warm-up intervals do not count.
#[derive(Clone, Debug, PartialEq)]
pub struct PolicyOutcome {
    /// Its name.
    pub policy: String,
    /// The imbalance of the intervals with load; `None` if there were none.
    pub imbalance: Option<Percentiles>,
    /// The mean share of the load that moved in an interval.
    pub load_churn: f64,
    /// The mean share of the key space that moved in an interval.
    pub key_churn: f64,
    /// The mean share of an interval that every even plan must move, because tasks came or went.
    pub forced_churn: f64,
    /// All moves of all seeds.
    pub moves: u64,
    /// The CPU time for planning an interval, in milliseconds.
    pub plan_ms: Option<Percentiles>,
    /// The number of slices at the end of the first seed's run.
    pub slices: usize,
    /// The mean share of an interval's load without a task.
    pub unserved: f64,
    /// All intervals, with those of the warm-up, seed by seed.
    pub series: Vec<IntervalFigures>,
}

/// The policies, the scenario and the seeds.
pub struct Contest<'a> {
    /// The load and the fleet.
    pub scenario: &'a Scenario,
    /// The policies.
    pub policies: &'a [PolicyFactory<'a>],
    /// Each policy runs once with each seed; the results are pooled.
    pub seeds: &'a [u64],
    /// The number of threads; 0 counts as 1.
    pub threads: usize,
    /// Measures the time for planning.
    pub clock: CpuClock<'a>,
    /// Called after each interval of each run, on the thread of that run.
    pub progress: &'a (dyn Fn() + Sync),
}

impl Contest<'_> {
    /// Runs every policy with every seed. Returns the results in the order of the policies.
    pub fn run(&self) -> Vec<PolicyOutcome> {
        let mut names = Vec::new();
        let mut series = vec![Vec::new(); self.policies.len()];
        for seed in self.seeds {
            let runs = self.run_seed(*seed);
            names = runs.iter().map(|run| run.policy.name()).collect();
            series.iter_mut().zip(runs).for_each(|(points, run)| points.extend(run.points));
        }
        let warmup = self.scenario.warmup();
        names
            .into_iter()
            .zip(series)
            .map(|(name, points)| summarize(name, points, warmup))
            .collect()
    }

    fn run_seed(&self, seed: u64) -> Vec<PolicyRun> {
        let fleet = self.scenario.fleet(seed);
        let make =
            |make: &PolicyFactory<'_>| PolicyRun { seed, policy: make(seed), points: Vec::new() };
        let mut runs: Vec<PolicyRun> = self.policies.iter().map(make).collect();
        let mut intervals = self.scenario.intervals(seed);
        let mut previous = None;
        let mut next = intervals.next();
        let mut interval = 0;
        while let Some(current) = next {
            let members = &fleet.members(interval)[..];
            let silent = &fleet.silent(interval)[..];
            let round = PolicyRound {
                members,
                previous: previous.as_deref(),
                silent,
                next: &current,
                interval,
            };
            let forced = fleet.forced(interval);
            next = self.run_round(&mut runs, &round, forced, || intervals.next());
            previous = Some(current);
            interval += 1;
        }
        runs
    }

    /// Runs all policies for one interval, and makes the next interval meanwhile.
    fn run_round<T>(
        &self,
        runs: &mut [PolicyRun],
        round: &PolicyRound<'_>,
        forced: f64,
        next: impl FnOnce() -> T,
    ) -> T {
        let helpers = self.threads.min(runs.len() + 1).saturating_sub(1);
        let waiting = Mutex::new(runs.iter_mut());
        let take = || lock(&waiting).next();
        let work = || {
            while let Some(run) = take() {
                run.round(round, forced, self.clock);
                (self.progress)();
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..helpers {
                scope.spawn(work);
            }
            let next_interval = next();
            work();
            next_interval
        })
    }
}

/// A policy with a seed, and its results so far.
struct PolicyRun {
    seed: u64,
    policy: Box<dyn CompetingPolicy>,
    points: Vec<IntervalFigures>,
}

impl PolicyRun {
    fn round(&mut self, round: &PolicyRound<'_>, forced_churn: f64, clock: CpuClock<'_>) {
        let policy = &mut *self.policy;
        policy.observe(round);
        let began = clock();
        policy.plan(round);
        let took = clock().saturating_sub(began);
        let result = policy.serve(round.members, round.next);
        self.points.push(IntervalFigures {
            seed: self.seed,
            interval: round.interval,
            imbalance: imbalance(&result, round.members, round.next),
            load_churn: result.churn.load,
            key_churn: result.churn.keys,
            forced_churn,
            moves: result.churn.moves,
            plan_ms: took.as_secs_f64() * 1_000.0,
            slices: policy.slices(),
            unserved: result.unserved,
        });
    }
}

/// Returns the highest load over capacity, in relation to the even one. Unserved load counts into
/// the even one.
pub fn imbalance(
    result: &IntervalResult,
    members: &[FleetMember],
    interval: &Interval,
) -> Option<f64> {
    let capacity: u64 = members.iter().map(|member| u64::from(member.capacity)).sum();
    let even = interval.total() as f64 / capacity as f64;
    let each = result.loads.iter().zip(members);
    let max_load = each.map(|(load, member)| load / f64::from(member.capacity)).fold(0.0, f64::max);
    (interval.total() > 0).then(|| max_load / even)
}

fn summarize(policy: String, series: Vec<IntervalFigures>, warmup: usize) -> PolicyOutcome {
    let counted = || series.iter().filter(|point| point.interval >= warmup);
    let count = counted().count().max(1) as f64;
    let mean = |value: fn(&IntervalFigures) -> f64| counted().map(value).sum::<f64>() / count;
    let first = series.first().map(|point| point.seed);
    let last = series.iter().rfind(|point| Some(point.seed) == first);
    PolicyOutcome {
        policy,
        imbalance: Percentiles::of(counted().filter_map(|point| point.imbalance).collect()),
        load_churn: mean(|point| point.load_churn),
        key_churn: mean(|point| point.key_churn),
        forced_churn: mean(|point| point.forced_churn),
        moves: counted().map(|point| point.moves).sum(),
        plan_ms: Percentiles::of(counted().map(|point| point.plan_ms).collect()),
        slices: last.map_or(0, |point| point.slices),
        unserved: mean(|point| point.unserved),
        series,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

    use mandoline_core::model::key_hash::SliceKey;

    use super::*;
    use crate::fleet::{Fleet, FleetEvents};
    use crate::layout::{self, Holders, Layout};
    use crate::policy::{Planner, planned, static_split::StaticSplit};

    const HALF: u64 = 1 << 63;

    fn interval(low: u64, high: u64) -> Interval {
        Interval::new(vec![(SliceKey(5), low), (SliceKey(HALF), high)])
    }

    /// Gives the hotter half of the keys to task 1, the other to task 0.
    #[derive(Default)]
    struct Follower {
        swapped: bool,
    }

    impl Planner for Follower {
        fn name(&self) -> String {
            "follower".to_owned()
        }

        fn plan(&mut self, round: &PolicyRound<'_>) {
            let half = |interval: &Interval| interval.by_slice(&self.layout());
            self.swapped = round.previous.map(half).is_some_and(|loads| loads[0] > loads[1]);
        }

        fn layout(&self) -> Layout {
            layout::even(2, |half| Holders::from((half as u32) ^ u32::from(self.swapped)))
        }
    }

    fn run(scenario: &Scenario, seeds: &[u64], threads: usize) -> Vec<PolicyOutcome> {
        let policies: &[PolicyFactory<'_>] = &[
            Box::new(|_| planned(StaticSplit::default())),
            Box::new(|_| planned(Follower::default())),
        ];
        // A clock that advances by 1 ms at each reading. It works with one thread only.
        let ticks = AtomicU64::new(0);
        let clock = || Duration::from_millis(ticks.fetch_add(1, Ordering::Relaxed));
        let progress_calls = AtomicUsize::new(0);
        let progress = || {
            progress_calls.fetch_add(1, Ordering::Relaxed);
        };
        let clock = &clock as CpuClock<'_>;
        let progress = &progress;
        let outcomes = Contest { scenario, policies, seeds, threads, clock, progress }.run();
        assert_eq!(progress_calls.into_inner(), 2 * seeds.len() * scenario.count());
        outcomes
    }

    #[test]
    fn a_plan_sees_the_interval_before_and_is_judged_on_its_own() {
        let fleet = Fleet::steady(2).unwrap();
        let loads = vec![interval(1, 3), interval(3, 1), interval(3, 1), Interval::default()];
        let outcomes = run(&Scenario::recorded("test", loads, fleet), &[1, 2], 1);
        let names: Vec<_> = outcomes.iter().map(|outcome| outcome.policy.as_str()).collect();
        assert_eq!(names, ["static", "follower"]);
        let follower = &outcomes[1];
        let series: Vec<_> = follower.series.iter().map(|p| (p.imbalance, p.load_churn)).collect();
        // The low half is hotter for the first time in interval 1. The planner swaps for interval
        // 2, which is too late.
        let once = [(Some(1.5), 0.0), (Some(1.5), 0.0), (Some(1.5), 1.0), (None, 0.0)];
        assert_eq!(series, [once, once].concat());
        // The first interval does not count. Of three intervals for each of two seeds, one each
        // moved everything.
        assert_eq!(follower.load_churn, 1.0 / 3.0);
        assert_eq!(follower.key_churn, 1.0 / 3.0);
        assert_eq!(follower.moves, 4);
        assert_eq!(follower.plan_ms.unwrap().max, 1.0);
        assert_eq!((follower.slices, outcomes[0].moves), (2, 0));
    }

    #[test]
    fn imbalance_is_by_capacity() {
        let events = FleetEvents { hetero: vec![1.0, 3.0], ..FleetEvents::default() };
        let fleet = Fleet::new(2, events).unwrap();
        let members = fleet.members(0);
        let result = IntervalResult { loads: vec![1.0, 3.0], ..IntervalResult::default() };
        assert_eq!(imbalance(&result, &members, &interval(1, 3)), Some(1.0));
        let result = IntervalResult { loads: vec![2.0, 2.0], ..IntervalResult::default() };
        assert_eq!(imbalance(&result, &members, &interval(2, 2)), Some(2.0));
        assert_eq!(imbalance(&result, &members, &Interval::default()), None);
    }

    #[test]
    fn threads_change_nothing() {
        let scenario =
            Scenario::synthetic(&"zipf:1,keys=50,rate=20,drift".parse().unwrap(), 2).unwrap();
        let untimed = |threads| {
            let mut outcomes = run(&scenario, &[3, 4], threads);
            outcomes.iter_mut().for_each(|outcome| {
                outcome.plan_ms = None;
                outcome.series.iter_mut().for_each(|point| point.plan_ms = 0.0);
            });
            outcomes
        };
        assert_eq!(untimed(1), untimed(3));
    }

    #[test]
    fn churn_that_cannot_be_avoided_is_told_beside_it() {
        let scenario = Scenario::synthetic(&"uniform,keys=50,scale".parse().unwrap(), 2).unwrap();
        let fixed = &run(&scenario, &[3], 1)[0];
        // The fleet grows and shrinks once each, in 50 intervals.
        assert_eq!(fixed.forced_churn, 1.0 / 50.0);
        assert!((fixed.key_churn - 1.0 / 50.0).abs() < 1e-9);
    }

    #[test]
    fn odd_loads_are_run_to_the_end() {
        let all = "drift,flash,diurnal,growing,alternating,fail,rolling,scale,hetero,late";
        for keys in ["zipf:1,keys=1", "zipf:1,keys=2", "uniform,keys=3", "zipf:10,keys=50"] {
            let recipe = format!("{keys},rate=5,{all}").parse().unwrap();
            for tasks in [1, 7] {
                let fixed =
                    run(&Scenario::synthetic(&recipe, tasks).unwrap(), &[1], 1).swap_remove(0);
                assert!(fixed.imbalance.unwrap().p50 >= 1.0, "{keys}, {tasks}");
                assert!(fixed.unserved < 1e-9 && fixed.series.len() == 60, "{keys}, {tasks}");
            }
        }
    }

    #[test]
    fn nothing_at_all_has_no_percentiles() {
        let nothing = Scenario::recorded("test", Vec::new(), Fleet::steady(1).unwrap());
        let outcomes = run(&nothing, &[1], 1);
        assert_eq!(outcomes[0].imbalance, None);
        assert_eq!(outcomes[0].load_churn, 0.0);
    }
}
