//! What a gate does with state if the user gives no option for it.

use mandoline_tests::paths::path_in;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::gate::carry::{add, until_shown};
use crate::gate::scene::{Scene, Task};
use crate::gate::server::{CarryMode, HOOK, HookMode};
use crate::gate::{CARRY, EXCLUSIVE, REGISTERED};

/// Starts a gate whose only option for state is the hook, which responds to a GET in this way.
fn with_hook(scene: &Scene, name: &'static str, mode: CarryMode) -> Task {
    let task = scene.start_plain_gate(name, HookMode::Missing, &["--hook", HOOK]);
    task.server.set_carry(mode);
    task.server.set_hook(HookMode::Works);
    task
}

fn assert_refused(mut task: Task, words: &[&str]) {
    assert_eq!(task.agent.ended(), Some(2));
    let printed = task.agent.stderr();
    assert!(words.iter().all(|it| printed.contains(it)), "{printed}");
    assert!(!printed.contains(REGISTERED), "{printed}");
}

fn use_file(scene: &mut Scene, folder: &TempDir, name: &str) {
    scene.store_url = Some(format!("sqlite:{}", path_in(folder.path(), name)));
}

fn stop(scene: &Scene, mut task: Task) {
    task.agent.signal(Signal::TERM);
    assert_eq!(task.agent.ended(), Some(0));
    until("the task to leave", || (!scene.run("task list").contains("127.0.0.1")).then_some(()));
}

/// Returns a stopped job whose store has the state `1` for the key `ann`.
fn stopped_job() -> (TempDir, Scene) {
    let folder = tempfile::tempdir().unwrap();
    let mut scene = Scene::start(EXCLUSIVE);
    use_file(&mut scene, &folder, "store");
    let a = with_hook(&scene, "a", CarryMode::Works);
    assert_eq!(add(a.address, "ann", "1"), "1");
    stop(&scene, a);
    (folder, scene)
}

#[test]
fn handlers_get_a_store_and_the_first_task_binds_it() {
    let (_folder, scene) = stopped_job();
    let b = with_hook(&scene, "b", CarryMode::Works);
    assert_eq!(add(b.address, "ann", "2"), "12");
}

#[test]
fn handlers_without_a_url_are_refused_with_both_ways_out() {
    let scene = Scene::start(EXCLUSIVE);
    let words = ["MANDOLINE_STORE is not set", "postgres://", "--carry"];
    assert_refused(with_hook(&scene, "a", CarryMode::Works), &words);
}

#[test]
fn a_hook_that_only_takes_post_needs_no_store_and_an_unclear_one_is_refused() {
    let scene = Scene::start(EXCLUSIVE);
    assert_refused(with_hook(&scene, "a", CarryMode::Missing), &["got 200", "--state own"]);
    let b = with_hook(&scene, "b", CarryMode::OnlyPost);
    assert_eq!(add(b.address, "ann", "1"), "1");
}

#[test]
fn a_stopped_job_refuses_tasks_without_its_store_until_that_is_removed() {
    let (folder, mut scene) = stopped_job();
    let in_memory = scene.start_gate("b", HookMode::Works, CARRY);
    in_memory.agent.until_logged("mandoline store remove rooms");
    use_file(&mut scene, &folder, "misspelled");
    assert_refused(with_hook(&scene, "c", CarryMode::Works), &["cannot use its store"]);
    assert!(scene.run("store bind rooms").contains("has another store"));

    assert!(scene.run("store remove rooms").contains("has no store"));
    assert_refused(with_hook(&scene, "d", CarryMode::Works), &["mandoline store bind rooms"]);
    assert_eq!(add(in_memory.address, "ann", "2"), "2");
}

#[test]
fn a_store_is_not_removed_while_a_task_uses_it() {
    let (_folder, scene) = stopped_job();
    let b = with_hook(&scene, "b", CarryMode::Works);
    b.until_served();
    assert!(scene.run("store remove rooms").contains("stop them first"));
}

#[test]
fn a_new_job_inherits_the_rows_of_a_deleted_one_only_by_a_take_over() {
    let (_folder, scene) = stopped_job();
    assert!(!scene.run("job delete rooms").contains("error"));
    mandoline_tests::jobs::apply_job(&scene.assigner, &format!("name: rooms\n{EXCLUSIVE}"));
    assert_refused(with_hook(&scene, "b", CarryMode::Works), &["deleted job", "--take-over"]);
    assert!(scene.run("store bind rooms").contains("deleted job"));

    assert!(!scene.run("store bind rooms --take-over").contains("error"));
    let c = with_hook(&scene, "c", CarryMode::Works);
    assert_eq!(add(c.address, "ann", "2"), "12");
}

#[test]
fn a_job_that_has_taken_rows_over_refuses_even_a_first_task_without_them() {
    let (_folder, old) = stopped_job();
    let mut new = Scene::start(EXCLUSIVE);
    new.store_url.clone_from(&old.store_url);
    assert!(new.run("store bind rooms --take-over").contains("has taken over"));
    new.start_gate("b", HookMode::Works, CARRY).agent.until_logged("the same store");
    let c = with_hook(&new, "c", CarryMode::Works);
    assert_eq!(add(c.address, "ann", "2"), "12");
}

#[test]
fn a_gate_refuses_an_affinity_job_unless_its_server_can_rebuild_its_state() {
    let scene = Scene::start("");
    for options in [&[][..], &["--state=own"], &["--hook", HOOK]] {
        let gate = ["--gate", "127.0.0.1:0", "--key", "path:0"];
        let mut agent = scene.process("agent", &[&gate, options, &["--", "sleep", "600"]].concat());
        assert_eq!(agent.ended(), Some(2));
        assert!(agent.stderr().contains("--state rebuild"), "{}", agent.stderr());
    }
    scene.start_plain_gate("a", HookMode::Works, &["--state=rebuild"]).until_served();
}

#[test]
fn without_a_hook_a_join_moves_no_live_key_and_a_drain_reports_its_loss() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_plain_gate("a", HookMode::Works, &[]);
    let keys = || (0..40).map(|number| format!("key{number}"));
    keys().for_each(|key| assert_eq!(add(a.address, &key, "1"), "1"));

    let b = scene.start_plain_gate("b", HookMode::Works, &[]);
    let mut new_keys = (0..).map(|number| format!("/new{number}"));
    until("a key at the new task", || (b.get(&new_keys.next()?).status == 200).then_some(()));
    keys().for_each(|key| assert_eq!(a.get(&format!("/{key}")).status, 200, "{key}"));

    assert!(scene.run("task drain a --wait").contains("lost the state of 40 keys"));
    until_shown(&scene, "check", "without a hook");
}

#[test]
fn a_full_gate_without_a_hook_serves_on_and_raises_an_alarm() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_plain_gate("a", HookMode::Works, &["--max-keys", "2"]);
    assert_eq!(["ann", "bob", "cyd"].map(|key| add(a.address, key, "1")), ["1"; 3]);
    until_shown(&scene, "check", "keys_near_limit");
}
