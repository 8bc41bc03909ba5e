//! Membership: operators add nodes, change their addresses and remove them.

use std::collections::BTreeSet;
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as RaftInstant};
use tokio::time::Instant;

use crate::raft::Consensus;
use crate::raft::leadership::{step_down, transfer_leadership};
use crate::raft::membership_change::{caught_up, lock_membership};
use crate::raft::node::LEADER_RETRY_EVERY;
use crate::raft::peer::PeerRejection;
use crate::raft::role::{LeaderAddress, RaftRole, address_of};
use crate::raft::runner::Raft;
use crate::raft::types::{ClusterMember, Types};
use crate::raft::wire;

/// The timeout for a node that an operator adds to catch up. It is shorter than the ten seconds
/// that operators wait for an answer.
pub const ADD_MEMBER_TIMEOUT: Duration = Duration::from_secs(8);

/// A reason why the members were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Only the leader can change the members.
    #[error("this node is not the leader{}", .leader.as_ref().map_or(String::new(), |leader| format!(": ask {leader}")))]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<LeaderAddress>,
    },
    /// There is no such member.
    #[error("{0} is not a member: `mandoline status` lists the members")]
    NoSuchMember(NodeId),
    /// No node has this id yet, so a later node may get it.
    #[error("{0} has never existed: a node gets its id when it joins")]
    NotMinted(NodeId),
    /// The node cannot read the log.
    #[error(transparent)]
    TooOld(PeerRejection),
    /// The last voter cannot go, because no quorum would be left.
    #[error("{0} is the last voter: add another node first, or stop this one for good")]
    LastVoter(NodeId),
    /// The new node has not caught up in time, so it does not vote.
    #[error(
        "{node} has not caught up within {} s, so it was not added: check that it is running and reachable at {peer}, \
         then add it again", .within.as_secs()
    )]
    NotCaughtUp {
        /// The node.
        node: NodeId,
        /// The address that was tried.
        peer: String,
        /// The time that it had.
        within: Duration,
    },
    /// The remaining voters could not form a quorum.
    #[error(
        "removing {node} would leave no majority of reachable voters, because {} cannot be reached: start or remove \
         the unreachable nodes first",
        list(.silent)
    )]
    NoMajority {
        /// The node to remove.
        node: NodeId,
        /// The voters that do not answer.
        silent: Vec<NodeId>,
    },
    /// The member does not answer at its new address.
    #[error("{node} does not answer at {peer}: start it there first, or check the address")]
    NotThere {
        /// The node.
        node: NodeId,
        /// The address that was tried.
        peer: String,
    },
    /// Another change is in progress.
    #[error("another membership change is in progress: retry when it is done")]
    InProgress,
    /// The change may have happened, or may still happen.
    #[error(
        "no quorum answered in time, and the change may still happen: check `mandoline status` before you retry"
    )]
    Unknown,
    /// The node is stopping, or has failed.
    #[error("the node has stopped")]
    Stopped,
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

impl Consensus {
    /// Adds a node that has its id from the log. It is a learner until it has caught up, then it
    /// votes. If the node is a member already, this changes its address.
    ///
    /// A node that does not catch up `within` that time gets no vote, because it would count
    /// against every quorum. It is then removed again, unless it was a member before.
    pub async fn add_member(
        &self,
        node: NodeId,
        member: ClusterMember,
        within: Duration,
    ) -> Result<(), MemberError> {
        let known = self.member(node)?;
        if known.as_ref().is_some_and(|known| *known != member) {
            self.relocate(node, member.clone()).await?;
        }
        let index = self.add_learner(node, member.clone()).await?;
        let raft = self.running()?;
        if raft.voter_ids().any(|voter| voter == node.0) {
            return Ok(());
        }
        if caught_up(&raft, node.0, index, within).await {
            return self.promote(node).await;
        }
        if !raft.is_leader() {
            return Err(MemberError::NotLeader { leader: self.leader() });
        }
        if known.is_none() {
            // openraft rejects this for a voter: the node may have asked for its admission itself,
            // and got it.
            let change = ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
            let removed =
                self.change_members(node, || raft.change_membership(change.clone(), false)).await;
            if let Err(error) = removed {
                tracing::warn!(%node, %error, "A node that has not caught up is a member, though without a vote");
            }
        }
        Err(MemberError::NotCaughtUp { node, peer: member.peer, within })
    }

