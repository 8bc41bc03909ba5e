//! What the page says of a job when things go wrong, and that the commands and the metrics say the
//! same.

use std::net::SocketAddr;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::command::{json, run, text};
use mandoline_tests::http::ask;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;

use crate::browser::{Browser, BrowserKind};
use crate::callers::{Callers, kv};
use crate::web_page::page_data;

/// Returns a job whose loads are known within seconds.
fn lively(consistency: pb::Consistency) -> pb::JobSpec {
    let consistency = consistency.into();
    pb::JobSpec { consistency, report_every_ms: 500, balance_every_ms: 1_000, ..kv() }
}

fn open_job(browser: &Browser, node: SocketAddr) {
    browser.open(&format!("http://{node}/ui/#/job/kv"));
}

/// Waits until the page, `status`, `check` and the metrics of a node all show one state of its job.
pub(crate) fn until_state(browser: &Browser, node: SocketAddr, state: &str) {
    let heading = format!("return document.querySelector('.facts dd')?.innerText === '{state}'");
    browser.until_true(state, &heading);
    let json_of = |command| -> Option<Value> {
        let output = run(&[command, "--json", "--assigners", &node.to_string()]);
        serde_json::from_slice(&output.stdout).ok()
    };
    until(&format!("the commands and the metrics to say {state}"), || {
        let metrics = ask(node, "GET", "/metrics", "")?.body;
        (json_of("status")?["jobs"][0]["state"]["name"] == state
            && json_of("check")?["states"][0]["name"] == state
            && metrics.contains(&format!("state=\"{state}\"}} 1")))
        .then_some(())
    });
}

/// Asks the page for a key, and waits until its answer has a text.
fn explain(browser: &Browser, key: &str, expected: &str) {
    browser.run(&format!(
        "document.querySelector('input[name=key]').value = '{key}';
         document.querySelector('input[name=key]').form.requestSubmit()"
    ));
    until_answer_has(browser, expected);
}

fn until_answer_has(browser: &Browser, text: &str) {
    let script = format!("return document.querySelector('.answer').innerText.includes('{text}')");
    browser.until_true(text, &script);
}

