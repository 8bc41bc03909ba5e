//! With `--carry`, a server that drops a room when its connection closes loses no room.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;

use crate::gate::carry::add;
use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::CarryMode;
use crate::gate::{CARRY, EXCLUSIVE, SHORT_LEASE};

/// Starts two gates. The first has the room `ann`, with one message from its socket.
fn occupied_room(scene: &Scene) -> (Task, Task, Caller) {
    let (a, b) = scene.two_different_gates(CARRY, CARRY);
    let mut player = Caller::upgrade(a.address, "/ann/room");
    player.say(b'1');
    assert_eq!(player.hear(), b'1');
    (a, b, player)
}

#[test]
fn a_room_arrives_with_its_acknowledged_messages_and_no_later_one_is_acknowledged() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b, mut player) = occupied_room(&scene);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");
    player.say(b'2');
    assert!(!a.server.events().contains(&"closed ann".to_owned()));

    b.server.set_carry(CarryMode::Works);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    drop(player);
    b.until_served();
    assert_eq!(add(b.address, "ann", "3"), "13");
    assert!(a.server.memory().is_empty());
}

#[test]
fn close_handlers_change_the_carried_state_if_the_user_turns_the_pause_off() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b) = scene.two_different_gates(&[CARRY, &["--pause-sockets=false"]].concat(), CARRY);
    let mut listener = Caller::send(a.address, "/ann/lobby", "connection: close");
    assert_eq!(listener.status(), 200);
    a.server.set_carry(CarryMode::Busy);
    add(a.address, "ann", "1");

    // The key cannot leave for as long as it has state, which only its close handler removes.
    scene.pin(&b);
    b.until_served();
    assert_eq!(add(b.address, "ann", "2"), "2");
}

#[test]
fn a_refused_move_resumes_the_socket() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b, mut player) = occupied_room(&scene);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");
    player.say(b'2');
    b.server.set_carry(CarryMode::Refuses);
    assert_eq!(player.hear(), b'2');
    assert_eq!(add(a.address, "ann", "3"), "123");
}

#[test]
fn a_lobby_with_an_event_stream_arrives() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b) = scene.two_different_gates(CARRY, CARRY);
    let mut listener = Caller::send(a.address, "/ann/lobby", "connection: close");
    assert_eq!(listener.status(), 200);
    add(a.address, "ann", "1");

    scene.pin(&b);
    assert!(listener.rest().ends_with(b"0\r\n\r\n"), "the stream ends cleanly");
    a.server.until_seen("closed ann");
    b.until_served();
    assert_eq!(add(b.address, "ann", "2"), "12");
}

#[test]
fn a_socket_that_floods_while_it_is_paused_is_slowed_down() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b, player) = occupied_room(&scene);
    b.server.set_carry(CarryMode::Hangs);
    scene.pin(&b);
    b.server.until_seen("put ann");

    // Far more than the kernel's buffers take.
    let mut stream: TcpStream = player.into_stream();
    stream.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
    let frames = Caller::frame(b'x').repeat(1 << 16);
    assert!((0..200).any(|_| stream.write_all(&frames).is_err()));
    assert_eq!(a.server.memory()["ann"], b"1");
}

#[test]
fn a_room_outlasts_an_outage_of_the_assigners() {
    let scene = Scene::start(SHORT_LEASE);
    let (a, _b, mut player) = occupied_room(&scene);
    scene.node.process.signal(Signal::STOP);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    drop(player);
    a.server.until_seen("closed ann");

    scene.node.process.signal(Signal::CONT);
    a.until_served();
    assert_eq!(add(a.address, "ann", "2"), "12");
}

#[test]
fn rooms_outlast_a_freeze_of_their_gate_in_which_their_clients_have_left() {
    let scene = Scene::start(&format!("{SHORT_LEASE}resume_within: 1m\n"));
    let (a, b, player) = occupied_room(&scene);
    // So many that the lease is back before all are copied.
    assert!(!scene.run("task drain b --wait").contains("error"));
    let rooms: Vec<String> = (0..200).map(|number| format!("room-{number}")).collect();
    let enter = |room: &String| {
        add(a.address, room, "1");
        Caller::upgrade(a.address, &format!("/{room}/room"))
    };
    let players: Vec<Caller> = rooms.iter().map(enter).collect();
    a.agent.signal(Signal::STOP);
    let is_away = || scene.run("task list -o json").contains("\"connected\": false");
    until("the leader to miss the task", || is_away().then_some(()));
    drop((player, players));
    assert_eq!(b.get("/ann").status, 421);

    a.agent.signal(Signal::CONT);
    a.until_served();
    a.server.until_seen("put ann");
    assert_eq!(add(a.address, "ann", "2"), "12");
    assert!(rooms.iter().all(|room| add(a.address, room, "2") == "12"));
    assert!(!scene.run("status").contains("work_lost"));
}
