//! With `--backhaul`, any gate takes any request. `forwarders` and `heads` have more of its rules.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::gate::carry::add;
use crate::gate::forwarders::start_mirror_gate;
use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{HEALTH, HOOK, HookMode};
use crate::gate::{CLOSE, EXCLUSIVE, REGISTERED};

const OPTIONS: &[&str] = &["--backhaul", "--carry", "--health", HEALTH];

/// Starts two gates. The first has the key `ann`, with the state `0`.
fn start() -> (Scene, Task, Task) {
    let scene = Scene::start(EXCLUSIVE);
    let [owner, near] = ["owner", "near"].map(|name| {
        let mut task = scene.start_gate(name, HookMode::Works, OPTIONS);
        task.agent.event(REGISTERED, &[]);
        task
    });
    scene.settle_at(&owner);
    assert_eq!(add(near.address, "ann", "0"), "0");
    (scene, owner, near)
}

fn is_open(gate: SocketAddr) -> bool {
    TcpStream::connect(gate).is_ok()
}

#[test]
fn requests_and_sockets_follow_their_key_through_any_gate() {
    let (scene, owner, near) = start();
    let mut player = Caller::upgrade(near.address, "/ann/room");
    player.say(b'1');
    assert_eq!(player.hear(), b'1');

    scene.pin(&near);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    drop(player);
    for (gate, body, expected) in [(&owner, "2", "012"), (&near, "3", "0123")] {
        let response = ask(gate.address, "POST", "/ann/add", body).unwrap();
        assert_eq!((response.status, &*response.body), (200, expected));
    }
    assert_eq!(near.server.memory()["ann"], b"0123");

    let long = "x".repeat(1 << 20);
    assert_eq!(ask(owner.address, "POST", "/ann/add", &long).unwrap().body.len(), long.len() + 4);
}

#[test]
fn a_long_poll_at_its_owner_goes_on_at_the_next_one() {
    let (scene, owner, near) = start();
    let mut poll = Caller::send(owner.address, "/ann/slow", CLOSE);
    owner.server.until_seen("slow ann");
    scene.pin(&near);
    near.server.until_seen("slow ann");
    near.server.finish_slow_request();
    assert_eq!(poll.status(), 200);
}

#[test]
fn a_gate_checks_a_request_before_it_forwards_and_forwards_it_only_once() {
    let (_scene, owner, near) = start();
    let events = owner.server.events();
    for (path, header, status, cause) in [
        (HOOK, "accept: */*", 404, "not served"),
        ("/ann/../bob", "accept: */*", 400, "segment"),
        ("/ann", "mandoline-state: YQ==", 400, "mandoline-state"),
        ("/ann", "Mandoline_Subject: bob", 403, "mandoline-subject"),
        ("/ann", "mandoline-hops: 0", 421, "own"),
        ("/ann", "mandoline-hops: 9", 421, "own"),
        ("/ann", "via: 1.1 mandoline-gate-near, 1.1 other", 502, "forwarding loop"),
    ] {
        let mut caller = Caller::send(near.address, path, &format!("{CLOSE}\r\n{header}"));
        let (got, body) = (caller.status(), text(&caller.rest()));
        assert!(got == status && body.contains(cause), "{path} {header}: {got} {body}");
    }
    assert_eq!(owner.server.events(), events);
}

#[test]
fn a_room_outlasts_the_gate_that_forwards_to_it_but_not_its_last_client() {
    for (signal, expected) in [(Some(Signal::KILL), "02"), (Some(Signal::TERM), "02"), (None, "2")]
    {
        for is_socket in [true, false] {
            let (_scene, owner, mut near) = start();
            let client = if is_socket {
                Caller::upgrade(near.address, "/ann/room")
            } else {
                let mut listener = Caller::send(near.address, "/ann/lobby", CLOSE);
                assert_eq!(listener.status(), 200);
                listener
            };
            match signal {
                Some(signal) => near.agent.signal(signal),
                None => drop(client),
            }
            owner.server.until_seen("closed ann");
            assert_eq!(add(owner.address, "ann", "2"), expected, "{signal:?} {is_socket}");
            if signal == Some(Signal::TERM) {
                assert_eq!(near.agent.ended(), Some(0));
            }
        }
    }
}

#[test]
fn a_gate_that_stops_refuses_connections_and_finishes_what_it_has_forwarded() {
    let (_scene, owner, mut near) = start();
    let mut slow = Caller::post(near.address, "/ann/slow", 0);
    owner.server.until_seen("slow ann");
    let upload = Caller::post(near.address, "/ann/upload", 1);
    owner.server.until_seen("upload ann");

    near.agent.signal(Signal::TERM);
    until("the port to close", || (!is_open(near.address)).then_some(()));
    let mut upload = upload.into_stream();
    upload.write_all(b"x").unwrap();
    assert!(std::io::read_to_string(upload).unwrap().starts_with("HTTP/1.1 200"));
    owner.server.finish_slow_request();
    assert_eq!(slow.status(), 200);
    assert_eq!(near.agent.ended(), Some(0));
}

#[test]
fn a_gate_listens_only_while_its_server_is_healthy() {
    let (_scene, _owner, near) = start();
    near.server.set_healthy(false);
    until("the port to close", || (!is_open(near.address)).then_some(()));
    near.server.set_healthy(true);
    assert_eq!(add(near.address, "ann", "1"), "01");
}

#[test]
fn two_gates_that_each_take_the_other_for_the_owner_give_up_and_name_the_cause() {
    let (scene, runtime) = (Scene::start(EXCLUSIVE), Runtime::new().unwrap());
    let gates = [("a", "path:0"), ("b", "path:1")].map(|(name, key)| {
        start_mirror_gate(&scene, &runtime, name, &["--state=own", "--key", key])
    });
    for (key, owner) in [("ann", "a"), ("bob", "b")] {
        assert!(!scene.run(&format!("assignment pin rooms key:{key} {owner}")).contains("error"));
    }

    // The first gate reads the key `bob` here, and the second reads `ann`.
    let [(_a, first), (mut b, _)] = gates;
    let response =
        until("the pins", || ask(first, "GET", "/bob/ann", "").filter(|it| it.status != 200));
    assert!(response.status == 503 && response.body.contains("no task accepted"), "{response:?}");
    let mut callers = Vec::new();
    until("the alarm", || {
        callers.push(Caller::send(first, "/bob/ann", CLOSE));
        scene.run("check").contains("callers_misroute").then_some(())
    });
    b.event("Caller keeps sending keys of other tasks", &[("key", "path:1")]);
}
