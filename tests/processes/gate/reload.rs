//! `mandoline reload`: a new server takes over key by key, or the old one serves on.

use std::net::{SocketAddr, TcpListener};

use mandoline_tests::command::{assert_fails, command_of};
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, program, write_file};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::browser::{Browser, BrowserKind};
use crate::gate::carry::add;
use crate::gate::scene::{Caller, Scene, or_own_state};
use crate::gate::server::{CarryMode, HEALTH, HOOK, HookMode, Server};
use crate::gate::{CARRY, CLOSE, EXCLUSIVE, SHORT_LEASE, header};

/// A command that only waits. Its server starts inside the test, at the port that it prints.
const GOOD: &str = "echo \"at $HOST:$PORT runs $$\"; exec sleep 600";

/// The gate of the task `a`, whose command is a script that the test can change.
struct Gate {
    address: SocketAddr,
    agent: Process,
    dir: TempDir,
}

/// A running `mandoline reload`, and the address of its new server.
struct Reload {
    command: Process,
    address: SocketAddr,
}

impl Gate {
    /// Starts the gate. Its server has the keys `ann` and `bob`, with the memory `1`.
    fn start(scene: &Scene, more: &[&str]) -> (Self, Server) {
        let checks = ["--hook", HOOK, "--health", HEALTH, "--every", "100ms", "--within", "60s"];
        Self::without_checks(scene, &[&checks, more].concat())
    }

    fn without_checks(scene: &Scene, more: &[&str]) -> (Self, Server) {
        Self::with_options(scene, &[or_own_state(more), more].concat())
    }

    fn with_options(scene: &Scene, more: &[&str]) -> (Self, Server) {
        let (gate, server) = Self::named(scene, "a", more);
        assert_eq!(["ann", "bob"].map(|key| add(gate.address, key, "1")), ["1"; 2]);
        (gate, server)
    }

    fn named(scene: &Scene, name: &str, more: &[&str]) -> (Self, Server) {
        let dir = tempfile::tempdir().unwrap();
        let script = write_file(dir.path(), "version", GOOD);
        let address = free_address();
        let args = ["--name", name, "--gate", &address.to_string(), "--key", "path:0"];
        let command = ["--", "sh", &script];
        let mut agent = scene.process("agent", &[&args, more, &command].concat());
        let first = agent.line("at ").split(' ').next().unwrap().parse().unwrap();
        let server = Server::start(first, HookMode::Works);
        (Self { address, agent, dir }, server)
    }

    fn reload(&self, script: &str, more: &[&str]) -> Reload {
        write_file(self.dir.path(), "version", script);
        let mut command = Process::start(&[&["reload", &self.address.to_string()], more].concat());
        let address = command.line("started the new server at").parse().unwrap();
        Reload { command, address }
    }

    /// Begins a reload in which `bob` has passed, and `ann` stays for an answer of the old server.
    fn reload_halfway(&self) -> (Reload, Server, Caller) {
        let mut talk = Caller::post(self.address, "/ann/talk", 0);
        assert_eq!(talk.status(), 200);
        let reload = self.reload(GOOD, &[]);
        let new = Server::start(reload.address, HookMode::Works);
        until("bob to pass", || {
            self.headers("bob");
            new.events().contains(&"request bob".to_owned()).then_some(())
        });
        (reload, new, talk)
    }

    /// Asks for some keys until a reload's command has ended. Returns the number of failures.
    fn count_failures_during(&self, reload: Reload, code: i32, texts: &[&str]) -> usize {
        let done = CancellationToken::new();
        let has_failed = |key: &str| {
            ask(self.address, "POST", &format!("/{key}/checked"), "").unwrap().status != 200
        };
        std::thread::scope(|scope| {
            let keys = ["ann", "bob"].into_iter().cycle().take_while(|_| !done.is_cancelled());
            let failures = scope.spawn(move || keys.filter(|key| has_failed(key)).count());
            let ends_requests = done.clone().drop_guard();
            reload.ends(code, texts);
            drop(ends_requests);
            failures.join().unwrap()
        })
    }

