//! A planned move takes a key's state along, or does not happen. Each case runs twice: against
//! gates with `--carry`, and against servers with a `Keyed<T>`. `tls.rs` has the cases with TLS.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::http::ask;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::carrier::Carrier;
use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{CarryMode, HookMode};
use crate::gate::{EXCLUSIVE, REGISTERED, SHORT_LEASE};

/// Makes the tests `CASE::gate` and `CASE::keyed` of each case.
macro_rules! for_both_kinds {
    ($($case:ident,)*) => {$(
        mod $case {
            #[test]
            fn gate() {
                super::$case::<crate::gate::server::Server>();
            }

            #[test]
            fn keyed() {
                super::$case::<crate::gate::keyed_server::KeyedServer>();
            }
        }
    )*};
}

for_both_kinds! {
    a_drain_moves_the_state_and_a_key_that_returns_is_not_stale,
    every_acknowledged_write_outlasts_a_join_and_a_rollout,
    a_move_waits_for_a_request_in_flight_and_takes_its_write_along,
    a_cancelled_drain_leaves_the_key_whole,
    a_slice_of_many_bytes_moves_in_batches_and_a_key_above_the_limit_stays,
    a_key_whose_export_fails_stays_whole,
    a_key_whose_import_is_refused_stays_whole_with_an_alarm,
    an_import_that_hangs_fails_no_request_and_is_not_overtaken,
    a_key_stays_if_the_next_owner_dies_during_the_import,
    the_old_owner_gets_its_key_back_if_the_next_one_dies_during_the_eviction,
    a_crash_of_the_next_owner_raises_the_alarm_even_before_it_has_reported_the_key,
    after_a_crash_of_its_owner_a_key_is_empty_with_an_alarm_and_never_older,
    a_key_that_the_server_has_deleted_since_an_attempt_does_not_come_back,
    a_frozen_owner_acknowledges_no_write_after_its_key_has_left,
    no_key_goes_to_a_gate_without_the_option,
    memory_outlasts_an_outage_of_the_assigners,
    an_affinity_job_is_refused,
}

fn a_drain_moves_the_state_and_a_key_that_returns_is_not_stale<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    let printed = scene.run("task drain a --wait");
    let lines = ["task a is drained", "1 key moved with state\n"];
    assert!(lines.iter().all(|line| printed.contains(line)), "{printed}");
    assert_eq!(add(b.address, "ann", "2"), "12");
    assert_eq!(a.server.key_count(), 0);

    scene.run("task undrain a");
    scene.pin(&a);
    assert_eq!(add(a.address, "ann", "3"), "123");
    assert_eq!(b.server.key_count(), 0);
}

fn every_acknowledged_write_outlasts_a_join_and_a_rollout<S: Carrier>() {
    let scene = Scene::start(EXCLUSIVE);
    let mut old = start::<S>(&scene, "a");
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
        until("all keys", || (old.server.key_count() == 100).then_some(()));
        let mut codes = Vec::new();
        for name in ["b", "a"] {
            let new = start::<S>(&scene, name);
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

fn a_move_waits_for_a_request_in_flight_and_takes_its_write_along<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    let mut caller = slow_request(&a, "/ann/slow-add");
    scene.pin(&b);
    until_shown(&scene, "task list", "1 response (ann)");
    a.server.finish_slow_request();
    assert_eq!(caller.status(), 200);
    assert_eq!(add(b.address, "ann", "2"), "1+2");
}

fn a_cancelled_drain_leaves_the_key_whole<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    let mut caller = slow_request(&a, "/ann/slow-add");
    scene.run("task drain a");
    until_shown(&scene, "task list", "1 response (ann)");
    scene.run("task undrain a");
    a.server.finish_slow_request();
    assert_eq!(caller.status(), 200);
    scene.settle_at(&a);
    assert_eq!(add(a.address, "ann", "2"), "1+2");

    scene.pin(&b);
    assert_eq!(add(b.address, "ann", "3"), "1+23");
}

