//! Servers behind gates fail their health checks, or crash.

use mandoline_tests::http::ask;
use mandoline_tests::ports::free_address;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::gate::scene::{Scene, Task};
use crate::gate::server::{HEALTH, HookMode};
use crate::gate::{EXCLUSIVE, child_of, header, recent_events};

fn start(scene: &Scene, name: &'static str) -> Task {
    let mut task = scene.start_gate(name, HookMode::Works, &["--health", HEALTH]);
    task.agent.event("Task is registered", &[]);
    task
}

fn end_server(task: &mut Task, signal: Signal) {
    kill_process(Pid::from_raw(child_of(&task.agent)).unwrap(), signal).unwrap();
    assert_eq!(task.agent.ended(), Some(128 + signal.as_raw()));
}

#[test]
fn unhealthy_servers_keep_their_keys_until_one_of_them_is_healthy() {
    let scene = Scene::start(EXCLUSIVE);
    let [mut a, b] = ["a", "b"].map(|name| start(&scene, name));
    scene.settle_at(&a);
    let before = a.until_served();
    b.server.set_healthy(false);
    a.server.set_healthy(false);
    until("the alarm", || scene.run("check").contains("tasks_unhealthy").then_some(()));
    assert_eq!(recent_events(&a), [""; 0]);
    assert_eq!(header(&a.get("/ann").body, "mandoline-since"), header(&before, "mandoline-since"));

    b.server.set_healthy(true);
    b.until_served();
    a.agent.event("Task is drained", &[]);
    assert_eq!(recent_events(&a), ["moved ann"]);
}

#[test]
fn a_gate_is_ready_with_a_healthy_server_a_hook_and_a_leader_and_alive_without_them() {
    let scene = Scene::start(EXCLUSIVE);
    let admin = free_address();
    let options = ["--health", HEALTH, "--admin", &admin.to_string(), "--idle-after", "100ms"];
    let task = scene.start_gate("a", HookMode::Missing, &options);
    let until_readiness = |expected: &str| {
        until(expected, || {
            ask(admin, "GET", "/readyz", "").filter(|it| it.body.contains(expected))
        });
        assert_eq!(ask(admin, "GET", "/livez", "").unwrap().status, 200, "{expected}");
    };
    until_readiness("hook fails");
    task.server.set_hook(HookMode::Works);
    until_readiness("ok\n");
    task.server.set_hook(HookMode::Missing);
    task.until_served();
    until_readiness("hook fails");
    task.server.set_hook(HookMode::Works);
    task.server.set_healthy(false);
    until_readiness("no server is healthy");
    task.server.set_healthy(true);
    until_readiness("ok\n");
    scene.node.process.signal(Signal::KILL);
    until_readiness("no leader");
}

#[test]
fn a_check_that_flaps_does_not_flood_the_log() {
    let scene = Scene::start(EXCLUSIVE);
    let task = start(&scene, "a");
    for is_healthy in [false, true].repeat(10) {
        task.server.set_healthy(is_healthy);
        task.server.until_checked(2);
    }
    assert!((1..5).contains(&task.agent.stderr().matches("with 503").count()));
}

#[test]
fn a_server_that_exits_at_once_ends_its_agent_and_never_joins_the_job() {
    let scene = Scene::start(EXCLUSIVE);
    let before = scene.run("job list -o json");
    let gate = free_address().to_string();
    for _ in 0..3 {
        let args = ["--gate", &gate, "--key", "path:0", "--", "sh", "-c", "exit 3"];
        let mut agent = scene.process("agent", &args);
        agent.event("Server has ended", &[("status", "3")]);
        assert_eq!(agent.ended(), Some(3));
    }
    assert_eq!(scene.run("job list -o json"), before);
}

#[test]
fn with_a_grace_keys_wait_for_a_server_that_crashed_but_not_for_one_that_was_stopped() {
    let scene = Scene::start(&format!("{EXCLUSIVE}grace: 10m\n"));
    let mut a = start(&scene, "a");
    a.until_served();
    end_server(&mut a, Signal::KILL);
    let b = start(&scene, "b");
    until("the alarm", || scene.run("check").contains("slices_unserved").then_some(()));
    assert_ne!(b.get("/ann").status, 200);

    let mut a = start(&scene, "a");
    scene.pin(&a);
    a.until_served();
    end_server(&mut a, Signal::TERM);
    b.until_served();
}

#[test]
fn a_key_whose_servers_crash_ends_in_quarantine() {
    let scene = Scene::start(EXCLUSIVE);
    let mut tasks = ["a", "b", "c", "d"].map(|name| start(&scene, name));
    until("the alarm", || {
        if let Some(owner) = tasks.iter_mut().find(|task| task.get("/ann").status == 200) {
            end_server(owner, Signal::KILL);
            *owner = start(&scene, owner.name);
        }
        scene.run("check").contains("keys_quarantined").then_some(())
    });
}
