//! Takes keys out of the server's memory by its hook: when they move, are idle or are lost.
//!
//! In a planned move the slicelet closes the keys, waits for their work, and calls
//! [`LoadedKeys::store`]. Keys that the hook does not store stay. Two cases have no such time:
//!
//! * A release that this task was not asked for, because an assigner or the next task is of an
//!   earlier version. It has one lease.
//! * [`Pressure`] on all keys.
//!
//! Then each key goes to the hook as soon as it has no users, again and again while the task has
//! it. With `--carry` that loses the key's memory, so a gate does it only if it is leaving.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline::slicelet::{StayReason, StayingKey};
use mandoline::{Generation, Slice};
use mandoline_core::key_hash::KeyText;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{debug, warn};

use crate::gate::copies::Copies;
use crate::gate::hook::{Hook, HookError};
use crate::gate::key_table::{
    HookCall, KeyOrigin, KeyRight, KeyTable, NamedKey, StageError, UnloadReason,
};
use crate::gate::state::{GateState, Pressure, ServerState};
use crate::problems::is_new;

/// The interval of the search for idle keys, and for keys whose call is due again.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// The pause after new calls, in which more keys gather. Sockets close one by one.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The most calls at once. Further keys wait for the next call.
const CALLS_MAX: usize = 64;

/// The keys in the server's memory.
pub(super) struct LoadedKeys {
    pub(super) hook: Hook,
    idle_after: Duration,
    /// Whether operators may read the texts of keys.
    has_public_keys: bool,
    state: Arc<GateState>,
    table: Mutex<KeyTable>,
    /// Only a gate with `--carry` has them.
    copies: Option<Arc<Copies>>,
    /// Wakes the loop of `run`.
    has_work: Notify,
    /// Wakes those that wait for a change of the table.
    changed: Notify,
}

/// A request or a socket of a loaded key. The hook waits until it is dropped.
pub(super) struct KeyUse {
    keys: Arc<LoadedKeys>,
    key: NamedKey,
}

impl KeyUse {
    pub(super) const fn key(&self) -> &NamedKey {
        &self.key
    }

    /// Records that the gate waits no longer for the request's handler, which may still run.
    pub(super) fn abandon(&self) {
        self.keys.table().abandon(Instant::now(), &self.key);
    }
}

impl Drop for KeyUse {
    fn drop(&mut self) {
        if self.keys.table().leave(Instant::now(), &self.key) {
            self.keys.has_work.notify_one();
        }
    }
}

type CallResult = (Result<Vec<NamedKey>, HookError>, HookCall);

impl LoadedKeys {
    pub(super) fn new(
        hook: Hook,
        table: KeyTable,
        copies: Option<Arc<Copies>>,
        idle_after: Duration,
        has_public_keys: bool,
        state: Arc<GateState>,
    ) -> Self {
        let table = Mutex::new(table);
        let [has_work, changed] = [(); 2].map(|()| Notify::new());
        Self { hook, idle_after, has_public_keys, state, table, copies, has_work, changed }
    }

    /// Adds a user of a key, unless the key is being unloaded or put back, or the table is full.
    pub(super) fn enter(self: &Arc<Self>, key: &NamedKey) -> Option<KeyUse> {
        let awaits_copy = self.copies.as_ref().is_some_and(|copies| copies.get(key).is_some());
        if awaits_copy { None } else { self.enter_to_restore(key) }
    }

    /// Does the same for the call that puts a key's copy back.
    pub(super) fn enter_to_restore(self: &Arc<Self>, key: &NamedKey) -> Option<KeyUse> {
        let mut table = self.table();
        if table.wake_stale(key) {
            self.has_work.notify_one();
        }
        table
            .enter(Instant::now(), key)
            .then(|| KeyUse { keys: Arc::clone(self), key: key.clone() })
    }

    /// Adds a user that gives the server the memory of a key on its way here.
    pub(super) fn stage(
        self: &Arc<Self>,
        key: &NamedKey,
        began: Generation,
        origin: KeyOrigin,
    ) -> Result<KeyUse, StageError> {
        let mut table = self.table();
        if table.wake_stale(key) {
            self.has_work.notify_one();
        }
        table.stage(Instant::now(), key, began, origin)?;
        Ok(KeyUse { keys: Arc::clone(self), key: key.clone() })
    }

    /// Acts on a change of the table or of the copies.
    pub(super) fn note_change(&self) {
        self.report_losses();
        self.has_work.notify_one();
        self.changed.notify_waiters();
    }

    /// Waits until the table may have changed, and for a quarter of a second at most.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Asks the hook once to store closed ranges, and returns the keys that the server has kept.
    pub(super) async fn store(&self, ranges: &[Slice]) -> Vec<StayingKey> {
        self.unload(ranges, UnloadReason::Moved);
        let is_gone = || self.state.right_to(ranges[0].first()) == KeyRight::Gone;
        let is_storing = || ranges.iter().any(|range| self.table().is_storing(*range));
        self.until(|| !is_storing() || is_gone() || self.is_given_up()).await;
        if self.is_given_up() {
            self.unload(ranges, UnloadReason::Lost);
        }
        let table = self.table();
        let unstored = ranges.iter().flat_map(|range| table.unstored(*range));
        unstored.map(|(key, reason)| self.staying(key, reason)).collect()
    }

    /// Describes a key that cannot move, for operators.
    pub(super) fn staying(&self, key: &NamedKey, reason: StayReason) -> StayingKey {
        let text = self.has_public_keys.then(|| KeyText::new(key.text.as_bytes()));
        StayingKey { key: key.hash, text, reason }
    }

