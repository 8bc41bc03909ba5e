//! The records for people: moves, specs and changes, with their origins.

use super::transcript::Scene;
use super::*;
use crate::log::command::LogEntry;
use crate::model::origin::Operator;
use crate::model::wall_time::WallTime;

/// A state that records origins, with a job and one task for each name.
fn recording(names: &[&str]) -> (ClusterState, Vec<SessionId>) {
    let mut state = with_job();
    state.apply(Command::EnableFeature { feature: Feature::Origins }).unwrap();
    let one = |(port, name): (u16, &&str)| register(&mut state, info(name, 1, port)).unwrap();
    let sessions = (1..).zip(names).map(one).collect();
    (state, sessions)
}

fn at(millis: u64, by: Option<&str>, command: Command) -> LogEntry {
    let origin = EntryOrigin { at: WallTime::from_millis(millis), by: by.map(Operator::new) };
    LogEntry { command, origin: Some(origin) }
}

fn moves(slice: Slice, from: Option<SessionId>, to: Option<SessionId>) -> Edit {
    let none = Load::ZERO;
    let reason = if from.is_none() { Reason::Lost } else { Reason::Load };
    Edit::Move(Move { slice, from, to, reason, load: none, before: none, after: none })
}

fn plan(state: &mut ClusterState, millis: u64, edits: Vec<Edit>) {
    let even = Ratio::from_millionths(1_000_000);
    let base = state.jobs[&kv()].assignment.generation;
    let plan = Plan { base, edits, imbalance: (even, even), total: Load::ZERO, patience: 0 };
    state.apply(at(millis, None, Command::ApplyPlan { job: kv(), plan })).unwrap();
}

/// Writes the last move of each slice as `first: from>to@time`.
fn last_moves(state: &ClusterState) -> String {
    let name =
        |task: &Option<TaskName>| task.as_ref().map_or_else(|| "-".to_owned(), TaskName::to_string);
    let history = &state.jobs[&kv()].history;
    let one = |(slice, last): (Slice, &Option<Arc<PastMove>>)| {
        let last = last.as_ref().map_or_else(
            || "none".to_owned(),
            |past| {
                let at = past.origin.as_ref().unwrap().at.as_millis();
                format!("{}>{}@{at}", name(&past.from), name(&past.to))
            },
        );
        format!("{:02x}: {last}", slice.first().0 >> 56)
    };
    history.last().iter().map(one).collect::<Vec<_>>().join(", ")
}

#[test]
fn each_slice_keeps_its_last_move_through_splits_and_merges() {
    let (mut state, tasks) = recording(&["a", "b"]);
    let [a, b] = tasks[..] else { panic!() };
    let half = SliceKey(1 << 63);
    let (_, high) = Slice::FULL.split_at(half).unwrap();
    plan(&mut state, 10, vec![moves(Slice::FULL, None, Some(a))]);
    assert_eq!(last_moves(&state), "00: ->a@10");
    plan(
        &mut state,
        20,
        vec![Edit::Split { at: half, low: Load::ZERO }, moves(high, Some(a), Some(b))],
    );
    assert_eq!(last_moves(&state), "00: ->a@10, 80: a>b@20");
    plan(&mut state, 30, vec![moves(high, Some(b), Some(a)), Edit::Merge(Slice::FULL)]);
    assert_eq!(last_moves(&state), "00: b>a@30", "the newest move of the parts");
    plan(&mut state, 40, vec![Edit::Split { at: half, low: Load::ZERO }]);
    assert_eq!(last_moves(&state), "00: b>a@30", "a split is no move");
    let of = |key: u64| {
        let history = &state.jobs[&kv()].history;
        history.of(SliceKey(key)).iter().map(|past| past.generation.number).collect::<Vec<_>>()
    };
    assert_eq!((of(0), of(1 << 63).len()), (vec![4], 3), "newest first");
}

#[test]
fn a_slice_of_a_lost_task_comes_from_that_task() {
    let (mut state, tasks) = recording(&["a", "b"]);
    let [a, b] = tasks[..] else { panic!() };
    plan(&mut state, 10, vec![moves(Slice::FULL, None, Some(a))]);
    state.apply(Command::EndSession { job: kv(), session: a, reason: EndReason::Lost }).unwrap();
    plan(&mut state, 20, vec![moves(Slice::FULL, None, Some(b))]);
    assert_eq!(last_moves(&state), "00: a>b@20");
    let c = register(&mut state, info("c", 1, 3)).unwrap();
    plan(&mut state, 30, vec![moves(Slice::FULL, None, Some(c))]);
    assert_eq!(last_moves(&state), "00: ->c@30", "a second replica comes from nobody");
}

/// An exclusive job in which `a` has got all keys, and has begun to hand them over to `b`.
fn handing_over(features: &[Feature]) -> Scene {
    let mut scene = Scene::new(Consistency::Exclusive, "a b c");
    scene.state.features.extend(features);
    let [a, b] = ["a", "b"].map(|name| Some(scene.session(name)));
    plan(&mut scene.state, 10, vec![moves(Slice::FULL, None, a)]);
    plan(&mut scene.state, 20, vec![moves(Slice::FULL, a, b)]);
    scene.follow();
    scene
}

