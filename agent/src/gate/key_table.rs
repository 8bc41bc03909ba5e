//! The keys that the server may have in its memory, and what its hook has yet to hear of them.
//!
//! A key's first request loads it. Only a successful call of the hook takes it out again, and its
//! requests wait until then. A key is in one call at a time. This file decides, and `release` makes
//! the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mandoline::{Slice, SliceKey};
use tokio::time::Instant;

/// The most keys in one call, and the most bytes of their texts. Even with escapes, its body stays
/// below the 100 KB that servers accept by default.
const CALL_KEYS_MAX: usize = 500;
const CALL_BYTES_MAX: usize = 16_000;
/// The pause before a key is in a call again. Several attempts fit into the default lease.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The attempts to store a key that has left an affinity job: as many as fit into that lease.
const LEFT_ATTEMPTS: u32 = 10;

/// A key with its text. Keys are ordered by their slice keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NamedKey {
    pub(super) place: SliceKey,
    pub(super) text: Arc<str>,
}

/// Why the server has to forget a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnloadReason {
    /// It had no request for a while, or the table needs room.
    Idle,
    /// It is being released, and its next owner waits.
    Released,
    /// It has left in an affinity job, where no owner waits.
    Left,
    /// Another task may own it, so it is too late to store it.
    Lost,
}

/// This task's right to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyRight {
    Owned,
    Releasing,
    Gone,
}

/// One call of the hook.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HookCall {
    pub(super) reason: UnloadReason,
    pub(super) keys: Vec<NamedKey>,
}

/// The loaded keys.
pub(super) struct KeyTable {
    keys: BTreeMap<NamedKey, KeyEntry>,
    /// The keys in the state `Due`.
    due: BTreeSet<NamedKey>,
    limit: usize,
}

struct KeyEntry {
    /// The requests and sockets that are under way.
    users: u32,
    last_used: Instant,
    state: KeyState,
    /// The calls that have failed since the key was last loaded.
    failures: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    Loaded,
    /// The hook is called when the key has no users, and not before this time.
    Due(UnloadReason, Instant),
    /// The key is in a call. The reason may have changed since that began.
    Calling(UnloadReason),
}

impl KeyTable {
    pub(super) const fn new(limit: usize) -> Self {
        Self { keys: BTreeMap::new(), due: BTreeSet::new(), limit }
    }

    /// Adds a user of a key. Returns false if the key is being unloaded, or the table is full.
    pub(super) fn enter(&mut self, now: Instant, key: &NamedKey) -> bool {
        if let Some(entry) = self.keys.get_mut(key) {
            let is_loaded = entry.state == KeyState::Loaded;
            entry.users += u32::from(is_loaded);
            return is_loaded;
        }
        let has_room = self.keys.len() < self.limit;
        if has_room {
            let entry = KeyEntry { users: 1, last_used: now, state: KeyState::Loaded, failures: 0 };
            self.keys.insert(key.clone(), entry);
        }
        has_room
    }

    /// Removes a user. Returns true if the key can be in a call now.
    pub(super) fn leave(&mut self, now: Instant, key: &NamedKey) -> bool {
        let Some(entry) = self.keys.get_mut(key) else { return false };
        entry.users = entry.users.saturating_sub(1);
        entry.last_used = now;
        entry.users == 0 && entry.state != KeyState::Loaded
    }

    /// Begins to unload the keys of a slice.
    pub(super) fn unload(&mut self, now: Instant, slice: Slice, reason: UnloadReason) {
        use {KeyState::*, UnloadReason::*};
        let keys = self.keys.range_mut(from(slice));
        for (key, entry) in keys.take_while(|(key, _)| key.place <= slice.last()) {
            entry.state = match entry.state {
                Due(Lost, _) | Calling(Lost) => continue,
                Due(Left, _) | Calling(Left) if reason != Lost => continue,
                Due(known, _) if known == reason => continue,
                Calling(_) => Calling(reason),
                Loaded | Due(..) => {
                    self.due.insert(key.clone());
                    Due(reason, now)
                }
            };
        }
    }

    /// Begins to unload the keys without a user for `idle_after`. If the table is nine tenths full,
    /// it also unloads the least recently used, down to seven tenths.
    pub(super) fn unload_idle(&mut self, now: Instant, idle_after: Duration) {
        let loaded = || self.keys.values().filter(|entry| entry.state == KeyState::Loaded);
        let mut used_by = now.checked_sub(idle_after);
        let count = loaded().count();
        if count >= self.limit - self.limit / 10 {
            let unused = loaded().filter(|entry| entry.users == 0);
            let mut times: Vec<Instant> = unused.map(|entry| entry.last_used).collect();
            let surplus = (count - self.limit / 10 * 7).min(times.len());
            if let Some(last) = surplus.checked_sub(1) {
                used_by = used_by.max(Some(*times.select_nth_unstable(last).1));
            }
        }
        for (key, entry) in &mut self.keys {
            if entry.state == KeyState::Loaded
                && entry.users == 0
                && Some(entry.last_used) <= used_by
            {
                entry.state = KeyState::Due(UnloadReason::Idle, now);
                self.due.insert(key.clone());
            }
        }
    }

