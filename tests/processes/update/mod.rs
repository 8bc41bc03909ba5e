//! Rolling updates from the released version, whose program these tests need.

mod cluster;
mod state;

use std::path::Path;

use mandoline_lab::bench::processes::{Cluster, Process};
use mandoline_tests::wait::TEST_TIMEOUT;

/// Stops an assigner, and restarts it with this program and its old data.
async fn restart_node(cluster: &mut Cluster, index: usize, program: &Path) {
    stop(&mut cluster.nodes[index].process.take().expect("it runs")).await;
    program.clone_into(&mut cluster.program);
    cluster.start_node(index).unwrap();
    cluster.settled(TEST_TIMEOUT).await.unwrap();
}

/// Sends SIGTERM, and waits for an exit without an error.
async fn stop(process: &mut Process) {
    process.terminate().unwrap();
    let ended = process.wait_ended(TEST_TIMEOUT).await.unwrap();
    assert!(ended.success(), "{ended}: {}", process.log_tail());
}

/// Returns the value of `--assigners`.
fn assigners(cluster: &Cluster) -> String {
    let clients: Vec<String> = cluster.nodes.iter().map(|node| node.client.to_string()).collect();
    clients.join(",")
}
