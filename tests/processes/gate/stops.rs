//! Every ordinary stop stores the keys, and lets requests finish.

use std::process::Command;

use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::paths::program;
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{HookMode, Server};
use crate::gate::{CLOSE, EXCLUSIVE, recent_events};

#[test]
fn gates_store_their_keys_if_the_assigner_stops_with_them_or_before_them() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, mut b) = scene.two_gates();
    let other = (0..).map(|n| format!("k{n}")).find(|key| b.get(&format!("/{key}")).status == 200);
    scene.node.process.signal(Signal::KILL);
    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(0));
    assert_eq!(recent_events(&a), ["moved ann"]);

    b.server.until_seen(&format!("moved {}", other.unwrap()));
    b.agent.signal(Signal::TERM);
    assert_eq!(b.agent.ended(), Some(0));
}

#[test]
fn the_last_gate_lets_its_answers_finish() {
    let scene = Scene::start(EXCLUSIVE);
    let mut last = scene.start_gate("last", HookMode::Works, &[]);
    last.until_served();
    let mut talk = Caller::post(last.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);
    last.agent.signal(Signal::TERM);
    until("the last release", || (last.get("/ann").status == 503).then_some(()));
    last.server.finish_slow_request();
    assert!(text(&talk.rest()).contains("data: done"));
    assert_eq!(last.agent.ended(), Some(0));
    assert_eq!(recent_events(&last), ["moved ann"]);
}

#[test]
fn after_the_kubelets_hook_any_stop_signal_drains() {
    for signal in [Signal::QUIT, Signal::WINCH] {
        let scene = Scene::start(EXCLUSIVE);
        let admin = free_address();
        let (mut a, b) = scene.two_gates_with(&["--admin", &admin.to_string()]);
        assert_eq!(ask(admin, "GET", "/prestop", "").unwrap().status, 200);
        a.agent.signal(signal);
        assert_eq!(a.agent.ended(), Some(0));
        assert_eq!(recent_events(&a), ["moved ann"]);
        b.until_served();
    }
}

#[test]
fn a_stop_that_cannot_store_a_key_counts_the_loss() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, _b) = scene.two_gates_with(&["--grace", "1s"]);
    a.server.set_hook(HookMode::Fails);
    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(1));
    a.agent.event("Server lost keys without saving them", &[("keys", "1")]);
    assert!(scene.run("status").contains("a lost the state of 1 key"));
}

#[test]
fn a_plain_agent_stops_its_server_after_the_requests_that_proxies_have_there() {
    let scene = Scene::start("report_every: 5s\n");
    let start = |name| start_plain(&scene, name, &[]);
    let mut a = start("a");
    let (_proxy, front) = scene.proxy();
    let mut events = Caller::send(front, "/ann/events", CLOSE);
    let mut talk = Caller::post(front, "/ann/talk", 0);
    assert_eq!([events.status(), talk.status()], [200; 2]);
    let _b = start("b");
    a.agent.signal(Signal::TERM);
    assert!(text(&events.rest()).ends_with("data: hello\n\n\r\n0\r\n\r\n"));
    a.agent.event("Waiting for requests and sockets to end", &[("requests", "1")]);
    a.server.finish_slow_request();
    assert!(text(&talk.rest()).contains("data: done"));
    assert_eq!(a.agent.ended(), Some(0));
}

#[test]
fn an_answer_that_outlasts_the_grace_is_lost_only_if_it_outlasts_finish_answers_too() {
    for (option, finishes) in [("--finish-answers=10m", true), ("--finish-answers=1s", false)] {
        let scene = Scene::start("");
        let mut a = start_plain(&scene, "a", &["--grace=3s", option]);
        let (_proxy, front) = scene.proxy();
        let mut talk = Caller::post(front, "/ann/talk", 0);
        assert_eq!(talk.status(), 200);
        let _b = start_plain(&scene, "b", &[]);
        a.agent.signal(Signal::TERM);
        if finishes {
            a.agent.event("Waiting for the requests in flight", &[]);
            a.server.finish_slow_request();
            assert!(text(&talk.rest()).contains("data: done"));
            assert!(!scene.run("status").contains("work_lost"));
        }
        assert_eq!(a.agent.ended(), Some((!finishes).into()), "{option}");
    }
}

