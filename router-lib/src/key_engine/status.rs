//! What all requests of a task share: its slicelet, its conditions, and the count of its losses.
//! A gate has this even if its server has no hook, and so no engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::work_report::{LossCause, MovedKeys};
use mandoline_core::owner::key_table::{Conditions, KeyRight, Pressure};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;
use tracing::warn;

use crate::slicelet::{Slicelet, State};

/// The time for aborted requests to end. Sockets take a second for their close frames.
const CUT_WAIT: Duration = Duration::from_secs(2);
/// The time between two polls while a lease runs out, or while the task stops.
const FAST_POLL: Duration = Duration::from_millis(50);
/// The time between two polls without a lease. The shortest lease takes longer to near its end.
const SLOW_POLL: Duration = Duration::from_secs(1);

/// The status of one application.
pub struct TaskStatus {
    /// A gate has none before its server is healthy, and after the drain.
    slicelet: watch::Sender<Option<Arc<Slicelet>>>,
    conditions: watch::Sender<Conditions>,
    /// The admitted requests. In an affinity job they may outlive their slicelet.
    pub(super) requests: TaskTracker,
    counts: Arc<KeyCounts>,
    /// This application's part of [`KeyCounts::loaded_keys`].
    loaded_keys: AtomicU64,
    losses_in_stop: AtomicU64,
}

/// The metrics of a process. The servers of a gate share them.
#[derive(Debug, Default)]
pub struct KeyCounts {
    /// The keys in memory.
    pub loaded_keys: AtomicU64,
    /// The keys whose state was lost.
    pub lost_keys: AtomicU64,
    /// The keys that have arrived with their state.
    pub carried_keys: AtomicU64,
    /// The responses that were aborted.
    pub cut_responses: AtomicU64,
    /// The calls of a gate's hook that have failed.
    pub failed_hook_calls: AtomicU64,
    /// The states that were saved in the store.
    pub store_saves: AtomicU64,
    /// The statements of the store that have failed.
    pub store_failures: AtomicU64,
    /// The time of recent saves.
    pub store_latency_micros: AtomicU64,
    /// The keys that had to return to their last saved state.
    pub reloaded_keys: AtomicU64,
    /// The keys whose state has expired.
    pub expired_keys: AtomicU64,
    moved_with_state: AtomicU64,
    moved_empty: AtomicU64,
}

impl KeyCounts {
    /// Returns the keys that have left in moves that carry state.
    pub fn moved_keys(&self) -> MovedKeys {
        MovedKeys {
            with_state: self.moved_with_state.load(Ordering::Relaxed),
            empty: self.moved_empty.load(Ordering::Relaxed),
        }
    }
}

impl TaskStatus {
    /// Makes the status of a task that admits nothing yet.
    pub fn new(counts: Arc<KeyCounts>) -> Self {
        let requests = TaskTracker::new();
        // So `wait` returns whenever no request is in flight.
        requests.close();
        Self {
            slicelet: watch::Sender::default(),
            conditions: watch::Sender::default(),
            requests,
            counts,
            loaded_keys: AtomicU64::new(0),
            losses_in_stop: AtomicU64::new(0),
        }
    }

    /// Admits requests by this slicelet.
    pub fn register(&self, slicelet: Arc<Slicelet>) {
        self.change(|conditions| conditions.last_release = Pressure::None);
        self.slicelet.send_replace(Some(slicelet));
    }

    /// Lets go of the slicelet. Its callbacks hold this status, so neither is freed before that.
    pub fn unregister(&self) {
        self.slicelet.send_replace(None);
    }

    /// Returns the slicelet, while there is one.
    pub fn slicelet(&self) -> Option<Arc<Slicelet>> {
        self.slicelet.borrow().clone()
    }

    /// Waits until there is a slicelet.
    pub async fn until_registered(&self) {
        drop(self.slicelet.subscribe().wait_for(Option::is_some).await);
    }

    /// Returns the conditions.
    pub fn conditions(&self) -> Conditions {
        *self.conditions.borrow()
    }

    /// Changes the conditions. Every request waits for them, so only a real change wakes anybody.
    pub fn change(&self, change: impl FnOnce(&mut Conditions)) {
        self.conditions.send_if_modified(|conditions| {
            let before = *conditions;
            change(conditions);
            before != *conditions
        });
    }

    /// Waits until the conditions pass a test.
    pub async fn until(&self, is_met: impl FnMut(&Conditions) -> bool) {
        drop(self.conditions.subscribe().wait_for(is_met).await);
    }

    /// Waits until no request is in flight.
    pub async fn until_idle(&self) {
        self.requests.wait().await;
    }

