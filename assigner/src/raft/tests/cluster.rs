//! Three nodes over TCP: elections, and nodes that catch up.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ClusterState, CommandError};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::task::TaskInfo;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use super::faulty_disk::{DiskFaults, FaultyDisk};
use super::kit::{
    NodeOptions, RaftTestCluster, RunningNode, TestHost, apply, job, start, until, until_found,
    version,
};
use crate::raft::config::{Bootstrap, SnapshotSchedule};
use crate::raft::disk::FILE;
use crate::raft::state_machine::ApplyEvent;
use crate::raft::{NodeFailure, ProposeError};

#[tokio::test]
async fn three_nodes_agree_and_go_on_without_the_one_that_led() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let led = cluster.leader().await;
    let id = cluster.node(led).consensus.status().cluster;
    cluster.kill(led);
    assert_eq!(version(&cluster.propose(apply("a")).await), 2);
    cluster.all_have("a", 2).await;
    cluster.up(led).await;
    cluster.all_have("a", 2).await;
    for (_, node) in cluster.running() {
        assert_eq!(node.consensus.status().cluster, id);
        until("the cluster's name", || node.consensus.state().cluster == id).await;
    }
}

#[tokio::test]
async fn a_follower_says_who_leads_and_a_leader_without_a_quorum_does_not_lead() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let consensus = cluster.node(follower).consensus.clone();
    let redirect = consensus.propose(apply("a")).await;
    let Err(ProposeError::NotLeader { leader: Some(redirect) }) = redirect else {
        panic!("{redirect:?}")
    };
    assert_eq!(redirect.client, cluster.hosts[leader].member.client);
    assert_eq!(redirect.node.0, leader as u64 + 1);
    let confirmed = consensus.confirm_leadership().await;
    assert!(matches!(confirmed, Err(ProposeError::NotLeader { .. })), "{confirmed:?}");
    cluster.node(leader).consensus.confirm_leadership().await.unwrap();
    until("all to be reachable", || {
        cluster
            .node(leader)
            .consensus
            .status()
            .members
            .iter()
            .all(|m| m.voter && m.reachable && m.matched.is_some())
    })
    .await;

    cluster.kill(follower);
    cluster.kill((leader + 2) % 3);
    until("the leader to notice that nobody answers", || !cluster.node(leader).leads()).await;
    let alone = cluster.node(leader).consensus.clone();
    assert!(alone.confirm_leadership().await.is_err());
    assert!(alone.propose(apply("a")).await.is_err());
}

#[tokio::test]
async fn a_node_that_was_away_catches_up_by_the_log_and_after_long_by_a_snapshot() {
    let mut cluster = RaftTestCluster::start(
        3,
        SnapshotSchedule { every: 40, keep: 10, ..SnapshotSchedule::default() },
    )
    .await;
    let away = (cluster.leader().await + 1) % 3;
    for (count, by_snapshot) in [(5, false), (200, true)] {
        cluster.kill(away);
        for _ in 0..count {
            cluster.propose(apply("a")).await;
        }
        let newest = cluster.node(cluster.leader().await).consensus.state().jobs[&job("a")].version;
        cluster.up(away).await;
        cluster.all_have("a", newest).await;
        let node = cluster.node(away);
        let installed = |event: &ApplyEvent| match event {
            ApplyEvent::SnapshotInstalled { state } => {
                state.jobs.get(&job("a")).is_some_and(|job| job.version > 5)
            }
            _ => false,
        };
        assert_eq!(node.events.lock().unwrap().iter().any(installed), by_snapshot);
    }
    let leader = cluster.leader().await;
    until("the log to be purged", || cluster.node(leader).consensus.status().purged > Some(100))
        .await;
}

#[tokio::test]
async fn every_node_tells_of_every_change_in_order() {
    let cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    for _ in 0..20 {
        cluster.propose(apply("a")).await;
    }
    let applied_indexes = |node: &RunningNode| -> Vec<u64> {
        let events = node.events.lock().unwrap();
        let applied = events.iter().filter_map(|event| match event {
            ApplyEvent::JobChanged { index, assignment, .. } => {
                (assignment.job == job("a")).then_some(*index)
            }
            _ => None,
        });
        applied.collect()
    };
    for (_, node) in cluster.running() {
        until("every change to be told of", || applied_indexes(node).len() >= 20).await;
        let indexes = applied_indexes(node);
        assert_eq!(indexes.len(), 20);
        assert!(indexes.is_sorted());
    }
}

#[tokio::test]
async fn all_nodes_killed_at_once_find_everything_again() {
    let mut cluster = RaftTestCluster::start(
        3,
        SnapshotSchedule { every: 30, keep: 5, ..SnapshotSchedule::default() },
    )
    .await;
    let mut acknowledged = 0;
    for round in 0..5 {
        for _ in 0..20 {
            acknowledged = version(&cluster.propose(apply("a")).await);
        }
        for at in 0..3 {
            cluster.kill(at);
        }
        for at in 0..3 {
            cluster.up(at).await;
        }
        cluster.all_have("a", acknowledged).await;
        // There are more versions if an answer was lost and the command was sent again.
        assert!(acknowledged >= (round + 1) * 20);
    }
}

