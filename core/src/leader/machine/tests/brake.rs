//! The brake holds while most tasks are missing, until they return or other evidence arrives.

use super::*;

/// Five serving tasks, three of which are silent for two minutes.
fn three_of_five_fall_silent(spec: JobSpec) -> (Scene, Vec<SessionId>) {
    let mut scene = Scene::new();
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let tasks: Vec<SessionId> = (1..=5).map(|id| scene.register(id)).collect();
    scene.pass(20, &[], even);
    let before = scene.state.jobs[&kv()].churn.moves;
    scene.pass(120, &tasks[..3], even);
    let after = &scene.state.jobs[&kv()];
    assert_eq!((after.assignment.tasks.len(), after.churn.moves), (5, before));
    let hold = scene.leader.brake_hold(&kv()).unwrap();
    assert_eq!(hold.missing.keys().copied().collect::<Vec<_>>(), tasks[..3]);
    (scene, tasks)
}

#[test]
fn most_tasks_gone_at_once_are_waited_for_and_are_well_when_they_return() {
    let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
    let before = scene.state.jobs[&kv()].churn.moves;
    scene.pass(5, &[], even);
    assert!(scene.leader.brake_hold(&kv()).is_none());
    let after = &scene.state.jobs[&kv()];
    assert_eq!((after.assignment.tasks.len(), after.churn.moves), (tasks.len(), before));
}

#[test]
fn nothing_is_evened_out_while_the_brake_holds() {
    let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
    let before = scene.state.jobs[&kv()].churn.moves;
    let hot: Vec<Slice> =
        scene.state.jobs[&kv()].assignment.of(tasks[4]).map(|(slice, _)| slice).collect();
    let is_hot = |slice: Slice| hot.iter().any(|hot| hot.overlap(slice).is_some());
    scene.pass(120, &tasks[..3], |slice| even(slice) * if is_hot(slice) { 10 } else { 1 });
    assert!(scene.load_of(tasks[4]) > 5.0 * scene.load_of(tasks[3]), "it has far too much");
    assert_eq!(scene.state.jobs[&kv()].churn.moves, before);
}

#[test]
fn an_exclusive_job_is_held_likewise() {
    // A task keeps the lease of the spec at its registration.
    let mut scene = Scene::new();
    let spec = JobSpec {
        name: "own".parse().unwrap(),
        consistency: Consistency::Exclusive,
        ..JobSpec::new(kv())
    };
    let own = spec.name.clone();
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let mut tasks = Vec::new();
    for id in 1..=5_u64 {
        let name = format!("t{id}");
        let address = format!("h:{id}");
        let info = TaskInfo::new(name.parse().unwrap(), id, address.parse().unwrap());
        let command = Command::Register { job: own.clone(), info, stopped: None };
        let applied = scene.state.apply(command).unwrap();
        let CommandReply::Session(session) = applied.reply else { panic!("{applied:?}") };
        tasks.push(session);
        scene.happen(LeaderEvent::Applied { job: own.clone() });
    }
    for second in 0..120 {
        scene.now += Duration::from_secs(1);
        for session in &tasks[3..] {
            let job = own.clone();
            let session = *session;
            scene.happen(LeaderEvent::RenewalRequested { job, session, request: second });
        }
        let mut out = Vec::new();
        scene.leader.tick(scene.now, &scene.state, &mut out);
        let ends = |action: &LeaderAction| {
            matches!(action, LeaderAction::Propose(Command::EndSession { .. }))
        };
        assert!(!out.iter().any(ends), "second {second}");
    }
    assert_eq!(scene.leader.brake_hold(&own).unwrap().missing.len(), 3);
    let declare = Command::DeclareLost { job: own, sessions: tasks[..3].to_vec() };
    scene.state.apply(declare).unwrap();
    scene.now += Duration::from_secs(1);
    let mut out = Vec::new();
    scene.leader.tick(scene.now, &scene.state, &mut out);
    let ends =
        out.iter().filter(|a| matches!(a, LeaderAction::Propose(Command::EndSession { .. })));
    assert_eq!(ends.count(), 3, "their leases are long over");
}

#[test]
fn an_operator_says_that_they_are_lost_and_the_word_is_used_up() {
    let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
    // A new leader knows of the declaration.
    let sessions = tasks[..3].to_vec();
    scene.propose(Command::DeclareLost { job: kv(), sessions });
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(10, &tasks[..3], even);
    let job = &scene.state.jobs[&kv()];
    assert_eq!((job.assignment.tasks.len(), job.declared_lost.len()), (2, 0));
    assert!(scene.leader.brake_hold(&kv()).is_none());
    assert!(job.assignment.slices.iter().all(|(_, a)| !a.replicas.as_slice().is_empty()));
    let unknown = Command::DeclareLost { job: kv(), sessions: tasks[..1].to_vec() };
    assert!(matches!(scene.state.apply(unknown), Err(CommandError::NoSuchSession { .. })));
}

#[test]
fn a_word_on_tasks_that_come_back_is_taken_back() {
    let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
    for session in &tasks {
        scene.happen(LeaderEvent::Heartbeat { job: kv(), session: *session });
    }
    scene.propose(Command::DeclareLost { job: kv(), sessions: tasks[..3].to_vec() });
    scene.pass(20, &[], even);
    let job = &scene.state.jobs[&kv()];
    assert_eq!((job.assignment.tasks.len(), job.declared_lost.len()), (5, 0));
}

#[test]
fn those_under_whose_names_others_knock_are_lost() {
    let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
    scene.happen(LeaderEvent::NameContested { job: kv(), session: tasks[0] });
    scene.happen(LeaderEvent::NameContested { job: kv(), session: tasks[4] });
    scene.pass(2, &tasks[..3], even);
    let left: Vec<SessionId> = scene.state.jobs[&kv()].assignment.tasks.keys().copied().collect();
    assert!(!left.contains(&tasks[0]) && left.contains(&tasks[4]), "{left:?}");
}

#[test]
fn callers_say_whether_tasks_that_are_not_heard_are_gone() {
    for (failed, left) in [(100, 2), (10, 5)] {
        let (mut scene, tasks) = three_of_five_fall_silent(JobSpec::new(kv()));
        for _ in 0..6 {
            let assignment = Arc::clone(&scene.state.jobs[&kv()].assignment);
            let part = |(slice, _): (Slice, _)| CallerLoad {
                slice,
                load: Load::from_milli(100_000),
                failed: Load::from_milli(failed * 1_000),
            };
            let mut slices: Vec<_> =
                tasks[..3].iter().flat_map(|session| assignment.of(*session)).map(part).collect();
            slices.sort_by_key(|part| part.slice);
            let window = Duration::from_secs(5);
            let caller = CallerId(1);
            let report = CallerReport {
                texts: vec![],
                caller,
                window,
                slices,
                hot: vec![],
                avoided: vec![],
                lacks_outcomes: false,
                answers: CallerAnswers::EMPTY,
                sockets: Vec::new(),
            };
            let report = report.try_into().unwrap();
            scene.leader.receive_caller_report(scene.now, &kv(), report).unwrap().unwrap();
            scene.pass(3, &tasks[..3], even);
        }
        let tasks = scene.state.jobs[&kv()].assignment.tasks.len();
        assert_eq!(tasks, left, "{failed} of 100 fail");
    }
}
