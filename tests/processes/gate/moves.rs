//! A planned move waits for a key's answers and for its store.

use mandoline::Slicelet;
use mandoline_core::model::task::LABELS_MAX;
use mandoline_tests::command::text;
use mandoline_tests::http::{ask, metrics_page};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::wait::until;
use mandoline_upstream::tunnel::frames::CLOSE_FOR_CLIENT;
use rustix::process::Signal;

use crate::gate::scene::{Caller, Scene};
use crate::gate::server::HookMode;
use crate::gate::{CLOSE, EXCLUSIVE, SHORT_LEASE, recent_events};

#[test]
fn a_move_waits_for_answers_then_closes_streams_then_calls_the_hook() {
    let scene = Scene::start(SHORT_LEASE);
    let (a, b) = scene.two_gates();
    let mut socket = Caller::socket(a.address, "ann");
    let mut events = Caller::send(a.address, "/ann/events", CLOSE);
    assert_eq!(events.status(), 200);
    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);

    // This takes longer than the lease.
    let printed = scene.run("task drain a --wait --within 3s");
    assert_eq!(printed, "task a still has 1 slice, and waits for 1 response (ann)\n");
    assert!(scene.run("explain rooms ann").contains("waits for 1 response (ann)"));
    assert_eq!(a.get("/ann").status, 200);

    a.server.set_hook(HookMode::Hangs);
    a.server.finish_slow_request();
    assert!(text(&talk.rest()).ends_with("data: done\n\n\r\n0\r\n\r\n"));
    assert_eq!(socket.rest(), CLOSE_FOR_CLIENT);
    assert!(text(&events.rest()).ends_with("data: hello\n\n\r\n0\r\n\r\n"), "it ends cleanly");
    drop(socket);
    a.server.until_seen("moved ann");
    assert_eq!(b.get("/ann").status, 421);
    a.server.set_hook(HookMode::Works);
    b.until_served();
    assert_eq!(recent_events(&a), ["closed ann", "moved ann"]);
    assert_eq!(scene.run("task drain a --wait"), "task a is drained: you can stop it\n");
}

