//! The disk of a node is slow or hangs, and `check` names it.

use std::path::{Path, PathBuf};
use std::process::Command;

use mandoline_proto::pb;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::json;
use mandoline_tests::http::metrics_page;
use mandoline_tests::paths::program;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;
use tokio::time::Instant;

use crate::alarms::raised;
use crate::disk_full::job;

/// Builds the library that slows down the syncs of a process.
fn slow_syncs(dir: &Path) -> PathBuf {
    let library = dir.join("slow_syncs.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/processes/slow_syncs.c");
    let mut build = Command::new("cc");
    build.args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&library);
    assert!(build.status().expect("`cc` is installed").success());
    library
}

/// Starts three nodes. Also returns the file with the delay of each one's syncs.
fn start() -> (Cluster, [PathBuf; 3]) {
    let mut cluster = Cluster::describe(program(), 3).unwrap();
    let library = slow_syncs(cluster.dir());
    let delay = |node: usize| cluster.nodes[node].data.with_extension("delay");
    let delays = [0, 1, 2].map(delay);
    for (index, delay) in delays.iter().enumerate() {
        let mut node = Command::new(program());
        node.args(cluster.node_args(index)).env("LD_PRELOAD", &library).env("SYNC_DELAY", delay);
        let node =
            Process::spawn_logged(node, &format!("node-{}", index + 1), cluster.dir()).unwrap();
        cluster.nodes[index].process = Some(node);
    }
    (cluster, delays)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_write_never_ends_hands_over() {
    let (cluster, delays) = start();
    let hung = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    std::fs::write(&delays[hung], "600000").unwrap();
    cluster.apply(&job(1), TEST_TIMEOUT).await.unwrap();
    assert_eq!(raised(&cluster.nodes[hung].client.to_string(), "disk_slow")["node"], hung + 1);
    // The first address is that of the hung node, whose own view is stale.
    let both = [hung, (hung + 1) % 3].map(|node| cluster.nodes[node].client.to_string()).join(",");
    until("another leader", || {
        let status = json(&["cluster", "status", "-o", "json", "--assigners", &both]);
        let leads = |node: &&Value| node["leader"] == true;
        (status["nodes"].as_array()?.iter().find(leads)?["node"] != hung + 1).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_was_slow_can_replace_another_one() {
    let (mut cluster, delays) = start();
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    let slow = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let change = |number| pb::JobSpec { name: "kv".to_owned(), ..job(number) };

    std::fs::write(&delays[slow], "800").unwrap();
    let client = cluster.nodes[slow].client;
    let has_alarm = || {
        let page = metrics_page(client);
        page.contains("mandoline_assigner_alarms{alarm=\"disk_slow\"} 1")
    };
    // Only writes show that a disk is slow. The leader sends many while the disk is busy with one.
    let mut changes = 0;
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !has_alarm() {
        assert!(Instant::now() < deadline, "waited for the alarm{}", cluster.logs());
        changes += 1;
        cluster.apply(&change(changes), TEST_TIMEOUT).await.unwrap();
    }
    assert_eq!(raised(&client.to_string(), "disk_slow")["node"], slow + 1);

    std::fs::write(&delays[slow], "0").unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    cluster.kill_node(other);
    cluster.apply(&change(changes + 1), TEST_TIMEOUT).await.unwrap();
}
