//! Membership: nodes that join and leave, that lost their disk, that belong elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use mandoline_core::log::command::{ClusterId, Command};
use mandoline_core::log::feature::Feature;
use mandoline_core::model::node_id::NodeId;
use mandoline_proto::pb;
use openraft::ChangeMembers;
use tonic::Status;

use super::kit::{
    NodeOptions, RaftTestCluster, RunningNode, TestHost, apply, start, until, version,
};
use crate::raft::address_book::AddressBook;
use crate::raft::bootstrap::RaftStartError;
use crate::raft::config::{Bootstrap, PeerTransport, SnapshotSchedule};
use crate::raft::peer::{FOREIGN, OwnIdentity, PeerDialer, rejection_kind};
use crate::raft::wire::NodeIdentity;
use crate::raft::{MemberError, MemberTransition, NodeFailure, ProposeError};

/// Removes a member. On a busy machine, the leader may change meanwhile, and members may answer
/// late.
async fn remove(cluster: &RaftTestCluster, node: NodeId) {
    loop {
        let leader = cluster.leader().await;
        match cluster.node(leader).consensus.remove_member(node).await {
            Err(MemberError::NotLeader { .. } | MemberError::NoMajority { .. }) => {}
            removed => return removed.unwrap(),
        }
    }
}

#[tokio::test]
async fn a_node_that_lost_its_disk_is_refused_under_its_id_and_joins_under_a_fresh_one() {
    let mut cluster = RaftTestCluster::start(
        3,
        SnapshotSchedule { every: 50, keep: 10, ..SnapshotSchedule::default() },
    )
    .await;
    for _ in 0..100 {
        cluster.propose(apply("a")).await;
    }
    // Not the leader, to save an election.
    let lost = (cluster.leader().await + 1) % 3;
    cluster.kill(lost);
    let old = NodeId(lost as u64 + 1);
    cluster.hosts[lost].dir = cluster.dir.path().join("a new disk");

    let bootstrap = cluster.list();
    let node = start(&mut cluster.hosts[lost], NodeOptions::new(bootstrap)).await.unwrap();
    let NodeFailure::Start(error) = node.consensus.failed().await else {
        panic!("it did not start")
    };
    let RaftStartError::DiskGone { node: who, peer, .. } = &*error else { panic!("{error}") };
    assert_eq!(*who, old);
    assert!(error.to_string().contains(&format!("mandoline assigner --join {peer}")), "{error}");
    assert!(error.to_string().contains(&format!("mandoline cluster remove {old}")), "{error}");
    node.stop().await;

    let options = NodeOptions::new(Bootstrap::Join(vec![peer.clone()]));
    // At another address, the old member stays in the list.
    let mut host = TestHost::new(cluster.dir.path(), "n4");
    let node = start(&mut host, options).await.unwrap();
    until("the new node to vote", || {
        node.consensus.status().members.iter().any(|m| m.node == NodeId(4) && m.voter)
    })
    .await;
    assert_eq!(node.consensus.status().node, Some(NodeId(4)));
    let consensus = node.consensus.clone();
    cluster.nodes.push(Some(node));
    assert_eq!(consensus.remove_member(NodeId(9)).await, Err(MemberError::NoSuchMember(NodeId(9))));
    remove(&cluster, old).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 101).await;
    let left: Vec<_> = (1..=4).map(NodeId).filter(|node| *node != old).collect();
    let members = || consensus.status().members.iter().map(|m| m.node).collect::<Vec<_>>();
    until("the others to be left", || members() == left).await;
    // An id is never assigned twice.
    assert_eq!(consensus.state().last_node, 4);
}

#[tokio::test]
async fn a_node_that_joins_a_cluster_in_its_first_moment_gets_an_id_of_its_own() {
    let mut cluster = RaftTestCluster::prepare(1, SnapshotSchedule::default());
    cluster.features = Feature::ALL;
    cluster.keep_disks_in_memory();
    // So the founder leads for a while before its first entries are on disk.
    cluster.slow_down_disk(0, Duration::from_millis(100));
    cluster.up(0).await;
    let join = Bootstrap::Join(vec![cluster.hosts[0].member.peer.clone()]);
    let options = NodeOptions { features: Feature::ALL, ..NodeOptions::new(join) };
    let node = start(&mut TestHost::new(cluster.dir.path(), "n2"), options).await.unwrap();
    until("the new node to have an id", || node.consensus.status().node.is_some()).await;
    assert_eq!(node.consensus.status().node, Some(NodeId(2)));
}

