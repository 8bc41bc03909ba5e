//! A server takes a key that the proxy has drawn as the id of what it creates.

use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::wait::until;

use crate::gate::scene::{Caller, Scene};
use crate::gate::server::{HookMode, Server};
use crate::gate::{CARRY, CLOSE, EXCLUSIVE};

#[test]
fn new_sessions_are_found_before_and_after_a_join() {
    let scene = Scene::start(EXCLUSIVE);
    let _gates = scene.two_different_gates(CARRY, CARRY);
    let (_proxy, front) = scene.proxy_with(&["--new-key"]);
    let ids: Vec<String> = (0..90).map(|_| ask(front, "POST", "/", "").unwrap().body).collect();
    let found = || {
        let memory = |id: &str| ask(front, "POST", &format!("/{id}/add"), "").unwrap().body;
        ids.iter().filter(|id| memory(id) == "new").count()
    };
    assert_eq!(found(), 90);

    let new = scene.start_gate("c", HookMode::Works, CARRY);
    until("a session to move", || (!new.server.memory().is_empty()).then_some(()));
    assert_eq!(found(), 90);
}

#[test]
fn neither_the_proxy_nor_the_gate_accepts_a_new_key_for_an_ambiguous_path() {
    let scene = Scene::start(EXCLUSIVE);
    let [gate, server, front, admin] = free_addresses();
    let start = |command, line: String| scene.process(command, &Vec::from_iter(line.split(' ')));
    let options = "--key path:1 --every 100ms --within 60s -- sleep 600";
    let mut agent = start("agent", format!("--gate {gate} --for {server} {options}"));
    agent.event("Health check failed", &[]);
    let _server = Server::start(server, HookMode::Works);
    let _proxy = start("proxy", format!("--key path:1 --new-key --listen {front} --admin {admin}"));
    until("a new key", || ask(front, "POST", "/", "").filter(|it| it.status == 200));

    let seeded = format!("mandoline-new-key-seed: abc\r\n{CLOSE}");
    for path in ["/rooms//ann", "/rooms%2Fann"] {
        for address in [front, gate] {
            let response = text(&Caller::send(address, path, &seeded).rest());
            let is_explained = response.contains("a server may read it as a path with one");
            assert!(response.starts_with("HTTP/1.1 400") && is_explained, "{path}: {response}");
        }
    }
}

/// A third-party proxy passes these headers on, as this caller does.
#[test]
fn no_caller_chooses_a_new_key() {
    let scene = Scene::start(EXCLUSIVE);
    let gate = scene.start_gate("a", HookMode::Works, &[]);
    gate.until_served();
    let forged = format!("mandoline-new-key: ann\r\nMandoline_New_Key: ann\r\n{CLOSE}");
    assert_eq!(Caller::send(gate.address, "/", &forged).status(), 400);

    let seeded = format!("mandoline-new-key-seed: abc\r\n{forged}");
    let with_key = text(&Caller::send(gate.address, "/ann", &seeded).rest());
    assert!(with_key.contains("mandoline-since") && !with_key.contains("new"), "{with_key}");
    let without_key = text(&Caller::send_head(gate.address, "POST /", &seeded).rest());
    assert!(without_key.ends_with("\r\n\r\nba7816bf8f01cfea414140de5dae2223"), "{without_key}");
}
