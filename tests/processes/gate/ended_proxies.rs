//! The end of a proxy empties no room, while the departure of a client does.

use std::net::SocketAddr;

use mandoline_tests::paths::{path_in, write_file};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::gate::carry::add;
use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::HookMode;
use crate::gate::{CLOSE, EXCLUSIVE};

/// A proxy and a gate. The server drops the room `ann` when one of its connections closes.
struct Room {
    proxy: Process,
    front: SocketAddr,
    task: Task,
    scene: Scene,
    _folder: TempDir,
}

impl Room {
    /// Gives the room the state `0`.
    fn start(state: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut scene = Scene::start(EXCLUSIVE);
        scene.store_url = Some(format!("sqlite:{}", path_in(folder.path(), "store")));
        let task = scene.start_gate("a", HookMode::Works, &[state]);
        let config = write_file(folder.path(), "proxy.yaml", "timeouts: {grace: 1s}");
        let (proxy, front) = scene.proxy_with(&["--config", &config]);
        assert_eq!(add(front, "ann", "0"), "0");
        Self { proxy, front, task, scene, _folder: folder }
    }

    fn assert_state_after_close(&self, expected: &str) {
        self.task.server.until_seen("closed ann");
        assert_eq!(add(self.task.address, "ann", "2"), expected);
    }
}

fn player(address: SocketAddr) -> Caller {
    let mut player = Caller::upgrade(address, "/ann/room");
    player.say(b'1');
    assert_eq!(player.hear(), b'1');
    player
}

fn listener(address: SocketAddr) -> Caller {
    let mut listener = Caller::send(address, "/ann/lobby", CLOSE);
    assert_eq!(listener.status(), 200);
    listener
}

#[test]
fn a_room_outlasts_the_death_and_the_stop_of_its_proxy() {
    for state in ["--carry", "--store"] {
        for signal in [Signal::KILL, Signal::TERM] {
            for (join, expected) in [(player as fn(_) -> _, "012"), (listener, "02")] {
                let room = Room::start(state);
                let _client = join(room.front);
                room.proxy.signal(signal);
                room.assert_state_after_close(expected);
            }
        }
    }
}

#[test]
fn the_departure_of_a_client_reaches_the_room() {
    for join in [player, listener] {
        let room = Room::start("--carry");
        drop(join(room.front));
        room.assert_state_after_close("2");
    }
}

#[test]
fn so_does_the_departure_of_a_client_that_has_stopped_reading() {
    let room = Room::start("--carry");
    let mut stalled = Caller::send(room.front, "/ann/flood", CLOSE);
    assert_eq!(stalled.status(), 200);
    room.task.server.until_seen("flooded ann");
    drop(stalled);
    room.assert_state_after_close("2");
}

#[test]
fn the_other_sockets_of_the_room_close_too() {
    let room = Room::start("--store");
    let _orphan = player(room.front);
    let mut other = player(room.task.address);
    room.proxy.signal(Signal::KILL);
    assert_eq!(other.rest(), CLOSE_FOR_CLIENT);
    drop(other);
    room.assert_state_after_close("0112");
}

#[test]
fn a_slow_request_does_not_let_the_store_get_the_emptied_room() {
    let room = Room::start("--store");
    let _orphan = player(room.front);
    let mut slow = Caller::send(room.task.address, "/ann/slow", CLOSE);
    room.task.server.until_seen("slow ann");
    room.proxy.signal(Signal::KILL);
    assert_eq!(slow.status(), 502);
    room.task.server.finish_slow_request();
    room.assert_state_after_close("012");
    until("the row", || (room.scene.run("store show rooms ann --raw") == "012").then_some(()));
}
