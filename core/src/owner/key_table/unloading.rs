//! Takes keys out of the application's memory: when they move, are idle or are lost.
//!
//! Only a successful call of the application takes a key out, and the key's requests wait until the
//! call has ended. A key is in one call at a time, and only while it has no users.

use std::time::Duration;

use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::model::work_report::StayReason;
use crate::owner::key_table::conditions::{Conditions, KeyRight, Pressure};
use crate::owner::key_table::entry::{EntryCounts, KeyEntry, KeyState, UnloadReason, bounds};
use crate::owner::key_table::{KeyLimit, KeyTable, StateHome};
use crate::owner::named_key::NamedKey;

/// The most keys in one call, and the most bytes of their texts. Even with escapes, the body of a
/// hook's call stays below the 100 KB that servers accept by default.
const CALL_KEYS_MAX: usize = 500;
const CALL_BYTES_MAX: usize = 16_000;
/// The pause before a key is in a call again. Several attempts fit into the default lease.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The attempts to evict a key that has left an affinity job: as many as fit into that lease.
const LEFT_ATTEMPTS: u32 = 10;
/// The calls in which such a key may be busy: five minutes' worth.
const LEFT_BUSY_CALLS: u32 = 600;
/// The most keys that one sweep evicts from a crowded table with a store. Each needs a statement,
/// and new keys need one too, so they do not come faster.
const FLUSHES_MAX: usize = 2_000;

/// One call that tells the application to evict keys.
#[derive(Debug, PartialEq, Eq)]
pub struct UnloadCall {
    /// The reason, which all its keys share.
    pub reason: UnloadReason,
    /// The keys.
    pub keys: Vec<NamedKey>,
}

/// What a call has done with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallOutcome {
    Evicted,
    /// The application works on the key, and keeps it.
    Busy,
    /// The call has failed, so the application may or may not have the key.
    Unknown,
}

impl<S: Clone> KeyTable<S> {
    /// Begins to unload the keys of a slice.
    pub fn unload(&mut self, slice: Slice, reason: UnloadReason) {
        use {KeyState::*, UnloadReason::*};
        for (key, entry) in self.keys.range_mut(bounds(slice)) {
            entry.is_wanted = false;
            let state = match entry.state() {
                // A staged key belongs to a later ownership than the one that is ending.
                Staged => continue,
                Due(Lost) | Calling(Lost) | Stale => continue,
                Due(Left) | Calling(Left) if reason != Lost => continue,
                Cleared => Stale,
                Calling(_) => Calling(reason),
                Flushing(_) if reason != Lost && !self.copies.contains_key(key) => Flushing(reason),
                Due(_) | Flushing(_) | Loaded | Probing => Due(reason),
            };
            // A key with a copy is lost only when that copy is dropped.
            let is_only_state =
                entry.has_state() && entry.is_at_risk(self.home) && !self.copies.contains_key(key);
            if reason == Lost && is_only_state {
                self.report.lost.push(key.hash);
            }
            self.index.set(key, entry, state);
        }
    }

    /// Unloads a slice that the task no longer has. After a planned move it has only copies left.
    pub fn remove(&mut self, slice: Slice, is_exclusive: bool) {
        self.stop_sending(slice);
        self.unload(slice, if is_exclusive { UnloadReason::Lost } else { UnloadReason::Left });
    }

    /// Counts all state as lost, because the application or its session ends.
    pub fn lose_all(&mut self) {
        self.unload(Slice::FULL, UnloadReason::Lost);
        self.lose_copies();
    }

    /// Begins to unload all keys if the task is under pressure, so that they are saved in time.
    pub fn relieve(&mut self, conditions: Conditions) {
        // Evicting an only copy saves nothing, and the lease may come back. But a gate's server may
        // save state without the gate's knowledge, so it gets a last chance when it leaves.
        let is_opaque = matches!(self.limit, KeyLimit::Evict { .. });
        let is_leaving = conditions.is_stopping || conditions.last_release != Pressure::None;
        let is_useful = self.home == StateHome::SelfSaved || (is_opaque && is_leaving);
        if conditions.pressure() != Pressure::None && is_useful && !conditions.is_given_up() {
            self.unload(Slice::FULL, UnloadReason::Moved);
        }
    }

