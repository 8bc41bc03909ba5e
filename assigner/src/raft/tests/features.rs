//! Log features: the time of their first use, and the nodes that are rejected then.

use bytes::Bytes;
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::origin::Operator;
use mandoline_proto::pb;
use prost::Message;

use super::kit::{NodeOptions, RaftTestCluster, TestHost, apply, job, start, until};
use super::storage::snapshot_meta;
use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::{Bootstrap, SnapshotSchedule};
use crate::raft::{MemberError, NodeFailure, ProposeError, state_machine};

#[tokio::test]
async fn a_feature_is_on_once_the_last_node_was_updated_and_older_ones_are_kept_out_from_then() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    cluster.features = &[Feature::Trial];
    for at in 0..3 {
        assert!(cluster.running().all(|(_, node)| !node.consensus.supports(Feature::Trial)));
        cluster.kill(at);
        cluster.up(at).await;
        cluster.propose(apply("a")).await;
    }
    for (_, node) in cluster.running() {
        until("the feature to be on", || node.consensus.supports(Feature::Trial)).await;
    }

    let via = Bootstrap::Join(vec![cluster.hosts[0].member.peer.clone()]);
    let mut host = TestHost::new(cluster.dir.path(), "old");
    let older = start(&mut host, NodeOptions::new(via.clone())).await.unwrap();
    let NodeFailure::Start(error) = older.consensus.failed().await else { panic!("it started") };
    assert!(matches!(&*error, RaftStartError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("install the version of the other nodes"), "{error}");

    // An operator cannot add the node either.
    cluster.propose(Command::MintNode).await;
    let leader = cluster.node(cluster.leader().await).consensus.clone();
    let added = leader.add_learner(NodeId(4), host.member.clone()).await;
    assert!(matches!(added, Err(MemberError::TooOld(_))), "{added:?}");
    older.stop().await;

    let mut host = TestHost::new(cluster.dir.path(), "new");
    let options = NodeOptions { features: &[Feature::Trial], ..NodeOptions::new(via) };
    let node = start(&mut host, options).await.unwrap();
    until("the new node to have the feature", || node.consensus.supports(Feature::Trial)).await;
}

#[tokio::test]
async fn a_leader_of_a_stored_log_enables_the_baseline_before_any_command_though_a_member_is_down()
{
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    for at in 0..3 {
        cluster.kill(at);
    }

    cluster.features = Feature::ALL;
    cluster.up(0).await;
    cluster.up(1).await;
    let leader = cluster.node(cluster.leader().await);
    let deletion = leader.propose(Command::DeleteJob { job: job("a"), force: false }).await;
    assert!(!matches!(deletion, Err(ProposeError::Refused(_))), "{deletion:?}");

    cluster.propose(apply("b")).await;
    cluster.all_have("b", 1).await;
    for (_, node) in cluster.running() {
        let features = node.consensus.state().features.clone();
        assert!(features.iter().eq(Feature::BASELINE), "newer ones wait: {features:?}");
    }
}

#[tokio::test]
async fn the_first_change_of_a_new_cluster_is_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let mut host = TestHost::new(dir.path(), "n1");
    let options = NodeOptions { features: Feature::ALL, ..NodeOptions::new(Bootstrap::Alone) };
    let node = start(&mut host, options).await.unwrap();
    // At once, so the cluster may have neither an identity nor features yet.
    let consensus = node.consensus.clone();
    let ann = Operator::new("ann");
    node.spawn(async move { consensus.propose_for(&ann, apply("a")).await }).await.unwrap();
    let state = node.consensus.state();
    let changes: Vec<_> = state.changes.iter().map(|change| change.by.as_str()).collect();
    assert_eq!((changes, state.jobs[&job("a")].specs.iter().len()), (vec!["ann"], 1));
    node.stop().await;
}

#[test]
fn a_snapshot_with_features_has_a_format_of_its_own() {
    let format = |state: &ClusterState| {
        let bytes = Bytes::from(pb::State::from(state).encode_to_vec());
        let head = state_machine::snapshot_header(snapshot_meta(), &bytes);
        state_machine::check_received_snapshot(&head, &bytes).unwrap();
        head.format
    };
    let mut state = ClusterState::default();
    state.apply(apply("a")).unwrap();
    assert_eq!(format(&state), 1);
    state.apply(Command::EnableFeature { feature: Feature::Trial }).unwrap();
    assert_eq!(format(&state), 2);
}