    /// Returns a key's `mandoline-since` and token. No request may fail meanwhile.
    fn headers(&self, key: &str) -> [String; 2] {
        let response = ask(self.address, "GET", &format!("/{key}"), "").unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
        ["mandoline-since", "mandoline-fencing-token"]
            .map(|it| header(&response.body, it).to_owned())
    }

    fn process_at(&mut self, address: SocketAddr) -> Pid {
        Pid::from_raw(self.agent.line(&format!("at {address} runs")).parse().unwrap()).unwrap()
    }
}

impl Reload {
    #[track_caller]
    fn ends(mut self, code: i32, texts: &[&str]) {
        let ended = self.command.ended();
        let printed = self.command.stdout() + &self.command.stderr();
        assert!(ended == Some(code) && texts.iter().all(|it| printed.contains(it)), "{printed}");
    }
}

#[track_caller]
fn assert_grown(before: &[String; 2], after: &[String; 2]) {
    assert!(before[0] != after[0] && before[1] < after[1], "{before:?} {after:?}");
}

/// Reloads twice, while clients write through a proxy and straight to the gate.
fn check_reloads_under_load(scene: &Scene, gate: &Gate, first: Server) {
    let (_proxy, front) = scene.proxy();
    let done = CancellationToken::new();
    let write = |address: SocketAddr| {
        let mut expected = String::new();
        while !done.is_cancelled() {
            expected.push('x');
            for key in (0..30).map(|n| format!("{}.{n}", address.port())) {
                let response = ask(address, "POST", &format!("/{key}/add"), "x").unwrap();
                assert_eq!((response.status, &response.body), (200, &expected), "{key}");
            }
        }
    };
    let mut servers = vec![first];
    let codes = std::thread::scope(|scope| {
        let _ends_writers = done.clone().drop_guard();
        let _writers = [front, gate.address].map(|address| scope.spawn(move || write(address)));
        until("all keys", || (servers[0].memory().len() == 62).then_some(()));
        ["v2", "v3"].map(|revision| {
            let mut reload = gate.reload(GOOD, &["--revision", revision]);
            servers.push(Server::start(reload.address, HookMode::Works));
            reload.command.ended()
        })
    });
    assert_eq!(codes, [Some(0); 2]);
    assert_eq!(servers.iter().map(|it| it.memory().len()).collect::<Vec<_>>(), [0, 0, 62]);
    assert!(scene.run("task list -o json").contains("\"v3\""));
    assert!(scene.run("check").contains("no alarms"));
}

#[test]
fn reloads_under_load_fail_no_request_and_lose_no_write() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, first) = Gate::start(&scene, CARRY);
    check_reloads_under_load(&scene, &gate, first);
}

#[test]
fn a_request_from_another_proxy_waits_at_the_gate_while_its_key_passes() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, _old) = Gate::start(&scene, CARRY);
    let done = CancellationToken::new();
    // Mandoline's proxy sends these headers too, but other proxies do not retry a refusal.
    let ask_until_done = |key: usize| {
        let headers = "via: 1.1 edge\r\nforwarded: for=192.0.2.1\r\nconnection: close";
        while !done.is_cancelled() {
            assert_eq!(Caller::send(gate.address, &format!("/k{key}"), headers).status(), 200);
        }
    };
    let mut servers = Vec::new();
    std::thread::scope(|scope| {
        let _ends_callers = done.clone().drop_guard();
        let _callers = [0, 1, 2, 3].map(|key| scope.spawn(move || ask_until_done(key)));
        for _ in 0..2 {
            let reload = gate.reload(GOOD, &["--no-canary"]);
            servers.push(Server::start(reload.address, HookMode::Works));
            reload.ends(0, &["reloaded in"]);
        }
    });
}

