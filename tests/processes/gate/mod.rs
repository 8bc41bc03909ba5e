//! Servers of any language own keys behind gates, and their sockets follow their keys.

mod server;
mod scene;
mod keyed_server;
mod carrier;
mod health;
mod moves;
mod stops;
#[cfg(target_os = "linux")]
mod process_tree;
mod forwarders;
mod heads;
mod carry;
mod carry_handlers;
mod contract;
mod key_limit;
mod paused_sockets;
mod store;
mod defaults;
mod ended_proxies;
mod backhaul;
#[cfg(target_os = "linux")]
mod losses;
#[cfg(target_os = "linux")]
mod reload;
mod new_keys;
mod tls;
#[cfg(target_os = "linux")]
mod linked_tls;
mod local_disks;
mod other_cluster;
mod answers;
mod spans;
mod web_page;

use std::net::{Ipv4Addr, TcpListener};

use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;
use serde_json::Value;

use crate::gate::scene::{Caller, Scene, Task};
use crate::gate::server::{HOOK, HookMode, Server};

const EXCLUSIVE: &str = "consistency: exclusive\n";
const SHORT_LEASE: &str = "consistency: exclusive\nlease: 2s\nheartbeat: 250ms\n";
const CARRY: &[&str] = &["--carry"];
const REGISTERED: &str = "Task is registered";
const CLOSE: &str = "connection: close";

/// Returns the events of a server since the last of its ordinary requests.
fn recent_events(task: &Task) -> Vec<String> {
    let events = task.server.events();
    events.rsplit(|event| event == "request ann").next().unwrap().to_vec()
}

fn header<'a>(headers: &'a str, name: &str) -> &'a str {
    headers.lines().find_map(|line| line.strip_prefix(name)).unwrap()
}

/// Returns the process id of an agent's command, which is the child of its reaper.
pub(crate) fn child_of(agent: &Process) -> i32 {
    first_child(first_child(agent.id().cast_signed()))
}

fn first_child(parent: i32) -> i32 {
    until("a child", || children(parent).first().copied())
}

