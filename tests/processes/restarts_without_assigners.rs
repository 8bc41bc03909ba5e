//! The control plane is down. Running processes continue, and new ones start with an assignment
//! from a peer or a cache.

use mandoline_tests::command::{json, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

#[test]
fn routing_goes_on_without_any_assigner_and_can_even_begin() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let data = path("node");
    let cache = path("kv.assignment");
    let ports = free_ports(8);
    let [node, peer, first, first_admin, watch, second, third, other_admin] = ports[..]
        .iter()
        .map(|port| local(*port).to_string())
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    let mut assigner = Process::start(&[
        "assigner",
        "--init",
        "--data-dir",
        &data,
        "--listen",
        &node,
        "--peer-listen",
        &peer,
    ]);
    let at = |port: &str| port.parse().unwrap();
    until("the node to be ready", || {
        ask(at(&node), "GET", "/readyz", "").filter(|answer| answer.status == 200)
    });
    let applied = run_with(&["job", "apply", "-", "--assigners", &node], "name: kv\n");
    assert!(applied.status.success(), "{}", text(&applied.stderr));
    let task = |name: &str| {
        Process::start(&[
            "demo",
            "task",
            "--name",
            name,
            "--listen",
            "127.0.0.1:0",
            "--assigners",
            &node,
        ])
    };
    let _tasks = [task("kv-0"), task("kv-1")];
    let slices = || {
        let shown = json(&["assignment", "show", "kv", "-o", "json", "--assigners", &node]);
        shown["slices"].as_array().unwrap().clone()
    };
    let serves = |task: &str| slices().iter().any(|slice| slice["replicas"][0]["task"] == task);
    until("both tasks to serve", || (serves("kv-0") && serves("kv-1")).then_some(()));
    // If the last assigner dies during a move, a proxy may miss the newest assignment. That is not
    // the subject here.
    assert!(run_with(&["assignment", "freeze", "kv", "--assigners", &node], "").status.success());
    until("the moves to end", || {
        slices().iter().all(|slice| slice["transit"].is_null()).then_some(())
    });
    let proxy = |listen: &str, admin: &str, more: &[&str]| {
        let args = ["proxy", "--listen", listen, "--admin", admin, "--assigners", &node];
        Process::start(&[&args[..], more].concat())
    };
    let routes = |listen: &str| {
        let is_taken = |key| {
            ask(at(listen), "PUT", &format!("/kv/{key}"), "v").is_some_and(|put| put.status == 204)
        };
        until("the proxy to route", || (0..32).all(is_taken).then_some(()));
    };
    let _first = proxy(&first, &first_admin, &["--watch-listen", &watch, "--cache-dir", &path("")]);
    routes(&first);
    until("the assignment to be on disk", || std::path::Path::new(&cache).exists().then_some(()));

    assigner.signal(Signal::KILL);
    assigner.ended();
    for key in 0..32 {
        let put = ask(at(&first), "PUT", &format!("/kv/{key}"), "v").expect("the proxy answers");
        assert_eq!(put.status, 204, "{put:?}");
    }
    let second_proxy = proxy(&second, &other_admin, &["--watch-peers", &watch]);
    routes(&second);
    drop(second_proxy);
    for option in [["--cache", &cache], ["--cache-dir", &path("")]] {
        let _third = proxy(&third, &other_admin, &option);
        routes(&third);
    }
}

#[test]
fn a_task_that_is_restarted_without_any_assigner_serves_what_callers_send_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let ports = free_ports(7);
    let at = |index: usize| local(ports[index]).to_string();
    let node = at(0);
    let peer = at(1);
    let listen = at(2);
    let admin = at(3);
    let data = path("node");
    let assigner = ["assigner", "--init", "--data-dir", &data, "--listen", &node];
    let mut assigner = Process::start(&[&assigner[..], &["--peer-listen", &peer]].concat());
    until("the job to be made", || {
        let applied = run_with(&["job", "apply", "-", "--assigners", &node], "name: kv\n");
        applied.status.success().then_some(())
    });
    let task = |index: usize| {
        let name = format!("kv-{index}");
        let address = at(4 + index);
        let cache = path(&name);
        let args = ["demo", "task", "--name", &name, "--listen", &address, "--cache", &cache];
        let mut task = Process::start(&[&args[..], &["--assigners", &node]].concat());
        task.line(&format!("task {name} of job kv serves at"));
        task
    };
    let mut tasks = [task(0), task(1)];
    let proxy = ["proxy", "--job", "kv", "--listen", &listen, "--admin", &admin];
    let _proxy = Process::start(&[&proxy[..], &["--assigners", &node]].concat());
    let put = |key: usize| ask(local(ports[2]), "PUT", &format!("/kv/{key}"), "value");
    let all_are_taken = || (0..64).all(|key| put(key).is_some_and(|answer| answer.status == 204));
    until("the proxy to route", || all_are_taken().then_some(()));
    until("both to have kept an assignment with both in it", || {
        let [one, other] = [0, 1].map(|index| std::fs::read(path(&format!("kv-{index}"))).ok());
        let has =
            |name: &[u8]| one.as_ref().is_some_and(|kept| kept.windows(4).any(|at| at == name));
        (one == other && has(b"kv-0") && has(b"kv-1")).then_some(())
    });

    assigner.signal(Signal::KILL);
    assigner.ended();
    tasks[0].signal(Signal::KILL);
    tasks[0].ended();
    tasks[0] = task(0);
    until("all keys to be served", || all_are_taken().then_some(()));
    let stands_in = "No assigner answers: serving the slices from before the restart";
    until("the task to say so", || tasks[0].stderr().contains(stands_in).then_some(()));
    // The new task has nothing to serve, and reports that. By then, the restarted task would have
    // reported a problem, too.
    let address = at(6);
    let cache = path("new");
    let new = ["demo", "task", "--name", "new", "--listen", &address, "--cache", &cache];
    let new = Process::start(&[&new[..], &["--assigners", &node]].concat());
    let complaint = "serves nothing yet";
    until("the new task to complain", || new.stderr().contains(complaint).then_some(()));
    assert!(!tasks[0].stderr().contains(complaint), "{}", tasks[0].stderr());
}