/// Starts a server whose agent has no gate.
fn start_plain(scene: &Scene, name: &'static str, options: &[&str]) -> Task {
    let address = free_address();
    let server = Server::start(address, HookMode::Works);
    let args = ["--name", name, "--for", &address.to_string()];
    let mut agent = scene.process("agent", &[&args, options].concat());
    agent.event("Task is registered", &[]);
    Task { name, address, agent, server }
}

#[test]
fn a_proxy_that_gets_sigint_waits_for_answers_but_not_for_subscriptions() {
    let scene = Scene::start(EXCLUSIVE);
    let task = scene.start_gate("a", HookMode::Works, &[]);
    task.until_served();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("proxy.yaml");
    std::fs::write(&file, "timeouts: {grace: 100ms}").unwrap();
    let (mut proxy, front) = scene.proxy_with(&["--config", file.to_str().unwrap()]);
    let mut socket = Caller::socket(front, "ann");
    let mut events = Caller::send(front, "/ann/events", CLOSE);
    let mut talk = Caller::post(front, "/ann/talk", 0);
    assert_eq!([events.status(), talk.status()], [200; 2]);
    proxy.signal(Signal::INT);
    // The socket ends with the grace period.
    socket.rest();
    drop(socket);
    task.server.until_seen("closed ann");
    assert!(scene.run("task drain a --wait --within 1s").contains("still has"));
    task.server.finish_slow_request();
    assert!(text(&talk.rest()).contains("data: done"));
    assert_eq!(proxy.ended(), Some(0));
}

/// Returns the command line of an agent whose server writes `HUP` to `log` at each SIGHUP.
fn agent_line(scene: &Scene, server: &str, log: &std::path::Path) -> String {
    let child = "trap \"echo HUP\" HUP; echo started; while sleep 0.1; do :; done";
    format!(
        "exec {} agent --job rooms --assigners {} --for {server} -- sh -c '{child}' >{} 2>&1",
        program().to_str().unwrap(),
        scene.assigner,
        log.display()
    )
}

#[test]
#[ignore = "needs Linux's program `script`"]
fn a_closed_terminal_drains_and_another_hangup_goes_to_the_server_unless_it_is_ignored() {
    let scene = Scene::start("");
    let folder = tempfile::tempdir().unwrap();
    let start = |case: &str, program: &[&str], before: &str| {
        let address = free_address();
        let server = Server::start(address, HookMode::Works);
        let log = folder.path().join(case);
        let line = format!("{before}{}", agent_line(&scene, &address.to_string(), &log));
        let mut command = Command::new(program[0]);
        command.args(&program[1..]).arg(line).env("SHELL", "/bin/sh");
        let process = Process::spawn(command);
        let has = move |text: &str| std::fs::read_to_string(&log).is_ok_and(|it| it.contains(text));
        until(case, || (has("started") && has("Task is registered")).then_some(()));
        assert!(ask(address, "GET", "/ann", "").is_some());
        (process, has, server)
    };

    let (terminal, has, _server) = start("closed", &["script", "/dev/null", "-qc"], "");
    terminal.signal(Signal::KILL);
    until("the drain", || has("Task is leaving").then_some(()));
    assert!(!has("HUP"));

    for (case, before, is_passed_on) in [("sent", "", true), ("ignored", "trap '' HUP; ", false)] {
        let (mut agent, has, _server) = start(case, &["sh", "-c"], before);
        agent.signal(Signal::HUP);
        until(case, || (has("HUP") || !is_passed_on).then_some(()));
        assert!(!has("Task is leaving"), "{case}");
        agent.signal(Signal::TERM);
        assert_eq!((agent.ended(), has("HUP")), (Some(0), is_passed_on), "{case}");
    }
}