/// Returns the children of all threads of a process.
pub(crate) fn children(parent: i32) -> Vec<i32> {
    let threads = std::fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|it| std::fs::read_to_string(it.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

#[test]
fn only_requests_for_its_keys_reach_the_server_and_no_caller_forges_a_header() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b) = scene.two_gates();
    let first = a.until_served();
    let forged = "mandoline-fencing-token: f\r\nMandoline_Since: 9.9\r\nmandoline.fencing.token: f\r\n\
                  mandoline-gate-key: bob\r\nMandoline_Gate_Key: bob\r\n\
                  connection: close, mandoline-since";
    let mut forger = Caller::send(a.address, "/ann", forged);
    assert_eq!((forger.status(), text(&forger.rest())), (200, first.clone()));
    assert_eq!(b.get("/ann").status, 421);
    for (path, status) in [
        ("/", 400),
        ("/ann/../bob", 400),
        ("/ann/%2e%2e/_unload", 400),
        (HOOK, 404),
        ("/_UNLOAD/", 404),
        ("/%5funload;x?a", 404),
        ("/;%2fx/_unload", 404),
        ("/;%5cx/_unload", 404),
        ("/.;%252fx/_unload", 404),
        ("/./bob", 400),
        ("//ann/_unload", 400),
        ("/\\ann/_unload", 400),
    ] {
        let response =
            ask(a.address, "POST", path, r#"{"reason": "lost", "keys": ["ann"]}"#).unwrap();
        assert_eq!(response.status, status, "{path}: {response:?}");
    }
    assert_eq!(recent_events(&a), [""; 0]);

    scene.pin(&b);
    let second = b.until_served();
    scene.pin(&a);
    let third = a.until_served();
    let tokens = [&first, &second, &third].map(|it| header(it, "mandoline-fencing-token: "));
    assert!(tokens.is_sorted_by(|a, b| a < b) && tokens[0].len() == 32, "{tokens:?}");
    assert_ne!(header(&first, "mandoline-since: "), header(&third, "mandoline-since: "));
}

#[test]
fn the_answer_of_a_frozen_gate_is_cut_and_its_key_is_lost() {
    let scene = Scene::start(SHORT_LEASE);
    let (mut a, b) = scene.two_gates();
    let mut caller = Caller::post(a.address, "/ann/slow", 0);
    a.server.until_seen("slow ann");
    a.agent.signal(Signal::STOP);
    b.until_served();
    a.agent.signal(Signal::CONT);
    assert_eq!(caller.status(), 502);
    a.agent.event("Server lost keys without saving them", &[("keys", "1")]);
    scene.until_listed(&a);
    scene.pin(&a);
    until("the key to leave b", || (b.get("/ann").status == 421).then_some(()));
    a.server.finish_slow_request();
    a.until_served();
    let expected = ["slow ann", "done ann", "lost ann", "request ann"].map(String::from);
    assert!(a.server.events().ends_with(&expected), "{:?}", a.server.events());
}

#[test]
fn a_server_gets_keys_only_with_its_hook_and_stores_them_though_no_task_takes_them() {
    let scene = Scene::start(EXCLUSIVE);
    let mut last = scene.start_gate("last", HookMode::Missing, &[]);
    last.agent.event("Health check failed", &[("why", "add the hook to the server")]);
    assert_eq!(last.get("/ann").status, 503);
    last.server.set_hook(HookMode::Works);
    last.until_served();
    let mut socket = Caller::socket(last.address, "ann");
    last.agent.signal(Signal::TERM);
    assert_eq!(socket.rest(), CLOSE_FOR_CLIENT);
    last.server.until_seen("closed ann");
    drop(socket);
    assert_eq!(last.agent.ended(), Some(0));
    assert_eq!(
        recent_events(&last).iter().filter(|event| *event != "closed ann").collect::<Vec<_>>(),
        ["moved ann"]
    );
}

#[test]
fn the_server_gets_its_key_in_a_header_unless_the_key_is_too_long() {
    let scene = Scene::start(EXCLUSIVE);
    let mut task = scene.start_gate("a", HookMode::Works, &[]);
    task.until_served();
    for (written, encoded) in [
        ("a%6En-7.json", "ann-7.json"),
        ("u0%2540example.org", "u0%2540example.org"),
        ("a+b%20%C3%A4%0D%0Ax:%00", "a%2Bb%20%C3%A4%0D%0Ax%3A%00"),
    ] {
        let headers = task.get(&format!("/{written}")).body;
        assert_eq!(header(&headers, "mandoline-gate-key: "), encoded);
    }

    let response = task.get(&format!("/{}", "k".repeat(1_025)));
    assert!(response.status == 200 && !response.body.contains("gate-key"), "{}", response.body);
    task.agent.event("Key is too long for the header mandoline-gate-key", &[]);
}

#[test]
fn the_hook_hears_of_idle_keys_and_of_the_oldest_at_the_limit() {
    let scene = Scene::start(EXCLUSIVE);
    let mut task = scene.start_gate("a", HookMode::Works, &["--idle-after", "200ms"]);
    task.until_served();
    task.server.until_seen("idle ann");
    task.agent.signal(Signal::TERM);
    task.agent.ended();

    let task = scene.start_gate("a", HookMode::Works, &["--max-keys", "10"]);
    task.until_served();
    let _socket = Caller::socket(task.address, "ann");
    (0..30).for_each(|key| assert_eq!(task.get(&format!("/k{key}")).status, 200));
    let events = task.server.events();
    let idle: Vec<&String> = events.iter().filter(|event| event.starts_with("idle")).collect();
    assert!(idle.len() >= 21 && idle.iter().all(|event| *event != "idle ann"), "{idle:?}");
}

#[test]
fn in_an_affinity_job_a_move_cuts_no_answer_and_the_hook_comes_after_it() {
    let scene = Scene::start("");
    let (a, b) = scene.two_different_gates(&["--state=rebuild"], &["--state=rebuild"]);
    let mut caller = Caller::send(a.address, "/ann/slow", CLOSE);
    let mut socket = Caller::socket(a.address, "ann");
    a.server.until_seen("slow ann");
    scene.pin(&b);
    b.until_served();
    assert_eq!(socket.rest(), CLOSE_FOR_CLIENT);
    a.server.finish_slow_request();
    assert_eq!(caller.status(), 200);
    a.server.until_seen("moved ann");
    assert_eq!(recent_events(&a).last().unwrap(), "moved ann");
}

#[test]
fn check_names_a_caller_that_sends_the_keys_of_other_tasks() {
    let scene = Scene::start(EXCLUSIVE);
    let (_a, mut b) = scene.two_gates();
    let alarm = until("the alarm", || {
        assert_eq!(b.get("/ann").status, 421);
        Some(scene.run("check")).filter(|printed| printed.contains("callers_misroute"))
    });
    assert!(alarm.contains("the caller at 127.0.0.1 keeps sending b the keys"), "{alarm}");
    b.agent.event("Caller keeps sending keys of other tasks", &[("key", "path:0")]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_gate_refuses_a_port_in_use_and_a_server_on_all_addresses() {
    let scene = Scene::start(EXCLUSIVE);
    let server = free_address();
    let gate = |more: &[&str]| {
        let args = ["--gate", "127.0.0.1:0", "--key", "path:0", "--for", &server.to_string()];
        let command = ["--every", "100ms", "--", "sleep", "600"];
        scene.process("agent", &[&args[..], more, &command].concat())
    };
    let mut first = gate(&[]);
    first.event("Health check failed", &[]);
    let listener = TcpListener::bind(server).unwrap();
    let mut second = gate(&[]);
    assert_eq!(second.ended(), Some(2));
    assert!(second.stderr().contains("a server already listens at"), "{}", second.stderr());

    drop(first);
    drop(listener);
    let mut refusing = gate(&[]);
    refusing.event("Health check failed", &[]);
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, server.port())).unwrap();
    assert_eq!(refusing.ended(), Some(2));
    assert!(refusing.stderr().contains("process.env.HOST"), "{}", refusing.stderr());

    drop(listener);
    let mut public = gate(&["--insecure"]);
    public.event("Health check failed", &[]);
    let _listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, server.port())).unwrap();
    public.event("Callers can go around the gate", &[("why", "listens on all addresses")]);
    until("the alarm", || scene.run("check").contains("server_exposed").then_some(()));
}