#[tokio::test]
async fn a_leader_that_is_told_to_stop_hands_over_without_an_election_timeout() {
    let mut cluster = RaftTestCluster::start_without_elections(3).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].take().unwrap().stop().await;
    assert_eq!(version(&cluster.propose(apply("a")).await), 2);
}

#[tokio::test]
async fn the_lead_goes_where_it_is_sent() {
    let cluster = RaftTestCluster::start_without_elections(3).await;
    let leader = cluster.leader().await;
    let successor = (leader + 1) % 3;
    let to = cluster.node(successor).consensus.status().node.unwrap();
    assert_eq!(cluster.node(leader).consensus.transfer_leader(to).await, Ok(to));
    until("the heir to lead", || cluster.node(successor).leads()).await;
    assert!(cluster.node(leader).consensus.transfer_leader(to).await.is_err());
}

#[tokio::test]
async fn a_transfer_returns_the_node_that_was_elected() {
    let mut cluster = RaftTestCluster::start_without_elections(3).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let [dead, alive] = followers.map(|at| cluster.node(at).consensus.status().node.unwrap());
    cluster.kill(followers[0]);

    // The second transfer stands in for an election timeout, so that the winner is certain.
    let consensus = &cluster.node(leader).consensus;
    let elected = tokio::join!(consensus.transfer_leader(dead), consensus.transfer_leader(alive));
    assert_eq!(elected, (Ok(alive), Ok(alive)));
}

/// A task with as much metadata as is allowed.
fn heavy(job: &str, n: u64) -> Command {
    let name = format!("t{n}");
    let address = format!("t{n}:1");
    let mut info = TaskInfo::new(name.parse().unwrap(), 1, address.parse().unwrap());
    info.labels = (0..32).map(|label| (format!("{label:0128}"), "x".repeat(128))).collect();
    Command::Register { job: job.parse().unwrap(), info, stopped: None }
}

#[tokio::test]
async fn a_large_snapshot_travels_in_parts() {
    let snapshots = SnapshotSchedule { every: 20, keep: 5, ..SnapshotSchedule::default() };
    let mut cluster = RaftTestCluster::start(3, snapshots).await;
    let away = (cluster.leader().await + 1) % 3;
    cluster.kill(away);
    cluster.propose(apply("big")).await;
    for n in 0..300 {
        cluster.propose(heavy("big", n)).await;
    }
    cluster.up(away).await;
    let node = cluster.node(away);
    let tasks = |state: &ClusterState| {
        state.jobs.get(&job("big")).map_or(0, |job| job.assignment.tasks.len())
    };
    until("all tasks to be known", || tasks(&node.consensus.state()) == 300).await;
    let large = |event: &ApplyEvent| match event {
        ApplyEvent::SnapshotInstalled { state } => tasks(state) > 200,
        _ => false,
    };
    assert!(node.events.lock().unwrap().iter().any(large), "by a snapshot of two megabytes");
}

/// A line that carries two MiB a second to a listener, and any number back.
struct SlowLine {
    address: String,
    /// The bytes that the listener has received.
    carried: Arc<AtomicUsize>,
    line: JoinHandle<()>,
}

async fn slow_line(to: String) -> SlowLine {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let carried = Arc::<AtomicUsize>::default();
    let count_carried = Arc::clone(&carried);
    let line = async move {
        let mut under_way = JoinSet::new();
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(&to).await else { continue };
            let (mut from, mut back) = near.into_split();
            let (mut replies, mut on) = far.into_split();
            under_way.spawn(async move { drop(tokio::io::copy(&mut replies, &mut back).await) });
            let carried = Arc::clone(&count_carried);
            under_way.spawn(async move {
                let mut bytes = vec![0; 32 << 10];
                let mut pace = tokio::time::interval(Duration::from_millis(16));
                while let Ok(count @ 1..) = from.read(&mut bytes).await {
                    pace.tick().await;
                    if on.write_all(&bytes[..count]).await.is_err() {
                        break;
                    }
                    carried.fetch_add(count, Ordering::Relaxed);
                }
            });
        }
    };
    SlowLine { address, carried, line: tokio::spawn(line) }
}

#[tokio::test]
async fn a_command_of_several_megabytes_reaches_a_node_behind_a_slow_line() {
    let cluster = RaftTestCluster::start(1, SnapshotSchedule::default()).await;
    // The command is rejected, because there is no such job. But every node rejects it, once it has
    // the command.
    let loads = vec![Load::from_milli(u64::MAX); 400_000];
    let base = Generation { incarnation: 1, number: 1 };
    let store = Command::StoreLoads { job: job("big"), base, loads };
    let refused = cluster.node(0).propose(store).await;
    assert!(
        matches!(refused, Err(ProposeError::Refused(CommandError::NoSuchJob { .. }))),
        "{refused:?}"
    );
    cluster.propose(apply("a")).await;

    let mut host = TestHost::new(cluster.dir.path(), "n2");
    let SlowLine { address, carried, line } = slow_line(host.member.peer.clone()).await;
    host.member.peer = address;
    let join = Bootstrap::Join(vec![cluster.hosts[0].member.peer.clone()]);
    let node = start(&mut host, NodeOptions::new(join)).await.unwrap();
    until("all commands to arrive", || node.consensus.state().jobs.contains_key(&job("a"))).await;
    let carried = carried.load(Ordering::Relaxed);
    assert!(carried > 4_000_000, "the large command took another way: {carried} bytes");
    line.abort();
}