fn owner_of(cluster: &Cluster, key: &str) -> Option<String> {
    let node = cluster.nodes[0].client.to_string();
    let found = json(&["explain", "kv", key, "--json", "--assigners", &node]);
    Some(found["owners"][0]["task"].as_str()?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn without_most_assigners_nothing_is_called_served() {
    let browser = Browser::start(BrowserKind::Chromium);
    let mut cluster = cluster_with_job(3, &lively(pb::Consistency::Exclusive)).await;
    let _tasks = cluster.start_tasks(2).unwrap();
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let _callers = Callers::start(proxy.address, 60);
    let node = cluster.nodes[2].client;
    open_job(&browser, node);
    browser.until_shown("is the busiest task");
    browser.until_shown("serving");

    cluster.kill_node(0);
    cluster.kill_node(1);
    until_state(&browser, node, "unknown");
    browser.until_shown("has heard no leader for");
    browser.until_shown("all requests fail once the leases have ended");
    browser.until_shown("\tunknown\tunknown\tunknown\t");
    let text = browser.text();
    assert!(!text.contains("\tserving") && text.contains("The load is unknown"), "{text}");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    cluster.start_node(0).unwrap();
    browser.until_shown("\tserving");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn a_job_fails_while_all_its_tasks_are_dead() {
    let browser = Browser::start(BrowserKind::Chromium);
    let cluster = cluster_with_job(1, &lively(pb::Consistency::Exclusive)).await;
    let node = cluster.nodes[0].client;
    let tasks = cluster.start_tasks(3).unwrap();
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    open_job(&browser, node);
    until_state(&browser, node, "served");

    drop(tasks);
    until_state(&browser, node, "failing");
    browser.until_shown("What to do: start");
    let printed = text(&run(&["status", "--assigners", &node.to_string()]).stdout);
    assert!(printed.contains("job kv: failing: "), "{printed}");

    let _tasks = cluster.start_tasks(3).unwrap();
    until_state(&browser, node, "served");
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn a_hash_leads_to_the_task_of_its_key_and_the_answer_follows_a_crash() {
    let browser = Browser::start(BrowserKind::Chromium);
    let cluster = cluster_with_job(1, &lively(pb::Consistency::Affinity)).await;
    let mut tasks = vec![("a", cluster.start_task("a").unwrap())];
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    tasks.push(("b", cluster.start_task("b").unwrap()));
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let node = cluster.nodes[0].client;
    let hash = format!("@{}", SliceKey::of(b"ann"));
    // The text of the hash, taken as a key, would lead to the other task.
    let twice = SliceKey::of(hash.as_bytes());
    for (keys, task) in [("key:ann".to_owned(), "a"), (format!("{twice}..{twice}"), "b")] {
        let pin = run(&["assignment", "pin", "kv", &keys, task, "--assigners", &node.to_string()]);
        assert!(pin.status.success(), "{}", text(&pin.stderr));
    }
    until("the pins", || {
        (owner_of(&cluster, "ann")? == "a" && owner_of(&cluster, &format!("@{twice}"))? == "b")
            .then_some(())
    });

    assert_eq!(owner_of(&cluster, &hash).as_deref(), Some("a"));
    open_job(&browser, node);
    browser.until_shown("Where is a key");
    explain(&browser, &hash, "a at 127.0.0.1:");
    until_answer_has(&browser, "As of");

    tasks.retain(|(name, _)| *name != "a");
    until_answer_has(&browser, "b at 127.0.0.1:");
    browser.until_true(
        "the time of the incident",
        "return /task_lost: .* ago\\)/.test(document.body.innerText)",
    );

    explain(&browser, "<img src=x>", "<img src=x>");
    assert_eq!(browser.run("return document.images.length"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn a_burst_stays_in_the_history_after_it_has_ended() {
    let browser = Browser::start(BrowserKind::Chromium);
    let cluster = cluster_with_job(1, &lively(pb::Consistency::Affinity)).await;
    let node = cluster.nodes[0].client;
    let _tasks = cluster.start_tasks(1).unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    // The last sample is that of this moment, and not of the history.
    let recorded = || -> Option<Vec<(u64, f64)>> {
        let data = page_data(node, "kv")?;
        let (_, samples) = data["data"]["job"]["task_loads"].as_array()?.split_last()?;
        let total =
            |loads: &Value| loads.as_object()?.values().map(Value::as_f64).sum::<Option<f64>>();
        samples.iter().map(|it| Some((it[0].as_u64()? / 60_000, total(&it[1])?))).collect()
    };

    let callers = Callers::start(proxy.address, 1);
    let burst =
        until("a sample of the burst", || recorded()?.pop().filter(|(_, load)| *load > 1.0));
    callers.stop().await;
    until("a calm sample, and two in one minute", || {
        let samples = recorded()?;
        let is_dense = samples.windows(2).any(|pair| pair[0].0 == pair[1].0);
        (is_dense && samples.last()?.1 < burst.1 / 10.0).then_some(())
    });

    open_job(&browser, node);
    let peak = format!(
        "const peak = document.body.innerText.match(/([\\d,.]+) per second, at the peak of a minute/);
         return peak !== null && Number(peak[1].replace(',', '')) > {}",
        // The load of a slice with one key is all in one cell, and a wider one has up to 256.
        burst.1 / 256.0
    );
    browser.until_true("the peak of the burst", &peak);
    let data = page_data(node, "kv").unwrap();
    let columns = data["data"]["job"]["heat"].as_array().unwrap();
    let column = columns.iter().find(|column| column[0] == burst.0).unwrap();
    let peak: f64 = column[1].as_array().unwrap().iter().filter_map(Value::as_f64).sum();
    assert!(peak > burst.1 / 2.0, "{peak} after {burst:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn the_page_and_status_agree_on_the_imbalance_after_a_drain() {
    let browser = Browser::start(BrowserKind::Chromium);
    let cluster = cluster_with_job(1, &lively(pb::Consistency::Affinity)).await;
    let node = cluster.nodes[0].client;
    let assigner = node.to_string();
    let _tasks = ["a", "b"].map(|name| cluster.start_task(name).unwrap());
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let _callers = Callers::start(proxy.address, 60);
    open_job(&browser, node);

    let drain = run(&["task", "drain", "a", "--assigners", &assigner]);
    assert!(drain.status.success(), "{}", text(&drain.stderr));
    browser.until_shown("a: drained: it has no keys left. What to do: you can stop it");
    // With the drained task in the mean, the other one would have twice the mean.
    browser.until_shown("b is the busiest task, with 100 % of the mean");
    until("the same figure in the status", || {
        let status = json(&["status", "--json", "--assigners", &assigner]);
        ((status["jobs"][0]["imbalance"].as_f64()? - 1.0).abs() < 1e-9).then_some(())
    });

    let pause = ["pause", "add", "--job", "kv", "--for", "119s", "--why", "a test"];
    assert!(run(&[&pause[..], &["--assigners", &assigner]].concat()).status.success());
    until_state(&browser, node, "paused");
    browser.until_shown("1 min 59 s");
}