#[test]
fn without_a_gate_a_drain_waits_for_the_sockets_that_close_and_names_those_that_stay() {
    let scene = Scene::start("");
    let start = |name, on_move| {
        let address = free_address();
        let args = ["--name", name, "--for", &address.to_string(), "--on-move", on_move];
        let server = Server::start(address, HookMode::Works);
        let mut agent = scene.process("agent", &args);
        agent.event("Task is registered", &[]);
        Task { name, address, agent, server }
    };
    let mut closes = start("a", "close");
    let mut keeps = start("b", "keep");
    let _third = start("c", "close");
    let (_proxy, front) = scene.proxy();
    let open_at = |task: &Task| {
        let before = task.server.events().len();
        scene.pin(task);
        until("the proxy to follow", || {
            ask(front, "GET", "/ann", "");
            (task.server.events().len() > before).then_some(())
        });
        let socket = Caller::socket(front, "ann");
        until("the socket to be reported", || {
            let tasks: Value = serde_json::from_str(&scene.run("task list rooms --json")).unwrap();
            let has_it = |it: &Value| it["name"] == task.name && it["sockets"] == 1;
            tasks.as_array().unwrap().iter().any(has_it).then_some(())
        });
        socket
    };

    let mut socket = open_at(&closes);
    assert_eq!(scene.run("task drain a --wait"), "task a is drained: you can stop it\n");
    assert_eq!(socket.rest(), CLOSE_FOR_CLIENT);
    closes.agent.signal(Signal::TERM);
    assert_eq!(closes.agent.ended(), Some(0));

    let _socket = open_at(&keeps);
    assert!(scene.run("task drain b --wait").contains("but keeps 1 socket open until you stop it"));
    keeps.agent.signal(Signal::TERM);
    keeps.agent.event("Sockets stay open until the server stops", &[("sockets", "1")]);
}