    /// Stores the new address of a member in the log, once the member answers there.
    async fn relocate(&self, node: NodeId, member: ClusterMember) -> Result<(), MemberError> {
        let reply = self.node.dialer.hello(&member.peer).await;
        if !reply.is_ok_and(|reply| reply.node == node.0) {
            return Err(MemberError::NotThere { node, peer: member.peer });
        }
        let change = ChangeMembers::SetNodes([(node.0, member)].into());
        let raft = self.running()?;
        self.change_members(node, || raft.change_membership(change.clone(), true)).await.map(drop)
    }

    /// Adds a node that has its id from the log as a learner. Returns the index of the log entry,
    /// once that is committed. The node may still have to catch up.
    pub async fn add_learner(
        &self,
        node: NodeId,
        member: ClusterMember,
    ) -> Result<u64, MemberError> {
        self.wait_for_first_entries().await;
        if node.0 == 0 || node.0 > self.state().last_node {
            return Err(MemberError::NotMinted(node));
        }
        let raft = self.running()?;
        // A node that is not up yet cannot name its features. If it lacks one, it stops at the log
        // entry that enables that feature.
        if let Ok(reply) = self.node.dialer.hello(&member.peer).await {
            let known = wire::features(&reply.features);
            self.node.check_features(node, &known).map_err(MemberError::TooOld)?;
        }
        let added =
            self.change_members(node, || raft.add_learner(node.0, member.clone(), false)).await;
        added.map(|written| written.log_id.index)
    }

