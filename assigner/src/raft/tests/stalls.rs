//! A cluster that has seen stalls waits for a silent leader, but not for ever.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use tokio::time::timeout;

use super::far_peers::apart;
use super::kit::{RaftTestCluster, TEST_TIMEOUT, apply, until, version};
use crate::raft::adaptive_timings::SAMPLES_MIN;
use crate::raft::config::Timings;
use crate::raft::pre_vote::refuses_pre_vote;

/// Returns three nodes that have seen a stall of a second, and their leader.
async fn after_a_stall() -> (RaftTestCluster, usize) {
    let cluster = apart(3, Duration::ZERO).await;
    for (_, running) in cluster.running() {
        let node = &running.consensus.node;
        node.raft.stalls.inject(Duration::from_secs(1));
        // On a busy machine all real replies may be slow, and other timings would cost the lead.
        for host in &cluster.hosts {
            for _ in 0..SAMPLES_MIN {
                node.dialer.round_trips().note(&host.member.peer, Duration::from_millis(1));
            }
        }
    }
    let newest = version(&cluster.propose(apply("a")).await);
    cluster.all_have("a", newest).await;
    let led = cluster.leader().await;
    (cluster, led)
}

fn set_reachable(cluster: &RaftTestCluster, node: usize, is_reachable: bool) {
    let network = cluster.network.as_ref().unwrap();
    for other in [(node + 1) % 3, (node + 2) % 3] {
        network.set_open(&cluster.hosts, node, other, is_reachable);
        network.set_open(&cluster.hosts, other, node, is_reachable);
    }
}

#[tokio::test]
async fn a_leader_keeps_its_role_through_a_silence_and_confirms_it_only_afterwards() {
    let (cluster, led) = after_a_stall().await;
    let leader = cluster.node(led).consensus.clone();
    let mut role = leader.role();
    role.mark_unchanged();
    set_reachable(&cluster, led, false);
    let confirmed = tokio::spawn(async move { leader.confirm_leadership().await });
    // A calm cluster has another leader after two of these timeouts.
    tokio::time::sleep(Timings::default().election_max * 5 / 2).await;
    assert!(!confirmed.is_finished());
    set_reachable(&cluster, led, true);
    confirmed.await.unwrap().unwrap();
    assert!(!role.has_changed().unwrap());
}

#[tokio::test]
async fn a_node_notices_that_the_leader_does_not_reach_it() {
    // The test needs a leader that stays, and a busy machine would otherwise cause elections.
    let (cluster, led) = after_a_stall().await;
    let cut_off = (led + 1) % 3;
    let hears = || cluster.node(cut_off).consensus.has_leader_contact();
    until("it to hear the leader", hears).await;
    cluster.network.as_ref().unwrap().cut(&cluster.hosts, led, cut_off);
    until("it to miss the leader", || !hears()).await;
    assert!(cluster.node(led).consensus.has_leader_contact(), "the leader hears itself");
}

#[tokio::test]
async fn a_leader_that_stays_silent_is_replaced() {
    let (cluster, led) = after_a_stall().await;
    set_reachable(&cluster, led, false);
    let other_leads = || cluster.running().any(|(at, node)| at != led && node.leads());
    until("another leader", || other_leads() && !cluster.node(led).leads()).await;
}

#[tokio::test]
async fn voters_do_not_wait_for_a_leader_whose_process_has_ended() {
    let mut cluster = RaftTestCluster::start_without_elections(3).await;
    let led = cluster.leader().await;
    let newest = version(&cluster.propose(apply("a")).await);
    cluster.all_have("a", newest).await;
    let voter = Arc::clone(&cluster.node((led + 1) % 3).consensus.node);
    let metrics = voter.raft.metrics().unwrap();
    let leader = NodeId(metrics.current_leader.unwrap());
    let stands_by = async || {
        voter.raft.stalls.inject(Duration::from_secs(1));
        voter.raft.stalls.note_contact(leader, Timings::default().heartbeat);
        refuses_pre_vote(&voter, &metrics).await
    };
    assert!(stands_by().await);
    cluster.kill(led);
    timeout(TEST_TIMEOUT, async { while stands_by().await {} }).await.unwrap();
}
