//! The cases of `--carry` that only a gate has, because they are about the HTTP handlers of its
//! server. `carry.rs` has the rest.

use mandoline_tests::command::{run, text};
use mandoline_tests::http::ask;
use mandoline_tests::ports::free_address;

use crate::gate::carry::{STAYS, add, carriers, until_shown};
use crate::gate::scene::Scene;
use crate::gate::server::{CarryMode, HookMode, Server};
use crate::gate::{CARRY, EXCLUSIVE, SHORT_LEASE, header, recent_events};

#[test]
fn the_next_server_gets_the_memory_with_the_headers_that_the_key_will_have() {
    let (scene, a, b) = carriers::<Server>(EXCLUSIVE);
    let old = a.until_served();
    assert_eq!(a.get("/_unload?key=ann").status, 404);
    scene.pin(&b);
    let new = b.until_served();
    assert_eq!(b.server.put_headers(), new);
    assert!(header(&old, "mandoline-fencing-token") < header(&new, "mandoline-fencing-token"));
    assert_eq!(recent_events(&a), ["moved ann"]);
    assert_eq!(add(b.address, "ann", "2"), "12");

    scene.pin(&a);
    assert_eq!(add(a.address, "ann", "3"), "123");
    assert!(b.server.memory().is_empty());
}

#[test]
fn a_drain_warns_if_no_key_had_any_state() {
    let scene = Scene::start(EXCLUSIVE);
    let _gates = scene.two_different_gates(CARRY, CARRY);
    let printed = scene.run("task drain a --wait");
    assert!(printed.contains("warning: 1 key moved, and none had any state"), "{printed}");
}

#[test]
fn a_restore_that_discards_carried_memory_needs_force() {
    let (scene, _a, _b) = carriers::<Server>(EXCLUSIVE);
    check_restore_needs_force(&scene);
}

#[test]
fn a_restore_that_moves_the_live_keys_of_a_server_without_a_hook_needs_force() {
    let scene = Scene::start(EXCLUSIVE);
    let mut gate = scene.start_plain_gate("a", HookMode::Missing, &[]);
    gate.agent.event("Task is registered", &[]);
    check_restore_needs_force(&scene);
}

fn check_restore_needs_force(scene: &Scene) {
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["saved", "data"].map(|name| dir.path().join(name).display().to_string());
    scene.run(&format!("snapshot save {file}"));
    let output = run(&["snapshot", "restore", &file, "--data-dir", &data]);
    let refusal = text(&output.stderr);
    assert!(!output.status.success() && refusal.contains("job rooms would discard"), "{refusal}");
    assert!(!dir.path().join("data").exists());
    assert!(run(&["snapshot", "restore", &file, "--data-dir", &data, "--force"]).status.success());
}

#[test]
fn a_refusal_shows_in_the_probe_and_a_busy_key_stays_whole() {
    let scene = Scene::start(EXCLUSIVE);
    let admin = free_address();
    let (mut a, b) =
        scene.two_different_gates(CARRY, &[CARRY, &["--admin", &admin.to_string()]].concat());
    assert_eq!(add(a.address, "ann", "1"), "1");
    b.server.set_carry(CarryMode::Refuses);
    scene.pin(&b);
    a.agent.event(STAYS, &[]);
    assert!(ask(admin, "GET", "/readyz", "").unwrap().body.contains("rejects the state"));
    b.server.until_seen("lost ann");
    assert_eq!(add(a.address, "ann", "2"), "12");

    a.server.set_carry(CarryMode::Busy);
    until_shown(&scene, "task list", "1 busy key (ann)");
    assert_eq!(add(a.address, "ann", "3"), "123");
    assert!(!a.server.events().contains(&"moved ann".to_owned()));
    for task in [&b, &a] {
        task.server.set_carry(CarryMode::Works);
    }
    assert_eq!(add(b.address, "ann", "4"), "1234");
}

#[test]
fn the_old_server_gets_its_key_back_if_the_move_fails_after_the_hook() {
    let (scene, mut a, b) = carriers::<Server>(SHORT_LEASE);
    a.server.set_hook(HookMode::Fails);
    a.server.set_carry(CarryMode::Refuses);
    scene.pin(&b);
    a.agent.event("Server does not take back keys that stay", &[("why", "got 422")]);
    a.server.set_carry(CarryMode::Works);
    assert_eq!(add(a.address, "ann", "2"), "12");
}

#[test]
fn a_server_without_the_handler_gets_no_keys() {
    let scene = Scene::start(EXCLUSIVE);
    let mut a = scene.start_gate("a", HookMode::Missing, CARRY);
    a.server.set_carry(CarryMode::Missing);
    a.server.set_hook(HookMode::Works);
    a.agent.event("Health check failed", &[("why", "cannot have: respond with 204")]);
    assert_eq!(a.get("/ann").status, 503);
}