    /// Waits until the server has stored the keys of a slice, or until its release is over.
    pub(super) async fn release(&self, slice: Slice) {
        self.has_work.notify_one();
        let has_ended = || self.state.right_to(slice.first()) != KeyRight::Releasing;
        let is_stored = || self.table().unstored(slice).next().is_none();
        self.until(|| is_stored() || has_ended() || self.is_given_up()).await;
    }

    /// Returns the number of keys that the server has not stored, and still may.
    pub(super) fn storable(&self) -> usize {
        if self.is_given_up() { 0 } else { self.table().storable(|key| self.state.right_to(key)) }
    }

    /// Unloads the slices that the task has lost. A released slice has no keys left.
    pub(super) fn remove(&self, slices: &[Slice]) {
        if let Some(copies) = &self.copies {
            copies.remove_within(slices);
        }
        let is_affinity = self.state.slicelet().is_some_and(|it| !it.assignment().is_exclusive());
        self.unload(slices, if is_affinity { UnloadReason::Left } else { UnloadReason::Lost });
    }

    /// Counts all keys that are not stored as lost. The hook is then called for them.
    pub(super) fn lose_all(&self) {
        if let Some(copies) = &self.copies {
            self.state.note_lost_keys(&copies.remove_within(&[Slice::FULL]));
        }
        self.unload(&[Slice::FULL], UnloadReason::Lost);
    }

    /// Calls the hook, for as long as the server runs.
    pub(super) async fn run(self: Arc<Self>) {
        let mut calls = JoinSet::new();
        let mut last_problem = None;
        let mut sweep = interval(SWEEP_EVERY);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let pressure = self.state.conditions().pressure();
            tokio::select! {
                () = self.has_work.notified() => {}
                () = self.state.until(|conditions| conditions.pressure() != pressure) => {}
                _ = sweep.tick() => self.sweep(),
                Some(Ok(result)) = calls.join_next() => self.end_call(result, &mut last_problem),
            }
            while let Some(Ok(result)) = calls.try_join_next() {
                self.end_call(result, &mut last_problem);
            }

            self.unload_released();
            while calls.len() < CALLS_MAX
                && let Some(call) = self.next_call()
            {
                let keys = Arc::clone(&self);
                calls.spawn(async move { (keys.hook.call(call.reason, &call.keys).await, call) });
            }
            self.changed.notify_waiters();
            sleep(BATCH_DELAY).await;
        }
    }

    fn sweep(&self) {
        let displaced = self.table().unload_idle(Instant::now(), self.idle_after);
        if self.copies.is_some() && !displaced.is_empty() {
            warn!("Server has to forget keys to make room; raise --max-keys");
            self.state.note_lost_keys(&displaced);
        }
        let loaded = self.table().unstored(Slice::FULL).count();
        self.state.note_loaded_keys(loaded as u64);
        if let Some(slicelet) = self.state.slicelet() {
            slicelet.report_loaded_keys(loaded + self.copies.as_ref().map_or(0, |it| it.count()));
        }
    }

    fn unload(&self, slices: &[Slice], reason: UnloadReason) {
        for slice in slices {
            self.table().unload(*slice, reason);
        }
        self.note_change();
    }

    fn unload_released(&self) {
        let Some(slicelet) = self.state.slicelet() else { return };
        let unload = |slice| self.table().unload(slice, UnloadReason::Moved);
        let conditions = self.state.conditions();
        let is_leaving = conditions.is_stopping || conditions.last_release != Pressure::None;
        let may_unload_all = self.copies.is_none() || is_leaving;
        if conditions.pressure() != Pressure::None && may_unload_all && !self.is_given_up() {
            return unload(Slice::FULL);
        }
        for (slice, assigned) in slicelet.assignment().slices.iter() {
            if assigned.is_releasing() && slicelet.is_releasing_at(slice.first()) {
                unload(slice);
            }
        }
    }

    fn next_call(&self) -> Option<HookCall> {
        let call = self.table().next_call(Instant::now(), |key| self.state.right_to(key))?;
        debug!(reason = ?call.reason, keys = call.keys.len(), "Calling the hook");
        Some(call)
    }

    fn end_call(&self, (result, call): CallResult, last_problem: &mut Option<String>) {
        let reason = call.reason;
        let keys = call.keys.len();
        match &result {
            Ok(_) => *last_problem = None,
            Err(HookError { why, .. }) => {
                self.state.counts.failed_hook_calls.fetch_add(1, Ordering::Relaxed);
                if is_new(last_problem, why) {
                    warn!(?reason, keys, why, "Hook failed");
                }
            }
        }
        if result.as_ref().err().is_none_or(|error| error.has_responded) {
            self.state.note_response();
        }
        let busy = result.ok();
        if let (Some(copies), UnloadReason::Moved) = (&self.copies, reason) {
            copies.note_call(&call.keys, busy.as_deref());
            if let Some(busy) = &busy {
                // No other task has the memory of a key that left without a copy.
                let is_lost = |key: &&NamedKey| !busy.contains(key) && copies.get(key).is_none();
                let lost = call.keys.iter().filter(is_lost).map(|key| key.hash);
                self.state.note_lost_keys(&lost.collect::<Vec<_>>());
            }
        }
        self.table().end_call(Instant::now(), call, busy.as_deref());
        self.report_losses();
    }

    fn report_losses(&self) {
        let lost = self.table().take_lost();
        self.state.note_lost_keys(&lost);
    }

    async fn until(&self, is_met: impl Fn() -> bool) {
        loop {
            let changed = self.changed();
            if is_met() {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.state.conditions().server == ServerState::GivenUp
    }

    pub(super) fn table(&self) -> MutexGuard<'_, KeyTable> {
        self.table.lock().expect("no holder of this lock panics")
    }
}
