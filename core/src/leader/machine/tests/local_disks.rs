//! In a job with `local_disks`, only an operator moves a key to a task of another name.

use super::*;
use crate::leader::health::{Health, HealthReport};
use crate::log::command::ClusterId;
use crate::log::feature::Feature;

fn empty_job(consistency: Consistency) -> Scene {
    let mut scene = Scene::new();
    scene.state.jobs.clear();
    scene.propose(Command::EnableFeature { feature: Feature::LocalDisks });
    let spec = JobSpec { consistency, local_disks: Some(3), ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    scene
}

/// Returns the task of each of a thousand keys.
fn owners(scene: &Scene) -> Vec<Option<u64>> {
    let owner = |key| Some(name_of(scene, holder(scene, key)?));
    (0..1_000).map(|nth| owner(SliceKey(u64::MAX / 1_000 * nth))).collect()
}

/// Returns `owners` with the keys of one task unserved.
fn without(owners: &[Option<u64>], task: u64) -> Vec<Option<u64>> {
    owners.iter().map(|owner| owner.filter(|owner| *owner != task)).collect()
}

#[test]
fn the_keys_wait_for_all_disks_and_are_spread_evenly() {
    let mut scene = empty_job(Consistency::Exclusive);
    let first = [1, 2].map(|id| scene.register(id));
    scene.pass(30, &[], even);
    assert!(owners(&scene).iter().all(Option::is_none));
    let last = scene.register(3);
    for session in first.into_iter().chain([last]) {
        let share = scene.keys_of(session);
        assert!((0.32..0.35).contains(&share), "{share}");
    }
}

#[test]
fn neither_a_stop_a_crash_nor_a_newcomer_takes_keys_from_a_name() {
    for consistency in [Consistency::Affinity, Consistency::Exclusive] {
        let mut scene = empty_job(consistency);
        let [mut session, ..] = [1, 2, 3].map(|id| scene.register(id));
        let before = owners(&scene);
        scene.register(4);
        // So many crashes would otherwise lead to a quarantine.
        for has_crashed in [false, true, true, true, true] {
            if has_crashed {
                scene.happen(LeaderEvent::Crashed { job: kv(), session });
            } else {
                scene.propose(Command::EndSession { job: kv(), session, reason: EndReason::Left });
            }
            scene.pass(20, &[], even);
            assert_eq!(owners(&scene), without(&before, 1));
            session = scene.register(1);
            assert_eq!(owners(&scene), before);
        }
    }
}

#[test]
fn neither_load_nor_health_moves_a_key() {
    let mut scene = empty_job(Consistency::Affinity);
    let sessions = [1, 2, 3].map(|id| scene.register(id));
    let before = owners(&scene);
    let hot = Arc::clone(&scene.state.jobs[&kv()].assignment);
    scene.pass(120, &[], |it| {
        1_000_000 * u64::from(hot.get(it.first()).1.replicas.of(sessions[0]).is_some())
    });
    for _ in 0..20 {
        for session in sessions {
            let health = if session == sessions[1] { Health::Unhealthy } else { Health::Passing };
            let report = HealthReport { health, age: Duration::ZERO };
            scene.happen(LeaderEvent::HealthChecked { job: kv(), session, report });
        }
        scene.pass(1, &[], even);
    }
    assert_eq!(owners(&scene), before);
}

#[test]
fn an_operator_moves_the_keys_of_a_present_or_absent_task() {
    let mut scene = empty_job(Consistency::Affinity);
    let [first, second, _] = [1, 2, 3].map(|id| scene.register(id));
    scene.propose(Command::Drain { job: kv(), session: first });
    assert!(owners(&scene).iter().all(|owner| matches!(owner, Some(2 | 3))));
    scene.propose(Command::EndSession { job: kv(), session: second, reason: EndReason::Lost });
    assert!(owners(&scene).contains(&None));
    let task = "t2".parse().unwrap();
    scene.propose(Command::ReleaseReserved { job: kv(), task, session: second });
    assert!(owners(&scene).iter().all(|owner| *owner == Some(3)));
}

#[test]
fn a_restored_cluster_knows_the_disk_of_each_key() {
    let mut scene = empty_job(Consistency::Exclusive);
    let [first, ..] = [1, 2, 3].map(|id| scene.register(id));
    let before = owners(&scene);
    scene.propose(Command::EndSession { job: kv(), session: first, reason: EndReason::Left });
    scene.state = scene.state.restored(ClusterId(2), 2);
    scene.leader = Leader::new(scene.now, &scene.state);
    scene.pass(90, &[], even);
    scene.register(3);
    scene.register(1);
    assert_eq!(owners(&scene), without(&before, 2));
}

#[test]
fn a_job_gets_local_disks_only_while_it_knows_the_task_of_each_key() {
    let mut scene = Scene::new();
    scene.propose(Command::EnableFeature { feature: Feature::LocalDisks });
    let session = scene.register(1);
    let spec = JobSpec { local_disks: Some(1), ..JobSpec::new(kv()) };
    let apply = Command::ApplyJob { spec, if_version: None };
    assert!(scene.state.clone().apply(apply.clone()).is_ok());
    scene.propose(Command::EndSession { job: kv(), session, reason: EndReason::Left });
    assert_eq!(scene.state.apply(apply), Err(CommandError::DisksUnknown(kv())));
}
