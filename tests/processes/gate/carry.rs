//! With `--carry`, a planned move takes a key's memory along, or does not happen.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use mandoline_core::key_hash::SliceKey;
use mandoline_tests::http::ask;
use mandoline_tests::paths::released_program;
use mandoline_tests::ports::free_address;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{CarryMode, HookMode};
use crate::gate::{CARRY, EXCLUSIVE, SHORT_LEASE, header, recent_events};

const STAYS: &str = "Keys stay, because their memory cannot be carried";

/// Appends to a key's memory once the key is served there, and returns that memory.
pub(super) fn add(address: SocketAddr, key: &str, text: &str) -> String {
    let add = || ask(address, "POST", &format!("/{key}/add"), text);
    until(&format!("{key} to be served"), || add().filter(|it| it.status == 200)).body
}

/// Starts two gates. The first has the key `ann`, with the memory `1`.
fn carriers(spec: &str) -> (Scene, Task, Task) {
    let scene = Scene::start(spec);
    let (a, b) = scene.two_different_gates(CARRY, CARRY);
    assert_eq!(add(a.address, "ann", "1"), "1");
    (scene, a, b)
}

fn until_shown(scene: &Scene, command: &str, text: &str) {
    until(text, || scene.run(command).contains(text).then_some(()));
}

#[test]
fn the_next_server_gets_the_memory_with_the_headers_that_the_key_will_have() {
    let (scene, a, b) = carriers(EXCLUSIVE);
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
fn every_acknowledged_write_outlasts_a_join_and_a_rollout() {
    let scene = Scene::start(EXCLUSIVE);
    let mut old = scene.start_gate("a", HookMode::Works, CARRY);
    old.until_served();
    let (_proxy, front) = scene.proxy();
    let is_done = AtomicBool::new(false);
    let write = |writer: usize| {
        let keys: Vec<_> = (0..50).map(|n| format!("%C3%A4+%20%26%3F%25{writer}.{n}")).collect();
        let mut expected = String::new();
        loop {
            let is_last = is_done.load(Ordering::Relaxed);
            expected.push('x');
            for key in &keys {
                let response = ask(front, "POST", &format!("/{key}/add"), "x").unwrap();
                assert_eq!((response.status, &response.body), (200, &expected), "{key}");
            }
            if is_last {
                break;
            }
        }
    };
    let _last = std::thread::scope(|scope| {
        let _writers = [0, 1].map(|writer| scope.spawn(move || write(writer)));
        until("all keys", || (old.server.memory().len() == 100).then_some(()));
        let mut codes = Vec::new();
        for name in ["b", "a"] {
            let mut new = scene.start_gate(name, HookMode::Works, CARRY);
            new.agent.event("Task is registered", &[]);
            old.agent.signal(Signal::TERM);
            codes.push(old.agent.ended());
            old = new;
        }
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(codes, [Some(0); 2]);
        old
    });
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn a_slice_of_many_bytes_moves_in_batches_and_a_key_above_the_limit_stays() {
    let scene = Scene::start(&format!("{EXCLUSIVE}report_every: 1m\nbalance_every: 10m\n"));
    let mut a = scene.start_gate("a", HookMode::Works, CARRY);
    let is_near = |key: &String| SliceKey::of(key.as_bytes()).0 >> 56 == 0;
    let neighbours = (0..).map(|n| format!("k{n}")).filter(is_near).take(24);
    let sizes = neighbours.map(|key| (key, 1 << 20));
    let sizes = sizes.chain([("ann".to_owned(), (16 << 20) + 1), ("empty".to_owned(), 0)]);
    for (key, size) in sizes {
        add(a.address, &key, "");
        a.server.memory().insert(key, vec![b'x'; size]);
    }
    let mut expected = a.server.memory().clone();
    let large = expected.remove_entry("ann").unwrap();

    let mut b = scene.start_gate("b", HookMode::Works, CARRY);
    b.agent.event("Task is registered", &[]);
    scene.run("task drain a");
    a.agent.event(STAYS, &[("why", "over 16 MiB")]);
    until_shown(&scene, "task list", "1 key that cannot be stored (ann)");
    until("the other keys", || (a.server.memory().len() == 1).then_some(()));
    assert!(*b.server.memory() == expected && *a.server.memory() == [large].into());
    a.until_served();
}

#[test]
fn a_key_that_the_next_server_refuses_or_that_is_busy_stays_whole() {
    let scene = Scene::start(EXCLUSIVE);
    let admin = free_address();
    let (mut a, b) =
        scene.two_different_gates(CARRY, &[CARRY, &["--admin", &admin.to_string()]].concat());
    assert_eq!(add(a.address, "ann", "1"), "1");
    b.server.set_carry(CarryMode::Refuses);
    scene.pin(&b);
    a.agent.event(STAYS, &[("why", "at task b, PUT /_unload?key=KEY got 422")]);
    assert!(ask(admin, "GET", "/readyz", "").unwrap().body.contains("refuses the memory"));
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
fn a_put_that_hangs_fails_no_request_and_is_not_overtaken() {
    let (scene, mut a, b) = carriers(EXCLUSIVE);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");
    assert_eq!(ask(a.address, "POST", "/ann/add", "2").unwrap().body, "12");
    a.agent.event(STAYS, &[("why", "takes over 5s for the PUT")]);
    b.server.set_carry(CarryMode::Works);
    assert_eq!(add(b.address, "ann", "3"), "123");
    assert_eq!(b.server.events(), ["put ann", "lost ann", "put ann"]);
}

#[test]
fn the_old_server_gets_its_key_back_if_the_move_fails_after_the_hook() {
    let (scene, mut a, b) = carriers(SHORT_LEASE);
    a.server.set_hook(HookMode::Fails);
    a.server.set_carry(CarryMode::Refuses);
    scene.pin(&b);
    a.agent.event("Server does not take back keys that stay", &[("why", "got 422")]);
    a.server.set_carry(CarryMode::Works);
    assert_eq!(add(a.address, "ann", "2"), "12");

    a.server.set_hook(HookMode::Hangs);
    until("the next attempt", || (b.server.memory().get("ann")? == b"12").then_some(()));
    b.agent.signal(Signal::KILL);
    until("the end of b", || scene.run("check").contains(" b ").then_some(()));
    a.server.set_hook(HookMode::Works);
    assert_eq!(add(a.address, "ann", "3"), "123");
}

/// Leaves `b` with the memory `1`, while `a` has gone on to `12`.
fn outdated_at_next_owner() -> (Scene, Task, Task) {
    let (scene, a, b) = carriers(EXCLUSIVE);
    a.server.set_hook(HookMode::Busy);
    scene.pin(&b);
    a.server.until_seen("moved ann");
    // The answer keeps the key from further attempts.
    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);
    assert_eq!(add(a.address, "ann", "2"), "12");
    assert_eq!(b.server.memory()["ann"], b"1");
    (scene, a, b)
}

#[test]
fn after_a_crash_of_its_owner_a_key_is_empty_with_an_alarm_and_never_older() {
    let (scene, a, mut b) = outdated_at_next_owner();
    a.agent.signal(Signal::KILL);
    assert_eq!(add(b.address, "ann", "3"), "3");
    b.agent.event("Server lost keys without storing them", &[("keys", "1")]);
    until_shown(&scene, "check", "work_lost");
}

#[test]
fn a_crash_of_the_next_owner_raises_the_alarm_even_before_it_has_reported_the_key() {
    let (scene, a, b) = carriers(EXCLUSIVE);
    a.server.set_hook(HookMode::Hangs);
    scene.pin(&b);
    a.server.until_seen("moved ann");
    b.agent.signal(Signal::KILL);
    a.server.set_hook(HookMode::Works);
    until_shown(&scene, "check", "b went away, and may have lost");
}

#[test]
fn a_key_that_the_server_has_deleted_since_an_attempt_does_not_come_back() {
    let (_scene, a, b) = outdated_at_next_owner();
    a.server.memory().clear();
    a.server.set_hook(HookMode::Works);
    a.server.finish_slow_request();
    assert_eq!(add(b.address, "ann", "3"), "3");
}

#[test]
fn no_key_goes_to_a_gate_without_the_option() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, _b) = scene.two_different_gates(&[CARRY, &["--grace", "1s"]].concat(), &[]);
    assert_eq!(add(a.address, "ann", "1"), "1");
    scene.run("task drain a");
    until_shown(&scene, "check", "keys of a cannot move to b without --carry");
    assert_eq!(add(a.address, "ann", "2"), "12");

    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(1));
    assert_eq!(recent_events(&a), ["moved ann"]);
    assert!(scene.run("status").contains("a lost the state of 1 key"));
}

