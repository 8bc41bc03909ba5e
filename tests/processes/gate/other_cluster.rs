//! Another cluster answers at the address of a task's assigner, while the task has the only copy of
//! its state.

use mandoline_tests::command::{assert_success, run};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::{apply_job, until_job_applied};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::EXCLUSIVE;
use crate::gate::carrier::Carrier;
use crate::gate::carry::{add, start};
use crate::gate::keyed_server::KeyedServer;
use crate::gate::scene::{Scene, Task};
use crate::gate::server::Server;

const SPEC: &str = "{name: rooms, consistency: exclusive}";

#[test]
fn a_gate_keeps_its_state_until_its_own_cluster_is_back() {
    keeps_its_state_until_its_own_cluster_is_back::<Server>();
}

#[test]
fn a_map_keeps_its_state_until_its_own_cluster_is_back() {
    keeps_its_state_until_its_own_cluster_is_back::<KeyedServer>();
}

fn keeps_its_state_until_its_own_cluster_is_back<S: Carrier>() {
    let (mut scene, task) = task_with_state::<S>();
    let elsewhere = tempfile::tempdir().unwrap();
    let mut other = replace_node(&mut scene, &path_in(elsewhere.path(), "data"));
    until_job_applied(&scene.assigner, SPEC);
    task.agent.until_logged("start it with its former --data-dir");
    task.agent.until_logged("The lease has expired");
    assert_ne!(ask(task.address, "GET", "/ann", "").unwrap().status, 200);

    other.signal(Signal::KILL);
    other.ended();
    scene.node.start_again();
    task.until_served();
    assert_eq!(add(task.address, "ann", "2"), "12");
}

#[test]
fn a_task_with_state_joins_a_restored_cluster() {
    let (mut scene, task) = task_with_state::<Server>();
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["saved", "data"].map(|name| path_in(dir.path(), name));
    scene.run(&format!("snapshot save {file}"));
    assert_success(&run(&["snapshot", "restore", &file, "--data-dir", &data, "--force"]));
    let _restored = replace_node(&mut scene, &data);

    // A restored exclusive job has no sessions, so a task in its list has joined anew.
    until_job_applied(&scene.assigner, SPEC);
    scene.until_listed(&task);
}

#[test]
fn a_task_with_state_joins_its_job_after_that_was_deleted_and_created_again() {
    let (scene, task) = task_with_state::<Server>();
    assert!(scene.run("job delete rooms --force").contains("is deleted"));
    apply_job(&scene.assigner, SPEC);
    scene.until_listed(&task);
    until("the old state to go", || (task.server.key_count() == 0).then_some(()));
    task.until_served();
    assert_eq!(add(task.address, "ann", "2"), "2");
}

fn task_with_state<S: Carrier>() -> (Scene, Task<S>) {
    let scene = Scene::start(&format!("{EXCLUSIVE}resume_within: 30s\n"));
    let task = start::<S>(&scene, "a");
    task.until_served();
    assert_eq!(add(task.address, "ann", "1"), "1");
    (scene, task)
}

/// Kills the scene's node, and starts one with `--init` and another data directory in its place.
fn replace_node(scene: &mut Scene, data_dir: &str) -> Process {
    scene.node.kill();
    spawn_node(&scene.assigner, &scene.node.peer.to_string(), data_dir, &["--init"])
}