#[tokio::test]
async fn a_learner_listens_before_it_votes_and_the_last_voter_stays() {
    let mut cluster = RaftTestCluster::start_without_elections(1).await;
    let consensus = cluster.node(0).consensus.clone();
    cluster.propose(apply("a")).await;
    let host = TestHost::new(cluster.dir.path(), "n2");
    let never_minted = consensus.add_learner(NodeId(2), host.member.clone()).await;
    assert_eq!(never_minted, Err(MemberError::NotMinted(NodeId(2))));
    assert_eq!(consensus.remove_member(NodeId(1)).await, Err(MemberError::LastVoter(NodeId(1))));
    assert_eq!(consensus.promote(NodeId(2)).await, Err(MemberError::NoSuchMember(NodeId(2))));

    let join = Bootstrap::Join(vec![cluster.hosts[0].member.peer.clone()]);
    cluster.hosts.push(host);
    let options = NodeOptions { timings: cluster.timings, ..NodeOptions::new(join) };
    let node = start(&mut cluster.hosts[1], options).await.unwrap();
    until("two voters", || consensus.status().members.iter().filter(|m| m.voter).count() == 2)
        .await;
    cluster.nodes.push(Some(node));
    cluster.all_have("a", 1).await;
    // A leader that is to be removed first transfers its leadership, and the new leader removes it.
    let (gone, new_leader) = loop {
        let leader = NodeId(cluster.leader().await as u64 + 1);
        match cluster.node(leader.0 as usize - 1).consensus.remove_member(leader).await {
            Err(MemberError::NotLeader { leader: Some(new_leader) }) => {
                break (leader, new_leader.node);
            }
            // On a busy machine, the other one may take over only after the answer.
            Err(MemberError::NotLeader { leader: None }) => {}
            removed => panic!("{removed:?}"),
        }
    };
    assert_eq!(new_leader.0, 3 - gone.0);
    let other = cluster.node(new_leader.0 as usize - 1);
    until("the other one to lead", || other.leads()).await;
    other.consensus.remove_member(gone).await.unwrap();
    let members = || other.consensus.status().members;
    until("one member to be left", || members().len() == 1).await;
    assert_eq!(members()[0].node, new_leader);
    other.propose(apply("a")).await.unwrap();
}

#[tokio::test]
async fn a_node_that_is_not_there_is_not_added_and_costs_no_quorum() {
    let cluster = RaftTestCluster::start(1, SnapshotSchedule::default()).await;
    let named = || cluster.node(0).consensus.state().cluster.is_some();
    until("a cluster with a name", named).await;
    cluster.propose(Command::MintNode).await;
    // No node serves there.
    let dead = TestHost::new(cluster.dir.path(), "n2").member;
    let consensus = cluster.node(0).consensus.clone();
    let within = Duration::from_secs(1);
    let adder = consensus.clone();
    let member = dead.clone();
    let added =
        cluster.node(0).spawn(async move { adder.add_member(NodeId(2), member, within).await });
    let expected = MemberError::NotCaughtUp { node: NodeId(2), peer: dead.peer.clone(), within };
    assert!(expected.to_string().contains(&dead.peer), "{expected}");
    assert_eq!(added.await, Err(expected));
    until("one member to be left", || consensus.status().members.len() == 1).await;
    assert_eq!(version(&cluster.propose(apply("a")).await), 1);
    // A voter may be added again, at no risk.
    let me = cluster.hosts[0].member.clone();
    assert_eq!(consensus.add_member(NodeId(1), me, within).await, Ok(()));
}

#[tokio::test]
async fn a_node_that_was_removed_is_refused_when_it_comes_back_with_its_old_disk() {
    // Without elections, the first node leads all the time. The returning node asks only once, and
    // needs a leader then.
    let mut cluster = RaftTestCluster::start_without_elections(1).await;
    let consensus = cluster.node(0).consensus.clone();
    let via = cluster.hosts[0].member.peer.clone();
    let timings = cluster.timings;
    let join = || NodeOptions { timings, ..NodeOptions::new(Bootstrap::Join(vec![via.clone()])) };
    for n in [2, 3] {
        let mut host = TestHost::new(cluster.dir.path(), &format!("n{n}"));
        cluster.nodes.push(Some(start(&mut host, join()).await.unwrap()));
        cluster.hosts.push(host);
        let votes = || consensus.status().members.iter().any(|m| m.node.0 == n && m.voter);
        until("the new node to vote", votes).await;
    }
    cluster.kill(2);
    consensus.remove_member(NodeId(3)).await.unwrap();
    // Its own log has it as a voter.
    let again = start(&mut cluster.hosts[2], join()).await.unwrap();
    let NodeFailure::Start(error) = again.consensus.failed().await else { panic!("it started") };
    assert!(matches!(&*error, RaftStartError::Removed { node: NodeId(3), .. }), "{error}");
    assert!(error.to_string().contains("empty its data directory"), "{error}");
    again.stop().await;
    let members = consensus.status().members;
    assert!(members.iter().all(|member| member.node.0 != 3), "{members:?}");
    // The node follows the advice of the error.
    cluster.hosts[2].dir = cluster.dir.path().join("emptied");
    cluster.nodes[2] = Some(start(&mut cluster.hosts[2], join()).await.unwrap());
    until("it to vote as n4", || {
        consensus.status().members.iter().any(|m| m.node == NodeId(4) && m.voter)
    })
    .await;
    // A node that was not removed returns as usual.
    cluster.kill(1);
    cluster.nodes[1] = Some(start(&mut cluster.hosts[1], join()).await.unwrap());
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
}

