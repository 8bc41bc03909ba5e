//! Snapshots that are due by the size of the log. openraft itself counts only entries.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::node::RaftNode;

/// The timeout for a snapshot. A state that needs longer has gigabytes, beyond the limits of a
/// cluster.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes a snapshot and purges the covered log, whenever the log has grown by too many bytes.
pub(crate) async fn compact_log(node: Arc<RaftNode>) {
    let trigger = node.log.snapshot_trigger();
    loop {
        trigger.wait().await;
        let raft = node.raft.running().await;
        let applied = raft.metrics().borrow_watched().last_applied;
        let compaction = async {
            raft.trigger().snapshot().await.ok()?;
            let wait = raft.wait(Some(SNAPSHOT_TIMEOUT));
            let metrics =
                wait.metrics(|latest| latest.snapshot >= applied, "a snapshot").await.ok()?;
            raft.trigger().purge_log(metrics.snapshot?.index).await.ok()
        };
        if compaction.await.is_none() {
            tracing::warn!("The log has grown, but no snapshot was finished in time");
        }
    }
}