    /// Begins to unload the idle keys, with [`KeyLimit::Evict`], and makes room for new ones. This
    /// is the *sweep*, so it also retries the steps of the store that have failed.
    ///
    /// It reads only the keys whose time has come, unless new keys need room.
    pub fn unload_idle(&mut self, now: Time) {
        self.retry_store_work();
        self.look_for_hidden_changes(now);
        let KeyLimit::Evict { max_keys, idle_after } = self.limit else { return };
        let EntryCounts { loaded, stale, .. } = self.index.counts();
        let is_crowded = loaded + stale >= max_keys - max_keys / 10;
        self.evict_unused(|last_used| now.since(last_used) >= idle_after);
        self.evict_stale(|until| is_crowded || until <= now);

        // Keys that can be loaded again go from nine tenths of the limit down to seven tenths,
        // before any new key has to wait.
        let EntryCounts { loaded, unused, .. } = self.index.counts();
        let excess = loaded.saturating_sub(max_keys / 10 * 7).min(unused);
        match self.home {
            StateHome::Memory => self.make_room(now, max_keys),
            StateHome::SelfSaved if is_crowded => self.evict_oldest(excess),
            StateHome::Store if is_crowded => self.evict_oldest(excess.min(FLUSHES_MAX)),
            StateHome::SelfSaved | StateHome::Store => {}
        }
    }

    /// Returns the next call of the application. Keys whose reason has passed are loaded again.
    pub fn next_call(
        &mut self,
        now: Time,
        right: impl Fn(SliceKey) -> KeyRight,
    ) -> Option<UnloadCall> {
        let mut call = None::<UnloadCall>;
        let mut bytes = 0;
        let mut staying = Vec::new();
        let mut unflushed = Vec::new();
        for key in self.index.due() {
            let entry = &self.keys[key];
            let KeyState::Due(reason) = entry.state() else { continue };
            if !reason.applies_with(right(key.hash)) {
                staying.push(key.clone());
                continue;
            }
            if self.needs_flush(key) {
                unflushed.extend((entry.users() == 0).then(|| (key.clone(), reason)));
                continue;
            }

            // One bad key fails a whole call. So every other attempt has a key alone.
            let is_alone = entry.failures % 2 == 1;
            let fits = call.as_ref().is_none_or(|call| call.reason == reason && !is_alone);
            if entry.users() > 0 || now < entry.not_before || !fits {
                continue;
            }
            bytes += key.text.len();
            if bytes > CALL_BYTES_MAX && call.is_some() {
                break;
            }
            let call = call.get_or_insert_with(|| UnloadCall { reason, keys: Vec::new() });
            call.keys.push(key.clone());
            if is_alone || call.keys.len() == CALL_KEYS_MAX {
                break;
            }
        }

        for key in &staying {
            self.set_state(now, key, KeyState::Loaded);
        }
        for (key, reason) in &unflushed {
            self.begin_flush(key, *reason);
        }
        let call = call?;
        for key in &call.keys {
            self.set_state(now, key, KeyState::Calling(call.reason));
        }
        Some(call)
    }

    /// Records the result of a call: the keys that are busy, or `None` if it has failed.
    pub fn end_call(&mut self, now: Time, call: &UnloadCall, busy: Option<&[NamedKey]>) {
        for key in &call.keys {
            let outcome = match busy {
                Some(busy) if busy.contains(key) => CallOutcome::Busy,
                Some(_) => CallOutcome::Evicted,
                None => CallOutcome::Unknown,
            };
            if call.reason == UnloadReason::Moved && self.home != StateHome::SelfSaved {
                self.note_eviction_for_move(key, outcome);
            }
            self.spares.discard(key);
            self.end_call_of(now, key, call.reason, outcome);
        }
    }

    /// Returns the keys of a slice whose state the application still has, with the reasons.
    pub fn unevicted(&self, slice: Slice) -> impl Iterator<Item = (&NamedKey, StayReason)> {
        self.own_state(slice).map(|(key, entry)| match entry.busy_calls {
            0 => (key, StayReason::Unstored),
            _ => (key, StayReason::Busy),
        })
    }

    /// Returns true if the application has yet to answer for a key that it has to evict.
    pub fn is_evicting(&self, slice: Slice) -> bool {
        self.own_state(slice).any(|(_, entry)| entry.state() != KeyState::Loaded)
    }

    /// Counts the keys that the task may still evict in time, and those that are in a call.
    pub fn evictable(&self, right: impl Fn(SliceKey) -> KeyRight) -> usize {
        let is_evictable = |(key, entry): &(&NamedKey, &KeyEntry)| match entry.state() {
            KeyState::Due(UnloadReason::Left) | KeyState::Calling(_) => true,
            _ => entry.has_state() && right(key.hash) != KeyRight::Gone,
        };
        self.keys.iter().filter(is_evictable).count()
    }