#[tokio::test]
async fn a_call_from_another_cluster_or_to_another_node_or_in_another_protocol_is_refused() {
    let cluster = RaftTestCluster::start(1, SnapshotSchedule::default()).await;
    let node = cluster.node(0);
    let ours = node.consensus.status().cluster.unwrap();
    let term = node.consensus.status().term;
    let peer = cluster.hosts[0].member.peer.clone();
    let vote = |cluster, to, transport: PeerTransport| {
        let peer = peer.clone();
        async move {
            let known = OwnIdentity::default();
            known.set(NodeIdentity { cluster, node: NodeId(7), founders: vec![] });
            let dialer = Arc::new(PeerDialer::new(transport, known, AddressBook::default()));
            let vote = pb::RaftVote { term: 1_000, node: 7, committed: false };
            let message =
                pb::RaftVoteRequest { vote: Some(vote), ..pb::RaftVoteRequest::default() };
            let status =
                dialer.client(&peer).unwrap().vote(dialer.request(Some(to), message)).await;
            status.map(|_| ()).unwrap_err()
        }
    };
    let kind = |status: &Status| rejection_kind(status).map(str::to_owned);
    let foreign = vote(ClusterId(ours.0 ^ 1), NodeId(1), PeerTransport::plain()).await;
    assert_eq!(kind(&foreign).as_deref(), Some(FOREIGN), "{foreign}");
    assert!(foreign.message().contains(&ours.to_string()), "{foreign}");
    let other = vote(ours, NodeId(2), PeerTransport::plain()).await;
    assert_eq!(kind(&other).as_deref(), Some("other-node"), "{other}");
    let newer = PeerTransport {
        sign: Arc::new(|metadata| {
            drop(metadata.insert("mandoline-protocol", "2".parse().unwrap()));
        }),
        ..PeerTransport::plain()
    };
    let newer = vote(ours, NodeId(1), newer).await;
    assert_eq!(kind(&newer).as_deref(), Some("protocol"), "{newer}");
    assert_eq!(node.consensus.status().term, term, "a stranger's term counts for nothing");
}

#[tokio::test]
async fn nodes_that_were_given_different_lists_do_not_found_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut hosts: Vec<_> = (1..=3).map(|n| TestHost::new(dir.path(), &format!("n{n}"))).collect();
    let list: Vec<_> = hosts.iter().map(|host| host.member.clone()).collect();
    let mut other = list.clone();
    other.swap(1, 2);
    let mut nodes = Vec::new();
    for (at, host) in hosts.iter_mut().enumerate() {
        let list = if at == 2 { &other } else { &list };
        let options = NodeOptions::new(Bootstrap::Together(list.clone()));
        nodes.push(start(host, options).await.unwrap());
    }
    let NodeFailure::Start(error) = nodes[0].consensus.failed().await else { panic!("it started") };
    assert!(matches!(&*error, RaftStartError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("same list in the same order"), "{error}");
}

#[tokio::test]
async fn a_node_that_is_not_in_its_own_list_or_was_told_nothing_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut host = TestHost::new(dir.path(), "n1");
    let other = TestHost::new(dir.path(), "n2").member;
    let error =
        start(&mut host, NodeOptions::new(Bootstrap::Together(vec![other]))).await.map(drop);
    assert!(matches!(error, Err(RaftStartError::NotListed { .. })), "{error:?}");
    let twice = Bootstrap::Together(vec![host.member.clone(), host.member.clone()]);
    let error = start(&mut host, NodeOptions::new(twice)).await.map(drop);
    assert!(matches!(error, Err(RaftStartError::Config(_))), "{error:?}");
    let error = start(&mut host, NodeOptions::new(Bootstrap::Refuse)).await.map(drop);
    assert!(matches!(error, Err(RaftStartError::Empty)), "{error:?}");
}

