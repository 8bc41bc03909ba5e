//! The key with the most load is shown by its name.

use std::time::Duration;

use crate::callers::{PATIENCE, kv, program};
use crate::harness::{ask, run, text, until};
use crate::processes::Cluster;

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
