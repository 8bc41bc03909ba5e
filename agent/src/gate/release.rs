//! Takes keys out of the server's memory by its hook: when they are released, idle or lost.
//!
//! A release goes in this order:
//!
//! 1. The slicelet admits nothing more for the slice.
//! 2. Sockets and endless streams end, and other answers finish (`answer`).
//! 3. Each key goes to the hook as soon as it has no users. So one slow request risks only its key.
//! 4. [`LoadedKeys::release`] returns, and the slicelet acknowledges.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline::{Slice, SliceKey};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::gate::hook::Hook;
use crate::gate::key_table::{HookCall, KeyRight, KeyTable, NamedKey, UnloadReason};
use crate::gate::registration::{CurrentRegistration, Registration};
use crate::problems::is_new;

/// The interval of the search for idle keys, and for releases that still wait for a request.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// The pause after new calls, in which more keys gather. Sockets close one by one.
const GATHER: Duration = Duration::from_millis(5);
/// The most calls at once. Further keys wait for the next call.
const CALLS_MAX: usize = 64;

/// The keys in the server's memory.
pub(super) struct LoadedKeys {
    pub(super) hook: Hook,
    idle_after: Duration,
    registration: CurrentRegistration,
    table: Mutex<KeyTable>,
    /// Wakes the loop of `run`.
    has_work: Notify,
    /// Wakes those that wait for a change of the table.
    changed: Notify,
}

/// A request or a socket of a loaded key. The hook waits until it is dropped.
pub(super) struct KeyUse(Arc<LoadedKeys>, NamedKey);

impl Drop for KeyUse {
    fn drop(&mut self) {
        if self.0.table().leave(Instant::now(), &self.1) {
            self.0.has_work.notify_one();
        }
    }
}

impl LoadedKeys {
    pub(super) fn new(
        hook: Hook,
        table: KeyTable,
        idle_after: Duration,
        registration: CurrentRegistration,
    ) -> Self {
        let has_work = Notify::new();
        let changed = Notify::new();
        Self { hook, idle_after, registration, table: Mutex::new(table), has_work, changed }
    }

    /// Adds a user of a key, unless the key is being unloaded or has no room.
    pub(super) fn enter(self: &Arc<Self>, key: &NamedKey) -> Option<KeyUse> {
        let is_admitted = self.table().enter(Instant::now(), key);
        is_admitted.then(|| KeyUse(Arc::clone(self), key.clone()))
    }

    /// Waits until the table may have changed, and for a quarter of a second at most.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Waits until the server has stored the keys of a slice, or until its release is over.
    pub(super) async fn release(&self, slice: Slice) {
        self.until_stored(slice, || self.right_to(slice.first()) != KeyRight::Releasing).await;
    }

    /// Waits until the server has stored all keys, or has lost them.
    pub(super) async fn release_all(&self) {
        self.until_stored(Slice::FULL, || false).await;
    }

    /// Takes the slices that the task has lost. A released slice has no keys left.
    pub(super) fn remove(&self, slices: &[Slice]) {
        let is_affinity = self.registration().is_some_and(|it| !it.is_exclusive());
        let reason = if is_affinity { UnloadReason::Left } else { UnloadReason::Lost };
        for slice in slices {
            self.table().unload(Instant::now(), *slice, reason);
        }
        self.has_work.notify_one();
    }

    /// Calls the hook, for as long as the gate runs.
    pub(super) async fn run(self: Arc<Self>, server_ended: CancellationToken) {
        let mut calls = JoinSet::new();
        let mut last_problem = None;
        let mut sweep = interval(SWEEP_EVERY);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.has_work.notified() => {}
                _ = sweep.tick() => self.table().unload_idle(Instant::now(), self.idle_after),
                Some(Ok(ended)) = calls.join_next() => self.end_call(ended, &mut last_problem),
            }
            while let Some(Ok(ended)) = calls.try_join_next() {
                self.end_call(ended, &mut last_problem);
            }
            if server_ended.is_cancelled() {
                self.table().clear();
            }
            self.unload_released();
            while calls.len() < CALLS_MAX
                && let Some(call) = self.next_call()
            {
                let keys = Arc::clone(&self);
                calls.spawn(async move { (keys.hook.call(call.reason, &call.keys).await, call) });
            }
            self.changed.notify_waiters();
            sleep(GATHER).await;
        }
    }

    fn unload_released(&self) {
        let Some(registration) = self.registration() else { return };
        let unload = |slice| self.table().unload(Instant::now(), slice, UnloadReason::Released);
        if registration.ending.is_cancelled() {
            return unload(Slice::FULL);
        }
        for (slice, assigned) in registration.slicelet.assignment().slices.iter() {
            if assigned.is_releasing() && registration.slicelet.is_releasing_at(slice.first()) {
                unload(slice);
            }
        }
    }

    fn next_call(&self) -> Option<HookCall> {
        let registration = self.registration();
        let right = |key| registration.as_ref().map_or(KeyRight::Gone, |it| it.right_to(key));
        let call = self.table().next_call(Instant::now(), right)?;
        debug!(reason = ?call.reason, keys = call.keys.len(), "Calling the hook");
        Some(call)
    }

    fn end_call(&self, (result, call): (Result<(), String>, HookCall), last: &mut Option<String>) {
        let reason = call.reason;
        let keys = call.keys.len();
        match &result {
            Ok(()) if reason == UnloadReason::Lost => warn!(
                keys,
                "Server lost keys without storing them; if a request or the hook was too slow, raise the job's lease"
            ),
            Ok(()) => *last = None,
            Err(why) if is_new(last, why) => warn!(?reason, keys, why, "Hook failed"),
            Err(_) => {}
        }
        self.table().end_call(Instant::now(), call, result.is_ok());
    }

    async fn until_stored(&self, slice: Slice, is_over: impl Fn() -> bool) {
        self.has_work.notify_one();
        loop {
            let changed = self.changed();
            if !self.table().has_unstored(slice) || is_over() {
                return;
            }
            changed.await;
        }
    }

    fn right_to(&self, key: SliceKey) -> KeyRight {
        self.registration().map_or(KeyRight::Gone, |it| it.right_to(key))
    }

    fn registration(&self) -> Option<Arc<Registration>> {
        self.registration.borrow().clone()
    }

    fn table(&self) -> MutexGuard<'_, KeyTable> {
        self.table.lock().expect("no holder of this lock panics")
    }
}