#[tokio::test]
async fn nodes_that_all_have_moved_find_each_other_by_the_list_and_the_log_learns_of_it() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 1).await;
    for at in 0..3 {
        cluster.kill(at);
    }
    for (at, host) in cluster.hosts.iter_mut().enumerate() {
        // The same directory by its name, and another port.
        *host = TestHost::new(cluster.dir.path(), &format!("n{}", at + 1));
    }
    for at in 0..3 {
        cluster.up(at).await;
    }
    cluster.propose(apply("a")).await;
    cluster.all_have("a", 2).await;
    let hosts: Vec<_> = cluster.hosts.iter().map(|host| host.member.clone()).collect();
    for (_, node) in cluster.running() {
        let known =
            || node.consensus.status().members.into_iter().map(|m| m.member).collect::<Vec<_>>();
        until("every node to know where the others are", || known() == hosts).await;
    }
}

#[tokio::test]
async fn two_of_three_found_nothing_until_the_third_is_there() {
    let dir = tempfile::tempdir().unwrap();
    let mut hosts: Vec<_> = (1..=3).map(|n| TestHost::new(dir.path(), &format!("n{n}"))).collect();
    let list = Bootstrap::Together(hosts.iter().map(|host| host.member.clone()).collect());
    let mut nodes = Vec::new();
    for host in hosts.iter_mut().take(2) {
        nodes.push(start(host, NodeOptions::new(list.clone())).await.unwrap());
    }
    let early = nodes[0].consensus.propose(apply("a")).await;
    assert!(matches!(early, Err(ProposeError::NotLeader { leader: None })), "{early:?}");
    assert_eq!(nodes[0].consensus.status().cluster, None);
    // The founder may be killed while it waits, and continue as another process.
    nodes.remove(0).kill();
    nodes.push(start(&mut hosts[0], NodeOptions::new(list.clone())).await.unwrap());
    nodes.push(start(&mut hosts[2], NodeOptions::new(list)).await.unwrap());
    until("a leader", || nodes.iter().any(RunningNode::leads)).await;
    let named = || nodes.iter().all(|node| node.consensus.state().cluster.is_some());
    until("a cluster with a name", named).await;
    let ids: BTreeSet<_> = nodes.iter().map(|node| node.consensus.state().cluster).collect();
    assert_eq!(ids.len(), 1);
}

#[tokio::test]
async fn a_change_that_was_broken_off_half_way_is_finished() {
    let mut cluster = RaftTestCluster::start_without_elections(7).await;
    let leader = cluster.leader().await;
    let gone = (leader + 1) % 7;
    let raft = cluster.node(leader).consensus.node.raft.current().unwrap();
    // The change of a single voter has only one step.
    let remove = |after: [usize; 2]| {
        ChangeMembers::RemoveVoters(after.map(|after| ((leader + after) % 7) as u64 + 1).into())
    };
    // Raft has the request when this future is dropped, and takes only the first step.
    let broken_off = raft.change_membership(remove([1, 2]), false).now_or_never();
    assert!(broken_off.is_none(), "{broken_off:?}");
    let members = |at: usize| cluster.node(at).consensus.status().members;
    until("the nodes to be gone", || members(leader).len() == 5).await;
    assert!(members(leader).iter().all(|member| member.change.is_none() && member.voter));

    // The next leader finishes it, too.
    let change = remove([3, 4]);
    let led = cluster.node(leader).consensus.clone();
    let turn = led.node.membership_lock.lock().await;
    assert!(raft.change_membership(change, false).now_or_never().is_none());
    let leaving =
        || members(leader).iter().any(|member| member.change == Some(MemberTransition::Leaving));
    until("the change to be under way", leaving).await;
    let last = (leader + 5) % 7;
    cluster.node(leader).consensus.transfer_leader(NodeId(last as u64 + 1)).await.unwrap();
    until("three members to be left", || members(last).len() == 3).await;
    drop(turn);
    cluster.kill(gone);
    cluster.propose(apply("a")).await;
}

#[tokio::test]
async fn a_node_is_not_removed_if_the_others_could_not_agree_without_it() {
    let mut cluster = RaftTestCluster::start(3, SnapshotSchedule::default()).await;
    let leader = cluster.leader().await;
    let down = (leader + 1) % 3;
    let up = (leader + 2) % 3;
    let id = |at: usize| NodeId(at as u64 + 1);
    cluster.kill(down);
    let consensus = cluster.node(leader).consensus.clone();
    let removed = consensus.remove_member(id(up)).await;
    assert_eq!(removed, Err(MemberError::NoMajority { node: id(up), silent: vec![id(down)] }));
    cluster.propose(apply("a")).await;
    remove(&cluster, id(down)).await;
    cluster.propose(apply("a")).await;
}
