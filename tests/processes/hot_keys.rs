//! The key with the most load is shown by its name.

use std::time::Duration;

use crate::agent::{ANY, COSTLY, Plain, agent};
use crate::callers::{PATIENCE, kv, program};
use crate::harness::{ask, run, text, until};
use crate::processes::{Cluster, ProxyOptions};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hottest_key_is_shown_as_its_callers_write_it() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    cluster.apply(&kv(), PATIENCE).await.unwrap();
    let task = cluster.start_task("kv-0").unwrap();
    cluster.served("kv", 1, PATIENCE).await.unwrap();
    let assigners = cluster.addresses()[0].to_string();
    until("the hottest key to be named", || {
        for _ in 0..100 {
            ask(task.address, "GET", "/kv/user-42", "")?;
            std::thread::sleep(Duration::from_millis(1));
        }
        let shown = run(&["hot", "kv", "-o", "json", "--assigners", &assigners]);
        let shown: serde_json::Value = serde_json::from_str(&text(&shown.stdout)).ok()?;
        (shown["hot"][0]["key"] == "user-42").then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_the_library_names_the_cost_of_a_key() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    cluster.apply(&kv(), PATIENCE).await.unwrap();
    let server = Plain::start("plain", ANY).await;
    let _agent = agent(&cluster, &["--tasks", &server.listed()]);
    cluster.served("kv", 1, PATIENCE).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let assigners = cluster.addresses()[0].to_string();
    until("the costly key to have most of the load", || {
        for path in [COSTLY, "/kv/cheap", "/kv/cheap", "/kv/cheap"].repeat(50) {
            ask(proxy.address, "GET", path, "")?;
        }
        let shown = run(&["hot", "kv", "--json", "--assigners", &assigners]);
        let shown: serde_json::Value = serde_json::from_str(&text(&shown.stdout)).ok()?;
        let hottest = &shown["hot"][0];
        (hottest["key"] == "costly" && hottest["share"].as_f64()? > 0.8).then_some(())
    });
}