    /// Gives a learner its vote.
    pub async fn promote(&self, node: NodeId) -> Result<(), MemberError> {
        self.check_is_member(node)?;
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([node.0]));
        let raft = self.running()?;
        self.change_members(node, || raft.change_membership(change.clone(), false)).await.map(drop)
    }

    /// Removes a member for good. Its id is never assigned again.
    ///
    /// A leader that is asked to remove itself first transfers its leadership, and then names the
    /// new leader. Otherwise it would be gone before it knew the result.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), MemberError> {
        self.check_is_member(node)?;
        let raft = self.running()?;
        let voters: Vec<u64> = raft.voter_ids().collect();
        let gone = BTreeSet::from([node.0]);
        let change = if !voters.contains(&node.0) {
            ChangeMembers::RemoveNodes(gone)
        } else if voters.len() == 1 {
            return Err(MemberError::LastVoter(node));
        } else {
            self.check_majority_without(node).await?;
            ChangeMembers::RemoveVoters(gone)
        };
        if node.0 == *raft.node_id() && raft.is_leader() {
            step_down(&raft).await;
            let metrics = raft.metrics().borrow_watched().clone();
            let leader = metrics.current_leader.filter(|leader| *leader != node.0);
            return Err(MemberError::NotLeader {
                leader: leader.and_then(|id| address_of(&metrics, id)),
            });
        }
        self.change_members(node, || raft.change_membership(change.clone(), false)).await.map(drop)
    }

    /// Rejects the removal of a voter if the others could not form a quorum. The change itself
    /// could then neither be finished nor undone. The others have one election timeout to answer a
    /// heartbeat.
    async fn check_majority_without(&self, node: NodeId) -> Result<(), MemberError> {
        let raft = self.running()?;
        let started = Instant::now();
        let deadline = started + self.node.raft.timings().election_max;
        loop {
            let metrics = raft.metrics().borrow_watched().clone();
            // Without heartbeats, another node leads and knows better.
            let Some(acks) = &metrics.heartbeat else { return Ok(()) };
            let has_acked = |id: &u64| {
                let at = acks.get(id).copied().flatten();
                *id == metrics.id
                    || at.is_some_and(|at| RaftInstant::elapsed(&*at) <= started.elapsed())
            };
            let other_voters =
                metrics.membership_config.voter_ids().filter(|voter| *voter != node.0);
            let (reachable, silent): (Vec<u64>, Vec<u64>) = other_voters.partition(has_acked);
            if reachable.len() > silent.len() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let silent = silent.into_iter().map(NodeId).collect();
                return Err(MemberError::NoMajority { node, silent });
            }
            tokio::time::sleep(LEADER_RETRY_EVERY).await;
        }
    }

    /// Transfers the leadership to another voter. Returns the node that leads afterwards, which
    /// is a third one if `to` has lost the election.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<NodeId, MemberError> {
        self.check_transfer(to)?;
        let raft = self.running()?;
        if to.0 == *raft.node_id() {
            return Ok(to);
        }
        let within = self.node.raft.timings().election_max;
        transfer_leadership(&raft, to.0, within).await.map(NodeId).ok_or(MemberError::Unknown)
    }

    /// Fails unless this node leads and `to` is a voter.
    pub(crate) fn check_transfer(&self, to: NodeId) -> Result<(), MemberError> {
        self.check_is_member(to)?;
        let raft = self.running()?;
        if !raft.is_leader() {
            return Err(MemberError::NotLeader { leader: self.leader() });
        }
        if raft.voter_ids().all(|voter| voter != to.0) {
            return Err(MemberError::NoSuchMember(to));
        }
        Ok(())
    }

    fn running(&self) -> Result<Raft, MemberError> {
        self.node.raft.current().ok_or(MemberError::NotLeader { leader: None })
    }

    /// Returns the addresses of a member from the log, if it is there.
    fn member(&self, node: NodeId) -> Result<Option<ClusterMember>, MemberError> {
        let metrics = self.running()?.metrics();
        let metrics = metrics.borrow_watched();
        Ok(metrics.membership_config.get_node(&node.0).cloned())
    }

    fn check_is_member(&self, node: NodeId) -> Result<(), MemberError> {
        self.member(node)?.map(drop).ok_or(MemberError::NoSuchMember(node))
    }

    /// Changes the members, after any change in progress.
    async fn change_members<T, F>(
        &self,
        node: NodeId,
        change: impl Fn() -> F,
    ) -> Result<T, MemberError>
    where
        F: Future<Output = Result<T, RaftError<Types, ClientWriteError<Types>>>>,
    {
        let deadline = Instant::now() + self.node.raft.timings().proposal_timeout;
        let lock = tokio::time::timeout_at(deadline, lock_membership(&self.node));
        let Ok(_guard) = lock.await else { return Err(MemberError::InProgress) };
        loop {
            let Ok(result) = tokio::time::timeout_at(deadline, change()).await else {
                return Err(MemberError::Unknown);
            };
            return match result {
                Ok(changed) => Ok(changed),
                Err(RaftError::Fatal(_)) if self.has_ended() => Err(MemberError::Stopped),
                Err(RaftError::Fatal(_)) => Err(MemberError::Unknown),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(MemberError::NotLeader { leader: self.other_leader(&forward) })
                }
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                    match error {
                        ChangeMembershipError::InProgress(_)
                        | ChangeMembershipError::UncommittedLeaderLog(_) => {
                            if Instant::now() < deadline {
                                tokio::time::sleep(LEADER_RETRY_EVERY).await;
                                continue;
                            }
                            Err(MemberError::InProgress)
                        }
                        ChangeMembershipError::EmptyMembership(_) => {
                            Err(MemberError::LastVoter(node))
                        }
                        _ => Err(MemberError::NoSuchMember(node)),
                    }
                }
                Err(RaftError::APIError(_)) => Err(MemberError::Unknown),
            };
        }
    }

    fn leader(&self) -> Option<LeaderAddress> {
        match &*self.role.borrow() {
            RaftRole::Follower { leader } => leader.clone(),
            RaftRole::Leader { .. } => None,
        }
    }
}
