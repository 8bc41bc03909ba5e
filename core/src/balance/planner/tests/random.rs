//! Random jobs with random settings, checked against rules for all plans.

use std::sync::Arc;

use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::balance::plan::{Move, Reason};
use crate::balance::planner::tests::transcript::{SINCE, add_task};
use crate::balance::planner::{BalancePolicy, FormerSlice, MetricLoads, RecentMove, Round, plan};
use crate::log::command::Command;
use crate::log::state::{ClusterState, Job};
use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::hand_off::{HandOffId, HandOffPhase, HandOffStep};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::name::JobName;
use crate::model::report::HotKey;
use crate::model::slice::Slice;
use crate::model::slice_map::SliceMap;
use crate::model::spec::{Band, BandOf, Consistency, Home, JobSpec, Pin, Ratio, ReplicaBounds};
use crate::model::task::{Task, TaskPhase};

#[test]
fn plans_fit_the_state_that_they_are_made_for() {
    for seed in 0..100 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let name: JobName = "kv".parse().unwrap();
        let mut state = ClusterState::default();
        let mut job = Job::new(JobSpec::new(name.clone()), SINCE);
        job.assignment = Arc::new(tasks(&mut prng, &name));
        state.jobs.insert(name.clone(), job);
        let base_policy = policy(&mut prng);
        for _ in 0..5 {
            let before = Arc::clone(&state.jobs[&name].assignment);
            let round = round(&mut prng, before, &base_policy);
            let found = plan(&round);
            assert_eq!(found, plan(&round), "seed {seed}: the same round gives the same plan");
            spends_no_more_than_its_budget(&round, seed);
            let change = Command::ApplyPlan { job: name.clone(), plan: found };
            state.apply(change).unwrap_or_else(|refused| panic!("seed {seed}: {refused}"));
            let after = &state.jobs[&name].assignment;
            has_enough_replicas(after, &round.policy, seed);
            follows_the_operators_orders(after, &round.policy, seed);
        }
    }
}

#[test]
fn plans_fit_a_state_in_which_slices_are_handed_over() {
    for seed in 0..100 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let name: JobName = "kv".parse().unwrap();
        let mut spec = JobSpec::new(name.clone());
        let mut base_policy = policy(&mut prng);
        let mut assignment = tasks(&mut prng, &name);
        if one_in(&mut prng, 2) {
            spec.consistency = Consistency::Exclusive;
            base_policy.spec.replicas = ReplicaBounds { min: 1, max: 1 };
            assignment.slices =
                SliceMap::uniform(SliceAssignment { token: SINCE, ..SliceAssignment::unowned() });
        }
        for task in assignment.tasks.values_mut().map(Arc::make_mut) {
            task.info.prepares = prng.random_range(0..3_u64) > 0;
        }
        let mut state = ClusterState::default();
        let mut job = Job::new(spec, SINCE);
        job.assignment = Arc::new(assignment);
        state.jobs.insert(name.clone(), job);
        for _ in 0..12 {
            let settled = settled(&state.jobs[&name].assignment);
            let moving = moving(&state.jobs[&name].assignment);
            let mut round = round(&mut prng, settled, &base_policy);
            round.ongoing.moving = moving;
            let change = Command::ApplyPlan { job: name.clone(), plan: plan(&round) };
            state.apply(change).unwrap_or_else(|refused| panic!("seed {seed}: {refused}"));
            assert_eq!(state.jobs[&name].assignment.broken_slice(), None, "seed {seed}");
            let steps: Vec<(HandOffId, HandOffStep)> =
                steps(&mut prng, &state.jobs[&name].assignment);
            state.apply(Command::HandOff { job: name.clone(), steps }).unwrap();
            // Leaving tasks have many slices side by side.
            let sessions: Vec<_> = state.jobs[&name].assignment.tasks.keys().copied().collect();
            let session = sessions[prng.random_range(0..sessions.len() as u64) as usize];
            let job = name.clone();
            state
                .apply(match one_in(&mut prng, 2) {
                    true => Command::Drain { job, session },
                    false => Command::Undrain { job, session },
                })
                .unwrap();
        }
    }
}

/// Returns the assignment as planners see it, with each hand-off completed.
fn settled(assignment: &Assignment) -> Arc<Assignment> {
    let mut settled = assignment.clone();
    for assigned in settled.slices.values_mut() {
        assigned.replicas = assigned.settled().unwrap_or_else(|| assigned.replicas.clone());
    }
    Arc::new(settled)
}

fn moving(assignment: &Assignment) -> Vec<u32> {
    let slices = assignment.slices.iter().enumerate();
    slices.filter(|(_, (_, one))| one.transit.is_some()).map(|(at, _)| at as u32).collect()
}

