//! The state after restoring a backup. Nothing in it may be confused with the old cluster, which
//! may still be running.

use super::transcript::Scene;
use super::*;
use crate::model::key_hash::SliceKey;
use crate::model::wall_time::WallTime;
use crate::proxies::pause_flags::{AtEnd, PauseOrder, PauseScope};

const NEW: ClusterId = ClusterId(8);

fn restored(mut scene: Scene) -> Scene {
    scene.state = scene.state.restored(NEW, 1_700_000_000_000);
    scene.follow();
    scene
}

#[test]
fn a_restored_cluster_is_another_and_all_that_it_gives_is_greater() {
    let before = Scene::new(Consistency::Exclusive, "a b");
    let last = before.state.last_session;
    let after = restored(before);
    assert_eq!((after.state.cluster, after.state.hold_off), (Some(NEW), true));
    assert_eq!(after.assignment().generation.to_string(), "1700000000000.1");
    // The old cluster has minted more sessions since the backup.
    assert!(after.state.last_session > last + 1_000_000_000);
    // This holds even if the clock went backwards since the cluster was founded.
    let again = after.state.restored(NEW, 7);
    assert_eq!(again.incarnation, after.state.incarnation + 1);
    assert!(again.last_session > after.state.last_session + 1_000_000_000);
    // The autosharding protocol sees only whole seconds.
    let early = WallTime::from_millis(7);
    let again = after.state.restored_at(early, early, NEW, 1);
    assert_eq!(again.incarnation, after.state.incarnation + 1_000);
}

#[test]
fn tasks_and_hand_offs_of_the_cluster_before_are_unknown() {
    let mut scene = Scene::new(Consistency::Exclusive, "a b");
    scene.act("- -> a");
    scene.act("a -> b");
    let old = scene.session("a");
    let mut scene = restored(scene);
    assert_eq!(scene.assignment().tasks.len(), 0);
    for line in ["drain a", "end a", "release", "acknowledged a", "abort"] {
        let refused = scene.act(line);
        assert!(refused == "stale" || refused.contains("has no session"), "{line}: {refused}");
    }
    // Tasks of the old cluster declare their sessions stopped. That has no effect.
    assert_eq!(scene.act("again a"), "- #1");
    assert!(scene.session("a") > old);
}

#[test]
fn nobody_owns_until_the_tasks_of_before_have_surely_lapsed() {
    let mut scene = Scene::new(Consistency::Exclusive, "a");
    scene.act("- -> a");
    let mut scene = restored(scene);
    assert_eq!(scene.act("join a"), "- #1");
    assert!(scene.act("- -> a").contains("no slice of kv gets an owner yet"));
    assert_eq!(scene.act("split 80"), "00: - #1; 80: - #1", "nobody owns anything by that");
    assert_eq!(scene.act("merge"), "- #1");
    let settle = |incarnation| Command::EndHoldOff { incarnation };
    let incarnation = scene.state.incarnation;
    assert!(scene.apply(settle(incarnation - 1)).contains("no hold-off for restore"));
    scene.apply(settle(incarnation));
    assert!(scene.apply(settle(incarnation)).contains("no hold-off for restore"), "once is enough");
    assert_eq!(scene.act("- -> a"), "a@5 #5");
}

#[test]
fn what_waited_for_a_task_waits_no_longer_and_is_nobodys() {
    let mut scene = Scene::new(Consistency::Exclusive, "a");
    let grace = Duration::from_secs(30);
    let consistency = Consistency::Exclusive;
    let spec = JobSpec { grace, consistency, ..JobSpec::new(kv()) };
    scene.apply(Command::ApplyJob { spec, if_version: None });
    scene.act("- -> a");
    assert_eq!(scene.act("end a"), "- #4");
    assert_eq!(scene.state.jobs[&kv()].reserved_slices().len(), 1);
    let mut scene = restored(scene);
    let job = &scene.state.jobs[&kv()];
    assert_eq!((job.reserved_slices().len(), job.departed.len()), (0, 0));
    // The task may have come back to the old cluster after the backup.
    assert_eq!(scene.act("join a"), "- #1");
}

#[test]
fn tasks_of_an_affinity_job_go_on_with_their_sessions_and_slices() {
    let mut scene = Scene::new(Consistency::Affinity, "a b");
    scene.act("- -> a");
    let session = scene.session("a");
    let mut scene = restored(scene);
    let tasks = &scene.assignment().tasks;
    assert!(tasks.len() == 2 && tasks.contains_key(&session));
    let (_, assigned) = scene.assignment().get(SliceKey::MIN);
    assert!(assigned.replicas.of(session).is_some());
    assert_eq!(scene.act("end a"), "- #2");
    assert_eq!(scene.act("- -> b"), "b@3 #3");
}

#[test]
fn a_pause_goes_on_for_the_rest_of_its_time() {
    let mut scene = Scene::new(Consistency::Affinity, "a");
    for seconds in [10, 60] {
        let scope = PauseScope { job: Some(kv()), ..PauseScope::default() };
        let lasts = Duration::from_secs(seconds);
        let at_end = AtEnd::GoOn;
        let release_over = Duration::ZERO;
        let order = PauseOrder { scope, why: "".into(), lasts, at_end, release_over };
        scene.apply(Command::AddPause { order });
    }
    let at = |seconds: u64| WallTime::from_millis(1_700_000_000_000 + 1_000 * seconds);
    let after = |seconds| {
        let state = scene.state.restored_at(at(seconds), at(0), NEW, 3);
        let pauses = state.flags.pauses.values();
        (state.flags.version.number, pauses.map(|it| (it.id.0, it.order.lasts.as_secs())).collect())
    };
    assert_eq!(after(4), (1, vec![(1, 6), (2, 56)]));
    assert_eq!(after(10), (1, vec![(2, 50)]));
    assert_eq!(after(60), (0, vec![]));
    let state = scene.state.restored_at(at(4), at(0), NEW, 3);
    assert_eq!((state.last_node, state.changes.iter().len()), (3, 1));
}
