//! Remembers the rows that the application is loading. If it crashes, one of them may be the cause.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::store_report::LISTED_KEYS_MAX;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// An application that lives this long after a load has not crashed because of it.
const SUSPECT_FOR: Duration = Duration::from_secs(30);

/// The keys whose imports are in flight or have had no answer, each with its first attempt.
#[derive(Default)]
pub(super) struct UnansweredLoads(Mutex<BTreeMap<SliceKey, Instant>>);

impl UnansweredLoads {
    pub(super) fn begin(&self, key: SliceKey) {
        lock(&self.0).entry(key).or_insert_with(Instant::now);
    }

    pub(super) fn note_answer(&self, key: SliceKey) {
        lock(&self.0).remove(&key);
    }

    /// Forgets the old loads, and returns the earliest of the others.
    pub(super) fn earliest(&self) -> Vec<SliceKey> {
        let mut loads = lock(&self.0);
        loads.retain(|_, began| began.elapsed() < SUSPECT_FOR);
        let mut keys: Vec<_> = loads.keys().copied().collect();
        keys.sort_by_key(|key| loads[key]);
        keys.truncate(LISTED_KEYS_MAX);
        keys
    }
}
