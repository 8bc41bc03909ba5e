//! Each alarm is provoked, and seen in the metrics, in `mandoline check` and in the data of the web
//! page. Some are provoked where the tests already have the condition: they call [`raised`].

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use mandoline::Slicelet;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_client::AssignmentsClient;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::command::{run, text};
use mandoline_tests::http::{ask, page};
use mandoline_tests::jobs::{apply_job, cluster_with_job, cluster_with_task};
use mandoline_tests::paths::{needed_path, program, tls_file};
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::callers::{Callers, kv};
use crate::web_page::page_data;

/// Waits until an assigner has an alarm, both in its metrics and in `check`. Returns the alarm.
pub(crate) fn raised(assigner: &str, name: &str) -> Value {
    let access: &[&str] = &[];
    raised_with(assigner, name, access)
}

pub(crate) fn raised_with(assigner: &str, name: &str, access: &[&str]) -> Value {
    let line = format!("mandoline_assigner_alarms{{alarm=\"{name}\"}} ");
    let is_counted = || {
        let page = ask(assigner.parse().unwrap(), "GET", "/metrics", "")?.body;
        page.lines()
            .any(|it| it.strip_prefix(&line).is_some_and(|count| count != "0"))
            .then_some(())
    };
    if access.is_empty() {
        until(&format!("the alarm {name} in the metrics"), is_counted);
    }
    if access.is_empty() {
        until(&format!("the alarm {name} on the page"), || {
            let page = page_data(assigner.parse().unwrap(), "")?;
            page["data"]["alarms"].as_array()?.iter().find(|alarm| alarm["name"] == name).map(drop)
        });
    }
    until(&format!("the alarm {name}"), || {
        let output = run(&[&["check", "-o", "json", "--assigners", assigner], access].concat());
        let found: Value = serde_json::from_slice(&output.stdout).ok()?;
        let mut alarms = found["alarms"].as_array()?.iter();
        let alarm = alarms.find(|alarm| alarm["alarm"] == name)?.clone();
        assert_eq!(output.status.code(), Some(1), "{found}");
        Some(alarm)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_and_a_lost_majority_are_alarms() {
    let mut cluster = Cluster::start(program(), 3).await.unwrap();
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    let client = |index: usize| cluster.nodes[index].client.to_string();
    let first = client(leader);
    let lost = (leader + 1) % 3;
    let last = (leader + 2) % 3;
    let output = run(&["check", "--assigners", &first]);
    let printed = text(&output.stdout);
    assert!(output.status.success() && printed.contains("no alarms"), "{printed}");
    cluster.kill_node(lost);
    let alarm = raised(&first, "member_unreachable");
    assert_eq!(alarm["node"], lost + 1);
    cluster.kill_node(last);
    let alarm = raised(&first, "no_leader");
    assert!(alarm["advice"].as_str().unwrap().contains("more than half"), "{alarm}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_and_a_caller_that_hang_are_alarms() {
    // A stopped task counts as lost only after minutes, and may prepare for as long.
    let long = Duration::from_secs(60);
    let spec = JobSpec {
        heartbeat: long,
        prepare_within: 10 * long,
        ..JobSpec::new("kv".parse().unwrap())
    };
    let (cluster, _serves) = cluster_with_task(&pb::JobSpec::from(&spec)).await;

    // This caller has room for a part of the first assignment, and reads nothing.
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].client)).unwrap();
    let channel = endpoint.initial_stream_window_size(512).connect().await.unwrap();
    let watch = pb::WatchRequest {
        job: "kv".to_owned(),
        watcher: "sleepy".to_owned(),
        ..pb::WatchRequest::default()
    };
    let _unread = AssignmentsClient::new(channel).watch(watch).await.unwrap();

    let stops = cluster.start_task("kv-1").unwrap();
    let moves = async |cluster: &Cluster| {
        let tasks = cluster.status(0).await.ok()?.jobs.pop()?.tasks;
        (tasks.len() == 2).then_some(())
    };
    cluster.until("the second task to register", TEST_TIMEOUT, moves).await.unwrap();
    stops.process.signal(Signal::STOP);
    let assigner = cluster.nodes[0].client.to_string();
    let alarm = raised(&assigner, "callers_lag");
    assert!(alarm["what"].as_str().unwrap().starts_with("sleepy does not read"), "{alarm}");
    let alarm = raised(&assigner, "move_stuck");
    assert!(alarm["what"].as_str().unwrap().contains("on its way to kv-1"), "{alarm}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_without_a_task_and_state_without_a_port_are_alarms() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let assigner = cluster.nodes[0].client.to_string();
    // The brake would keep the last task.
    let spec = JobSpec { brake: Ratio::percent(100), ..JobSpec::new("kv".parse().unwrap()) };
    cluster.apply(&(&spec).into(), TEST_TIMEOUT).await.unwrap();
    let task = cluster.start_task("kv-0").unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    drop(task);
    let alarm = raised(&assigner, "slices_unserved");
    assert_eq!((&alarm["job"], &alarm["advice"]), (&"kv".into(), &"start tasks of the job".into()));

    // An address that others can reach needs TLS and a token, so this task has no port for its
    // state.
    let locks = "name: locks\nconsistency: exclusive\n";
    apply_job(&assigner, locks);
    let port = free_ports(1)[0];
    let listen = format!("0.0.0.0:{port}");
    let _task = Process::start(&[
        "demo",
        "task",
        "--job",
        "locks",
        "--name",
        "locks-0",
        "--listen",
        &listen,
        "--advertise",
        &local(port).to_string(),
        "--assigners",
        &assigner,
    ]);
    let alarm = raised(&assigner, "state_lost_by_drain");
    assert!(alarm["what"].as_str().unwrap().contains("state of locks-0"), "{alarm}");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_runs_out_of_descriptors_is_an_alarm() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let process = cluster.nodes[0].process.as_ref().unwrap().id();
    let used = std::fs::read_dir(format!("/proc/{process}/fd")).unwrap().count() as u64;
    let pid = rustix::process::Pid::from_raw(i32::try_from(process).unwrap());
    let limit = rustix::process::Rlimit { current: Some(used + used / 5), maximum: Some(4_096) };
    rustix::process::prlimit(pid, rustix::process::Resource::Nofile, limit).unwrap();
    let alarm = raised(&cluster.nodes[0].client.to_string(), "descriptors_nearly_used");
    assert_eq!(alarm["node"], 1);
}

fn in_other_time(library: &PathBuf, offset: &str) -> Command {
    let mut command = Command::new(program());
    command.env("LD_PRELOAD", library).env("FAKETIME", offset);
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn a_clock_that_is_wrong_is_an_alarm() {
    let library = needed_path("MANDOLINE_FAKETIME");
    let mut cluster = Cluster::describe(program(), 3).unwrap();
    for index in 0..2 {
        cluster.start_node(index).unwrap();
    }
    let mut late = in_other_time(&library, "-30s");
    late.args(cluster.node_args(2));
    let late = Process::spawn_logged(late, "late", cluster.dir()).unwrap();
    cluster.nodes[2].process = Some(late);
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    let alarm = raised(&cluster.nodes[leader].client.to_string(), "clocks_differ");
    let what = alarm["what"].as_str().unwrap();
    assert!(
        what.contains("30.0 s") || what.contains("29.9 s") || what.contains("30.1 s"),
        "{what}"
    );
    assert!(page(cluster.nodes[leader].client, "/readyz").await.is_some());
}

#[test]
#[ignore = "needs libfaketime"]
fn a_certificate_that_expires_is_an_alarm() {
    let library = needed_path("MANDOLINE_FAKETIME");
    let authority = tls_file("authority.pem");
    let certificate = tls_file("node.pem");
    let key = tls_file("node.key");
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let token = data.path().join("token").display().to_string();
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let access = ["--tls-ca", &authority, "--token-file", &token];
    let client = local(ports[0]).to_string();
    let peer = local(ports[1]).to_string();
    // The certificates of `tls/make.sh` are valid for a hundred years, until 27 November 2126.
    let mut node = in_other_time(&library, "@2126-11-20 00:00:00");
    node.args(["assigner", "--init", "--listen", &client, "--peer-listen", &peer, "--data-dir"]);
    node.arg(data.path().join("a"))
        .args(["--tls-cert", &certificate, "--tls-key", &key])
        .args(access);
    let _node = Process::spawn(node);
    let alarm = raised_with(&client, "certificate_expires", &access);
    assert!(alarm["what"].as_str().unwrap().contains("expires in "), "{alarm}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hint_is_shown_everywhere_and_fails_no_check() {
    let metrics = vec![pb::Metric { name: "memory".to_owned(), band: 200_000 }];
    let spec = pb::JobSpec { metrics, balance_every_ms: 500, ..kv() };
    let (cluster, _task) = cluster_with_task(&spec).await;
    let assigner = cluster.addresses()[0].to_string();
    let command = |name| run(&[name, "--assigners", &assigner]);
    let hint = "hint metric_missing: job kv: no task reports a value above zero for memory";
    until("a check that passes with the hint", || {
        let check = command("check");
        (check.status.success() && text(&check.stdout).contains(hint)).then_some(())
    });
    let status = text(&command("status").stdout);
    assert!(status.contains(hint) && status.contains(" 100.0  memory=0.0\n"), "{status}");
    let page = page_data(cluster.nodes[0].client, "kv").unwrap();
    assert_eq!(page["data"]["job"]["hints"][0]["name"], "metric_missing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_is_shown_everywhere_and_only_repeated_ones_fail_the_check() {
    // The brake would keep the last task.
    let spec = JobSpec { brake: Ratio::percent(100), ..JobSpec::new("kv".parse().unwrap()) };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let assigner = cluster.addresses()[0].to_string();
    let command = |name| run(&[name, "--assigners", &assigner]);
    let incident = "incident task_lost: job kv: kv-0 crashed or stopped sending heartbeats";
    let is_gone = async |cluster: &Cluster| {
        cluster.status(0).await.ok()?.jobs.pop()?.tasks.is_empty().then_some(())
    };
    for crashes in 0..3 {
        let task = cluster.start_task("kv-0").unwrap();
        cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
        if crashes == 1 {
            until("a check that passes with the incident", || {
                let check = command("check");
                (check.status.success() && text(&check.stdout).contains(incident)).then_some(())
            });
        }
        drop(task);
        cluster.until("the task to be lost", TEST_TIMEOUT, is_gone).await.unwrap();
    }
    assert_eq!(raised(&assigner, "tasks_unstable")["job"], "kv");
    assert!(text(&command("status").stdout).contains(incident));
    let page = page_data(cluster.nodes[0].client, "kv").unwrap();
    assert_eq!(page["data"]["job"]["incidents"][0]["name"], "task_lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_from_a_caller_to_a_task_that_the_leader_hears_is_named() {
    let cluster = cluster_with_job(1, &kv()).await;
    let assigner = cluster.addresses()[0].to_string();
    let closed = free_address().to_string();
    let _task = Slicelet::builder("kv", "kv-0", &closed).assigners([&assigner]).start().unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let _callers = Callers::start(proxy.address, 60);
    let alarm = raised(&assigner, "tasks_failing").to_string();
    assert!(alarm.contains("the caller at 127.0.0.1 failed to connect to kv-0"), "{alarm}");
    assert!(alarm.contains(&format!("the network from 127.0.0.1 to {closed}")), "{alarm}");
}
