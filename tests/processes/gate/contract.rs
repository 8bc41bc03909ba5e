//! The contract of the handlers: each write proves its copy, and only 204 means "no state".

use mandoline_tests::http::ask;

use crate::gate::carry::{STAYS, add, until_shown};
use crate::gate::scene::{Caller, Scene};
use crate::gate::server::{CarryMode, HookMode};
use crate::gate::{CARRY, EXCLUSIVE};

#[test]
fn handlers_that_return_no_mark_are_refused_before_they_get_a_key() {
    let scene = Scene::start(EXCLUSIVE);
    let mut a = scene.start_gate("a", HookMode::Missing, CARRY);
    a.server.set_carry(CarryMode::Unmarked);
    a.server.set_hook(HookMode::Works);
    a.agent.until_logged("does not return its header mandoline-mark");
    assert_eq!(a.agent.ended(), Some(2));
    assert!(!scene.run("task list").contains(&a.address.to_string()));
}

#[test]
fn a_hook_that_accepts_calls_from_anyone_is_refused() {
    let scene = Scene::start(EXCLUSIVE);
    let mut a = scene.start_gate("a", HookMode::Unguarded, &[]);
    a.agent.until_logged("accepts POST from anyone");
    assert_eq!(a.agent.ended(), Some(2));
}

#[test]
fn a_write_without_its_mark_fails_and_costs_no_state() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, CARRY);
    assert_eq!(add(a.address, "ann", "1"), "1");

    let respelled = ask(a.address, "POST", "/ann.json/add", "x").unwrap();
    assert!(respelled.status == 502 && respelled.body.contains("wrong mandoline-mark"));

    a.server.set_carry(CarryMode::Unmarked);
    let unmarked = ask(a.address, "POST", "/ann/add", "").unwrap();
    assert!(unmarked.status == 502 && unmarked.body.contains("lacks the header mandoline-mark"));
    let upgrade = "connection: upgrade\r\nupgrade: websocket";
    assert_eq!(Caller::send(a.address, "/ann/socket", upgrade).status(), 502);
    assert_eq!(a.get("/ann").status, 200, "a read needs no mark");

    a.server.set_carry(CarryMode::Works);
    assert_eq!(add(a.address, "ann", "2"), "12");
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn the_mark_passes_neither_to_a_caller_nor_from_one() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, CARRY);
    assert!(!a.until_served().contains("mark"));

    let response = Caller::send(a.address, "/ann", "connection: close\r\nmandoline_mark: 7").rest();
    let response = String::from_utf8(response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("mark"), "{response}");
    assert_eq!(Caller::send(a.address, "/ann", "mandoline-mark: 7").status(), 400);
}

#[test]
fn a_key_that_the_server_has_dropped_is_reported_and_its_sockets_close() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, CARRY);
    add(a.address, "ann", "1");
    let mut listener = Caller::send(a.address, "/ann/events", "connection: close");
    assert_eq!(listener.status(), 200);

    a.server.forget("ann");
    let write = ask(a.address, "POST", "/ann/add", "2").unwrap();
    assert!(write.status == 502 && write.body.contains("has lost the key's state"));
    listener.rest();
    assert_eq!(add(a.address, "ann", "3"), "3");
    until_shown(&scene, "status", "a lost the state of 1 key");
}

#[test]
fn a_key_stays_if_its_export_has_no_bytes() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, b) = scene.two_different_gates(CARRY, CARRY);
    add(a.address, "ann", "1");
    a.server.set_carry(CarryMode::ExportsNothing);
    scene.pin(&b);
    a.agent.event(STAYS, &[("why", "returns 200 with an empty body")]);

    a.server.set_carry(CarryMode::Works);
    assert_eq!(add(b.address, "ann", "2"), "12");
}
