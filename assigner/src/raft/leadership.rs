//! The transfer of the leadership to another voter.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::raft::runner::Raft;
use crate::raft::types::LogId;

/// The timeout for another node to take over from a stopping leader. A transfer takes milliseconds,
/// and without one an election follows anyway.
pub(crate) const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a node that has lost its leadership to learn the next leader.
pub(crate) const NEXT_LEADER_TIMEOUT: Duration = Duration::from_millis(200);

/// Transfers the leadership to the voter with the most log entries, if this node leads.
pub(crate) async fn step_down(raft: &Raft) {
    if !raft.is_leader() {
        return;
    }
    let deadline = Instant::now() + LEADER_TRANSFER_TIMEOUT;
    let metrics = raft.metrics().borrow_watched().clone();
    let known = metrics.replication.unwrap_or_default();
    let mut successors: Vec<(Option<LogId>, u64)> = metrics
        .membership_config
        .voter_ids()
        .filter(|voter| *voter != metrics.id)
        .map(|voter| (known.get(&voter).copied().flatten(), voter))
        .collect();
    successors.sort_unstable();
    while let Some((_, successor)) = successors.pop() {
        let left = deadline.saturating_duration_since(Instant::now());
        if !raft.is_leader() {
            // The election of the previous candidate is under way.
            await_other_leader(raft, left).await;
            return;
        }
        let within = left / (successors.len() as u32 + 1);
        if left.is_zero() || transfer_leadership(raft, successor, within).await.is_some() {
            return;
        }
    }
}

/// Transfers the leadership to `successor`. Returns the next leader, if there is one in time. If
/// `successor` is down or lacks log entries, a third node may win the election.
pub(crate) async fn transfer_leadership(
    raft: &Raft,
    successor: u64,
    within: Duration,
) -> Option<u64> {
    raft.trigger().transfer_leader(successor).await.ok()?;
    await_other_leader(raft, within).await
}

/// Waits until another node leads, and returns that node. Returns `None` after the timeout.
async fn await_other_leader(raft: &Raft, within: Duration) -> Option<u64> {
    let me = *raft.node_id();
    let wait = raft.wait(Some(within));
    wait.metrics(|metrics| metrics.current_leader.is_some_and(|leader| leader != me), "hand-over")
        .await
        .ok()?
        .current_leader
}
