//! Keys that crash tasks are quarantined. Paused processes and lost relays are not crashes.

use super::*;

/// Crashes the task with the key again and again. Each crashed task is back under its name a second
/// later. Returns the names of the crashed tasks.
fn poison(scene: &mut Scene, key: SliceKey, seconds: u64) -> Vec<u64> {
    let mut crashed = Vec::new();
    for second in 0..seconds {
        if let Some(session) = holder(scene, key) {
            let name = name_of(scene, session);
            crashed.push(name);
            scene.happen(LeaderEvent::Disconnected { job: kv(), session });
            scene.pass(2, &[session], even);
            let process = 1_000 + second;
            let job = kv();
            let stopped = None;
            let address = format!("h:{name}");
            let name = format!("t{name}");
            let info = TaskInfo::new(name.parse().unwrap(), process, address.parse().unwrap());
            let session = scene.propose(Command::Register { job, info, stopped }).unwrap();
            scene.happen(LeaderEvent::Connected { job: kv(), session });
        }
        scene.pass(1, &[], even);
    }
    crashed
}

#[test]
fn a_key_that_kills_stays_with_one_task_after_the_third() {
    let mut scene = Scene::new();
    let key = SliceKey(0x7777_7777_7777_7777);
    for id in 1..=4 {
        scene.register(id);
    }
    scene.pass(60, &[], even);
    let crashed = poison(&mut scene, key, 60);
    let confined = &scene.state.jobs[&kv()].quarantines;
    assert!(!confined.is_empty(), "{crashed:?}");
    assert!(confined.iter().any(|confined| confined.slice.contains(key)));
    assert_eq!(confined[0].crashes.len(), 3, "{crashed:?} {confined:?}");
    let keeper = crashed[2];
    assert_eq!(confined[0].task.as_str(), format!("t{keeper}"));
    assert!(crashed[3..].iter().all(|name| *name == keeper), "{crashed:?}");
    // The keeper serves nothing else, and the other tasks serve everything else.
    scene.pass(30, &[], even);
    let job = &scene.state.jobs[&kv()];
    for (slice, assigned) in job.assignment.slices.iter() {
        let [replica] = assigned.replicas.as_slice() else { panic!("{slice}: {assigned:?}") };
        let inside = job.quarantines.iter().any(|c| c.slice.overlap(slice).is_some());
        assert_eq!(name_of(&scene, replica.session) == keeper, inside, "{slice}");
    }
    // A new leader keeps the quarantine.
    scene.leader = Leader::new(scene.now, &scene.state);
    let crashed = poison(&mut scene, key, 20);
    assert!(crashed.iter().all(|name| *name == keeper), "{crashed:?}");
}

#[test]
fn a_lost_relay_is_no_crash_of_its_tasks() {
    let mut scene = Scene::new();
    let key = SliceKey(0x7777_7777_7777_7777);
    for id in 1..=4 {
        scene.register(id);
    }
    scene.pass(60, &[], even);
    poison(&mut scene, key, 2);
    let session = holder(&scene, key).unwrap();
    scene.happen(LeaderEvent::RelayLost { job: kv(), session });
    scene.pass(2, &[session], even);
    assert_eq!(holder(&scene, key), Some(session), "a broken connection has one heartbeat");
    scene.pass(2, &[session], even);
    assert_ne!(holder(&scene, key), Some(session));
    assert_eq!(scene.state.jobs[&kv()].quarantines, [], "a third crash would be a pattern");
}

/// Ends the session of the task with the key, and has the same process register again.
fn pause_holder(scene: &mut Scene, key: SliceKey) {
    let session = holder(scene, key).unwrap();
    let info = scene.state.jobs[&kv()].assignment.tasks[&session].info.clone();
    scene.pass(4, &[session], even);
    assert!(!scene.state.jobs[&kv()].assignment.tasks.contains_key(&session));
    scene.join(info);
}

