//! Nodes that return with less data than before, or at another address.

use mandoline_core::model::node_id::NodeId;

use super::kit::{NodeOptions, RaftTestCluster, RunningNode, TestHost, apply, start, until};
use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::{Bootstrap, SnapshotSchedule};
use crate::raft::disk::FILE;
use crate::raft::{MemberError, NodeFailure};

#[tokio::test]
async fn a_node_on_an_older_copy_of_its_disk_does_not_start_and_says_how_to_replace_it() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    let old = (cluster.leader().await + 1) % 3;
    let file = cluster.hosts[old].dir.join(FILE);
    let copy = cluster.dir.path().join("copy");
    cluster.nodes[old].take().unwrap().stop().await;
    std::fs::copy(&file, &copy).unwrap();
    cluster.up(old).await;
    for _ in 0..20 {
        cluster.propose(apply("a")).await;
    }
    cluster.all_have("a", 21).await;
    cluster.nodes[old].take().unwrap().stop().await;
    std::fs::copy(&copy, &file).unwrap();
    cluster.up(old).await;

    let node = cluster.nodes[old].take().unwrap();
    let NodeFailure::Start(error) = node.consensus.failed().await else { panic!("it started") };
    let id = NodeId(old as u64 + 1);
    assert!(matches!(&*error, RaftStartError::OldDisk { node, .. } if *node == id), "{error}");
    assert!(error.to_string().contains("mandoline assigner --join"), "{error}");
    assert!(error.to_string().contains(&format!("mandoline cluster remove {id}")), "{error}");
    node.stop().await;
    cluster.propose(apply("a")).await;
}

fn voters(node: &RunningNode) -> Vec<u64> {
    let members = node.consensus.status().members;
    members.iter().filter(|member| member.voter).map(|member| member.node.0).collect()
}

#[tokio::test]
async fn a_node_names_the_members_while_its_raft_is_replaced() {
    let cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    let follower = cluster.node((cluster.leader().await + 1) % 3);
    until("the follower to know all members", || voters(follower).len() == 3).await;
    let _replacing = follower.consensus.node.raft.lock().await;
    follower.consensus.node.raft.end().await.unwrap();
    assert_eq!(voters(follower), [1, 2, 3]);
}

#[tokio::test]
async fn a_node_that_lost_its_disk_and_joins_at_the_same_address_takes_its_own_place() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    let lost = (cluster.leader().await + 1) % 3;
    let other = (lost + 1) % 3;
    cluster.kill(lost);
    cluster.hosts[lost].dir = cluster.dir.path().join("a new disk");
    let join = Bootstrap::Join(vec![cluster.hosts[other].member.peer.clone()]);
    let node = start(&mut cluster.hosts[lost], NodeOptions::new(join)).await.unwrap();
    let expected: Vec<u64> = (1..=4).filter(|id| *id != lost as u64 + 1).collect();
    until("the new number in the place of the old one", || voters(&node) == expected).await;
    cluster.nodes[lost] = Some(node);
    // The cluster can lose one more node here.
    cluster.kill(other);
    cluster.propose(apply("a")).await;
}

#[tokio::test]
async fn a_member_that_is_added_with_another_address_is_looked_for_there() {
    let mut cluster = RaftTestCluster::start_without_elections(3).await;
    let leader = cluster.leader().await;
    let moved = (leader + 1) % 3;
    let id = NodeId(moved as u64 + 1);
    let consensus = cluster.node(leader).consensus.clone();
    let known = || {
        let members = consensus.status().members;
        members.into_iter().find(|member| member.node == id).unwrap().member
    };
    let before = known();

    let nowhere = TestHost::new(cluster.dir.path(), "nowhere").member;
    let added = consensus.add_member(id, nowhere.clone(), super::kit::TEST_TIMEOUT).await;
    assert_eq!(added, Err(MemberError::NotThere { node: id, peer: nowhere.peer }));
    assert_eq!(known(), before);

    let mut member = before.clone();
    member.client = "elsewhere:7400".to_owned();
    consensus.add_member(id, member.clone(), super::kit::TEST_TIMEOUT).await.unwrap();
    assert_eq!(known(), member);
    cluster.kill((leader + 2) % 3);
    cluster.propose(apply("a")).await;
}