    /// Admits no more requests, lets the last ones finish until `cut_at`, and then aborts them.
    pub async fn finish_requests(&self, cut_at: Instant) {
        self.change(|conditions| conditions.last_release = Pressure::Close);
        if timeout_at(cut_at, self.until_idle()).await.is_err() {
            self.change(|conditions| conditions.last_release = Pressure::Cut);
            timeout(CUT_WAIT, self.until_idle()).await.ok();
        }
    }

    /// Returns the metrics.
    pub fn counts(&self) -> &KeyCounts {
        &self.counts
    }

    /// Returns the lost keys and aborted responses since the application began to stop.
    pub fn losses_in_stop(&self) -> u64 {
        self.losses_in_stop.load(Ordering::Relaxed)
    }

    /// Adds to those losses.
    pub fn add_losses_in_stop(&self, count: u64) {
        self.losses_in_stop.fetch_add(count, Ordering::Relaxed);
    }

    /// Records how many keys the application has.
    pub fn note_loaded_keys(&self, count: u64) {
        let before = self.loaded_keys.swap(count, Ordering::Relaxed);
        self.counts.loaded_keys.fetch_add(count.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Records keys whose state is lost, and raises the alarm `work_lost`.
    pub fn note_lost_keys(&self, keys: &[SliceKey], cause: LossCause) {
        if keys.is_empty() {
            return;
        }
        warn!(keys = keys.len(), %cause, "Server lost keys without saving them");
        self.count_losses(&self.counts.lost_keys, keys.len() as u64);
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_lost_keys_because(keys, cause);
        }
    }

    /// Records a response that its caller did not get whole, and raises that alarm too.
    pub fn note_cut_response(&self, key: SliceKey) {
        // Thousands may be cut at once.
        let count = self.count_losses(&self.counts.cut_responses, 1);
        if count.is_power_of_two() {
            warn!(%key, so_far = count, "Response was aborted, because its key had to move");
        }
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_cut_answers(1, &[key]);
        }
    }

    /// Records keys that have left in a move that carries state. The leader hears of them no later
    /// than of the empty table, after which `task drain --wait` prints them.
    pub(super) fn note_moved_keys(&self, keys: MovedKeys) {
        self.counts.moved_with_state.fetch_add(keys.with_state, Ordering::Relaxed);
        self.counts.moved_empty.fetch_add(keys.empty, Ordering::Relaxed);
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_moved_keys(keys);
        }
    }

    /// Returns the task's right to a key.
    pub(super) fn right_to(&self, key: SliceKey) -> KeyRight {
        let Some(slicelet) = self.slicelet() else { return KeyRight::Gone };
        // A release may begin or be aborted between two reads, so `Gone` needs three reads.
        if slicelet.is_releasing_at(key) {
            return KeyRight::Releasing;
        }
        match slicelet.owns_at(key) {
            true if self.conditions().pressure() == Pressure::None => KeyRight::Owned,
            is_owned if is_owned || slicelet.is_releasing_at(key) => KeyRight::Releasing,
            _ => KeyRight::Gone,
        }
    }

    /// Keeps the pressure of the lease up to date, for ever.
    pub(super) async fn watch_lease(&self, carries: bool) {
        loop {
            let before = self.conditions();
            let slicelet = self.slicelet();
            let lease = slicelet.as_ref().and_then(|slicelet| slicelet.lease());
            let mut pressure =
                lease.map_or(Pressure::None, |it| Pressure::of_lease(it.left, it.length));

            // The keys of a task that stops are leaving anyway, so without a leader it uses the
            // rest of its lease to evict them. If it carries state, only a leader can save that.
            let is_alone = slicelet.is_some_and(|it| matches!(it.state(), State::Alone { .. }));
            if before.is_stopping && is_alone && lease.is_some() && !carries {
                pressure = pressure.max(Pressure::Close);
            }
            if before.lease == Pressure::None && pressure != Pressure::None && !carries {
                warn!(
                    "No leader renews the lease, so the server evicts its keys while it still may"
                );
            }
            self.change(|conditions| conditions.lease = pressure);

            let pause = match lease {
                _ if before.is_stopping => FAST_POLL,
                Some(lease) => Pressure::begins_in(lease.left, lease.length).max(FAST_POLL),
                None => SLOW_POLL,
            };
            timeout(pause, self.until(|it| it.is_stopping != before.is_stopping)).await.ok();
        }
    }

    /// Adds to a count, and returns the sum.
    fn count_losses(&self, count: &AtomicU64, more: u64) -> u64 {
        if self.conditions().is_stopping {
            self.add_losses_in_stop(more);
        }
        count.fetch_add(more, Ordering::Relaxed) + more
    }
}
