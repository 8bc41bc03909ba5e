//! One membership change at a time, and none left half-way.
//!
//! openraft changes the voters in two steps: for a while, the old voters and the new ones must both
//! agree. If the caller or the leader is lost between the steps, the next leader takes the second
//! one.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, RaftMetrics};
use tokio::sync::MutexGuard;

use crate::raft::node::RaftNode;
use crate::raft::runner::Raft;
use crate::raft::types::{Membership, Types};

/// The timeout for the second step. After it, the step is tried again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two checks for an interrupted change.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The transition of a member during a change of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberTransition {
    /// The member gets a vote.
    Joining,
    /// The member loses its vote.
    Leaving,
}

impl fmt::Display for MemberTransition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Joining => "joining",
            Self::Leaving => "leaving",
        })
    }
}

/// Returns the transition of a member.
pub(crate) fn transition_of(membership: &Membership, node: u64) -> Option<MemberTransition> {
    let configs = membership.get_joint_config();
    let old = configs.first()?;
    let new = configs.last()?;
    match (old.contains(&node), new.contains(&node)) {
        (false, true) => Some(MemberTransition::Joining),
        (true, false) => Some(MemberTransition::Leaving),
        _ => None,
    }
}

/// Waits for the end of any other membership change, and finishes an interrupted one.
pub(crate) async fn lock_membership(node: &RaftNode) -> MutexGuard<'_, ()> {
    let guard = node.membership_lock.lock().await;
    if let Some(raft) = node.raft.current() {
        finish_change(&raft).await;
    }
    guard
}

/// Finishes interrupted changes, whenever this node leads.
pub(crate) async fn finish_interrupted_changes(node: Arc<RaftNode>) {
    loop {
        let raft = node.raft.running().await;
        let wait = raft.wait(None);
        if wait.metrics(is_half_way, "a change that was broken off").await.is_ok() {
            drop(lock_membership(&node).await);
        }
        // This wait also applies after the end of this Raft, until another one replaces it.
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Takes the second step of a change of the voters, if this node leads and the first step is done.
async fn finish_change(raft: &Raft) {
    if !is_half_way(&raft.metrics().borrow_watched()) {
        return;
    }
    // Adds no voter and removes none: only the new voters remain.
    let change = ChangeMembers::AddVoterIds(BTreeSet::new());
    match tokio::time::timeout(FINISH_TIMEOUT, raft.change_membership(change, false)).await {
        Ok(Ok(_)) => tracing::info!("Finished an interrupted membership change"),
        Ok(Err(error)) => {
            tracing::debug!(%error, "The next leader finishes the membership change");
        }
        Err(_) => {}
    }
}

/// Returns true on a leader whose voters have committed the first step of a change and not the
/// second.
fn is_half_way(metrics: &RaftMetrics<Types>) -> bool {
    let newest = &metrics.membership_config;
    let committed = &metrics.committed_membership_config;
    let is_joint = newest.membership().get_joint_config().len() > 1;
    is_joint && newest.log_id() == committed.log_id() && metrics.state.is_leader()
}

/// Waits until a member has the log up to `index` on disk. Returns false after a timeout, or if
/// this node loses its leadership.
///
/// openraft's own wait does not help here. It accepts a learner that lags by less than thousands of
/// entries, and in a young cluster even one that is not there.
pub(crate) async fn caught_up(raft: &Raft, node: u64, index: u64, within: Duration) -> bool {
    let wait = raft.wait(Some(within));
    let catch_up = wait.metrics(
        |metrics| match &metrics.replication {
            None => true,
            Some(replication) => {
                let matched = replication.get(&node).copied().flatten();
                matched.is_some_and(|matched| matched.index >= index)
            }
        },
        "a learner to catch up",
    );
    node == *raft.node_id() || catch_up.await.is_ok_and(|metrics| metrics.replication.is_some())
}