/// Advances most hand-offs by a step, and aborts some.
fn steps(prng: &mut SplitMix64, assignment: &Assignment) -> Vec<(HandOffId, HandOffStep)> {
    let mut steps = Vec::new();
    for (_, assigned) in assignment.slices.iter() {
        let Some(transit) = assigned.transit.as_deref() else { continue };
        let act = match (transit.step, assigned.replicas.is_exclusive()) {
            _ if one_in(prng, 9) => HandOffStep::Abort,
            (HandOffPhase::Preparing, true) | (HandOffPhase::Finishing, _) => HandOffStep::Release,
            (HandOffPhase::Preparing, false) => HandOffStep::Switch,
            (HandOffPhase::Releasing, _) => HandOffStep::Lapsed,
        };
        if !one_in(prng, 4) {
            steps.push((transit.id, act));
        }
    }
    steps
}

fn one_in(prng: &mut SplitMix64, many: u64) -> bool {
    prng.random_range(0..many) == 0
}

fn tasks(prng: &mut SplitMix64, name: &JobName) -> Assignment {
    let mut assignment = Assignment::new(name.clone(), SINCE);
    for task in 0..=prng.random_range(0..9_u64) {
        let capacity = ["", "", "*0.5", "*2", "-"][prng.random_range(0..5_u64) as usize];
        add_task(&mut assignment, &format!("{}{capacity}", (b'a' + task as u8) as char));
    }
    for task in assignment.tasks.values_mut().map(Arc::make_mut) {
        let mut label = |name: &str, values: [&str; 3]| {
            let value = values[prng.random_range(0..3_u64) as usize].to_owned();
            task.info.labels.insert(name.to_owned(), value);
        };
        label("zone", ["x", "y", "z"]);
        label("region", ["eu", "us", "us"]);
        task.info.revision = ["v1", "v1", "v2"][prng.random_range(0..3_u64) as usize].to_owned();
    }
    assignment
}

fn slice(prng: &mut SplitMix64) -> Slice {
    let first = prng.next_u64();
    Slice::new(SliceKey(first), SliceKey(first.saturating_add(prng.next_u64() >> 3))).unwrap()
}

fn policy(prng: &mut SplitMix64) -> BalancePolicy {
    let mut policy = BalancePolicy::from(&JobSpec::new("kv".parse().unwrap()));
    let ratio = Ratio::from_millionths(prng.random_range(0..200_000_u64) as u32);
    policy.spec.band = match prng.random_range(0..3_u64) {
        0 => Band::Adaptive(ratio),
        1 => Band::Fixed { ratio, of: BandOf::Mean },
        _ => Band::Fixed { ratio, of: BandOf::Hint },
    };
    policy.spec.max_load_hint =
        one_in(prng, 2).then(|| Load::from_milli(prng.random_range(0..100_000)));
    policy.spec.reservation = Ratio::percent([0, 0, 20][prng.random_range(0..3_u64) as usize]);
    policy.spec.churn_budget = Ratio::percent(prng.random_range(0..101_u64) as u32);
    policy.spec.fill_rate = Ratio::percent(1 + prng.random_range(0..100_u64) as u32);
    let min = 1 + prng.random_range(0..3_u64) as u32;
    policy.spec.replicas = ReplicaBounds { min, max: min + prng.random_range(0..4_u64) as u32 };
    policy.spec.spread = one_in(prng, 2).then(|| String::from("zone"));
    if one_in(prng, 2) {
        // Homes and pins do not overlap each other, because a job's spec is checked when it is
        // applied.
        let (low, high) = Slice::FULL.split_at(SliceKey(1 << 63)).unwrap();
        let home = |slice, region: &str| Home { slice, region: region.to_owned() };
        policy.spec.homes = vec![home(low, "eu"), home(high, "nowhere")];
    }
    if one_in(prng, 2) {
        let task = ["a", "c", "q"][prng.random_range(0..3_u64) as usize].parse().unwrap();
        policy.pins = vec![Pin { slice: slice(prng), task }];
    }
    policy
}

