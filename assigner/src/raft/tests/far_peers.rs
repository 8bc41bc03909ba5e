//! Nodes that are far from each other, and networks with broken links.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use super::kit::{RaftTestCluster, TEST_TIMEOUT, apply, until};
use super::relay::Network;
use crate::raft::config::{SnapshotSchedule, Timings};

pub(super) async fn apart(count: usize, delay: Duration) -> RaftTestCluster {
    apart_with(count, delay, Timings::default()).await
}

async fn apart_with(count: usize, delay: Duration, timings: Timings) -> RaftTestCluster {
    let mut cluster = RaftTestCluster::prepare(count, SnapshotSchedule::default());
    cluster.timings = timings;
    cluster.keep_disks_in_memory();
    cluster.network = Some(Network::new(&cluster.hosts, delay));
    for at in 0..count {
        cluster.up(at).await;
    }
    cluster
}

/// Starts nodes at this distance, twice. With the usual timeouts they would abandon each vote
/// before its answer arrives, so they would never have a leader.
async fn led_at(delay: Duration) {
    let round_trip = 2 * delay;
    let mut cluster = apart(3, delay).await;
    cluster.propose(apply("a")).await;
    // All nodes know the distance again after a restart.
    for at in 0..3 {
        cluster.kill(at);
    }
    for at in 0..3 {
        cluster.up(at).await;
    }
    cluster.propose(apply("a")).await;
    let fit = |timings: Timings| timings.heartbeat > round_trip;
    let all_fit = || cluster.running().all(|(_, node)| fit(node.consensus.node.raft.timings()));
    until("timings that fit the distance", all_fit).await;
    has_a_leader_that_stays(&cluster, round_trip).await;
}

/// Waits for a leader that stays for two election timeouts, without commands between its
/// heartbeats. If the timeouts did not fit the distance, no leader would.
async fn has_a_leader_that_stays(cluster: &RaftTestCluster, round_trip: Duration) {
    let long = 2 * Timings::default().for_round_trip(round_trip).election_max;
    let stays = async {
        loop {
            let led = cluster.leader().await;
            let mut role = cluster.node(led).consensus.role();
            let ended = role.wait_for(|role| role.leader_term().is_none());
            if timeout(long, ended).await.is_err() {
                return;
            }
        }
    };
    timeout(TEST_TIMEOUT, stays).await.expect("waited for a leader that stays");
}

#[tokio::test]
async fn nodes_50_ms_apart_have_a_leader_that_stays() {
    led_at(Duration::from_millis(50)).await;
}

#[tokio::test]
async fn nodes_150_ms_apart_have_a_leader_that_stays() {
    led_at(Duration::from_millis(150)).await;
}

#[tokio::test]
async fn nodes_300_ms_apart_have_a_leader_that_stays() {
    led_at(Duration::from_millis(300)).await;
}

#[tokio::test]
async fn a_command_takes_one_round_trip() {
    // No heartbeat is due and no call times out during the test.
    let timings = Timings {
        heartbeat: 2 * TEST_TIMEOUT,
        election_min: 10 * TEST_TIMEOUT,
        election_max: 20 * TEST_TIMEOUT,
        proposal_timeout: TEST_TIMEOUT,
    };
    let cluster = apart_with(3, Duration::ZERO, timings).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let led = cluster.leader().await;
    let followers = [(led + 1) % 3, (led + 2) % 3];
    let network = cluster.network.as_ref().unwrap();
    let last_entry = |at| {
        let metrics = cluster.node(at).consensus.node.raft.current().unwrap().metrics();
        metrics.borrow_watched().last_log_index
    };
    let before = last_entry(led);
    // Data passes only to the followers at first, and then only back.
    for follower in followers {
        network.set_open(&cluster.hosts, follower, led, false);
    }
    let turn_round = async {
        until("the entry to arrive", || followers.iter().all(|at| last_entry(*at) > before)).await;
        for follower in followers {
            network.set_open(&cluster.hosts, led, follower, false);
            network.set_open(&cluster.hosts, follower, led, true);
        }
    };
    let (applied, ()) = tokio::join!(cluster.node(led).propose(apply("a")), turn_round);
    applied.unwrap();
}

#[tokio::test]
async fn a_leader_that_reaches_one_of_four_gives_way_to_that_one() {
    let cluster = apart(5, Duration::ZERO).await;
    let led = cluster.leader().await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let middle = (led + 1) % 5;
    let network = cluster.network.as_ref().unwrap();
    for one in (0..5).filter(|one| *one != middle) {
        for other in (one + 1..5).filter(|other| *other != middle) {
            network.cut(&cluster.hosts, one, other);
        }
    }
    until("the node to lead that reaches all", || cluster.node(middle).leads()).await;
    cluster.node(middle).propose(apply("a")).await.unwrap();
    cluster.all_have("a", 2).await;
}
