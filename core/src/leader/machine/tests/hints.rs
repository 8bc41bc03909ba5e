//! Hints come when a condition has lasted, and go when it is over.

use std::time::Duration;

use crate::leader::machine::tests::{Scene, kv};
use crate::log::command::Command;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::spec::{JobSpec, Metric, Ratio, ReplicaBounds};

/// A thousand requests a second, spread over all keys.
fn even(slice: Slice) -> u64 {
    ((slice.width() * 1_000_000) >> 64) as u64
}

impl Scene {
    fn of_four_tasks(spec: JobSpec) -> Self {
        let mut scene = Self::new();
        scene.propose(Command::ApplyJob { spec, if_version: None });
        (1..=4).for_each(|id| _ = scene.register(id));
        scene
    }

    fn hints(&self) -> Vec<String> {
        let hints = self.leader.hints().flat_map(|(_, hints)| hints);
        hints.map(|hint| format!("{}: {}", hint.kind, hint.what)).collect()
    }
}

#[test]
fn a_job_that_grows_needs_no_hint() {
    let mut scene = Scene::of_four_tasks(JobSpec::new(kv()));
    for minute in 0..10 {
        if minute == 2 {
            (5..=12).for_each(|id| _ = scene.register(id));
        }
        scene.pass(60, &[], even);
        assert_eq!(scene.hints(), [""; 0], "minute {minute}");
    }
}

#[test]
fn a_task_that_stays_empty_is_named() {
    let mut scene = Scene::of_four_tasks(JobSpec::new(kv()));
    scene.pass(30, &[], even);
    scene.propose(Command::Freeze { job: kv() });
    scene.register(5);
    scene.pass(150, &[], even);
    assert_eq!(scene.hints(), [""; 0]);
    scene.pass(90, &[], even);
    assert_eq!(scene.hints(), ["task_underused: t5 has 0 % of the keys, and its share is 20 %"]);
    scene.propose(Command::Unfreeze { job: kv() });
    scene.pass(120, &[], even);
    assert_eq!(scene.hints(), [""; 0]);
}

#[test]
fn a_key_that_needs_replicas_is_named_until_it_has_them() {
    let key = SliceKey(0x7777);
    let mut scene = Scene::of_four_tasks(JobSpec::new(kv()));
    // The job's tasks report no hot keys, so a pin gives the key its own slice.
    let slice = Slice::new(key, key).unwrap();
    let task = "t1".parse().unwrap();
    scene.propose(Command::Pin { job: kv(), slice, task });
    let load = |slice: Slice| even(slice) + if slice.contains(key) { 1_000_000 } else { 0 };
    scene.pass(300, &[], load);
    let named = format!("key_too_hot: the key @{key} alone gives its task 2.0 times the mean load");
    assert_eq!(scene.hints(), [named]);
    scene.propose(Command::Unpin { job: kv(), slice });
    let spec = JobSpec { replicas: ReplicaBounds { min: 1, max: 4 }, ..JobSpec::new(kv()) };
    scene.propose(Command::ApplyJob { spec, if_version: None });
    scene.pass(60, &[], load);
    assert_eq!(scene.hints(), [""; 0]);
}

#[test]
fn load_that_the_balancer_chases_is_named() {
    let spec = JobSpec { balance_every: Duration::from_secs(30), ..JobSpec::new(kv()) };
    let mut scene = Scene::of_four_tasks(spec);
    for round in 0..36 {
        // The keys of another task become five times as hot in each round.
        let assignment = std::sync::Arc::clone(&scene.state.jobs[&kv()].assignment);
        let hot = *assignment.tasks.keys().nth(round % 4).unwrap();
        let is_hot = |slice: Slice| assignment.get(slice.first()).1.replicas.of(hot).is_some();
        scene.pass(30, &[], |slice| even(slice) * if is_hot(slice) { 5 } else { 1 });
    }
    assert!(
        scene.hints().iter().any(|hint| hint.starts_with("keys_keep_moving: ")),
        "{:?}",
        scene.hints()
    );
}

#[test]
fn a_metric_that_no_task_reports_is_named() {
    let metrics = vec![Metric { name: "memory".to_owned(), band: Ratio::percent(20) }];
    let mut scene = Scene::of_four_tasks(JobSpec { metrics, ..JobSpec::new(kv()) });
    scene.pass(70, &[], even);
    assert_eq!(
        scene.hints(),
        [
            "metric_missing: no task reports a value above zero for memory, so the balancer ignores it"
        ]
    );
}
