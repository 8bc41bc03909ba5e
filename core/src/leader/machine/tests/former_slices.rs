//! In a job with `return_slices`, a task that comes back gets its own slices.

use super::*;
use crate::log::feature::Feature;
use crate::model::spec::ReplicaBounds;

/// Returns a job of four tasks under load, and their sessions.
fn job(return_slices: bool) -> (Scene, [SessionId; 4]) {
    job_with(JobSpec { return_slices, ..JobSpec::new(kv()) })
}

fn job_with(spec: JobSpec) -> (Scene, [SessionId; 4]) {
    let mut scene = Scene::new();
    scene.propose(Command::EnableFeature { feature: Feature::ReturnSlices });
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let sessions = [1, 2, 3, 4].map(|id| scene.register(id));
    scene.pass(30, &[], even);
    (scene, sessions)
}

/// Returns the tasks of each of a thousand keys.
fn owners(scene: &Scene) -> Vec<BTreeSet<u64>> {
    let owners = |key| {
        let (_, assigned) = scene.state.jobs[&kv()].assignment.get(key);
        assigned.replicas.as_slice().iter().map(|it| name_of(scene, it.session)).collect()
    };
    (0..1_000).map(|nth| owners(SliceKey(u64::MAX / 1_000 * nth))).collect()
}

impl Scene {
    fn stop(&mut self, session: SessionId, reason: EndReason) {
        if reason == EndReason::Left {
            self.propose(Command::Drain { job: kv(), session });
        }
        self.propose(Command::EndSession { job: kv(), session, reason });
        self.pass(10, &[], even);
    }
}

#[test]
fn after_a_rolling_restart_each_task_has_its_keys_only_if_the_job_asks() {
    for (asks, reason) in
        [(true, EndReason::Left), (true, EndReason::Lost), (false, EndReason::Left)]
    {
        let (mut scene, sessions) = job(asks);
        let before = owners(&scene);
        for (id, session) in (1..).zip(sessions) {
            scene.stop(session, reason);
            scene.register(id);
            scene.pass(10, &[], even);
        }
        scene.pass(120, &[], even);
        assert_eq!(owners(&scene) == before, asks, "{reason:?}");
    }
}

#[test]
fn a_server_that_has_just_recovered_gets_its_keys_in_any_job() {
    for (away, gets_them) in [(0, true), (120, false)] {
        let (mut scene, [first, ..]) = job(false);
        let before = owners(&scene);
        scene.stop(first, EndReason::Left);
        scene.pass(away, &[], even);
        let mut info = TaskInfo::new("t1".parse().unwrap(), 7, "h:1".parse().unwrap());
        info.abilities.has_recovered = true;
        scene.join(info);
        scene.pass(120, &[], even);
        assert_eq!(owners(&scene) == before, gets_them, "after {away} s");
    }
}

#[test]
fn keys_that_a_task_held_for_another_go_back_to_that_one() {
    for (count, order) in [(1, [1, 2]), (1, [2, 1]), (2, [1, 2]), (2, [2, 1])] {
        let replicas = ReplicaBounds { min: count, max: count };
        let spec = JobSpec { return_slices: true, replicas, ..JobSpec::new(kv()) };
        let (mut scene, [first, second, ..]) = job_with(spec);
        let before = owners(&scene);
        scene.stop(first, EndReason::Left);
        scene.stop(second, EndReason::Left);
        for id in order {
            scene.register(id);
        }
        scene.pass(20, &[], even);
        assert!(owners(&scene) == before, "{count} replicas, back in the order {order:?}");
    }
}

#[test]
fn keys_of_a_task_that_stays_away_count_as_those_of_their_new_task() {
    let (mut scene, [first, second, ..]) = job(true);
    scene.stop(first, EndReason::Left);
    let before = owners(&scene);
    scene.stop(second, EndReason::Left);
    scene.register(2);
    assert_eq!(owners(&scene), before);
}

#[test]
fn a_task_that_crashes_right_after_its_return_gets_other_keys() {
    let (mut scene, [first, ..]) = job(true);
    let before = owners(&scene);
    scene.stop(first, EndReason::Lost);
    let again = scene.register(1);
    assert_eq!(owners(&scene), before);
    scene.stop(again, EndReason::Lost);
    scene.register(1);
    scene.pass(20, &[], even);
    assert_ne!(owners(&scene), before);
}

#[test]
fn a_frozen_job_returns_nothing() {
    let (mut scene, [first, ..]) = job(true);
    scene.stop(first, EndReason::Left);
    scene.propose(Command::Freeze { job: kv() });
    let back = scene.register(1);
    assert_eq!(scene.keys_of(back), 0.0);
}
