//! Asks the application for the state of keys that may be empty, when the table needs room.

use futures_util::future::join_all;
use tracing::debug;

use crate::key_engine::loaded_keys::{LoadedKeys, Table};

/// The probes in flight. That keeps up with a crawler, and leaves the server time for requests.
const PROBES_MAX: usize = 4;

/// Runs the table's searches, for ever.
pub(super) async fn probe_keys(keys: &LoadedKeys) {
    loop {
        keys.until(Table::has_keys_to_probe).await;
        join_all([keys; PROBES_MAX].map(probe_in_turn)).await;
    }
}

async fn probe_in_turn(keys: &LoadedKeys) {
    while let Some(key) = keys.with(Table::next_probe) {
        let export = keys.export(&key).await;
        if let Err(why) = &export {
            debug!(key = %key.hash, why, "Key stays, because its probe has failed");
        }
        keys.change(|table, _| table.end_probe(&key, export.as_ref().ok()));
    }
}
