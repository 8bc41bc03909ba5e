//! How callers choose a replica, and how old their assignment may be. Real processes run in two
//! zones, one zone fails, and the control plane dies.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline_core::model::spec::{JobSpec, ReplicaBounds};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::command::{json, run, text};
use mandoline_tests::http::{ask as get, metrics_page};
use mandoline_tests::jobs::{cluster_with_job, cluster_with_task};
use mandoline_tests::wait::TEST_TIMEOUT;
use serde_json::Value;

use crate::agent::{ANY, PlainServer, agent};
use crate::alarms::raised;
use crate::callers::{Callers, ask, assert_none};

/// Returns the spec of a job with two replicas of each slice, one in each zone.
fn spread() -> pb::JobSpec {
    pb::JobSpec::from(&JobSpec {
        replicas: ReplicaBounds { min: 2, max: 2 },
        spread: Some("zone".to_owned()),
        balance_every: Duration::from_secs(1),
        report_every: Duration::from_millis(500),
        ..JobSpec::new("kv".parse().unwrap())
    })
}

fn flags(words: &str) -> ProxyOptions {
    let flags = words.split(' ').map(str::to_owned).collect();
    ProxyOptions { flags, ..ProxyOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_stay_in_their_zone_until_a_task_there_fails() {
    let cluster = cluster_with_job(1, &spread()).await;
    let near = PlainServer::start("near", ANY).await;
    let other = PlainServer::start("other", ANY).await;
    let far = [PlainServer::start("far-1", ANY).await, PlainServer::start("far-2", ANY).await];
    let lines = [(&near, "a"), (&other, "a"), (&far[0], "b"), (&far[1], "b")]
        .map(|(task, zone)| format!("{} zone={zone}\n", task.listed()));
    let list = cluster.dir().join("tasks");
    std::fs::write(&list, lines.concat()).unwrap();
    let _agent = agent(&cluster, &["--file", list.to_str().unwrap(), "--health", "/livez"]);
    cluster.served("kv", 4, TEST_TIMEOUT).await.unwrap();
    let spread_out = async |cluster: &Cluster| {
        let status = job(cluster)?;
        // Each zone has every key.
        (status["unserved"] == 0 && replicas(cluster)? == 2).then_some(())
    };
    cluster.until("two replicas of every slice", TEST_TIMEOUT, spread_out).await.unwrap();
    let proxy = cluster.start_proxy("proxy", flags("--zone a")).await.unwrap();

    let answers = async || {
        let mut tasks = vec![];
        let mut connection = None;
        for key in 0..60 {
            let response = ask(&mut connection, proxy.address, "GET", key).await.ok()?;
            tasks.push(response.task.filter(|_| response.status == 200)?);
        }
        tasks.sort();
        tasks.dedup();
        Some(tasks)
    };
    let poll = async |_: &Cluster| (answers().await? == ["near", "other"]).then_some(());
    cluster.until("the near zone to answer", TEST_TIMEOUT, poll).await.unwrap();

    let callers = Callers::start(proxy.address, 60);
    near.fails.store(true, Ordering::Relaxed);
    let poll = async |_: &Cluster| (!answers().await?.contains(&"near".to_owned())).then_some(());
    cluster
        .until("the far zone to answer for the one that fails", TEST_TIMEOUT, poll)
        .await
        .unwrap();
    // The leader gets reports of the failures, and shows them. The task keeps its slices, because
    // callers avoid it.
    let named = async |cluster: &Cluster| {
        let status = job(cluster)?;
        let tasks = status["tasks"].as_array()?;
        let avoided: Vec<_> = tasks.iter().filter(|task| task["avoided_by"] != 0).collect();
        let [task] = avoided[..] else { return None };
        (task["name"] == "near" && task["slices"] != 0 && task["connected"] == true).then_some(())
    };
    cluster.until("the leader to name it", TEST_TIMEOUT, named).await.unwrap();
    let assigner = cluster.addresses()[0].to_string();
    assert!(raised(&assigner, "tasks_failing")["what"].as_str().unwrap().contains("to near fail"));
    let page = text(&run(&["status", "--assigners", &assigner]).stdout);
    assert!(page.contains("fails: avoided by 1 caller"), "{page}");
    let metrics = metrics_page(cluster.nodes[0].client);
    assert!(metrics.contains("mandoline_assigner_job_tasks_avoided{job=\"kv\"} 1"), "{metrics}");
    let metrics = metrics_page(proxy.admin);
    assert!(metrics.contains("mandoline_proxy_tasks_avoided{job=\"kv\"} 1"), "{metrics}");

    let outcomes = callers.stop().await;
    let failed = outcomes.iter().filter(|outcome| !outcome.is_good()).count();
    // Callers leave a task after five failures in a row. This test itself caused some of them. In
    // addition, each of the six callers may have had one request running.
    println!("{failed} of {} requests failed before callers left the task", outcomes.len());
    assert!((1..=5 + 6).contains(&failed), "{failed} of {} requests failed", outcomes.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_assignment_that_may_be_too_old_is_not_gone_by_where_callers_say_so() {
    let (mut cluster, _task) = cluster_with_task(&spread()).await;
    let strict = cluster.start_proxy("strict", flags("--max-staleness 500ms")).await.unwrap();
    let any = cluster.start_proxy("any", ProxyOptions::default()).await.unwrap();
    let status = |address| get(address, "PUT", "/kv/key", "").map(|response| response.status);
    let poll = async |_: &Cluster| (status(strict.address)? < 300).then_some(());
    cluster.until("a request to be served", TEST_TIMEOUT, poll).await.unwrap();

    let callers = Callers::start(any.address, 6);
    cluster.kill_nodes();
    let poll = async |_: &Cluster| {
        let response = get(strict.address, "GET", "/kv/key", "")?;
        (response.status == 503).then_some(response.body)
    };
    let body = cluster.until("the old assignment to be refused", TEST_TIMEOUT, poll).await.unwrap();
    assert!(body.contains("may be older than 500ms: no source has sent updates for"), "{body}");
    // Callers without a maximum age continue as before.
    assert_none("requests failed", callers.stop().await.iter().filter(|o| !o.is_good()));

    cluster.start_node(0).unwrap();
    let poll = async |_: &Cluster| (status(strict.address)? < 300).then_some(());
    cluster.until("requests to be served again", TEST_TIMEOUT, poll).await.unwrap();
}

fn job(cluster: &Cluster) -> Option<Value> {
    let assigner = cluster.addresses().first()?.to_string();
    Some(json(&["job", "get", "kv", "-o", "json", "--assigners", &assigner]))
}

/// Returns the number of replicas, if all slices have the same number.
fn replicas(cluster: &Cluster) -> Option<usize> {
    let assigner = cluster.addresses().first()?.to_string();
    let shown = json(&["assignment", "show", "kv", "-o", "json", "--assigners", &assigner]);
    let mut counts =
        shown["slices"].as_array()?.iter().map(|s| s["replicas"].as_array().map(Vec::len));
    let first = counts.next()??;
    counts.all(|count| count == Some(first)).then_some(first)
}