    /// Returns the next call, with keys of one reason.
    pub(super) fn next_call(
        &mut self,
        now: Instant,
        right: impl Fn(SliceKey) -> KeyRight,
    ) -> Option<HookCall> {
        let mut call = None::<HookCall>;
        let mut bytes = 0;
        let mut settled = Vec::new();
        for key in &self.due {
            let entry = self.keys.get_mut(key).expect("due keys are in the table");
            let KeyState::Due(reason, not_before) = entry.state else { continue };
            let Some(reason) = reason.by_now(right(key.place)) else {
                entry.reload(now);
                settled.push(key.clone());
                continue;
            };
            entry.state = KeyState::Due(reason, not_before);
            // One bad key fails a whole call. So every other attempt has a key alone.
            let is_alone = entry.failures % 2 == 1;
            let fits = call.as_ref().is_none_or(|call| call.reason == reason && !is_alone);
            if entry.users > 0 || now < not_before || !fits {
                continue;
            }
            bytes += key.text.len();
            if bytes > CALL_BYTES_MAX && call.is_some() {
                break;
            }
            entry.state = KeyState::Calling(reason);
            let keys = &mut call.get_or_insert_with(|| HookCall { reason, keys: Vec::new() }).keys;
            keys.push(key.clone());
            if is_alone || keys.len() == CALL_KEYS_MAX {
                break;
            }
        }
        for key in settled.iter().chain(call.iter().flat_map(|call| &call.keys)) {
            self.due.remove(key);
        }
        call
    }

    /// Takes the result of a call.
    pub(super) fn end_call(&mut self, now: Instant, call: HookCall, has_succeeded: bool) {
        use UnloadReason::*;
        for key in call.keys {
            let Some(entry) = self.keys.get_mut(&key) else { continue };
            let KeyState::Calling(reason) = entry.state else { continue };
            entry.failures = entry.failures.wrapping_add(u32::from(!has_succeeded));
            entry.state = match reason {
                // The call came too late, and the server has to know that.
                Lost if call.reason != Lost => KeyState::Due(Lost, now),
                _ if has_succeeded => {
                    self.keys.remove(&key);
                    continue;
                }
                // Its requests need not wait for the hook to recover.
                Idle => {
                    entry.reload(now);
                    continue;
                }
                Left if entry.failures >= LEFT_ATTEMPTS => KeyState::Due(Lost, now),
                Released | Left | Lost => KeyState::Due(reason, now + RETRY_AFTER),
            };
            self.due.insert(key);
        }
    }

    /// Returns true if the server may have unstored state of a key in the slice.
    pub(super) fn has_unstored(&self, slice: Slice) -> bool {
        use {KeyState::*, UnloadReason::Lost};
        let keys = self.keys.range(from(slice)).take_while(|(key, _)| key.place <= slice.last());
        keys.map(|(_, entry)| entry.state).any(|it| !matches!(it, Due(Lost, _) | Calling(Lost)))
    }

    /// Forgets all keys, because the server has ended.
    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.due.clear();
    }
}

impl UnloadReason {
    /// Returns the reason that holds by the task's present right. `None`: the key stays loaded.
    const fn by_now(self, right: KeyRight) -> Option<Self> {
        match (self, right) {
            // The release was aborted.
            (Self::Released, KeyRight::Owned) => None,
            (Self::Released, KeyRight::Gone) => Some(Self::Lost),
            // Without a lease nothing may be stored. The key may come back with its memory.
            (Self::Idle, KeyRight::Gone) => None,
            _ => Some(self),
        }
    }
}

impl KeyEntry {
    /// Admits the key's requests again, because the server has kept it.
    const fn reload(&mut self, now: Instant) {
        self.state = KeyState::Loaded;
        self.last_used = now;
        self.failures = 0;
    }
}

/// Returns the range of keys from the first of a slice on.
fn from(slice: Slice) -> (Bound<NamedKey>, Bound<NamedKey>) {
    (Bound::Included(NamedKey { place: slice.first(), text: Arc::default() }), Bound::Unbounded)
}

#[cfg(test)]
mod tests;