#[test]
fn a_key_passes_after_its_answer_and_other_changes_are_refused_meanwhile() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut gate, old) = Gate::start(&scene, CARRY);
    let old_process = gate.agent.line("at ").rsplit(' ').next().unwrap().to_owned();
    let before = gate.headers("ann");
    let (mut reload, new, mut talk) = gate.reload_halfway();
    reload.command.line("the old server still has 1 response (ann)");
    assert_eq!(gate.headers("ann"), before);
    assert_fails(&["reload", &gate.address.to_string()], 2, "a reload is in progress");
    assert!(scene.run("task drain a").contains("task a is reloading"));

    // Its caller may have chosen the old session, and would give up when that ends.
    let mut slow = Caller::post(gate.address, "/bob/slow", 0);
    new.until_seen("slow bob");
    old.finish_slow_request();
    assert!(talk.rest().ends_with(b"data: done\n\n\r\n0\r\n\r\n"));
    reload.command.line("waiting for the old server to finish its requests");
    new.finish_slow_request();
    assert_eq!(slow.status(), 200);

    reload.ends(0, &["reloaded in"]);
    assert_grown(&before, &gate.headers("ann"));
    assert_eq!(add(gate.address, "ann", "2"), "12");
    assert!(!std::path::Path::new("/proc").join(old_process).exists());
}

