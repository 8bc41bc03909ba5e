//! Two of three nodes are down. The last one gives out what it has, and says that it hears no
//! leader.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use mandoline_tests::command::{json, run, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;

fn proxy(nodes: &Nodes, more: &[&str]) -> (Process, SocketAddr, SocketAddr) {
    let [listen, admin] = free_ports(2)[..] else { unreachable!("two were asked for") };
    let at = local(listen).to_string();
    let admin_at = local(admin).to_string();
    let args = ["proxy", "--listen", &at, "--admin", &admin_at, "--assigners", &nodes.list];
    let proxy = Process::start(&[&args[..], more].concat());
    until("the proxy to route", || {
        ask(local(listen), "PUT", "/kv/x", "1").filter(|it| it.status == 204)
    });
    (proxy, local(listen), local(admin))
}

/// Returns the value of the first sample of a metric.
fn metric(at: SocketAddr, name: &str) -> Option<u64> {
    let page = ask(at, "GET", "/metrics", "")?.body;
    page.lines().find(|line| line.starts_with(name))?.rsplit(' ').next()?.parse().ok()
}

#[test]
fn a_new_proxy_serves_an_affinity_job_and_does_not_count_as_stale() {
    let nodes = Nodes::start(3, &[]);
    nodes.make_job_with_heartbeat("1s");
    let _tasks = nodes.settled_tasks(&["kv-0"]);
    let last = local(nodes.ports[2]);
    until("the last node to know the task", || {
        ask(last, "GET", "/api/v1/jobs/kv/owner?key=x", "")
            .filter(|response| response.status == 200)
    });
    nodes.nodes[..2].iter().for_each(|node| node.signal(Signal::KILL));

    let mut watch = TcpStream::connect(last).unwrap();
    watch.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    write!(
        watch,
        "GET /api/v1/jobs/kv/watch HTTP/1.1\r\nhost: {last}\r\nconnection: close\r\n\r\n"
    )
    .unwrap();
    let mut events = String::new();
    watch.read_to_string(&mut events).unwrap();
    let names: Vec<&str> = events.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
    assert_eq!((names.first(), names.last()), (Some(&"full"), Some(&"leaderless")), "{events}");
    assert!(metric(last, "mandoline_assigner_leaderless_seconds") >= Some(3));

    // The proxy tries the dead nodes between two streams, which takes longer than this.
    let (_proxy, listen, admin) = proxy(&nodes, &["--max-staleness", "100ms"]);
    until("the proxy's second stream", || {
        let response = ask(listen, "GET", "/kv/x", "").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        (metric(admin, "mandoline_proxy_leaderless_seconds") >= Some(8)).then_some(())
    });
    let check = text(&nodes.run(&["check"]).stdout);
    assert!(
        check.contains("the cluster has no leader") && check.contains("start the missing nodes"),
        "{check}"
    );
}

#[test]
fn answers_and_commands_say_why_an_exclusive_job_stops() {
    let nodes = Nodes::start(3, &[]);
    let spec = "name: kv\nconsistency: exclusive\n";
    assert!(run_with(&["job", "apply", "-", "--assigners", &nodes.list], spec).status.success());
    let task = nodes.task("kv-0");
    let (_proxy, listen, _) = proxy(&nodes, &[]);
    let last = local(nodes.ports[2]);
    until("the last node to know the task", || {
        ask(last, "GET", "/api/v1/jobs/kv/owner?key=x", "")
            .filter(|response| response.status == 200)
    });
    nodes.nodes[..2].iter().for_each(|node| node.signal(Signal::STOP));
    let response = until("an answer with the cause", || {
        ask(listen, "GET", "/kv/x", "").filter(|it| it.body.contains("no assigner answers"))
    });
    assert_eq!(response.status, 503);
    assert!(task.stderr().contains("The lease has expired"), "{}", task.stderr());

    let command =
        |name| text(&run(&[name, "--timeout", "2s", "--assigners", &last.to_string()]).stdout);
    let status = until("a status without a leader", || {
        Some(command("status")).filter(|status| status.contains("  no leader  "))
    });
    assert!(status.contains("STALE  n3") && status.contains("exclusive jobs serve no"), "{status}");
    for row in ["n1 ", "n2 ", "kv ", "kv-0 "] {
        let row = status.lines().find(|line| line.starts_with(row)).unwrap();
        assert!(row.contains("unknown") && !row.contains("serving"), "{status}");
    }
    until("a stale check", || command("check").contains("STALE  n3").then_some(()));

    // The task registers again, unless the leader has given it up first.
    nodes.nodes[..2].iter().for_each(|node| node.signal(Signal::CONT));
    for port in &nodes.ports[..3] {
        let count = |name| metric(local(*port), &format!("mandoline_assigner_job_{name}"));
        until("each node to count the incident", || {
            (count("leases_ended")? + count("tasks_lost")? > 0).then_some(())
        });
    }
    until("a current status with the incident", || {
        let status = json(&["status", "--json", "--assigners", &nodes.list]);
        let what = status["jobs"][0]["incidents"][0]["what"].as_str()?;
        (status["stale"] == false && what.starts_with("kv-0 ")).then_some(())
    });
}
