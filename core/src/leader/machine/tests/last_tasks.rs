//! A job keeps its last tasks while all of them are silent.

use super::*;
use crate::log::feature::Feature;
use crate::model::spec::{Consistency, Ratio};

/// Returns a job whose tasks have all been silent for a minute, and their sessions.
fn silent_job(spec: JobSpec, tasks: u64) -> (Scene, Vec<SessionId>) {
    let (mut scene, tasks) = running_job(spec, tasks);
    scene.pass(60, &tasks, even);
    (scene, tasks)
}

fn running_job(spec: JobSpec, tasks: u64) -> (Scene, Vec<SessionId>) {
    let mut scene = Scene::new();
    // A job cannot change its consistency.
    scene.state = ClusterState::default();
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let tasks: Vec<SessionId> = (1..=tasks).map(|id| scene.register(id)).collect();
    scene.pass(20, &[], even);
    (scene, tasks)
}

fn sessions(scene: &Scene) -> Vec<SessionId> {
    scene.state.jobs[&kv()].assignment.tasks.keys().copied().collect()
}

#[test]
fn any_number_of_tasks_is_kept_and_comes_back_to_its_own_keys() {
    for count in 1..=5 {
        let (mut scene, tasks) = silent_job(JobSpec::new(kv()), count);
        assert!(scene.leader.brake_hold(&kv()).unwrap().is_total);
        let moves = scene.state.jobs[&kv()].churn.moves;
        // The first task is back two seconds before the others.
        scene.pass(2, &tasks[1..], even);
        scene.pass(30, &[], even);
        assert!(scene.leader.brake_hold(&kv()).is_none());
        assert_eq!((sessions(&scene), scene.state.jobs[&kv()].churn.moves), (tasks, moves));
    }
}

#[test]
fn a_small_job_waits_one_lease_after_a_task_attaches_or_registers() {
    for is_new in [false, true] {
        let (mut scene, mut silent) = silent_job(JobSpec::new(kv()), 3);
        let survivor = if is_new { scene.register(9) } else { silent.remove(0) };
        scene.pass(4, &silent, even);
        assert_eq!(sessions(&scene).len(), silent.len() + 1);
        scene.pass(3, &silent, even);
        assert_eq!(sessions(&scene), [survivor]);
        assert!(scene.keys_of(survivor) > 0.999);
    }
}

#[test]
fn one_task_that_is_back_does_not_get_the_load_of_a_large_job() {
    let (mut scene, tasks) = silent_job(JobSpec::new(kv()), 8);
    scene.pass(60, &tasks[1..], even);
    assert_eq!(sessions(&scene), tasks);
}

#[test]
fn a_job_without_a_brake_keeps_nothing() {
    let spec = JobSpec { brake: Ratio::percent(100), ..JobSpec::new(kv()) };
    assert_eq!(sessions(&silent_job(spec, 3).0), []);
}

#[test]
fn owners_that_return_one_by_one_have_held_their_keys_without_a_break() {
    let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) };
    let (mut scene, tasks) = silent_job(spec, 3);
    scene.state.apply(Command::EnableFeature { feature: Feature::Resume }).unwrap();
    let before = Arc::clone(&scene.state.jobs[&kv()].assignment);
    for lapsed in &tasks {
        let info = before.tasks[lapsed].info.clone();
        scene.propose(Command::Register { job: kv(), info, stopped: Some(*lapsed) });
        scene.pass(2, &tasks, even);
    }
    let after = &scene.state.jobs[&kv()].assignment;
    for (slice, assigned) in before.slices.iter() {
        let was = assigned.replicas.as_slice()[0];
        let is = after.get(slice.first()).1.replicas.as_slice()[0];
        assert_eq!(after.tasks[&is.session].info, before.tasks[&was.session].info);
        assert_eq!(is.since, was.since);
    }
}

#[test]
fn the_first_owner_to_return_from_a_short_silence_gives_the_others_another_lease() {
    let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) };
    let (mut scene, tasks) = running_job(spec, 3);
    scene.pass(3, &tasks, even);
    scene.pass(4, &tasks[1..], even);
    assert_eq!(sessions(&scene), tasks);
    scene.pass(3, &tasks[2..], even);
    assert_eq!(sessions(&scene), tasks[..2]);
}

#[test]
fn an_owner_that_is_often_late_does_not_keep_a_dead_one() {
    let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) };
    let (mut scene, tasks) = running_job(spec, 2);
    for _ in 0..10 {
        scene.pass(2, &tasks, even);
        scene.happen(LeaderEvent::Heartbeat { job: kv(), session: tasks[0] });
    }
    assert_eq!(sessions(&scene), tasks[..1]);
}

#[test]
fn a_held_task_goes_when_it_is_drained() {
    let (mut scene, tasks) = silent_job(JobSpec::new(kv()), 2);
    scene.propose(Command::Drain { job: kv(), session: tasks[0] });
    scene.pass(2, &tasks, even);
    assert_eq!(sessions(&scene), tasks[1..]);
}

#[test]
fn a_held_address_yields_to_a_new_task_of_another_job() {
    let (mut scene, tasks) = silent_job(JobSpec::new(kv()), 2);
    let other: JobName = "other".parse().unwrap();
    scene.propose(Command::ApplyJob { spec: JobSpec::new(other.clone()), if_version: None });
    // The server at h:2 is a task of both jobs, so it is not new.
    let info = TaskInfo::new("both".parse().unwrap(), 7, "h:2".parse().unwrap());
    scene.propose(Command::Register { job: other.clone(), info, stopped: None });
    for address in ["H:1", "h:2"] {
        let job = other.clone();
        let address = address.parse().unwrap();
        scene.happen(LeaderEvent::AddressClaimed { job, address });
    }
    scene.pass(4, &tasks, even);
    assert_eq!(sessions(&scene), tasks[1..]);
}

#[test]
fn a_process_that_returns_to_another_job_first_keeps_its_keys() {
    let (mut scene, tasks) = silent_job(JobSpec::new(kv()), 2);
    let job: JobName = "other".parse().unwrap();
    scene.propose(Command::ApplyJob { spec: JobSpec::new(job.clone()), if_version: None });
    scene.happen(LeaderEvent::AddressClaimed { job, address: "h:1".parse().unwrap() });
    scene.pass(2, &tasks, even);
    scene.pass(10, &[], even);
    assert_eq!(sessions(&scene), tasks);
}
