//! The CPU time of planning a round and of applying the plan.
//!
//! The first rounds have skewed load and a churn budget of a fifth, or are the first plan of a job,
//! which makes all its slices. Then come large fleets: steady, one task in a hundred lost, or
//! doubled. Beside each stands one pass over the slices, the least work of any planner. Last comes
//! a whole round of the leader: the forecast from all reports, and the plan.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use criterion::{BatchSize, Bencher, Criterion, criterion_group, criterion_main};
use mandoline_core::balance::plan::{Edit, never_hands_over};
use mandoline_core::balance::planner::{BalancePolicy, Round, plan};
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::report::Report;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use mandoline_core::model::time::Time;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use rustix::time::{ClockId, clock_gettime};

fn kv() -> JobName {
    "kv".parse().expect("it is a name")
}

fn with_tasks(tasks: u64) -> ClusterState {
    let mut state = ClusterState::default();
    let mut apply = |command| drop(state.apply(command).expect("it is accepted"));
    apply(Command::ApplyJob { spec: JobSpec::new(kv()), if_version: None });
    for id in 0..tasks {
        let name = format!("t{id}").parse().expect("it is a name");
        let info = TaskInfo::new(name, id, format!("h{id}:1").parse().expect("it is an address"));
        apply(Command::Register { job: kv(), info, stopped: None });
    }
    state
}

/// Builds a round with one slice in a hundred twenty times as hot as the rest. Without a seed
/// nothing was measured yet.
fn round(state: &ClusterState, seed: Option<u64>) -> Round {
    let job = &state.jobs[&kv()];
    let mut prng = SplitMix64::seed_from_u64(seed.unwrap_or(0));
    let heat = |prng: &mut SplitMix64| {
        prng.random_range(0..1_000) + if prng.random_range(0..100_u64) == 0 { 20_000 } else { 0 }
    };
    let load =
        |prng: &mut SplitMix64| Load::from_milli(if seed.is_some() { heat(prng) } else { 0 });
    let loads = job.assignment.slices.iter().map(|_| load(&mut prng)).collect();
    let spec = JobSpec { churn_budget: Ratio::percent(20), ..job.spec.clone() };
    let policy = BalancePolicy::from(&spec);
    Round { fresh: seed.is_none(), ..Round::new(Arc::clone(&job.assignment), loads, policy) }
}

fn change(state: &mut ClusterState, round: &Round) {
    state.apply(Command::ApplyPlan { job: kv(), plan: plan(round) }).expect("the plan fits");
}

/// What happens to a large fleet before the timed round.
#[derive(Clone, Copy)]
enum Event {
    Steady,
    Fail,
    Double,
}

/// Builds a job with `tasks` tasks of equally many slices each, and `idle` tasks without any.
fn fleet(tasks: u64, idle: u64, slices: u64) -> Assignment {
    let since = Generation { incarnation: 1, number: 1 };
    let mut fleet = Assignment::new(kv(), since);
    for id in 1..=tasks + idle {
        let name = format!("t{id}").parse().expect("it is a name");
        let info = TaskInfo::new(name, id, format!("h{id}:1").parse().expect("it is an address"));
        let session = SessionId(id);
        fleet.tasks.insert(session, Arc::new(Task::new(session, info)));
    }
    let run = |index: u64| {
        let first = SliceKey(
            u64::try_from((u128::from(index) << 64) / u128::from(slices)).expect("index < slices"),
        );
        let replicas = Replicas::One(Replica { session: SessionId(1 + index % tasks), since });
        (first, SliceAssignment { replicas, token: since, ..SliceAssignment::default() })
    };
    fleet.slices =
        SliceMap::from_runs((0..slices).map(run).collect()).expect("the runs are in order");
    fleet
}

/// Builds a round of an even fleet with exponentially distributed slice loads, after `event` has
/// happened to it.
fn large(tasks: u64, slices: u64, event: Event) -> Round {
    let mut prng = SplitMix64::seed_from_u64(7);
    let load = |_| Load::from_milli((-prng.random::<f64>().max(1e-9).ln() * 1e6) as u64);
    let loads: Vec<Load> = (0..slices).map(load).collect();
    let policy = BalancePolicy::from(&JobSpec::new(kv()));
    let mut fleet = fleet(tasks, 0, slices);
    let first = plan(&Round::new(Arc::new(fleet.clone()), loads.clone(), policy.clone()));
    let next = Generation { incarnation: 1, number: 2 };
    for edit in first.edits.iter().filter(|edit| matches!(edit, Edit::Move(_))) {
        edit.apply(&mut fleet.slices, next, &never_hands_over).expect("the plan fits");
    }
    match event {
        Event::Steady => {}
        Event::Fail => {
            let gone = tasks / 100;
            fleet.tasks.retain(|session, _| session.0 > gone);
            fleet.slices = fleet.slices.map(|_, assigned| {
                let lost = assigned.replicas.as_slice()[0].session.0 <= gone;
                let replicas = if lost { Replicas::None } else { assigned.replicas.clone() };
                SliceAssignment { replicas, ..assigned.clone() }
            });
        }
        Event::Double => fleet.tasks = self::fleet(tasks, tasks, 1).tasks,
    }
    Round::new(Arc::new(fleet), loads, policy)
}

/// Adds up the load of each task.
fn pass(round: &Round, carried: &mut [Load]) {
    for ((_, assigned), load) in round.assignment.slices.iter().zip(&round.loads) {
        for replica in assigned.replicas.as_slice() {
            carried[replica.session.0 as usize] += *load;
        }
    }
}