fn a_slice_of_many_bytes_moves_in_batches_and_a_key_above_the_limit_stays<S: Carrier>() {
    let scene = Scene::start(&format!("{EXCLUSIVE}report_every: 1m\nbalance_every: 10m\n"));
    let mut a = start::<S>(&scene, "a");
    let is_near = |key: &String| SliceKey::of(key.as_bytes()).0 >> 56 == 0;
    let neighbours = (0..).map(|n| format!("k{n}")).filter(is_near).take(24);
    let mut moving: Vec<_> = neighbours.map(|key| (key, "x".repeat(1 << 20))).collect();
    // Behind a gate, state has at least one byte.
    moving.extend(a.server.behind_gate().is_none().then(|| ("empty".to_owned(), String::new())));
    for (key, text) in &moving {
        add(a.address, key, text);
    }
    let large = add(a.address, "ann", &"x".repeat((16 << 20) + 1));

    let b = start::<S>(&scene, "b");
    scene.run("task drain a");
    a.agent.event(STAYS, &[("why", "over 16 MiB")]);
    // A `Keyed<T>` does not name a key without a request, because its text may be a secret.
    let name = if a.server.behind_gate().is_some() { " (ann)" } else { "" };
    until_shown(&scene, "task list", &format!("1 key that cannot be saved{name}"));
    until("the other keys", || (a.server.key_count() == 1).then_some(()));
    assert_eq!(b.server.key_count(), moving.len());
    // A failed `assert_eq!` would print megabytes.
    assert!(moving.iter().all(|(key, text)| add(b.address, key, "") == *text));
    assert!(add(a.address, "ann", "") == large);
}

fn a_key_whose_export_fails_stays_whole<S: Carrier>() {
    let (scene, mut a, b) = carriers::<S>(EXCLUSIVE);
    a.server.set_carry(CarryMode::ExportFails);
    scene.pin(&b);
    a.agent.event(STAYS, &[("why", S::EXPORT_FAILED)]);
    assert_eq!(add(a.address, "ann", "2"), "12");
    a.server.set_carry(CarryMode::Works);
    assert_eq!(add(b.address, "ann", "3"), "123");
}

fn a_key_whose_import_is_refused_stays_whole_with_an_alarm<S: Carrier>() {
    let (scene, mut a, b) = carriers::<S>(EXCLUSIVE);
    b.server.set_carry(CarryMode::Refuses);
    scene.pin(&b);
    a.agent.event(STAYS, &[("why", S::IMPORT_FAILED)]);
    until_shown(&scene, "check", "store_failing");
    assert_eq!(add(a.address, "ann", "2"), "12");
    b.server.set_carry(CarryMode::Works);
    assert_eq!(add(b.address, "ann", "3"), "123");
}

fn an_import_that_hangs_fails_no_request_and_is_not_overtaken<S: Carrier>() {
    let (scene, mut a, b) = carriers::<S>(EXCLUSIVE);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");
    assert_eq!(ask(a.address, "POST", "/ann/add", "2").unwrap().body, "12");
    a.agent.event(STAYS, &[("why", S::IMPORT_HANGS)]);
    b.server.set_carry(CarryMode::Works);
    assert_eq!(add(b.address, "ann", "3"), "123");
    if let Some(server) = b.server.behind_gate() {
        assert_eq!(server.events(), ["put ann", "lost ann", "put ann"]);
    }
}

fn a_key_stays_if_the_next_owner_dies_during_the_import<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");
    b.agent.signal(Signal::KILL);
    assert_eq!(add(a.address, "ann", "2"), "12");
}

fn the_old_owner_gets_its_key_back_if_the_next_one_dies_during_the_eviction<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(SHORT_LEASE);
    a.server.set_hook(HookMode::Hangs);
    scene.pin(&b);
    a.server.until_seen("moved ann");
    b.agent.signal(Signal::KILL);
    until_shown(&scene, "check", " b ");
    a.server.set_hook(HookMode::Works);
    assert_eq!(add(a.address, "ann", "2"), "12");
}

fn a_crash_of_the_next_owner_raises_the_alarm_even_before_it_has_reported_the_key<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    a.server.set_hook(HookMode::Hangs);
    scene.pin(&b);
    a.server.until_seen("moved ann");
    b.agent.signal(Signal::KILL);
    a.server.set_hook(HookMode::Works);
    until_shown(&scene, "check", "b went away, and may have lost");
}

fn after_a_crash_of_its_owner_a_key_is_empty_with_an_alarm_and_never_older<S: Carrier>() {
    let (scene, a, mut b, _caller) = outdated_at_next_owner::<S>();
    a.agent.signal(Signal::KILL);
    assert_eq!(add(b.address, "ann", "3"), "3");
    if b.server.behind_gate().is_some() {
        b.agent.event("Server lost keys without saving them", &[("keys", "1")]);
    }
    until_shown(&scene, "check", "work_lost");
}

fn a_key_that_the_server_has_deleted_since_an_attempt_does_not_come_back<S: Carrier>() {
    let (_scene, a, b, _caller) = outdated_at_next_owner::<S>();
    assert_eq!(ask(a.address, "POST", "/ann/remove", "").unwrap().status, 200);
    a.server.set_hook(HookMode::Works);
    a.server.finish_slow_request();
    assert_eq!(add(b.address, "ann", "3"), "3");
}

