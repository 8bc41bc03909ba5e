//! An operator's plan says what the balancer would do at the same moment.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;
use crate::balance::plan::Edit;
use crate::leader::saved_plan::SavedPlan;
use crate::leader::what_if::{ProposedChange, preview_change, preview_creation};
use crate::log::feature::Feature;
use crate::model::report::HotKey;

/// The requests per second for some keys, in order of the keys.
type Traffic = Vec<(SliceKey, u64)>;

/// Returns traffic for 400 keys. Some have far more than others.
fn traffic(prng: &mut SplitMix64) -> Traffic {
    let mut keys: Traffic = (1..=400).map(|rank| (SliceKey(prng.random()), 200 / rank)).collect();
    keys.sort_unstable();
    keys
}

impl Scene {
    /// Lets a second pass. One of five tasks reports the load of its last five seconds.
    fn second_of(&mut self, prng: &mut SplitMix64, traffic: &Traffic) {
        self.now += Duration::from_secs(1);
        let assignment = Arc::clone(&self.state.jobs[&kv()].assignment);
        for session in assignment.tasks.keys().copied() {
            self.happen(LeaderEvent::Heartbeat { job: kv(), session });
            if (self.now.since(Time::ZERO).as_secs() + session.0).is_multiple_of(5) {
                let report = report(prng, &assignment, session, traffic);
                self.happen(LeaderEvent::Reported { job: kv(), report });
            }
        }
        let mut out = Vec::new();
        self.leader.tick(self.now, &self.state, &mut out);
        self.carry_out(out);
    }

    /// Returns the edits of the round that begins now.
    fn round_now(&self) -> Vec<Edit> {
        let mut leader = self.leader.clone();
        leader.balance_now(self.now, &kv());
        let mut out = Vec::new();
        leader.tick(self.now, &self.state, &mut out);
        let mut rounds = out.iter().filter_map(|action| match action {
            LeaderAction::Plan(round) => Some(planner::plan(round).edits),
            _ => None,
        });
        rounds.next_back().unwrap()
    }

    /// Returns the edits that an operator sees in a plan for the unchanged spec. `is_due` tells
    /// whether the round begins now.
    fn plan_now(&self, is_due: bool) -> Vec<Edit> {
        let mut leader = self.leader.copy_for(&kv()).unwrap();
        if is_due {
            leader.balance_now(self.now, &kv());
        }
        let spec = self.state.jobs[&kv()].spec.clone();
        let change = ProposedChange::Spec(Box::new(spec));
        let preview = preview_change(self.now, leader, &self.state, &kv(), change).unwrap();
        preview.round.unwrap().plan.edits
    }
}

/// Returns the report of a task. Its counts are off by chance.
fn report(
    prng: &mut SplitMix64,
    assignment: &Assignment,
    session: SessionId,
    traffic: &Traffic,
) -> crate::model::report::CheckedReport {
    let seconds = 5;
    let counted: Traffic = traffic
        .iter()
        .filter(|(key, _)| assignment.get(*key).1.replicas.of(session).is_some())
        .map(|(key, rate)| (*key, (0..2 * rate * seconds).filter(|_| prng.random()).count() as u64))
        .collect();
    let load = |count: u64| Load::from_milli(count * 1_000 / seconds);
    let slices = assignment.of(session).map(|(slice, _)| {
        let within = counted.iter().filter(|(key, _)| slice.contains(*key));
        (slice, load(within.map(|(_, count)| count).sum()))
    });
    let total: u64 = counted.iter().map(|(_, count)| count).sum();
    let hot = counted.iter().filter(|(_, count)| count * 256 > total);
    let window = Duration::from_secs(seconds);
    let report = Report::new(session, assignment.generation, window, slices.collect());
    let hot = hot.map(|(key, count)| HotKey::new(*key, load(*count))).collect();
    Report { hot, ..report }.try_into().unwrap()
}

#[test]
fn a_plan_moves_what_the_round_of_the_same_moment_moves() {
    let mut prng = SplitMix64::seed_from_u64(1);
    let mut scene = Scene::new();
    let _ = [1, 2, 3, 4].map(|id| scene.register(id));
    // No load, then some, then a hot key, then another one, then other keys.
    let idle = Traffic::new();
    let begun = traffic(&mut prng);
    let hot = [1 << 60, 1 << 63].map(|key| {
        let total = begun.iter().map(|(_, rate)| rate).sum();
        let mut traffic = begun.clone();
        traffic.push((SliceKey(key), total));
        traffic.sort_unstable();
        traffic
    });
    let other = traffic(&mut prng);
    let mut moments = 0;
    let mut moving = 0;
    for traffic in [idle, begun, hot[0].clone(), hot[1].clone(), other] {
        for second in 0..40 {
            scene.second_of(&mut prng, &traffic);
            if second % 4 != 3 {
                continue;
            }
            let plan = scene.plan_now(true);
            assert_eq!(plan, scene.round_now(), "after {:?}", scene.now);
            moments += 1;
            moving += usize::from(plan.iter().any(|edit| matches!(edit, Edit::Move(_))));
        }
    }
    assert!(moments == 50 && moving > 5, "{moments} {moving}");
}

impl Scene {
    /// Saves a plan for a change of the job.
    fn save(&self, change: ProposedChange) -> SavedPlan {
        let leader = self.leader.copy_for(&kv()).unwrap();
        let preview = preview_change(self.now, leader, &self.state, &kv(), change).unwrap();
        SavedPlan::new(&self.state, &preview)
    }
}