/// Times the thread's own computing, so that other processes do not count.
fn cpu_time_of(work: impl FnOnce()) -> Duration {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
    };
    let before = now();
    work();
    now() - before
}

fn time_cpu(bencher: &mut Bencher<'_>, mut work: impl FnMut()) {
    bencher.iter_custom(|times| cpu_time_of(|| (0..times).for_each(|_| work())));
}

/// Returns each task's report, with nearly even loads.
fn reports(assignment: &Assignment) -> Vec<LeaderEvent> {
    let mut prng = SplitMix64::seed_from_u64(7);
    let mut reports = BTreeMap::new();
    for (slice, assigned) in assignment.slices.iter() {
        let Replica { session, since } = assigned.replicas.as_slice()[0];
        let new = || Report::new(session, since, Duration::from_secs(5), Vec::new());
        let load = Load::from_milli(prng.random_range(9_000..11_000));
        reports.entry(session).or_insert_with(new).slices.push((slice, load));
    }
    let event = |report: Report| LeaderEvent::Reported {
        job: kv(),
        report: report.try_into().expect("it is in order"),
    };
    reports.into_values().map(event).collect()
}

/// Times what a leader does in a round after two reports of each task, and after each command.
fn leader(c: &mut Criterion) {
    let mut group = c.benchmark_group("the leader of 10000 tasks, 320000 slices");
    group.sample_size(10);
    let mut fleet = fleet(10_000, 0, 320_000);
    // Neighbouring slices of a real job have tasks that lie far apart in memory.
    let scatter =
        |one: Replica| Replica { session: SessionId(1 + one.session.0 * 7_919 % 10_000), ..one };
    fleet.slices.values_mut().for_each(|it| it.replicas = it.replicas.map(scatter));
    let reports = reports(&fleet);
    let mut state = with_tasks(0);
    state.jobs.get_mut(&kv()).expect("it was applied").assignment = Arc::new(fleet);
    let mut leader = Leader::new(Time::ZERO, &state);
    let handle =
        |leader: &mut Leader, event| leader.handle(Time::ZERO, &state, event, &mut Vec::new());
    for &session in state.jobs[&kv()].assignment.tasks.keys() {
        handle(&mut leader, LeaderEvent::Connected { job: kv(), session });
    }
    // Returns the times of the forecast and of the plan.
    let mut round = || {
        reports.iter().chain(&reports).for_each(|report| handle(&mut leader, report.clone()));
        leader.balance_now(Time::ZERO, &kv());
        let mut out = Vec::new();
        let mut planned = None;
        let forecast_time = cpu_time_of(|| leader.tick(Time::ZERO, &state, &mut out));
        let round = out.iter().find_map(|action| match action {
            LeaderAction::Plan(round) => Some(round),
            _ => None,
        });
        let plan_time = cpu_time_of(|| planned = round.map(|round| plan(round)));
        let mut plan = planned.expect("a round is due");
        // Nothing applies the edits, and the leader would wait for that.
        plan.edits.clear();
        handle(&mut leader, LeaderEvent::Planned { job: kv(), plan });
        [forecast_time, plan_time]
    };
    for (step, name) in ["a round: its forecast", "a round: its plan"].into_iter().enumerate() {
        group.bench_function(name, |b| {
            b.iter_custom(|times| (0..times).map(|_| round()[step]).sum());
        });
    }
    group.bench_function("a command was applied", |b| {
        time_cpu(b, || handle(&mut leader, LeaderEvent::Applied { job: kv() }));
    });
    group.bench_function("apply the end of a session", |b| {
        let end = Command::EndSession { job: kv(), session: SessionId(1), reason: EndReason::Lost };
        // As in an assigner, the hub keeps the old assignment meanwhile.
        time_cpu(b, || drop(state.clone().apply(end.clone()).expect("the session exists")));
    });
    group.finish();
}

fn large_fleets(c: &mut Criterion) {
    for (tasks, slices) in [(1_000, 100_000), (10_000, 1_000_000)] {
        let mut group = c.benchmark_group(format!("{tasks} tasks, {slices} slices"));
        group.sample_size(10);
        for (name, event) in
            [("steady", Event::Steady), ("1 % failed", Event::Fail), ("doubling", Event::Double)]
        {
            let round = large(tasks, slices, event);
            if matches!(event, Event::Steady) {
                let mut carried =
                    vec![Load::ZERO; 1 + usize::try_from(tasks).expect("it is small")];
                group.bench_function("one pass", |b| {
                    time_cpu(b, || {
                        pass(black_box(&round), black_box(&mut carried));
                    });
                });
            }
            group
                .bench_function(name, |b| time_cpu(b, || drop(black_box(plan(black_box(&round))))));
        }
        group.finish();
    }
}

fn benches(c: &mut Criterion) {
    for tasks in [100, 1_000] {
        let mut group = c.benchmark_group(format!("{tasks} tasks"));
        group.sample_size(10);
        let mut state = with_tasks(tasks);
        let first = round(&state, None);
        group.bench_function("plan the first round", |b| b.iter(|| plan(black_box(&first))));
        group.bench_function("apply the first plan", |b| {
            b.iter_batched(
                || state.clone(),
                |mut state| change(&mut state, &first),
                BatchSize::LargeInput,
            );
        });
        change(&mut state, &first);
        let later = round(&state, Some(1));
        group.bench_function("plan a skewed round", |b| b.iter(|| plan(black_box(&later))));
        group.finish();
    }
}

criterion_group!(all, benches, large_fleets, leader);
criterion_main!(all);