#[test]
fn at_its_limit_a_drain_cuts_visibly_stores_the_key_and_says_so() {
    let scene = Scene::start(EXCLUSIVE);
    let admin = free_address();
    let (a, b) = scene.two_gates_with(&["--finish-within", "1s", "--admin", &admin.to_string()]);
    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    let mut reader = Caller::send(a.address, "/ann/large", CLOSE);
    assert_eq!([talk.status(), reader.status()], [200; 2]);
    let mut uploader = Caller::post(a.address, "/ann/upload", 100);
    a.server.until_seen("upload ann");

    let printed = scene.run("task drain a --wait");
    assert_eq!(printed, "task a is drained, but it aborted 3 responses: read its log\n");
    assert!(text(&talk.rest()).ends_with("data: hello\n\n\r\n"), "it has no last chunk");
    assert_eq!(uploader.status(), 502);
    assert_eq!(recent_events(&a), ["upload ann", "moved ann"]);
    b.until_served();

    until("the alarm", || scene.run("check").contains("work_lost").then_some(()));
    assert!(scene.run("explain rooms ann").contains("this key is among them"));
    let metrics = metrics_page(admin);
    assert!(metrics.contains(r#"mandoline_agent_answers_cut_total{job="rooms"} 3"#), "{metrics}");
    assert_eq!(ask(admin, "GET", "/readyz", "").unwrap().status, 200);
}

#[test]
fn a_move_that_asks_for_no_consent_cuts_in_time_to_store_the_key() {
    let scene = Scene::start(EXCLUSIVE);
    let a = scene.start_gate("a", HookMode::Works, &[]);
    a.until_served();
    scene.pin(&a);
    // A move waits for consent only if the next owner has `finish_within` too.
    let b = Slicelet::builder("rooms", "b", &free_address().to_string());
    let b = b.assigners([&scene.assigner]).start().unwrap();
    until("the task to be listed", || scene.run("task list").contains("\nb ").then_some(()));
    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);
    scene.run("assignment pin rooms key:ann b");
    assert!(text(&talk.rest()).ends_with("data: hello\n\n\r\n"), "it has no last chunk");
    drop(until("the next owner to serve", || b.acquire(b"ann").ok()));
    assert_eq!(recent_events(&a), ["moved ann"]);
}

#[test]
fn a_task_whose_labels_do_not_fit_does_not_start() {
    let scene = Scene::start(EXCLUSIVE);
    let labels: Vec<String> = (0..LABELS_MAX).map(|n| format!("l{n}=1")).collect();
    let [listen, server] = free_addresses().map(|address| address.to_string());
    let gate = ["--name", "a", "--gate", &listen, "--for", &server, "--key", "path:0"];
    let more = ["--label", &labels.join(","), "--", "sleep", "600"];
    let mut agent = scene.process("agent", &[&gate[..], &more].concat());
    assert_eq!(agent.ended(), Some(2));
    let error = agent.stderr();
    assert!(error.contains("32 labels are too many: this task may have 21"), "{error}");

    let task = Slicelet::builder("rooms", "b", &listen).assigners([&scene.assigner]);
    let task = (0..LABELS_MAX).fold(task, |task, n| task.label(&format!("l{n}"), "1"));
    let error = task.start().map(drop).unwrap_err();
    assert_eq!(error.to_string(), "32 labels are too many: this task may have 28");
}

#[test]
fn a_key_that_is_not_stored_stays_and_is_served() {
    let scene = Scene::start(SHORT_LEASE);
    let (mut a, b) = scene.two_gates();
    let headers = a.until_served();
    a.server.set_hook(HookMode::Fails);
    let printed = scene.run("task drain a --wait --within 3s");
    assert!(printed.ends_with("waits for 1 key that cannot be saved (ann)\n"), "{printed}");
    a.agent.event("Hook failed", &[("why", "POST /_unload with 500")]);
    assert_eq!(a.get("/ann").body, headers);

    a.server.set_hook(HookMode::Busy);
    until("the answer", || scene.run("task list").contains("1 busy key (ann)").then_some(()));
    assert_eq!(a.get("/ann").body, headers);
    a.server.set_hook(HookMode::Works);
    b.until_served();
    assert!(!a.server.events().contains(&"lost ann".to_owned()));
}

#[test]
fn a_get_that_waits_is_repeated_at_the_next_owner_and_its_server_forgets_the_key_again() {
    let scene = Scene::start(EXCLUSIVE);
    let (a, b) = scene.two_gates();
    let (_proxy, front) = scene.proxy();
    let mut poll = Caller::send(front, "/ann/slow", CLOSE);
    a.server.until_seen("slow ann");
    scene.pin(&b);
    b.server.until_seen("slow ann");
    b.server.finish_slow_request();
    assert_eq!(poll.status(), 200);
    assert_eq!(recent_events(&a), ["slow ann", "moved ann"]);

    scene.pin(&a);
    a.until_served();
    let expected = ["moved ann", "lost ann", "request ann"].map(String::from);
    assert!(a.server.events().ends_with(&expected), "{:?}", a.server.events());
    assert!(!scene.run("status").contains("work_lost"));
}

#[test]
fn a_gate_can_be_told_to_finish_each_get() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, _b) = scene.two_gates_with(&["--finish-gets"]);
    let mut poll = Caller::send(a.address, "/ann/slow", CLOSE);
    a.server.until_seen("slow ann");
    a.agent.signal(Signal::TERM);
    a.agent.event("Drain waits for the server", &[("waits_for", "1 response (ann)")]);
    a.server.finish_slow_request();
    assert_eq!(poll.status(), 200);
    assert_eq!(a.agent.ended(), Some(0));
}

#[test]
fn a_long_body_that_waits_for_its_key_reaches_the_next_owner() {
    let scene = Scene::start(EXCLUSIVE);
    let (mut a, b) = scene.two_gates();
    let (_proxy, front) = scene.proxy();
    a.server.set_hook(HookMode::Hangs);
    scene.pin(&b);
    a.server.until_seen("moved ann");
    std::thread::scope(|scope| {
        let upload = scope.spawn(|| ask(front, "POST", "/ann/upload", &"x".repeat(500 << 10)));
        a.agent.event("Request waits while its key is closed", &[]);
        a.server.set_hook(HookMode::Works);
        assert_eq!(upload.join().unwrap().unwrap().status, 200);
    });
    assert_eq!(recent_events(&b), ["upload ann"]);
}