    fn end_call_of(&mut self, now: Time, key: &NamedKey, told: UnloadReason, outcome: CallOutcome) {
        use UnloadReason::*;
        let Some(entry) = self.keys.get_mut(key) else { return };
        let KeyState::Calling(reason) = entry.state() else { return };
        let is_evicted = outcome == CallOutcome::Evicted;
        let is_busy = outcome == CallOutcome::Busy;
        let is_in_doubt = self.index.change(key, entry, |entry| {
            entry.busy_calls = if is_busy { entry.busy_calls.saturating_add(1) } else { 0 };
            if !is_evicted {
                entry.failures = entry.failures.wrapping_add(u32::from(!is_busy));
                entry.not_before = now + RETRY_AFTER;
            }
            // After a failed call the application may lack the key, so the store has to provide it.
            !is_busy && entry.stored.take().is_some()
        });
        entry.age.take_if(|_| is_evicted);
        if let Some(stored) = &mut entry.stored {
            // The application works on the key, and the result has to be saved too.
            stored.end_flush();
        }

        let state = match reason {
            // The call came too late, and the application has to know that.
            Lost if told != Lost => KeyState::Due(Lost),
            _ if is_evicted && std::mem::take(&mut entry.is_wanted) => KeyState::Cleared,
            _ if is_evicted && entry.may_run_on(now) => KeyState::Stale,
            _ if is_evicted => {
                self.remove_key(key);
                self.search.is_exhausted = false;
                return;
            }
            Idle | Moved if is_in_doubt => KeyState::Due(Lost),
            // The task still has the key, so its requests need not wait for another attempt.
            Idle | Moved => KeyState::Loaded,
            Left if entry.failures >= LEFT_ATTEMPTS || entry.busy_calls >= LEFT_BUSY_CALLS => {
                self.report.lost.push(key.hash);
                KeyState::Due(Lost)
            }
            Left | Lost => KeyState::Due(reason),
        };
        self.set_state(now, key, state);
    }

    pub(super) fn set_state(&mut self, now: Time, key: &NamedKey, state: KeyState) {
        let entry = self.keys.get_mut(key).expect("the caller has found the key");
        if state == KeyState::Loaded {
            entry.last_used = now;
        }
        self.index.set(key, entry, state);
        if entry.is_unused() && entry.is_empty() {
            self.remove_key(key);
        }
    }

    fn own_state(&self, slice: Slice) -> impl Iterator<Item = (&NamedKey, &KeyEntry)> {
        self.keys.range(bounds(slice)).filter(|(_, entry)| entry.has_own_state())
    }

    /// Begins to unload the unused keys whose last use was long enough ago.
    fn evict_unused(&mut self, is_idle: impl Fn(Time) -> bool) {
        while let Some(key) = self.index.last_uses().and_then(|it| it.first_if(&is_idle)) {
            let entry = self.keys.get_mut(&key).expect("the index has only keys of the table");
            if entry.is_unused() && is_idle(entry.last_used) {
                self.index.set(&key, entry, KeyState::Due(UnloadReason::Idle));
            }
            self.index.relist(&key, entry);
        }
    }

    /// Begins the last eviction of the keys that need not wait for an abandoned handler any more.
    fn evict_stale(&mut self, is_over: impl Fn(Time) -> bool) {
        while let Some(key) = self.index.stale().first_if(&is_over) {
            let entry = self.keys.get_mut(&key).expect("the index has only keys of the table");
            self.index.set(&key, entry, KeyState::Due(UnloadReason::Lost));
            entry.runs_on_until = Time::ZERO;
        }
    }

    /// Begins to unload this many of the least recently used keys. That reads all keys, which is
    /// far quicker than to put the index into the order of their real last uses.
    fn evict_oldest(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let mut unused: Vec<_> = self.keys.iter_mut().filter(|(_, it)| it.is_unused()).collect();
        if count < unused.len() {
            unused.select_nth_unstable_by_key(count, |(_, entry)| entry.last_used);
            unused.truncate(count);
        }
        for (key, entry) in unused {
            self.index.set(key, entry, KeyState::Due(UnloadReason::Idle));
        }
    }
}

impl UnloadReason {
    /// Returns false if the key stays loaded, because the task has this right to it.
    const fn applies_with(self, right: KeyRight) -> bool {
        match (self, right) {
            // The move was cancelled.
            (Self::Moved, KeyRight::Owned) => false,
            // Without a lease nothing may be saved. The key may come back with its state.
            (Self::Moved | Self::Idle, KeyRight::Gone) => false,
            _ => true,
        }
    }
}