#[test]
#[ignore = "needs the program of a80eeecd"]
fn no_key_goes_to_a_gate_from_a80eeecd() {
    let mut scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, CARRY);
    assert_eq!(add(a.address, "ann", "1"), "1");
    scene.program = released_program("a80eeecd");
    let b = scene.start_gate("b", HookMode::Works, &[]);
    until_shown(&scene, "task list", &b.address.to_string());
    scene.run("task drain a");
    until_shown(&scene, "check", "keys of a cannot move to b without --carry");
    assert_eq!(add(a.address, "ann", "2"), "12");
}

#[test]
fn memory_outlasts_an_outage_of_the_assigners() {
    let (scene, a, _b) = carriers(SHORT_LEASE);
    scene.node.process.signal(Signal::STOP);
    until("the end of the lease", || a.get("/ann").body.contains("lease").then_some(()));
    a.agent.until_logged("lease has expired");
    scene.node.process.signal(Signal::CONT);
    assert_eq!(add(a.address, "ann", "2"), "12");
}

#[test]
fn a_server_without_the_handler_gets_no_keys_and_an_affinity_job_is_refused() {
    let scene = Scene::start(EXCLUSIVE);
    let mut a = scene.start_gate("a", HookMode::Missing, CARRY);
    a.server.set_carry(CarryMode::Missing);
    a.server.set_hook(HookMode::Works);
    a.agent.event("Health check failed", &[("why", "cannot have: answer 204")]);
    assert_eq!(a.get("/ann").status, 503);

    let gate = ["--gate", "127.0.0.1:0", "--key", "path:0", "--hook", "/h"];
    let scene = Scene::start("");
    let mut agent = scene.process("agent", &[&gate, CARRY, &["--", "sleep", "600"]].concat());
    assert_ne!(agent.ended(), Some(0));
    assert!(agent.stderr().contains("--carry needs job rooms to be exclusive"));
}
