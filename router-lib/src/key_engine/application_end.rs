//! What becomes of the keys when the application stops, crashes or replaces a worker process.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::key_engine::loaded_keys::LoadedKeys;

/// How long the last release waits for an application that evicts no further key, once the time for
/// responses is over. The agent gives its server as long to stop.
const LAST_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two counts of the keys in the last release.
const COUNT_EVERY: Duration = Duration::from_millis(20);

impl LoadedKeys {
    /// Returns true if the application's end would lose state.
    pub fn has_state(&self) -> bool {
        self.with(|table, _| table.keys_at_risk() > 0)
    }

    /// Keeps up to this many bytes of the state that a reload brings, each key's until its first
    /// request. Drops the state that was kept before.
    pub fn reset_spares(&self, room_bytes: usize) {
        self.with(|table, _| table.reset_spares(room_bytes));
    }

    /// Returns true if some keys could still move with their state after the application's end.
    pub fn has_spares(&self) -> bool {
        self.with(|table, _| table.has_spares())
    }

    /// Looks for the keys that have ended with a worker process, although the application goes on.
    pub fn note_worker_replaced(&self) {
        self.change(|table, _| table.note_process_replaced());
    }

    /// Lets the application evict the keys that no other task has taken, and counts the rest as
    /// lost. Call this after `TaskStatus::finish_requests`, while the session lasts.
    pub async fn evict_rest(&self, cut_at: Instant) {
        self.until_all_evicted(cut_at).await;
        self.change(|table, _| table.lose_all());
    }

    /// Waits until no key is left that the application may evict, or until it makes no progress.
    async fn until_all_evicted(&self, cut_at: Instant) {
        let mut fewest = usize::MAX;
        let mut progress_at = Instant::now();
        loop {
            let left = self.with(|table, _| table.evictable(|key| self.status.right_to(key)));
            if left == 0 || self.is_given_up() {
                return;
            }
            if left < fewest {
                fewest = left;
                progress_at = Instant::now();
            } else if progress_at.max(cut_at).elapsed() >= LAST_RELEASE_TIMEOUT {
                warn!(waited = ?LAST_RELEASE_TIMEOUT, "Hook evicts no more keys; ending the session anyway");
                return;
            }
            sleep(COUNT_EVERY).await;
        }
    }
}
