//! The deletion of jobs whose tasks still run.

use super::*;
use crate::log::feature::Feature;

fn scene(consistency: Consistency) -> (Scene, SessionId) {
    let mut scene = Scene { state: ClusterState::default(), ..Scene::new() };
    scene.propose(Command::EnableFeature { feature: Feature::Origins });
    let spec = JobSpec { consistency, ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    let task = scene.register(1);
    scene.pass(1, &[], |_| 0);
    (scene, task)
}

fn renew(scene: &mut Scene, session: SessionId, request: u64) -> bool {
    scene.granted.clear();
    scene.happen(LeaderEvent::RenewalRequested { job: kv(), session, request });
    !scene.granted.is_empty()
}

/// Lets time pass. Returns the tenths of a second until the job is gone.
fn removed_after(scene: &mut Scene, limit: u64) -> Option<u64> {
    (0..limit).find(|_| {
        scene.now += Duration::from_millis(100);
        let mut out = Vec::new();
        if scene.leader.deadline().is_some_and(|deadline| deadline <= scene.now) {
            scene.leader.tick(scene.now, &scene.state, &mut out);
        }
        scene.carry_out(out);
        scene.state.jobs.is_empty()
    })
}

#[test]
fn an_owner_gets_no_more_leases_and_the_job_goes_when_its_last_one_is_over() {
    let (mut scene, owner) = scene(Consistency::Exclusive);
    assert!(renew(&mut scene, owner, 1));
    scene.propose(Command::DeleteJob { job: kv(), force: true });
    assert_eq!(removed_after(&mut scene, 10), None);
    assert!(!renew(&mut scene, owner, 2), "the job is being deleted");
    let next = scene.leader.next_round(scene.now, &scene.state, &kv()).unwrap();
    assert!(next.round.is_none(), "nobody gets its slices");
    let rest = removed_after(&mut scene, 100).expect("the lease ends");
    assert!((35..45).contains(&rest), "5.05 s after the last renewal, 1 s of them before: {rest}");
    assert_eq!(scene.leader.deadline(), None, "nothing is left of the job");
    assert_eq!(scene.leader.leases.over_at(owner), None);
}

#[test]
fn a_new_leader_finishes_the_deletion() {
    let (mut scene, _) = scene(Consistency::Exclusive);
    scene.propose(Command::DeleteJob { job: kv(), force: true });
    scene.leader = Leader::new(scene.now, &scene.state);
    let after = removed_after(&mut scene, 100).expect("the lease ends");
    assert!((48..54).contains(&after), "the old leader may have granted a lease just now: {after}");
}

#[test]
fn a_job_that_is_made_again_starts_from_nothing() {
    let (mut scene, _) = scene(Consistency::Affinity);
    scene.propose(Command::DeleteJob { job: kv(), force: true });
    assert!(scene.state.jobs.is_empty());
    scene.propose(Command::ApplyJob { spec: JobSpec::new(kv()), if_version: Some(0) });
    let task = scene.register(2);
    assert_eq!(scene.keys_of(task), 1.0);
    scene.pass(30, &[], |_| 1_000);
    assert_eq!(scene.keys_of(task), 1.0);
}