#[test]
fn a_process_that_registers_again_has_not_crashed() {
    let key = SliceKey(0x7777_7777_7777_7777);
    for crashes in [0, 2] {
        let mut scene = Scene::new();
        for id in 1..=4 {
            scene.register(id);
        }
        scene.pass(60, &[], even);
        poison(&mut scene, key, crashes);
        let quarantines = |scene: &Scene| scene.state.jobs[&kv()].quarantines.len();
        for _ in crashes..3 {
            pause_holder(&mut scene, key);
        }
        assert_eq!(quarantines(&scene) > 0, crashes > 0, "the pause looked like a third crash");
        scene.pass(10, &[], even);
        assert_eq!(quarantines(&scene), 0);
    }
}

#[test]
fn a_small_job_has_one_keeper_for_all_quarantined_keys() {
    let mut scene = Scene::new();
    for id in 1..=4 {
        scene.register(id);
    }
    scene.pass(60, &[], even);
    let other = SliceKey(0x3333_3333_3333_3333);
    let slices = vec![Slice::new(other, other).unwrap()];
    let task = "t2".parse().unwrap();
    scene.propose(Command::Quarantine { job: kv(), slices, task, crashes: vec![] });
    let key = SliceKey(0x7777_7777_7777_7777);
    let crashed = poison(&mut scene, key, 60);
    assert!(crashed[3..].iter().all(|name| *name == 2), "{crashed:?}");
    let quarantines = &scene.state.jobs[&kv()].quarantines;
    assert!(quarantines.iter().any(|quarantine| quarantine.slice.contains(key)));
    assert!(quarantines.iter().all(|quarantine| quarantine.task.as_str() == "t2"));
}

#[test]
fn confined_keys_are_released_by_word_or_after_an_hour_and_move_on_from_a_task_that_is_gone() {
    let mut scene = Scene::new();
    let key = SliceKey(0x7777_7777_7777_7777);
    let tasks: Vec<SessionId> = (1..=4).map(|id| scene.register(id)).collect();
    scene.pass(20, &[], even);
    let slices = vec![Slice::new(key, key).unwrap()];
    let quarantine = |task: &str, slices: &[Slice]| Command::Quarantine {
        job: kv(),
        slices: slices.to_vec(),
        task: task.parse().unwrap(),
        crashes: vec![],
    };
    scene.propose(quarantine("t2", &slices));
    assert_eq!(holder(&scene, key), Some(tasks[1]));
    assert_eq!(scene.state.jobs[&kv()].assignment.of(tasks[1]).count(), 1);
    // The keeper is gone for good. Another one is found, and the keys wait until then.
    let reason = EndReason::Lost;
    scene.propose(Command::EndSession { job: kv(), session: tasks[1], reason });
    assert_eq!(holder(&scene, key), None);
    scene.pass(40, &[], even);
    assert_eq!(holder(&scene, key), None);
    scene.pass(40, &[], even);
    assert!(holder(&scene, key).is_some());
    // Ended by an operator.
    let release = Command::EndQuarantine { job: kv(), slice: slices[0] };
    scene.propose(release.clone());
    assert!(scene.state.jobs[&kv()].quarantines.is_empty());
    let refused = scene.state.apply(release).unwrap_err();
    assert!(matches!(refused, CommandError::NotQuarantined { .. }), "{refused}");
    let wide = Slice::FULL;
    scene.propose(quarantine("t1", &slices));
    let refused = scene.state.apply(quarantine("t1", &[wide])).unwrap_err();
    assert_eq!(refused, CommandError::QuarantineOverlap(wide));
    // Ended an hour after the last crash.
    scene.pass(1_800, &[], even);
    assert_eq!(poison(&mut scene, key, 1), [1]);
    scene.pass(1_900, &[], even);
    assert_eq!(scene.state.jobs[&kv()].quarantines.len(), 1);
    scene.pass(1_720, &[], even);
    assert!(scene.state.jobs[&kv()].quarantines.is_empty());
}