#[test]
#[ignore = "needs browsers"]
fn the_web_page_shows_a_reload_as_one_task_and_then_its_outcome() {
    let browser = Browser::start(BrowserKind::Chromium);
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::start(&scene, CARRY);
    browser.open(&format!("http://{}/ui/", scene.assigner));

    let (reload, _new, mut talk) = gate.reload_halfway();
    browser.until_shown("of its keys at the new server");
    browser.until_shown("a: passing: ");
    let tasks = "return /Tasks\\s+1\\s/i.test(document.querySelector('.facts').innerText)";
    browser.until_true("one task", tasks);
    // The old and the new server have their load together, wherever the keys are.
    until("the task's load", || {
        gate.headers("bob");
        browser.text().contains("a is the busiest task, with 100 % of the mean").then_some(())
    });
    let listed = scene.run("job list");
    let row = listed.lines().find(|line| line.starts_with("rooms")).unwrap();
    assert_eq!(row.split_whitespace().nth(3), Some("1"), "{listed}");

    old.finish_slow_request();
    talk.rest();
    reload.ends(0, &["reloaded in"]);
    let is_over = "return !document.body.innerText.includes('reloading')";
    browser.until_true("the end of the reload", is_over);
    browser.until_shown("a: reloaded: reloaded in");
    assert!(!browser.text().contains("Tasks that went away"));
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs browsers"]
fn the_web_page_counts_the_reloads_that_it_has_no_room_for() {
    let browser = Browser::start(BrowserKind::Chromium);
    let scene = Scene::start(EXCLUSIVE);
    let options = [CARRY, &["--hook", HOOK]].concat();
    let start = |number| {
        let (mut gate, server) = Gate::named(&scene, &format!("t{number}"), &options);
        gate.agent.event("Task is registered", &[]);
        (gate, server)
    };
    let gates: Vec<_> = (1..=12).map(start).collect();
    browser.open(&format!("http://{}/ui/", scene.assigner));

    let reloads: Vec<_> = gates.iter().map(|(gate, _)| gate.reload(GOOD, &[])).collect();
    browser.until_shown("2 more: `mandoline status` lists them");
    let _servers: Vec<_> =
        reloads.iter().map(|reload| Server::start(reload.address, HookMode::Works)).collect();
    for reload in reloads {
        reload.ends(0, &["reloaded in"]);
    }
    until("all outcomes", || {
        (scene.run("status").matches("deploy reloaded").count() == 12).then_some(())
    });
    let is_calm = "const text = document.body.innerText;
        return /Tasks\\s+12\\s/i.test(text) && text.match(/: reloaded: /g)?.length === 10";
    browser.until_true("twelve tasks, and ten of the outcomes", is_calm);
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs browsers"]
fn the_web_page_shows_a_canary_and_its_verdict() {
    let browser = Browser::start(BrowserKind::Chromium);
    let scene = Scene::start(EXCLUSIVE);
    let (gate, _old) = Gate::without_checks(&scene, &[CARRY, &["--hook", HOOK]].concat());
    browser.open(&format!("http://{}/ui/", scene.assigner));
    assert_eq!(["ann", "bob"].map(|key| add(gate.address, key, "2")), ["12"; 2]);

    let reload = gate.reload(GOOD, &[]);
    browser.until_shown("a: starting: ");
    let new = Server::start(reload.address, HookMode::Missing);
    new.set_healthy(false);
    // Only an active service gets a canary.
    assert_eq!(["ann", "bob", "ann"].map(|key| add(gate.address, key, "")), ["12"; 3]);
    new.set_hook(HookMode::Works);
    browser.until_shown("a: canary: trying the new server");

    gate.count_failures_during(reload, 1, &["fails more often than the old one"]);
    browser.until_shown("a: reload failed: the old server serves on, and nothing is lost; the new server fails more often");
    browser.until_shown("What to do: fix the new version");
    assert!(scene.run("status").contains("deploy reload_failed: job rooms: a: the old server"));
    assert_eq!(browser.barriers(), Vec::<String>::new());
}

#[test]
fn keys_pass_by_the_hook_and_stay_with_their_task_in_any_job() {
    for spec in ["consistency: exclusive\nlocal_disks: 1\n", ""] {
        let scene = Scene::start(spec);
        let (gate, old) = Gate::start(&scene, &["--state=rebuild"]);
        let mut socket = Caller::socket(gate.address, "ann");
        let reload = gate.reload(GOOD, &[]);
        let new = Server::start(reload.address, HookMode::Works);
        socket.rest();
        drop(socket);
        reload.ends(0, &[]);
        assert!(["moved ann", "moved bob"].iter().all(|it| old.events().contains(&(*it).into())));
        gate.headers("ann");
        assert_eq!(new.events(), ["request ann"]);
    }
}

#[test]
fn a_version_that_exits_hangs_or_refuses_the_bytes_loses_nothing() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::start(&scene, CARRY);
    let before = gate.headers("ann");
    let exits = gate.reload("echo 'no such module' >&2; exit 3", &[]);
    exits.ends(1, &["| no such module", "exit status: 3", "nothing is lost"]);
    let hangs = gate.reload("echo connecting; exec sleep 600", &["--healthy-within", "1s"]);
    hangs.ends(1, &["| connecting", "not healthy within 1s", "nothing is lost"]);
    assert_eq!(old.events(), ["request ann"]);

    let refuses = gate.reload(GOOD, &[]);
    let new = Server::start(refuses.address, HookMode::Missing);
    new.set_carry(CarryMode::Refuses);
    new.set_hook(HookMode::Works);
    refuses.ends(1, &["PUT /_unload?key=KEY got 422", "nothing is lost"]);
    assert_eq!(gate.headers("ann"), before);
    assert_eq!(["ann", "bob"].map(|key| add(gate.address, key, "2")), ["12"; 2]);
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn a_version_that_listens_but_answers_nothing_gets_no_key() {
    for options in [&[][..], &["--hook", HOOK]] {
        let scene = Scene::start(EXCLUSIVE);
        let (gate, _old) = Gate::without_checks(&scene, options);
        let hangs = gate.reload(GOOD, &["--healthy-within", "2s"]);
        let _silent = TcpListener::bind(hangs.address).unwrap();
        hangs.ends(1, &["not healthy within 2s", "nothing is lost"]);
        assert_eq!(add(gate.address, "ann", "2"), "12");
    }
}

#[test]
fn a_gate_that_is_too_full_for_keys_of_other_tasks_reloads() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, _old) = Gate::start(&scene, &[CARRY, &["--max-keys", "10"]].concat());
    for key in 0..6 {
        add(gate.address, &key.to_string(), "1");
    }
    let reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Works);
    reload.ends(0, &["8 keys moved with state\n"]);
    assert_eq!(new.memory().len(), 8);
}

