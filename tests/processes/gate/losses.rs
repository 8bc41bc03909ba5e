//! Each loss of carried state is reported with its count and its cause.

use mandoline_tests::ports::free_address;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::gate::carry::add;
use crate::gate::scene::Scene;
use crate::gate::server::{CarryMode, HOOK, HookMode, Server};
use crate::gate::{CARRY, EXCLUSIVE, child_of};

fn until_status_says(scene: &Scene, text: &str) -> String {
    until(text, || Some(scene.run("status")).filter(|status| status.contains(text)))
}

#[test]
fn a_crash_is_reported_with_the_number_of_its_keys() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, CARRY);
    for key in ["ann", "bob", "eve"] {
        add(a.address, key, "1");
    }
    kill_process(Pid::from_raw(child_of(&a.agent)).unwrap(), Signal::KILL).unwrap();
    until_status_says(&scene, "crashed or stopped sending heartbeats");
    let status = until_status_says(&scene, "a lost the state of 3 keys, because its server ended");
    assert!(!status.contains("may have lost"), "{status}");
}

#[test]
fn a_body_limit_is_named_with_the_size_and_the_loss_outlasts_a_restart_of_the_assigner() {
    let mut scene = Scene::start(EXCLUSIVE);
    let (mut a, b) = scene.two_different_gates(&[CARRY, &["--grace=3s"]].concat(), CARRY);
    add(a.address, "ann", "12345");
    b.server.set_carry(CarryMode::TooLarge);
    scene.pin(&b);
    let refusal = "PUT /_unload?key=KEY got 413 Payload Too Large for 5 bytes";
    let alarm = format!("so they stay with it: at task b, {refusal}");
    until("the alarm", || scene.run("check").contains(&alarm).then_some(()));

    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(1));
    scene.node.restart();
    let status = until_status_says(&scene, "a lost the state of 1 key, because it stopped");
    assert!(status.contains(refusal), "{status}");
}

#[test]
fn a_replaced_worker_raises_the_alarm_and_its_successor_serves_on() {
    let scene = Scene::start(EXCLUSIVE);
    let gate = free_address();
    let program = std::env::current_exe().unwrap();
    let master =
        r#"while :; do WORKER_PORT=$PORT "$0" --nocapture --exact gate::losses::worker; done"#;
    let options = ["--name", "a", "--gate", &gate.to_string(), "--key", "path:0", "--hook", HOOK];
    let command = ["--", "sh", "-c", master, program.to_str().unwrap()];
    let mut agent = scene.process("agent", &[&options, CARRY, &command].concat());
    let worker = Pid::from_raw(agent.line("worker has the id").parse().unwrap()).unwrap();
    agent.until_logged("Watching the worker");
    assert_eq!(["ann", "bob"].map(|key| add(gate, key, "1")), ["1"; 2]);

    kill_process(worker, Signal::KILL).unwrap();
    let text = "a lost the state of 2 keys, because its server replaced its worker process";
    assert!(!until_status_says(&scene, text).contains("task_lost"));
    assert_eq!(add(gate, "ann", "2"), "2");
}

/// Runs the server in a process of the test above, and does nothing in any other.
#[test]
fn worker() {
    let Ok(port) = std::env::var("WORKER_PORT") else { return };
    let _server = Server::start(format!("127.0.0.1:{port}").parse().unwrap(), HookMode::Works);
    println!("\nworker has the id {}", std::process::id());
    loop {
        std::thread::park();
    }
}