fn round(prng: &mut SplitMix64, assignment: Arc<Assignment>, base_policy: &BalancePolicy) -> Round {
    let count = assignment.slices.count();
    let heavy = |prng: &mut SplitMix64| {
        let max_load = if one_in(prng, 20) { 100_000 } else { 1_000 };
        Load::from_milli(prng.random_range(0..max_load))
    };
    let loads = |prng: &mut SplitMix64| (0..count).map(|_| heavy(prng)).collect::<Vec<Load>>();
    let some_loads = |prng: &mut SplitMix64| if one_in(prng, 2) { loads(prng) } else { Vec::new() };
    let mut round = Round::new(Arc::clone(&assignment), loads(prng), base_policy.clone());
    round.usual = some_loads(prng);
    if one_in(prng, 2) {
        round.costs = (0..count).map(|_| prng.random_range(0..1_000_000)).collect();
    }
    if one_in(prng, 3) {
        round.metrics.push(MetricLoads {
            name: "memory".to_owned(),
            band: Ratio::percent(10),
            loads: loads(prng),
        });
    }
    let mut hot = Vec::new();
    for _ in 0..prng.random_range(0..4_u64) {
        let key = SliceKey(prng.next_u64());
        let load = round.loads[assignment.slices.index_of(key)];
        let load = load.share(1 + u128::from(prng.random_range(0..100_u64)), 100);
        let is_group = key.0.is_multiple_of(3);
        hot.push(if is_group { HotKey::group(key, load) } else { HotKey::new(key, load) });
    }
    hot.sort_by_key(|hot| hot.key);
    round.hot = hot;
    let sessions: Vec<_> = assignment.tasks.keys().copied().collect();
    for _ in 0..prng.random_range(0..4_u64) {
        let key = SliceKey(prng.next_u64());
        let (whole, assigned) = assignment.get(key);
        let slice = Slice::new(key, whole.last()).unwrap();
        let from = assigned.replicas.as_slice().first().map(|replica| replica.session);
        let to = sessions[prng.random_range(0..sessions.len())];
        round.ongoing.former_slices.push(FormerSlice { slice, from, to });
    }
    for _ in 0..prng.random_range(0..4_u64) {
        let slice = assignment.slices.slice_at(prng.random_range(0..count as u64) as usize);
        let from = sessions[prng.random_range(0..sessions.len() as u64) as usize];
        round.ongoing.recent_moves.push(RecentMove { slice, from });
    }
    round.forecast_error = Ratio::from_millionths(prng.random_range(0..100_000_u64) as u32);
    round.surprise = Ratio::from_millionths(prng.random_range(0..100_000_u64) as u32);
    round.policy.frozen = one_in(prng, 6);
    round
}

fn spends_no_more_than_its_budget(round: &Round, seed: u64) {
    // Former slices need no budget.
    let mut round = round.clone();
    round.ongoing.former_slices.clear();
    let found = plan(&round);
    let evened =
        |step: &&Move| matches!(step.reason, Reason::Load | Reason::Displace | Reason::Fill);
    let moved: Load = found.moves().filter(evened).map(|step| step.load).sum();
    let budget = if round.policy.frozen {
        0
    } else {
        round.policy.spec.churn_budget.of(found.total.milli())
    };
    assert!(moved.milli() <= budget, "seed {seed}: moves {moved}, {budget} at most");
}

fn serving(assignment: &Assignment) -> impl Iterator<Item = &Task> {
    let tasks = assignment.tasks.values().map(AsRef::as_ref);
    tasks.filter(|task: &&Task| task.phase == TaskPhase::Serving)
}

/// Returns the task that a slice is pinned to, if it serves.
fn pinned(assignment: &Assignment, policy: &BalancePolicy, slice: Slice) -> Option<Task> {
    let pin = policy.pins.iter().find(|pin| pin.slice.overlap(slice).is_some())?;
    serving(assignment).find(|task| task.info.name == pin.task).cloned()
}

fn has_enough_replicas(assignment: &Assignment, policy: &BalancePolicy, seed: u64) {
    let serving = serving(assignment).count();
    let min = policy.spec.replicas.min as usize;
    let max = policy.spec.replicas.max as usize;
    for (slice, assigned) in assignment.slices.iter().filter(|_| serving > 0) {
        if pinned(assignment, policy, slice).is_some() {
            continue;
        }
        let replicas = assigned.replicas.as_slice().len();
        assert!(
            (serving.min(min)..=max).contains(&replicas),
            "seed {seed}: {slice} has {replicas} replicas"
        );
    }
}

fn follows_the_operators_orders(assignment: &Assignment, policy: &BalancePolicy, seed: u64) {
    for (slice, assigned) in assignment.slices.iter() {
        let replicas = assigned.replicas.as_slice();
        if let Some(task) = pinned(assignment, policy, slice) {
            let sessions: Vec<_> = replicas.iter().map(|replica| replica.session).collect();
            assert_eq!(sessions, [task.session], "seed {seed}: {slice} is pinned");
            continue;
        }
        let home = policy.spec.homes.iter().find(|home| home.slice.overlap(slice).is_some());
        // If the spread contradicts the home, either may give way.
        let Some(home) = home.filter(|_| policy.spec.spread.is_none()) else { continue };
        let lives = |task: &Task| task.info.labels["region"] == home.region;
        let at_home = serving(assignment).filter(|task| lives(task)).count();
        let home = replicas.iter().filter(|one| lives(&assignment.tasks[&one.session])).count();
        assert!(home >= at_home.min(1), "seed {seed}: {slice} has no replica at home");
    }
}
