//! The leader learns from gates and proxies how servers answer.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::wait::until;
use serde_json::Value;

use crate::gate::scene::{Caller, Scene};
use crate::gate::server::{HookMode, Server};

#[test]
fn an_owner_that_alone_fails_loses_its_keys() {
    let scene = Scene::start("consistency: exclusive\n");
    let [a, _b] = ["a", "b"].map(|name| scene.start_gate(name, HookMode::Works, &[]));
    check_ejection(&scene, &a.server);
}

#[test]
fn behind_a_proxy_a_server_that_alone_fails_loses_its_keys() {
    let scene = Scene::start("");
    let ports = free_ports(2);
    let [a, _b] = [0, 1].map(|nth| Server::start(local(ports[nth]), HookMode::Works));
    let tasks = format!("a={},b={}", local(ports[0]), local(ports[1]));
    let _agent = scene.process("agent", &["--tasks", &tasks]);
    check_ejection(&scene, &a);
}

#[test]
fn a_cancelled_upload_is_no_failure_of_the_server() {
    let scene = Scene::start("consistency: exclusive\n");
    let a = scene.start_gate("a", HookMode::Works, &[]);
    a.until_served();
    let mut keys = 0..;
    let share = until("a share of failures", || {
        let key = keys.next().unwrap();
        let caller = Caller::post(a.address, &format!("/k{key}/upload"), 1_000);
        a.server.until_seen(&format!("upload k{key}"));
        drop(caller);
        // The leader judges a period only once it has some answers.
        (0..3).for_each(|_| assert_eq!(a.get("/ann").status, 200));
        let tasks: Vec<Value> = serde_json::from_str(&scene.run("task list --json")).ok()?;
        tasks[0]["failure_share"].as_f64()
    });
    assert!(share == 0.0, "{share}");
}

/// Lets the task `a` fail, which its agent does not notice. All clients are slow.
fn check_ejection(scene: &Scene, a: &Server) {
    let (_proxy, front) = scene.proxy();
    let task = |name: &str| {
        let tasks: Vec<Value> = serde_json::from_str(&scene.run("task list --json")).ok()?;
        tasks.into_iter().find(|task| task["name"] == name)
    };
    let keys_of = |name| task(name)?["key_share"].as_f64();
    until("both tasks", || (keys_of("a")? > 0.3 && keys_of("b")? > 0.3).then_some(()));
    a.set_healthy(false);
    let mut keys = 0..;
    let mut until_asked = |what, is_done: &dyn Fn() -> bool| {
        until(what, || {
            upload_slowly(front, keys.by_ref().take(10));
            is_done().then_some(())
        });
    };
    until_asked("failures", &|| task("a").unwrap()["failure_share"] == 1.0);
    let latency = task("b").unwrap()["latency_seconds"].as_f64().unwrap();
    assert!(latency < CLIENT_PAUSE.as_secs_f64(), "the client's pause counts: {latency}");
    assert!(scene.run("status").contains("LATENCY  FAILED%"));
    until_asked("the keys to leave", &|| keys_of("a") < Some(0.2));
    let explained = scene.run("explain rooms ann");
    assert!(explained.contains("a failed while the other tasks did not"), "{explained}");
}

/// Sends a request for each key, with a pause before the body.
fn upload_slowly(front: SocketAddr, keys: impl Iterator<Item = u32>) {
    let begin = |key| {
        let mut client = TcpStream::connect(front).unwrap();
        let headers = "host: localhost\r\nconnection: close\r\ncontent-length: 1";
        client
            .write_all(format!("POST /k{key}/checked HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())
            .unwrap();
        client
    };
    let clients: Vec<TcpStream> = keys.map(begin).collect();
    std::thread::sleep(CLIENT_PAUSE);
    for mut client in clients {
        drop(client.write_all(b"x").and_then(|()| client.read_to_end(&mut Vec::new())));
    }
}

const CLIENT_PAUSE: Duration = Duration::from_secs(1);
