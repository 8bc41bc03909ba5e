//! Gates with `--store`, on SQLite. `tests/gate-store` has real servers and PostgreSQL.

use mandoline_tests::http::ask;
use mandoline_tests::paths::path_in;
use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::gate::carry::add;
use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{CarryMode, HookMode};
use crate::gate::{CLOSE, EXCLUSIVE};

/// Starts two gates with a store in a folder. The first has the key `ann`.
fn start() -> (TempDir, Scene, Task, Task) {
    start_with(&["--store"])
}

fn start_with(options: &[&str]) -> (TempDir, Scene, Task, Task) {
    let dir = tempfile::tempdir().unwrap();
    let mut scene = Scene::start(EXCLUSIVE);
    scene.store_url = Some(format!("sqlite:{}", path_in(dir.path(), "store")));
    assert!(scene.run("store bind rooms").contains("is bound"));
    let (a, b) = scene.two_different_gates(options, options);
    (dir, scene, a, b)
}

fn saved(scene: &Scene) -> String {
    scene.run("store show rooms ann --raw")
}

fn join_room(task: &Task) -> Caller {
    let mut player = Caller::upgrade(task.address, "/ann/room");
    player.say(b'1');
    assert_eq!(player.hear(), b'1');
    player
}

#[test]
fn acknowledged_writes_outlast_a_crash() {
    let (_dir, scene, a, b) = start();
    let _player = join_room(&a);
    assert_eq!(add(a.address, "ann", "2"), "12");

    a.agent.signal(Signal::KILL);
    b.until_served();
    assert_eq!(add(b.address, "ann", "3"), "123");
    assert!(!scene.run("status").contains("work_lost"));
    until("the latency", || {
        scene.run("explain rooms ann").contains("ok, saves take").then_some(())
    });
}

#[test]
fn a_room_outlasts_a_socket_whose_handshake_ends_with_the_gate_that_forwards_it() {
    let (_dir, scene, a, mut b) = start_with(&["--store", "--backhaul"]);
    assert_eq!(add(a.address, "ann", "1"), "1");
    let _player =
        Caller::send(b.address, "/ann/slow-room", "connection: upgrade\r\nupgrade: websocket");
    a.server.until_seen("slow ann");
    b.agent.signal(Signal::KILL);
    b.agent.ended();

    a.server.finish_slow_request();
    a.server.until_seen("closed ann");
    assert_eq!((add(a.address, "ann", "2"), saved(&scene)), ("12".to_owned(), "12".to_owned()));
}

#[test]
fn no_output_leaves_before_its_key_is_exported() {
    let (_dir, scene, a, _b) = start();
    let mut player = join_room(&a);
    let mut listener = Caller::send(a.address, "/ann/talk", CLOSE);
    assert_eq!(listener.status(), 200);
    let mut slow = Caller::send(a.address, "/ann/slow", CLOSE);
    a.server.until_seen("slow ann");

    a.server.set_carry(CarryMode::ExportFails);
    player.say(b'2');
    a.server.finish_slow_request();
    a.server.finish_slow_request();
    a.server.until_seen("done ann");
    a.server.until_exported(3);
    assert!(!player.has_input() && !slow.has_input());
    assert_eq!(saved(&scene), "1");

    a.server.set_carry(CarryMode::Works);
    assert_eq!((player.hear(), slow.status()), (b'2', 200));
    assert!(listener.rest().ends_with(b"0\r\n\r\n"), "the stream ends cleanly");
    assert_eq!(saved(&scene), "12");
}

#[test]
fn a_key_that_the_server_has_forgotten_returns_to_its_saved_state() {
    let (_dir, scene, a, _b) = start();
    let mut player = join_room(&a);
    a.server.forget("ann");
    assert_eq!(ask(a.address, "POST", "/ann/add", "fresh").unwrap().status, 502);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);

    assert_eq!(add(a.address, "ann", "2"), "12");
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn the_row_never_gets_a_room_whose_sockets_the_gate_has_closed() {
    let (_dir, scene, a, mut b) = start();
    let mut player = join_room(&a);
    scene.pin(&b);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    b.until_served();
    assert_eq!(saved(&scene), "1");

    // The last gate has nobody to pass the room to.
    drop((a, player));
    let mut player = join_room(&b);
    b.agent.signal(Signal::TERM);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    assert_eq!(b.agent.ended(), Some(0), "{}", b.agent.stderr());
    assert_eq!(saved(&scene), "11");
}

#[test]
fn a_long_poll_ends_only_after_its_room_is_saved() {
    let (_dir, scene, a, b) = start();
    add(a.address, "ann", "1");
    let mut player = Caller::send(a.address, "/ann/poll", CLOSE);
    a.server.until_seen("poll ann");
    scene.pin(&b);
    assert!(matches!(player.status(), 421 | 503));
    a.server.until_seen("closed ann");
    b.until_served();
    assert_eq!(add(b.address, "ann", "2"), "12");
}

#[test]
fn a_busy_key_keeps_its_sockets_and_moves_with_the_result_of_its_work() {
    let (_dir, scene, a, b) = start();
    let mut player = join_room(&a);
    a.server.set_hook(HookMode::Busy);
    a.server.set_carry(CarryMode::Busy);
    scene.pin(&b);
    until("the move to wait", || scene.run("status").contains("1 busy key").then_some(()));
    assert!(!a.server.events().contains(&"closed ann".to_owned()));

    a.server.memory().get_mut("ann").unwrap().push(b'2');
    a.server.set_carry(CarryMode::Works);
    a.server.set_hook(HookMode::Works);
    assert_eq!(player.rest(), CLOSE_FOR_CLIENT);
    b.until_served();
    assert_eq!(add(b.address, "ann", "3"), "123");
}

#[test]
fn an_operator_deletes_a_key_with_an_owner_and_without() {
    let (_dir, scene, mut a, mut b) = start();
    add(a.address, "ann", "1");
    assert_eq!(scene.run("store delete rooms ann"), "deleted the state of ann\n");
    assert_eq!(add(a.address, "ann", "2"), "2");

    for task in [&mut b, &mut a] {
        task.agent.signal(Signal::TERM);
        assert_eq!(task.agent.ended(), Some(0), "{}", task.agent.stderr());
    }
    assert_eq!(scene.run("store delete rooms ann"), "deleted the state of ann\n");
    assert!(saved(&scene).contains("no saved state"));
}
