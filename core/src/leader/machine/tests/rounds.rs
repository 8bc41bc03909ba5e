//! When the leader plans: after tasks join or leave, under load, and after an election.

use super::*;

#[test]
fn the_first_task_gets_everything_and_the_next_ones_their_part_at_once() {
    let mut scene = Scene::new();
    let first = scene.register(1);
    assert_eq!(scene.keys_of(first), 1.0);
    let more: Vec<SessionId> = (2..=4).map(|id| scene.register(id)).collect();
    for session in more {
        assert!((0.22..0.28).contains(&scene.keys_of(session)), "{}", scene.keys_of(session));
    }
}

#[test]
fn a_lost_task_is_replaced_by_the_others() {
    let mut scene = Scene::new();
    let lost = scene.register(1);
    let other = scene.register(2);
    scene.pass(20, &[], |_| 100_000);
    scene.happen(LeaderEvent::Disconnected { job: kv(), session: lost });
    scene.pass(2, &[lost], |_| 100_000);
    assert_eq!(scene.keys_of(other), 1.0);
    assert!(!scene.state.jobs[&kv()].assignment.tasks.contains_key(&lost));
}

#[test]
fn a_newcomer_under_load_is_filled_round_by_round() {
    let mut scene = Scene::new();
    let spec = JobSpec { churn_budget: Ratio::percent(5), ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let _ = [scene.register(1), scene.register(2)];
    let even = |slice: Slice| (slice.width() >> 44) as u64;
    scene.pass(20, &[], even);
    let newcomer = scene.register(3);
    assert_eq!(scene.keys_of(newcomer), 0.0, "no more than emergencies between rounds");
    scene.pass(10, &[], even);
    assert!((0.01..0.06).contains(&scene.keys_of(newcomer)), "{}", scene.keys_of(newcomer));
    scene.pass(100, &[], even);
    assert!(scene.keys_of(newcomer) > 0.25, "{}", scene.keys_of(newcomer));
}

/// Returns the number of moves in the first round of a new leader, when one of two tasks reports
/// nearly all load.
fn moves_of_a_new_leader(with_away: bool) -> u64 {
    let mut scene = Scene::new();
    let hot = scene.register(1);
    let away = scene.register(2);
    scene.leader = Leader::new(scene.now, &scene.state);
    for session in [hot, away].into_iter().take(if with_away { 2 } else { 1 }) {
        scene.happen(LeaderEvent::Connected { job: kv(), session });
    }
    let assignment = Arc::clone(&scene.state.jobs[&kv()].assignment);
    for (session, milli) in [(hot, 900_000), (away, 100)] {
        let slices = assignment.of(session).map(|(slice, _)| (slice, Load::from_milli(milli)));
        let generation = assignment.generation;
        let window = Duration::from_secs(5);
        let report = Report::new(session, generation, window, slices.collect());
        scene.happen(LeaderEvent::Reported { job: kv(), report: report.try_into().unwrap() });
    }
    let before = scene.state.jobs[&kv()].churn.moves;
    scene.now += Duration::from_secs(10);
    let mut out = Vec::new();
    scene.leader.tick(scene.now, &scene.state, &mut out);
    scene.carry_out(out);
    scene.state.jobs[&kv()].churn.moves - before
}

#[test]
fn load_is_not_evened_out_while_a_task_cannot_hear_of_it() {
    assert!(moves_of_a_new_leader(true) > 0);
    assert_eq!(moves_of_a_new_leader(false), 0);
}

#[test]
fn a_leaving_task_hears_when_its_last_slice_is_gone() {
    let mut scene = Scene::new();
    let leaving = scene.register(1);
    let _ = scene.register(2);
    scene.propose(Command::Drain { job: kv(), session: leaving });
    assert_eq!((scene.keys_of(leaving), scene.drained.as_slice()), (0.0, [leaving].as_slice()));
}

#[test]
fn a_plan_that_something_overtook_is_dropped_and_made_anew() {
    let mut scene = Scene::new();
    let first = scene.register(1);
    // A plan is in progress when a task registers.
    let info = TaskInfo::new("t2".parse().unwrap(), 2, "h:2".parse().unwrap());
    let mut out = Vec::new();
    let drain = scene.state.apply(Command::Drain { job: kv(), session: first });
    assert!(drain.is_ok());
    scene.leader.handle(scene.now, &scene.state, LeaderEvent::Applied { job: kv() }, &mut out);
    let actions = std::mem::take(&mut out);
    assert!(
        matches!(actions.as_slice(), [LeaderAction::Drained { session, .. }] if *session == first),
        "there is nobody to take over: {actions:?}"
    );
    scene.state.apply(Command::Register { job: kv(), info, stopped: None }).unwrap();
    scene.leader.handle(scene.now, &scene.state, LeaderEvent::Applied { job: kv() }, &mut out);
    let [LeaderAction::Plan(round)] = out.as_slice() else {
        panic!("a plan is asked for: {out:?}")
    };
    let stale = planner::plan(round);
    scene.state.apply(Command::Undrain { job: kv(), session: first }).unwrap();
    let mut out = Vec::new();
    scene.leader.handle(
        scene.now,
        &scene.state,
        LeaderEvent::Planned { job: kv(), plan: stale },
        &mut out,
    );
    assert!(matches!(out.as_slice(), [LeaderAction::Plan(_)]), "{out:?}");
}

#[test]
fn a_new_leader_finishes_what_cannot_wait() {
    let mut scene = Scene::new();
    let gone = scene.register(1);
    let other = scene.register(2);
    // The leader died after the end was agreed on, and before it could plan for it.
    scene
        .state
        .apply(Command::EndSession { job: kv(), session: gone, reason: EndReason::Lost })
        .unwrap();
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(1, &[], |_| 0);
    assert_eq!(scene.keys_of(other), 1.0);
}

#[test]
fn a_new_leader_begins_with_the_stored_loads_and_gives_everyone_time() {
    let mut scene = Scene::new();
    let one = scene.register(1);
    let two = scene.register(2);
    scene.pass(70, &[], |_| 100_000);
    let stored: Load = scene.state.jobs[&kv()].assignment.slices.iter().map(|(_, a)| a.load).sum();
    assert!(stored > Load::ZERO);
    scene.now += Duration::from_secs(100);
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(2, &[one, two], |_| 0);
    assert_eq!(scene.state.jobs[&kv()].assignment.tasks.len(), 2);
    scene.pass(2, &[one], |_| 0);
    assert_eq!(
        scene.state.jobs[&kv()].assignment.tasks.len(),
        1,
        "three heartbeats, and not for ever"
    );
}

#[test]
fn a_newcomer_under_load_is_filled_at_a_bounded_rate_and_to_the_mean() {
    let mut scene = Scene::new();
    let spec = JobSpec { fill_rate: Ratio::percent(20), ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    for id in 1..=4 {
        scene.register(id);
    }
    scene.pass(30, &[], even);
    let newcomer = scene.register(5);
    let mut before = scene.keys_of(newcomer);
    for _ in 0..30 {
        scene.pass(10, &[], even);
        let now = scene.keys_of(newcomer);
        assert!(now - before <= 0.2 * 0.2 + 0.001, "{before} {now}");
        before = now;
    }
    assert!((0.17..0.22).contains(&before), "{before}");
}
