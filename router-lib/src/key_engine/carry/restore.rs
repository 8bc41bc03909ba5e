//! Gives the application the copies of keys whose move was cancelled after their eviction.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mandoline_core::owner::key_table::{KeyRight, NamedKey};
use mandoline_plumbing::problem_log::ProblemLog;
use tokio::time::sleep;
use tracing::warn;

use crate::key_engine::application::Ownership;
use crate::key_engine::loaded_keys::{KeyUse, LoadedKeys};

/// The time between two searches for copies whose keys are open again. Their requests wait.
const RESTORE_EVERY: Duration = Duration::from_millis(50);
/// The pause after the application has refused its own bytes.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The most copies that are restored at once.
const RESTORES_MAX: usize = 8;

/// Restores the copies of open keys, for ever.
pub(super) async fn restore_copies(keys: &Arc<LoadedKeys>, problems: &ProblemLog) {
    loop {
        keys.until(|table| table.copied_keys().next().is_some()).await;
        sleep(RESTORE_EVERY).await;

        let mut copied: Vec<_> = keys.with(|table, _| table.copied_keys().cloned().collect());
        copied.retain(|key| keys.status.right_to(key.hash) == KeyRight::Owned);
        let restores = stream::iter(copied).map(|key| restore(keys, key));
        let results: Vec<_> = restores.buffer_unordered(RESTORES_MAX).collect().await;

        let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        if let Some(why) = failures.first() {
            if problems.is_new(why) {
                warn!(
                    why,
                    keys = failures.len(),
                    "Server does not take back keys that stay, so they are not served; the task keeps their bytes, and tries again"
                );
            }
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn restore(keys: &Arc<LoadedKeys>, key: NamedKey) -> Result<(), String> {
    // The guard keeps the key from being exported meanwhile.
    let Some(Ok(guard)) = keys.status.slicelet().map(|it| it.acquire_at(key.hash, 0.0)) else {
        return Ok(());
    };
    let Some(state) = keys.change(|table, now| table.begin_restore(now, &key)) else {
        return Ok(());
    };
    let key_use = KeyUse::new(keys, &key);
    if guard.still_owned() {
        let ownership = Ownership { since: guard.since(), token: guard.fencing_token() };
        key_use.import(state, ownership).await?;
        keys.change(|table, _| table.note_restored(&key));
    }
    Ok(())
}