#[test]
fn a_reload_counts_the_keys_without_state_and_warns_if_none_had_any() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::start(&scene, CARRY);
    old.memory().remove("bob");
    let reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Works);
    reload.ends(0, &["1 key moved with state, and 1 key had no state"]);

    new.memory().clear();
    let reload = gate.reload(GOOD, &[]);
    let _newest = Server::start(reload.address, HookMode::Works);
    reload.ends(0, &["warning: 1 key moved, and none had any state", "mandoline-gate-key"]);
}

#[test]
fn a_reload_follows_the_link_that_is_the_working_directory() {
    let scene = Scene::start(EXCLUSIVE);
    let dir = tempfile::tempdir().unwrap();
    let current = dir.path().join("current");
    let release = |name: &str| {
        let folder = dir.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        write_file(&folder, "version", &format!("echo \"{name} is running\"; {GOOD}"));
        std::fs::remove_file(&current).ok();
        std::os::unix::fs::symlink(folder, &current).unwrap();
    };
    release("first");
    let address = free_address().to_string();
    let line = format!(
        "agent --job rooms --assigners {} --gate {address} --key path:0 --state own -- sh version",
        scene.assigner
    );
    let mut command = command_of(program(), &Vec::from_iter(line.split(' ')));
    command.current_dir(&current).env("PWD", &current);
    let mut agent = Process::spawn(command);
    let first = agent.line("at ").split(' ').next().unwrap().parse().unwrap();
    let _old = Server::start(first, HookMode::Works);
    assert_eq!(add(address.parse().unwrap(), "ann", "1"), "1");

    release("second");
    let _reload = Process::start(&["reload", &address]);
    agent.line("second is running");
}

#[test]
fn a_new_server_that_becomes_unhealthy_gives_its_keys_back() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::start(&scene, CARRY);
    let (reload, new, _talk) = gate.reload_halfway();
    assert_eq!(add(gate.address, "bob", "2"), "12");
    let at_new = gate.headers("bob");
    new.set_healthy(false);
    reload.ends(1, &["has become unhealthy", "nothing is lost"]);
    assert_grown(&at_new, &gate.headers("bob"));
    assert_eq!(old.memory()["bob"], b"12");
}

#[test]
fn a_crash_of_the_new_server_costs_only_its_own_keys() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut gate, old) = Gate::start(&scene, CARRY);
    let (reload, new, mut talk) = gate.reload_halfway();
    let at_new = gate.headers("bob");
    kill_process(gate.process_at(reload.address), Signal::KILL).unwrap();
    drop(new);
    reload.ends(1, &["SIGKILL", "the old server serves on", "lost the state of 1 key"]);
    assert_eq!(["ann", "bob"].map(|key| add(gate.address, key, "2")), ["12", "2"]);
    assert_grown(&at_new, &gate.headers("bob"));
    until("the alarm", || scene.run("status").contains("work_lost").then_some(()));
    old.finish_slow_request();
    assert!(talk.rest().ends_with(b"0\r\n\r\n"));
}

#[test]
fn a_version_that_fails_requests_gets_only_a_few_keys_and_gives_them_back() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::without_checks(&scene, &[CARRY, &["--hook", HOOK]].concat());
    for key in (0..100).map(|number| number.to_string()).chain(["ann", "bob"].map(String::from)) {
        add(gate.address, &key, "2");
    }
    let reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Missing);
    new.set_healthy(false);
    new.set_hook(HookMode::Works);
    let texts = ["fails more often than the old one", "--no-canary", "nothing is lost"];
    assert!(gate.count_failures_during(reload, 1, &texts) >= 3);

    let passed = new.events().iter().filter(|event| event.starts_with("put ")).count();
    assert!(passed <= 64, "{passed} keys have passed");
    assert_eq!(old.memory().len(), 102);
    assert_eq!(add(gate.address, "ann", "3"), "123");

    let reload = gate.reload(GOOD, &["--no-canary"]);
    let new = Server::start(reload.address, HookMode::Works);
    new.set_healthy(false);
    gate.count_failures_during(reload, 0, &["102 keys moved with state"]);
}

