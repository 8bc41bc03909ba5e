//! A cluster loses its disks and is founded again. Callers and tasks from before accept the new
//! one.

use mandoline_tests::command::{generation_of, json, text};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::{demo_task, until_job_applied};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

#[test]
fn those_who_outlive_a_wiped_cluster_believe_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let ports: Vec<String> =
        free_ports(4).into_iter().map(|port| local(port).to_string()).collect();
    let [node, peer, front, admin] = [&ports[0], &ports[1], &ports[2], &ports[3]];
    let founded = |name: &str| {
        let assigner = spawn_node(node, peer, &path_in(dir.path(), name), &["--init"]);
        until_job_applied(node, "name: kv\n");
        assigner
    };
    let mut first = founded("first");
    let task = |name| demo_task(name, node);
    let _tasks = [task("kv-0"), task("kv-1")];
    let _proxy =
        Process::start(&["proxy", "--listen", front, "--admin", admin, "--assigners", node]);
    let served = || {
        until("all keys to be served", || {
            let put = |key| ask(front.parse().unwrap(), "PUT", &format!("/kv/{key}"), "v");
            (0..32).all(|key| put(key).is_some_and(|response| response.status == 204)).then_some(())
        });
    };
    served();
    let generation =
        || generation_of(&json(&["job", "get", "kv", "-o", "json", "--assigners", node]));
    let before = generation();
    first.signal(Signal::KILL);
    first.ended();
    let second = founded("second");
    served();
    assert!(
        generation() > before,
        "{before:?} {:?}: {}",
        generation(),
        text(second.stderr().as_bytes())
    );
    // The proxy follows later changes, so it has dropped the old assignment.
    let third = task("kv-2");
    until("the third task to serve", || {
        let job = json(&["job", "get", "kv", "-o", "json", "--assigners", node]);
        let tasks = job["tasks"].as_array()?;
        (tasks.len() == 3 && job["unserved"] == 0).then_some(())
    });
    served();
    drop(third);
}