#[tokio::test]
async fn a_log_of_few_but_large_entries_is_kept_small_too() {
    let snapshots = SnapshotSchedule { every: 1_000_000, keep: 0, bytes: 100_000 };
    let cluster = RaftTestCluster::start(1, snapshots).await;
    cluster.propose(apply("big")).await;
    for n in 0..30 {
        cluster.propose(heavy("big", n)).await;
    }
    let status = || cluster.node(0).consensus.status();
    until("a snapshot", || status().snapshot.is_some()).await;
    until("the log to be purged", || status().purged.is_some()).await;
}

#[tokio::test]
async fn a_node_whose_disk_fails_stops_and_the_others_go_on() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    let sick = cluster.leader().await;
    // A faulty disk replaces the node's disk. Its content is copied, which no operator should do.
    cluster.nodes[sick].take().unwrap().stop().await;
    let media = FaultyDisk::default();
    media.overwrite(std::fs::read(cluster.hosts[sick].dir.join(FILE)).unwrap());
    let plug = |faults| Some(media.storage(faults));
    let storage = plug(DiskFaults { fail_at: Some(40), ..DiskFaults::default() });
    let options = NodeOptions { storage, ..NodeOptions::new(cluster.list()) };
    let node = start(&mut cluster.hosts[sick], options).await.unwrap();
    let failed = node.consensus.clone();
    let failed = tokio::spawn(async move { failed.failed().await });
    cluster.nodes[sick] = Some(node);
    let mut acknowledged = 0;
    while !failed.is_finished() {
        let at = cluster.running().find(|(at, node)| *at != sick && node.leads());
        let Some((_, node)) = at else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        if let Ok(applied) = node.propose(apply("a")).await {
            acknowledged = version(&applied);
        }
    }
    let failure = failed.await.unwrap();
    assert!(matches!(failure, NodeFailure::Disk(_)), "{failure}");
    assert!(failure.to_string().contains("free some space or replace the disk"), "{failure}");
    cluster.nodes[sick].take().unwrap().stop().await;
    let next = version(&cluster.propose(apply("a")).await);
    assert_eq!(next, acknowledged + 1);
    // With a working disk, the node continues from there.
    let options =
        NodeOptions { storage: plug(DiskFaults::default()), ..NodeOptions::new(cluster.list()) };
    cluster.nodes[sick] = Some(start(&mut cluster.hosts[sick], options).await.unwrap());
    cluster.all_have("a", next).await;
}

#[tokio::test]
async fn three_nodes_that_lose_power_at_once_lose_nothing_acknowledged() {
    let seed = 99;
    let mut prng = SplitMix64::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut hosts: Vec<_> = (1..=3).map(|n| TestHost::new(dir.path(), &format!("n{n}"))).collect();
    let media: Vec<_> = (0..3).map(|_| FaultyDisk::default()).collect();
    let bootstrap = Bootstrap::Together(hosts.iter().map(|host| host.member.clone()).collect());
    let mut acknowledged = 0;
    for cut in 0..8 {
        let mut nodes = Vec::new();
        for (host, media) in hosts.iter_mut().zip(&media) {
            let storage = Some(media.storage(DiskFaults::default()));
            let snapshots = SnapshotSchedule { every: 20, keep: 5, ..SnapshotSchedule::default() };
            let options = NodeOptions { storage, snapshots, ..NodeOptions::new(bootstrap.clone()) };
            nodes.push(start(host, options).await.unwrap());
        }
        let leader = until_found("a leader", || nodes.iter().find(|node| node.leads())).await;
        let found = leader.consensus.state().jobs.get(&job("a")).map_or(0, |job| job.version);
        assert!(
            found >= acknowledged,
            "cut {cut} of seed {seed}: {found}, and {acknowledged} was acknowledged"
        );
        let writes = prng.random_range(0..40_u64);
        for _ in 0..writes {
            match leader.propose(apply("a")).await {
                Ok(applied) => acknowledged = version(&applied),
                Err(error) => println!("cut {cut}: {error}"),
            }
        }
        // One more command is in flight when the power fails.
        let consensus = leader.consensus.clone();
        let last = tokio::spawn(async move { consensus.propose(apply("a")).await });
        tokio::task::yield_now().await;
        for media in &media {
            media.cut_power(&mut prng);
        }
        for node in nodes {
            node.kill();
        }
        last.abort();
    }
}
