//! `--max-keys` with `--carry`: empty keys take no room, and a stop may use all of it.

use std::net::SocketAddr;

use mandoline_tests::http::ask;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::carry::{add, until_shown};
use crate::gate::scene::{Scene, Task};
use crate::gate::server::HookMode;
use crate::gate::{CARRY, EXCLUSIVE};

#[test]
fn a_crawler_evicts_no_key_with_state_and_no_write_that_races_with_a_probe() {
    let scene = Scene::start(EXCLUSIVE);
    let a = start(&scene, "a", "40");
    fill(a.address, "real", 10);

    // The writer deletes each key's state and writes it again, so the gate finds some keys empty
    // just before their next write.
    let post = |path: String| ask(a.address, "POST", &path, "x").unwrap();
    std::thread::scope(|scope| {
        let crawler = scope.spawn(|| {
            (0..300).for_each(|n| assert_eq!(a.get(&format!("/none{n}")).status, 200));
        });
        while !crawler.is_finished() {
            for n in 0..5 {
                assert_eq!(post(format!("/busy{n}/remove")).status, 200);
            }
            for expected in ["x", "xx"] {
                (0..5).for_each(|n| assert_eq!(post(format!("/busy{n}/add")).body, expected));
            }
        }
    });

    (0..10).for_each(|n| assert_eq!(add(a.address, &format!("real{n}"), "2"), "12"));
    assert!(a.server.events().contains(&"idle none0".to_owned()));
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn a_gate_that_is_full_of_state_refuses_new_keys_until_one_is_empty() {
    let scene = Scene::start(EXCLUSIVE);
    let a = start(&scene, "a", "10");
    fill(a.address, "k", 10);
    let refused = ask(a.address, "POST", "/new/add", "1").unwrap();
    assert!(refused.status == 507 && refused.body.contains("raise --max-keys"), "{refused:?}");
    (0..10).for_each(|n| assert_eq!(add(a.address, &format!("k{n}"), "2"), "12"));

    assert_eq!(ask(a.address, "POST", "/k0/remove", "").unwrap().status, 200);
    assert_eq!(ask(a.address, "POST", "/new/add", "1").unwrap().body, "1");
    assert_eq!(a.server.events(), ["idle k0"]);
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn a_stop_fills_all_room_of_the_other_gate() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, b) = two_gates(&scene, "20", 20);
    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(0));
    (0..20).for_each(|n| assert_eq!(add(b.address, &format!("k{n}"), "2"), "12"));
}

#[test]
fn a_restart_is_refused_if_the_other_gate_has_too_little_room() {
    let scene = Scene::start(EXCLUSIVE);
    let _gates = two_gates(&scene, "10", 60);
    until_shown(&scene, "check", "of at most 10 keys");
    let printed = scene.run("task may-restart a");
    assert!(printed.contains("may not restart now") && printed.contains("has room"), "{printed}");
    until_shown(&scene, "task may-restart b", "task b may restart");
}

#[test]
fn a_restart_gets_a_warning_if_the_keys_need_longer_than_the_grace() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, _b) = scene.two_different_gates(&[CARRY, &["--grace", "1ms"]].concat(), CARRY);
    add(a.address, "ann", "1");
    until_shown(
        &scene,
        "task may-restart a",
        "warning: task a may lose keys, because moving 1 key",
    );
}

/// Starts `a` with many keys, and then `b`, which has a limit. Returns when both have slices.
fn two_gates(scene: &Scene, max_keys_of_b: &str, keys: usize) -> (Task, Task) {
    let a = start(scene, "a", "1000");
    fill(a.address, "k", keys);
    let b = start(scene, "b", max_keys_of_b);
    until("a key to move", || (!b.server.memory().is_empty()).then_some(()));
    (a, b)
}

fn start(scene: &Scene, name: &'static str, max_keys: &str) -> Task {
    scene.start_gate(name, HookMode::Works, &[CARRY, &["--max-keys", max_keys]].concat())
}

/// Gives this many keys the state `1`.
fn fill(address: SocketAddr, prefix: &str, count: usize) {
    (0..count).for_each(|n| assert_eq!(add(address, &format!("{prefix}{n}"), "1"), "1"));
}
