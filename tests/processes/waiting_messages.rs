//! Messages of processes that wait: they name the cause and the next step.

use std::process::Output;

use mandoline_tests::command::{assert_success, json, mandoline, run, run_with, text};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports_in_a_row, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

/// Starts an assigner. Its port for peers is one higher.
fn assigner(port: u16, data: &str, begins: &[&str]) -> Process {
    let [listen, peer] = [port, port + 1].map(|port| local(port).to_string());
    spawn_node(&listen, &peer, data, begins)
}

/// Starts a single assigner with this job.
fn assigner_with(port: u16, data: &std::path::Path, spec: &str) -> Process {
    let node = assigner(port, data.to_str().unwrap(), &["--init"]);
    until_ready(local(port));
    let applied = apply(port, spec, &[]);
    assert_success(&applied);
    node
}

fn apply(port: u16, spec: &str, more: &[&str]) -> Output {
    let client = local(port).to_string();
    run_with(&[&["job", "apply", "-", "--assigners", &client], more].concat(), spec)
}

#[test]
fn whoever_waits_for_an_assigner_or_a_job_says_so_and_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let data = |name: &str| path_in(dir.path(), name);
    let port = free_ports_in_a_row(7).unwrap();
    let [client, listen, served] = [port, port + 4, port + 5].map(|port| local(port).to_string());
    let task = ["demo", "task", "--name", "kv-0", "--listen", &served, "--assigners", &client];
    let task = Process::start(&task);
    task.until_logged("task kv-0 of job kv serves nothing yet: cannot reach assigner");
    task.until_logged("if no assigner runs there, start one with `mandoline dev` for a trial");

    let _node = assigner(port, &data("a"), &["--init"]);
    until_ready(local(port));
    task.until_logged("there is no job kv: `mandoline job apply` makes one");
    let admin = local(port + 6).to_string();
    let proxy = ["proxy", "--job", "kv", "--listen", &listen, "--admin", &admin];
    let proxy = Process::start(&[&proxy[..], &["--assigners", &client]].concat());
    proxy.until_logged("there is no job kv: `mandoline job apply` makes one");
    assert!(!task.stderr().contains("serves at"), "{}", task.stderr());

    let applied = apply(port, "name: kv\n", &[]);
    assert_success(&applied);
    task.until_logged("task kv-0 of job kv serves at");
    until("the proxy to route", || {
        ask(local(port + 4), "PUT", "/kv/a", "1").filter(|response| response.status == 204)
    });

    for (port, expected) in [(port + 4, "a proxy"), (port + 6, "a proxy's admin port")] {
        let output = run(&["status", "--assigners", &local(port).to_string()]);
        let err = text(&output.stderr);
        assert!(err.contains(expected) && err.contains("7400"), "{err}");
    }

    // Users often name the port for clients instead.
    let joins = assigner(port + 2, &data("b"), &["--join", &client]);
    joins.until_logged(&format!(
        "{client} is a client port, not a peer port: trying {}",
        local(port + 1)
    ));
    until_ready(local(port + 2));
}

#[test]
fn a_task_whose_values_no_other_can_fetch_says_so_wherever_one_looks() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports_in_a_row(3).unwrap();
    let client = local(port).to_string();
    let _node = assigner_with(port, dir.path(), "name: kv\nconsistency: exclusive\n");
    // The task listens for other hosts, without TLS or a token.
    let listen = format!("0.0.0.0:{}", port + 2);
    let advertised = local(port + 2).to_string();
    let address_flags = ["--listen", &listen, "--advertise", &advertised, "--assigners", &client];
    let task = Process::start(&[&["demo", "task", "--name", "kv-0"], &address_flags[..]].concat());
    task.until_logged("Other tasks cannot fetch this task's state, so a drain loses it");
    task.until_logged("task kv-0 of job kv serves at");
    let status = mandoline(&["status", "--assigners", &client]).output().unwrap();
    let status = text(&status.stdout);
    assert!(
        status.contains("job kv: other tasks cannot fetch the state of kv-0, so a drain loses it"),
        "{status}"
    );
    let metric = "mandoline_assigner_job_tasks_losing_by_drain{job=\"kv\"} 1";
    until("the metric to count it", || {
        ask(local(port), "GET", "/metrics", "").filter(|page| page.body.contains(metric))
    });
}

#[test]
fn the_server_behind_an_agent_is_not_told_the_clusters_token() {
    let port = free_ports_in_a_row(2).unwrap();
    let [server, client] = [port, port + 1].map(|port| local(port).to_string());
    let mut agent = mandoline(&["agent", "--job", "kv", "--for", &server, "--assigners", &client]);
    agent.args(["--", "sh", "-c", "echo \"token [$MANDOLINE_TOKEN], other [$OTHER]\""]);
    agent.env("MANDOLINE_TOKEN", "0123456789abcdef0123456789abcdef").env("OTHER", "1");
    let mut agent = Process::spawn(agent);
    assert_eq!(agent.line("token"), "[], other [1]");
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
}

#[test]
fn a_job_as_it_is_shown_can_be_applied_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports_in_a_row(2).unwrap();
    let client = local(port).to_string();
    let _node = assigner_with(port, dir.path(), "name: kv\nband: 20%\n");
    let get = || json(&["job", "get", "kv", "-o", "json", "--assigners", &client]);
    let before = get();
    let shown = mandoline(&["job", "get", "kv", "--assigners", &client]).output().unwrap();
    let again = apply(port, &text(&shown.stdout), &[]);
    assert_success(&again);
    assert_eq!(get()["version"], before["version"]);
    let changed = apply(port, "name: kv\nband: 30%\n", &["--if-version", "1"]);
    assert!(changed.status.success(), "nobody else changed it: {}", text(&changed.stderr));
}