#[test]
fn a_version_that_fails_as_often_as_the_old_one_passes() {
    let scene = Scene::start(EXCLUSIVE);
    let (gate, old) = Gate::without_checks(&scene, &[CARRY, &["--hook", HOOK]].concat());
    old.set_healthy(false);
    for key in ["ann", "bob"].repeat(10) {
        assert_eq!(ask(gate.address, "POST", &format!("/{key}/checked"), "").unwrap().status, 503);
    }
    let reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Works);
    new.set_healthy(false);
    gate.count_failures_during(reload, 0, &["has passed the canary"]);
}

#[test]
fn a_reload_never_changes_the_kind_of_the_hook() {
    let folder = tempfile::tempdir().unwrap();
    let mut scene = Scene::start(EXCLUSIVE);
    scene.store_url = Some(format!("sqlite:{}", path_in(folder.path(), "store")));
    let (gate, _old) = Gate::with_options(&scene, &["--hook", HOOK, "--every", "100ms"]);

    let reload = gate.reload(GOOD, &[]);
    let only_post = Server::start(reload.address, HookMode::Missing);
    only_post.set_carry(CarryMode::OnlyPost);
    only_post.set_hook(HookMode::Works);
    reload.ends(1, &["has lost the handlers", "nothing is lost"]);

    let reload = gate.reload(GOOD, &["--no-canary"]);
    let _new = Server::start(reload.address, HookMode::Works);
    reload.ends(0, &[]);
    assert_eq!(add(gate.address, "ann", "2"), "12");
}

#[test]
fn keys_without_a_request_outlast_a_crash_of_the_new_server() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut gate, old) = Gate::start(&scene, CARRY);
    add(gate.address, "eve", "1");
    let mut reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Works);
    reload.command.line("trying the new server");
    until("all keys to pass", || old.memory().is_empty().then_some(()));
    gate.headers("bob");
    new.until_seen("request bob");

    kill_process(gate.process_at(reload.address), Signal::KILL).unwrap();
    drop(new);
    reload.ends(1, &["SIGKILL", "the old server serves on", "lost the state of 1 key"]);
    assert_eq!(["ann", "bob", "eve"].map(|key| add(gate.address, key, "2")), ["12", "2", "12"]);
}

#[test]
fn a_stop_during_a_reload_drains_both_servers() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut gate, old) = Gate::start(&scene, CARRY);
    let (reload, _new, _talk) = gate.reload_halfway();
    let mut other = scene.start_gate("b", HookMode::Works, CARRY);
    other.agent.event("Task is registered", &[]);
    gate.agent.signal(Signal::TERM);
    reload.ends(1, &["told to stop"]);
    old.finish_slow_request();
    assert_eq!(gate.agent.ended(), Some(0));
    assert_eq!(["ann", "bob"].map(|key| add(other.address, key, "2")), ["12"; 2]);
}

#[test]
fn a_reload_outlasts_an_outage_of_the_assigners() {
    let scene = Scene::start(SHORT_LEASE);
    let (gate, old) = Gate::start(&scene, CARRY);
    scene.node.process.signal(Signal::STOP);
    let mut reload = gate.reload(GOOD, &[]);
    let new = Server::start(reload.address, HookMode::Works);
    reload.command.line("waiting for a leader");
    gate.agent.until_logged("lease has expired");
    assert_eq!((old.memory().len(), new.memory().len()), (2, 0));
    scene.node.process.signal(Signal::CONT);
    reload.ends(0, &[]);
    assert_eq!(["ann", "bob"].map(|key| add(gate.address, key, "2")), ["12"; 2]);
}

#[test]
fn a_server_with_a_fixed_port_is_not_reloaded() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, &[]);
    a.until_served();
    assert_fails(&["reload", &a.address.to_string()], 2, "--for names the port");
    assert_eq!(Caller::send(a.address, "/ann", CLOSE).status(), 200);
    let [nobody] = free_addresses();
    assert_fails(&["reload", &nobody.to_string()], 2, "no gate of this machine");
}
