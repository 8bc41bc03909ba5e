//! Nodes whose disks are slow, for a while or for good.

use std::time::Duration;

use tokio::time::timeout;

use super::kit::{RaftTestCluster, TEST_TIMEOUT, apply, until};
use crate::raft::config::{SnapshotSchedule, Timings};

const SLOW: Duration = Duration::from_millis(300);

async fn three_nodes() -> RaftTestCluster {
    let mut cluster = RaftTestCluster::prepare(3, SnapshotSchedule::default());
    cluster.timings = Timings::default();
    cluster.keep_disks_in_memory();
    cluster.all_up().await;
    cluster
}

#[tokio::test]
async fn a_node_has_the_whole_log_soon_after_its_disk_was_slow() {
    let mut cluster = three_nodes().await;
    let led = cluster.leader().await;
    let slow = (led + 1) % 3;
    let other = (led + 2) % 3;
    cluster.slow_down_disk(slow, 3 * SLOW);
    let mut version = 0;
    // Long enough that the leader abandons several streams to the slow node.
    for _ in 0..40 {
        version = super::kit::version(&cluster.propose(apply("a")).await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.slow_down_disk(slow, Duration::ZERO);
    cluster.all_have("a", version).await;
    cluster.kill(other);
    // The slow node is half of the majority now.
    timeout(TEST_TIMEOUT, cluster.propose(apply("a"))).await.expect("waited for a majority");
}

#[tokio::test]
async fn a_leader_stays_while_all_disks_are_slow() {
    let cluster = three_nodes().await;
    let led = cluster.leader().await;
    for at in 0..3 {
        cluster.slow_down_disk(at, SLOW);
    }
    // The nodes notice it with the first writes, and the leader may doubt its lead until then.
    for _ in 0..3 {
        cluster.propose(apply("a")).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut role = cluster.node(led).consensus.role();
    role.mark_unchanged();
    for _ in 0..10 {
        cluster.node(led).propose(apply("a")).await.unwrap();
    }
    assert!(!role.has_changed().unwrap(), "the leader was in doubt for a moment");
}

#[tokio::test]
async fn a_leader_with_a_slow_disk_hands_over() {
    let cluster = three_nodes().await;
    let led = cluster.leader().await;
    cluster.slow_down_disk(led, SLOW);
    for _ in 0..10 {
        cluster.propose(apply("a")).await;
        tokio::time::sleep(SLOW).await;
    }
    until("another leader", || cluster.running().any(|(at, node)| at != led && node.leads())).await;
}
