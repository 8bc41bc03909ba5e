//! The control plane is down. Running processes continue, and new ones start with an assignment
//! from a peer or a cache.

use mandoline_tests::command::{json, run_with};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::jobs::{apply_job, demo_task, until_job_applied};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_addresses, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

#[test]
fn routing_goes_on_without_any_assigner_and_can_even_begin() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let data = path("node");
    let cache = path("kv.assignment");
    let [node, peer, first, first_admin, watch, second, third, other_admin] =
        free_addresses().map(|it| it.to_string());
    let mut assigner = spawn_node(&node, &peer, &data, &["--init"]);
    let at = |port: &str| port.parse().unwrap();
    until_ready(at(&node));
    apply_job(&node, "name: kv\n");
    let task = |name: &str| demo_task(name, &node);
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
    let path = |name: &str| path_in(dir.path(), name);
    let ports = free_ports(7);
    let at = |index: usize| local(ports[index]).to_string();
    let node = at(0);
    let peer = at(1);
    let listen = at(2);
    let admin = at(3);
    let data = path("node");
    let mut assigner = spawn_node(&node, &peer, &data, &["--init"]);
    until_job_applied(&node, "name: kv\n");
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
    let all_are_taken =
        || (0..64).all(|key| put(key).is_some_and(|response| response.status == 204));
    until("the proxy to route", || all_are_taken().then_some(()));
    until("both to have kept an assignment with both in it", || {
        let [one, other] = [0, 1].map(|index| std::fs::read(path(&format!("kv-{index}"))).ok());
        let has =
            |name: &[u8]| one.as_ref().is_some_and(|bytes| bytes.windows(4).any(|at| at == name));
        (one == other && has(b"kv-0") && has(b"kv-1")).then_some(())
    });

    assigner.signal(Signal::KILL);
    assigner.ended();
    tasks[0].signal(Signal::KILL);
    tasks[0].ended();
    tasks[0] = task(0);
    until("all keys to be served", || all_are_taken().then_some(()));
    let stands_in = "No assigner answers: serving the slices from before the restart";
    tasks[0].until_logged(stands_in);
    // The new task has nothing to serve, and reports that. By then, the restarted task would have
    // reported a problem, too.
    let address = at(6);
    let cache = path("new");
    let new = ["demo", "task", "--name", "new", "--listen", &address, "--cache", &cache];
    let new = Process::start(&[&new[..], &["--assigners", &node]].concat());
    let complaint = "serves nothing yet";
    new.until_logged(complaint);
    assert!(!tasks[0].stderr().contains(complaint), "{}", tasks[0].stderr());
}