#[test]
fn a_cancelled_move_leaves_the_history() {
    let stays = (2, "00: a>b@20".to_owned());
    let leaves = (1, "00: ->a@10".to_owned());
    let history =
        |state: &ClusterState| (state.jobs[&kv()].history.iter().len(), last_moves(state));
    let after = |features: &[Feature], steps: &str| {
        let mut scene = handing_over(features);
        steps.split(", ").for_each(|step| assert_ne!(scene.act(step), "stale"));
        history(&scene.state)
    };
    for (steps, expected) in [
        ("release of 6", &stays),
        ("release of 6, acknowledged a of 6, end b", &stays),
        ("end a", &stays),
        ("abort of 6", &leaves),
        ("end b", &leaves),
        ("again a", &leaves),
        ("again b", &leaves),
        ("drain b, end a", &leaves),
    ] {
        assert_eq!(&after(Feature::ALL, steps), expected, "{steps}");
        assert_eq!(
            after(&[Feature::Origins], steps),
            stays,
            "in a log from before the feature: {steps}"
        );
    }
    assert_eq!(history(&handing_over(Feature::ALL).state.restored(ClusterId(2), 2)), leaves);
}

#[test]
fn the_last_move_stays_when_the_history_is_full() {
    let (mut state, tasks) = recording(&["a", "b"]);
    let [a, b] = tasks[..] else { panic!() };
    let half = SliceKey(1 << 63);
    let (_, high) = Slice::FULL.split_at(half).unwrap();
    plan(&mut state, 1, vec![moves(Slice::FULL, None, Some(a))]);
    plan(&mut state, 2, vec![Edit::Split { at: half, low: Load::ZERO }]);
    for round in 0..HISTORY_MAX as u64 / 2 {
        plan(&mut state, 3 + round, vec![moves(high, Some(a), Some(b))]);
        plan(&mut state, 3 + round, vec![moves(high, Some(b), Some(a))]);
    }
    let history = &state.jobs[&kv()].history;
    assert_eq!(history.iter().len(), HISTORY_MAX);
    assert_eq!(history.of(SliceKey(0)).len(), 1, "{}", last_moves(&state));
}

#[test]
fn without_origins_nothing_is_recorded_but_the_moves() {
    let mut state = with_job();
    let a = register(&mut state, info("a", 1, 1)).unwrap();
    give_all(&mut state, a).unwrap();
    state.apply(Command::ApplyJob { spec: JobSpec::new(kv()), if_version: None }).unwrap();
    state.apply(Command::Freeze { job: kv() }).unwrap();
    let job = &state.jobs[&kv()];
    assert_eq!((job.history.iter().len(), last_moves(&state)), (1, "00: none".to_owned()));
    assert!(job.specs.iter().len() == 0 && job.began.is_empty() && state.changes.iter().len() == 0);
}

#[test]
fn specs_are_kept_with_the_one_from_before_the_records() {
    let (mut state, _) = recording(&[]);
    for version in 2..=20 {
        let spec = JobSpec { confine_after: version, ..JobSpec::new(kv()) };
        let command = Command::ApplyJob { spec, if_version: None };
        state.apply(at(u64::from(version), Some("ann"), command)).unwrap();
        let specs = &state.jobs[&kv()].specs;
        let first = specs.iter().next().unwrap();
        if version <= SPECS_MAX as u32 {
            assert_eq!((first.version, &first.origin), (1, &None));
        }
        let last = specs.iter().next_back().unwrap();
        assert_eq!((last.version, last.spec.confine_after), (u64::from(version), version));
    }
    assert_eq!(state.jobs[&kv()].specs.iter().len(), SPECS_MAX);
}

#[test]
fn changes_name_the_operator_and_the_task() {
    let (mut state, tasks) = recording(&["a"]);
    let drain = Command::Drain { job: kv(), session: tasks[0] };
    state.apply(at(5, Some("ann@laptop"), drain.clone())).unwrap();
    state.apply(at(6, None, drain)).unwrap();
    let missing = Command::Freeze { job: "nope".parse().unwrap() };
    state.apply(at(7, Some("ann@laptop"), missing)).unwrap_err();
    for millis in 0..CHANGES_MAX as u64 {
        let changes: Vec<_> = state.changes.iter().collect();
        assert_eq!(&*changes[0].what, "drain a of kv");
        assert_eq!((changes[0].by.as_str(), changes.len() as u64), ("ann@laptop", millis + 1));
        state.apply(at(millis, Some("bob"), Command::Freeze { job: kv() })).unwrap();
    }
    assert_eq!(state.changes.iter().len(), CHANGES_MAX);
    assert_eq!(&*state.changes.iter().next().unwrap().what, "freeze kv");
}

#[test]
fn sessions_know_when_they_began() {
    let (mut state, _) = recording(&[]);
    let register = Command::Register { job: kv(), info: info("a", 1, 1), stopped: None };
    state.apply(at(9, None, register)).unwrap();
    let began = |state: &ClusterState| state.jobs[&kv()].began.clone();
    let [(session, at)] = began(&state).into_iter().collect::<Vec<_>>()[..] else { panic!() };
    assert_eq!(at.as_millis(), 9);
    state.apply(Command::EndSession { job: kv(), session, reason: EndReason::Left }).unwrap();
    assert!(began(&state).is_empty());
}