fn a_frozen_owner_acknowledges_no_write_after_its_key_has_left<S: Carrier>() {
    let (scene, a, b) = carriers::<S>(SHORT_LEASE);
    let mut caller = slow_request(&a, "/ann/slow-add");
    a.agent.signal(Signal::STOP);
    assert_eq!(add(b.address, "ann", "2"), "2");
    a.agent.signal(Signal::CONT);
    a.server.finish_slow_request();
    assert_eq!(caller.status(), 502);
    until_shown(&scene, "check", "work_lost");

    scene.until_listed(&a);
    scene.pin(&a);
    assert_eq!(add(a.address, "ann", "3"), "23");
}

fn no_key_goes_to_a_gate_without_the_option<S: Carrier>() {
    let scene = Scene::start(EXCLUSIVE);
    let mut a = S::start_task(&scene, "a", Some(1));
    a.agent.event(REGISTERED, &[]);
    let mut b = scene.start_gate("b", HookMode::Works, &[]);
    b.agent.event(REGISTERED, &[]);
    scene.settle_at(&a);
    assert_eq!(add(a.address, "ann", "1"), "1");
    scene.run("task drain a");
    until_shown(&scene, "check", "keys of a cannot move to b without --carry");
    assert_eq!(add(a.address, "ann", "2"), "12");

    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(1));
    if let Some(server) = a.server.behind_gate() {
        assert!(server.events().ends_with(&["request ann", "moved ann"].map(String::from)));
    }
    assert!(scene.run("status").contains("a lost the state of 1 key"));
}

fn memory_outlasts_an_outage_of_the_assigners<S: Carrier>() {
    let (scene, a, _b) = carriers::<S>(SHORT_LEASE);
    scene.node.process.signal(Signal::STOP);
    until("the end of the lease", || a.get("/ann").body.contains("lease").then_some(()));
    a.agent.until_logged("lease has expired");
    scene.node.process.signal(Signal::CONT);
    assert_eq!(add(a.address, "ann", "2"), "12");
}

fn an_affinity_job_is_refused<S: Carrier>() {
    let scene = Scene::start("");
    let mut process = S::spawn_process(&scene);
    assert_ne!(process.ended(), Some(0));
    assert!(process.stderr().contains(S::NOT_EXCLUSIVE), "{}", process.stderr());
}

/// Cancels a move after `b` has received the state `1`, and lets `a` go on to `12`. The returned
/// request is still in flight, which keeps the key from further attempts.
fn outdated_at_next_owner<S: Carrier>() -> (Scene, Task<S>, Task<S>, Caller) {
    let (scene, a, b) = carriers::<S>(EXCLUSIVE);
    if a.server.behind_gate().is_some() {
        a.server.set_hook(HookMode::Busy);
        scene.pin(&b);
        a.server.until_seen("moved ann");
    } else {
        // A `Keyed<T>` never refuses an eviction, so its move has to fail by a late import.
        b.server.set_carry(CarryMode::Hangs);
        scene.pin(&b);
        b.server.until_seen("put ann");
    }

    let caller = slow_request(&a, "/ann/slow");
    b.server.set_carry(CarryMode::Works);
    assert_eq!(add(a.address, "ann", "2"), "12");
    if let Some(server) = b.server.behind_gate() {
        assert_eq!(server.memory()["ann"], b"1");
    }
    (scene, a, b, caller)
}

/// Starts two tasks. The first has the key `ann`, with the state `1`.
pub(super) fn carriers<S: Carrier>(spec: &str) -> (Scene, Task<S>, Task<S>) {
    let scene = Scene::start(spec);
    let [a, b] = ["a", "b"].map(|name| start(&scene, name));
    scene.settle_at(&a);
    assert_eq!(add(a.address, "ann", "1"), "1");
    (scene, a, b)
}

pub(super) fn start<S: Carrier>(scene: &Scene, name: &'static str) -> Task<S> {
    let mut task = S::start_task(scene, name, None);
    task.agent.event(REGISTERED, &[]);
    task
}

/// Starts a request for `ann`, which stays in flight until the test finishes it.
fn slow_request<S: Carrier>(task: &Task<S>, path: &str) -> Caller {
    let caller = Caller::post(task.address, path, 0);
    task.server.until_seen("slow ann");
    caller
}

/// Appends to a key's memory once the key is served there, and returns that memory.
pub(super) fn add(address: SocketAddr, key: &str, text: &str) -> String {
    let add = || ask(address, "POST", &format!("/{key}/add"), text);
    until(&format!("{key} to be served"), || add().filter(|it| it.status == 200)).body
}

pub(super) fn until_shown(scene: &Scene, command: &str, text: &str) {
    until(text, || scene.run(command).contains(text).then_some(()));
}

pub(super) const STAYS: &str = "Keys stay, because their state cannot be carried";