#[test]
fn a_plan_that_was_read_for_minutes_is_applied_where_slices_are_as_it_saw_them() {
    let mut prng = SplitMix64::seed_from_u64(2);
    let mut scene = Scene::new();
    scene.propose(Command::EnableFeature { feature: Feature::Together });
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.register(id)).collect();
    let mut moved = 0;
    let mut already_made = 0;
    let mut left_out = 0;
    for round in 0..12_u64 {
        let loads = traffic(&mut prng);
        (0..30).for_each(|_| scene.second_of(&mut prng, &loads));
        let session = tasks[round as usize % 4];
        let task = scene.state.jobs[&kv()].assignment.tasks[&session].info.name.clone();
        let plan = scene.save(ProposedChange::Drain(vec![task]));
        let loads = traffic(&mut prng);
        let before = scene.state.jobs[&kv()].assignment.generation;
        (0..120).for_each(|_| scene.second_of(&mut prng, &loads));
        assert!(scene.state.jobs[&kv()].assignment.generation > before, "the balancer was there");
        let execution = plan.execution(&scene.state).unwrap();
        moved += execution.moves;
        already_made += execution.made.len();
        left_out += execution.left_out.len();
        scene.state.apply(execution.command).unwrap();
        scene.happen(LeaderEvent::Applied { job: kv() });
        assert_eq!(scene.keys_of(session), 0.0, "the balancer moves the rest");
        scene.propose(Command::Undrain { job: kv(), session });
    }
    assert!(moved > 100 && already_made + left_out > 10, "{moved} {already_made} {left_out}");
}

#[test]
fn a_plan_is_void_when_the_spec_or_the_tasks_change_and_names_the_change() {
    let mut scene = Scene::new();
    let _ = [scene.register(1), scene.register(2)];
    let spec = JobSpec { confine_after: 9, ..JobSpec::new(kv()) };
    let plan = scene.save(ProposedChange::Spec(Box::new(spec.clone())));
    let refusal = |scene: &Scene| plan.execution(&scene.state).unwrap_err().to_string();
    scene.register(3);
    assert!(refusal(&scene).contains("since the plan was made: task t3 has joined."));
    scene.propose(Command::ApplyJob { spec, if_version: None });
    assert!(refusal(&scene).contains("its spec is at version 2, not 1, task t3 has joined."));
}

#[test]
fn a_plan_can_create_a_job_once() {
    let mut state = ClusterState::default();
    let preview = preview_creation(&state, JobSpec::new(kv())).unwrap();
    let plan = SavedPlan::new(&state, &preview);
    let reply = state.apply(plan.execution(&state).unwrap().command).unwrap().reply;
    assert_eq!(reply, CommandReply::Version(1));
    let refusal = plan.execution(&state).unwrap_err().to_string();
    assert!(refusal.contains("since the plan was made: it did not exist then."), "{refusal}");
}

#[test]
fn a_plan_between_two_rounds_shows_what_the_next_one_moves() {
    for seed in 0..6 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut scene = Scene::new();
        let _ = [1, 2, 3, 4].map(|id| scene.register(id));
        let idle = Traffic::new();
        let mut begun = traffic(&mut prng);
        let total = begun.iter().map(|(_, rate)| rate).sum();
        begun.push((SliceKey(prng.random()), total));
        begun.sort_unstable();
        // A task names the generation that it had when the window of its report began.
        let mut installed = BTreeMap::new();
        let mut plans = Vec::new();
        let mut moved = 0;
        let mut rounds = Vec::new();
        for second in 0..60 {
            scene.now += Duration::from_secs(1);
            let traffic = if second < 22 + seed { &idle } else { &begun };
            let assignment = Arc::clone(&scene.state.jobs[&kv()].assignment);
            for session in assignment.tasks.keys().copied() {
                scene.happen(LeaderEvent::Heartbeat { job: kv(), session });
                if (second + session.0).is_multiple_of(5) {
                    let generation = installed.insert(session, assignment.generation);
                    let report = Report {
                        generation: generation.unwrap_or(assignment.generation),
                        ..(*report(&mut prng, &assignment, session, traffic)).clone()
                    };
                    let report = report.try_into().unwrap();
                    scene.happen(LeaderEvent::Reported { job: kv(), report });
                }
            }
            let mut out = Vec::new();
            scene.leader.tick(scene.now, &scene.state, &mut out);
            let is_round = out.iter().any(|action| matches!(action, LeaderAction::Plan(_)));
            scene.carry_out(out);
            let so_far = scene.state.jobs[&kv()].churn.moves;
            if is_round {
                rounds.push((std::mem::take(&mut plans), so_far - moved));
            }
            moved = so_far;
            let plan = scene.plan_now(false);
            plans.push(plan.iter().filter(|edit| matches!(edit, Edit::Move(_))).count() as u64);
        }
        assert!(rounds.iter().any(|(_, moves)| *moves > 20), "{rounds:?}");
        for (plans, moves) in &rounds {
            assert_eq!(plans.last().unwrap_or(moves), moves, "seed {seed}: {rounds:?}");
            assert!(*moves > 0 || plans.iter().all(|it| *it == 0), "seed {seed}: {rounds:?}");
        }
    }
}
