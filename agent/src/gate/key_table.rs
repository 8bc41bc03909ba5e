//! The keys that the server may have in its memory, and the hook calls that are due for them.
//!
//! A key's first request loads it. Only a successful call of the hook takes it out again, and its
//! requests wait until then. A key is in one call at a time. This file decides, and `release` makes
//! the calls.
//!
//! A *user* of a key is a request or socket in progress. A handler is *abandoned* if the gate has
//! stopped waiting for it, although it may still run in the server.

mod staging;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mandoline::slicelet::StayReason;
use mandoline::{Generation, Slice, SliceKey};
use tokio::time::Instant;

pub(super) use crate::gate::key_table::staging::{KeyOrigin, MoveEnd, StageError};

/// The most keys in one call, and the most bytes of their texts. Even with escapes, its body stays
/// below the 100 KB that servers accept by default.
const CALL_KEYS_MAX: usize = 500;
const CALL_BYTES_MAX: usize = 16_000;
/// The pause before a key is in a call again. Several attempts fit into the default lease.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The attempts to store a key that has left an affinity job: as many as fit into that lease.
const LEFT_ATTEMPTS: u32 = 10;
/// The calls in which such a key may be busy: five minutes' worth.
const LEFT_BUSY_CALLS: u32 = 600;
/// How long a handler may run on after the gate has given its request up: as long as a move waits
/// for one by default.
const RUNS_ON_FOR: Duration = Duration::from_secs(300);

/// A key with its text. Keys are ordered by their slice keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NamedKey {
    pub(super) hash: SliceKey,
    pub(super) text: Arc<str>,
}

/// Why the server has to forget a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnloadReason {
    /// It had no request for a while, or the table is nearly full.
    Idle,
    /// It is about to leave. If the hook does not store it, it stays loaded.
    Moved,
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
    /// The keys in the state `Staged`, each with the generation in which its hand-off began.
    staged: BTreeMap<NamedKey, Generation>,
    limit: usize,
    /// The keys that were lost with their state, until [`KeyTable::take_lost`].
    lost: Vec<SliceKey>,
}

struct KeyEntry {
    /// The requests and sockets that are under way.
    users: u32,
    last_used: Instant,
    state: KeyState,
    /// The calls that have failed for the key.
    failures: u32,
    /// The earliest time of its next call.
    not_before: Instant,
    /// The responses in a row that have called it busy.
    busy_calls: u32,
    /// The time until which an abandoned handler may load the key again.
    runs_on_until: Option<Instant>,
    /// Whether a request has woken the stale key, and the key has stayed since.
    is_wanted: bool,
}

/// The state of a key. These are the usual paths:
///
/// ```text
/// Loaded -> Due -> Calling -> (removed)   the server has forgotten the key
///                          -> Loaded      the key is busy or the call failed, and the key stays
///                          -> Due         the call has to be repeated
///                          -> Stale       an abandoned handler may still run
/// Stale  -> Due -> Calling -> Cleared -> Loaded
/// Staged -> Loaded                        the key has arrived
///        -> Due                           its move was called off
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    /// The key's requests are admitted.
    Loaded,
    /// The hook is called when the key has no users.
    Due(UnloadReason),
    /// The key is in a call. The reason may have changed since that began.
    Calling(UnloadReason),
    /// The server has forgotten the key, but an abandoned handler may have loaded it again. So the
    /// hook gets it as lost before its next request.
    Stale,
    /// The server has forgotten a stale key for a request. The handler may still run.
    Cleared,
    /// The server has the memory of a key that another task still owns: see `staging`.
    Staged,
}

impl KeyTable {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            keys: BTreeMap::new(),
            due: BTreeSet::new(),
            staged: BTreeMap::new(),
            limit,
            lost: Vec::new(),
        }
    }

    /// Adds a user of a key. Returns false if the key is being unloaded, or the table is full.
    pub(super) fn enter(&mut self, now: Instant, key: &NamedKey) -> bool {
        if let Some(entry) = self.keys.get_mut(key) {
            if entry.state == KeyState::Cleared {
                entry.reload(now);
            }
            let is_loaded = entry.state == KeyState::Loaded;
            if is_loaded {
                entry.users += 1;
            }
            return is_loaded;
        }
        let has_capacity = self.keys.len() < self.limit;
        if has_capacity {
            self.keys.insert(key.clone(), KeyEntry::new(now));
        }
        has_capacity
    }

    /// Removes a user. Returns true if the key can be in a call now.
    pub(super) fn leave(&mut self, now: Instant, key: &NamedKey) -> bool {
        let Some(entry) = self.keys.get_mut(key) else { return false };
        entry.users = entry.users.saturating_sub(1);
        entry.last_used = now;
        entry.users == 0 && entry.state != KeyState::Loaded
    }

    /// Records that the handler of a user may run on, unseen.
    pub(super) fn abandon(&mut self, now: Instant, key: &NamedKey) {
        if let Some(entry) = self.keys.get_mut(key) {
            entry.runs_on_until = Some(now + RUNS_ON_FOR);
        }
    }

    /// Begins to unload a key if it is stale, because a request wants it. Returns true then.
    pub(super) fn wake_stale(&mut self, key: &NamedKey) -> bool {
        let stale = self.keys.get_mut(key).filter(|entry| entry.state == KeyState::Stale);
        let Some(entry) = stale else { return false };
        entry.state = KeyState::Due(UnloadReason::Lost);
        entry.is_wanted = true;
        self.due.insert(key.clone())
    }

    /// Begins to unload the keys of a slice.
    pub(super) fn unload(&mut self, slice: Slice, reason: UnloadReason) {
        use {KeyState::*, UnloadReason::*};
        let keys = self.keys.range_mut(range_from(slice));
        for (key, entry) in keys.take_while(|(key, _)| key.hash <= slice.last()) {
            entry.is_wanted = false;
            entry.state = match entry.state {
                Due(Lost) | Calling(Lost) | Stale | Staged => continue,
                Cleared => {
                    entry.state = Stale;
                    continue;
                }
                Due(Left) | Calling(Left) if reason != Lost => continue,
                Calling(_) => Calling(reason),
                Due(_) => Due(reason),
                Loaded => {
                    self.due.insert(key.clone());
                    Due(reason)
                }
            };
            if reason == Lost {
                self.lost.push(key.hash);
            }
        }
    }

    /// Begins to unload the keys without a user for `idle_after`. If the table is nine tenths full,
    /// it also unloads the least recently used, down to seven tenths. Returns those that were not
    /// idle yet.
    pub(super) fn unload_idle(&mut self, now: Instant, idle_after: Duration) -> Vec<SliceKey> {
        let in_state = |state| self.keys.values().filter(move |entry| entry.state == state);
        let mut idle_cutoff = now.checked_sub(idle_after);
        let count = in_state(KeyState::Loaded).count();
        let is_full = count + in_state(KeyState::Stale).count() >= self.limit - self.limit / 10;
        if is_full {
            let unused = in_state(KeyState::Loaded).filter(|entry| entry.users == 0);
            let mut times: Vec<Instant> = unused.map(|entry| entry.last_used).collect();
            let surplus = count.saturating_sub(self.limit / 10 * 7).min(times.len());
            if let Some(last) = surplus.checked_sub(1) {
                idle_cutoff = idle_cutoff.max(Some(*times.select_nth_unstable(last).1));
            }
        }

        let mut displaced = Vec::new();
        for (key, entry) in &mut self.keys {
            match entry.state {
                KeyState::Loaded if entry.users == 0 && Some(entry.last_used) <= idle_cutoff => {
                    entry.state = KeyState::Due(UnloadReason::Idle);
                    displaced.extend((now - entry.last_used < idle_after).then_some(key.hash));
                }
                KeyState::Stale | KeyState::Cleared if is_full || !entry.may_run_on(now) => {
                    entry.state = KeyState::Due(UnloadReason::Lost);
                    entry.runs_on_until = None;
                }
                _ => continue,
            }
            self.due.insert(key.clone());
        }
        displaced
    }

    /// Returns the next call, with keys of one reason.
    pub(super) fn next_call(
        &mut self,
        now: Instant,
        right: impl Fn(SliceKey) -> KeyRight,
    ) -> Option<HookCall> {
        let mut call = None::<HookCall>;
        let mut bytes = 0;
        let mut reloaded_keys = Vec::new();
        for key in &self.due {
            let entry = self.keys.get_mut(key).expect("due keys are in the table");
            let KeyState::Due(reason) = entry.state else { continue };
            if !reason.applies_with(right(key.hash)) {
                entry.reload(now);
                reloaded_keys.push(key.clone());
                continue;
            }

            // One bad key fails a whole call. So every other attempt has a key alone.
            let is_alone = entry.failures % 2 == 1;
            let fits = call.as_ref().is_none_or(|call| call.reason == reason && !is_alone);
            if entry.users > 0 || now < entry.not_before || !fits {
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

        for key in reloaded_keys.iter().chain(call.iter().flat_map(|call| &call.keys)) {
            self.due.remove(key);
        }
        call
    }

    /// Records the result of a call: the keys that are busy, or `None` if it has failed.
    pub(super) fn end_call(&mut self, now: Instant, call: HookCall, busy: Option<&[NamedKey]>) {
        use UnloadReason::*;
        for key in call.keys {
            let Some(entry) = self.keys.get_mut(&key) else { continue };
            let KeyState::Calling(reason) = entry.state else { continue };
            let is_busy = busy.is_some_and(|busy| busy.contains(&key));
            let is_done = busy.is_some() && !is_busy;
            entry.busy_calls = if is_busy { entry.busy_calls.saturating_add(1) } else { 0 };
            if !is_done {
                entry.failures = entry.failures.wrapping_add(u32::from(!is_busy));
                entry.not_before = now + RETRY_AFTER;
            }
            entry.state = match reason {
                // The call came too late, and the server has to know that.
                Lost if call.reason != Lost => KeyState::Due(Lost),
                _ if is_done && std::mem::take(&mut entry.is_wanted) => KeyState::Cleared,
                _ if is_done && entry.may_run_on(now) => KeyState::Stale,
                _ if is_done => {
                    self.keys.remove(&key);
                    continue;
                }
                // Its requests need not wait for the hook.
                Idle | Moved => {
                    entry.reload(now);
                    continue;
                }
                Left if entry.failures >= LEFT_ATTEMPTS || entry.busy_calls >= LEFT_BUSY_CALLS => {
                    self.lost.push(key.hash);
                    KeyState::Due(Lost)
                }
                Left | Lost => KeyState::Due(reason),
            };
            if matches!(entry.state, KeyState::Due(_)) {
                self.due.insert(key);
            }
        }
    }

    /// Returns the keys of a slice of which the server may have unstored state, with the reasons.
    pub(super) fn unstored(&self, slice: Slice) -> impl Iterator<Item = (&NamedKey, StayReason)> {
        let reason = |entry: &KeyEntry| match entry.busy_calls {
            0 => StayReason::Unstored,
            _ => StayReason::Busy,
        };
        let unstored = self.within(slice).filter(|(_, entry)| entry.is_unstored());
        unstored.map(move |(key, entry)| (key, reason(entry)))
    }

    /// Returns true if the hook has yet to answer for a key of the slice that is to be stored.
    pub(super) fn is_storing(&self, slice: Slice) -> bool {
        self.within(slice).any(|(_, entry)| entry.is_unstored() && entry.state != KeyState::Loaded)
    }

    /// Counts the unstored keys that the task may still store, and those that are in a hook call.
    pub(super) fn storable(&self, right: impl Fn(SliceKey) -> KeyRight) -> usize {
        use {KeyState::*, UnloadReason::Left};
        let is_storable = |(key, entry): &(&NamedKey, &KeyEntry)| match entry.state {
            Due(Left) | Calling(_) => true,
            _ => entry.is_unstored() && right(key.hash) != KeyRight::Gone,
        };
        self.keys.iter().filter(is_storable).count()
    }

    /// Returns the keys that were lost with their state since the last call.
    pub(super) fn take_lost(&mut self) -> Vec<SliceKey> {
        std::mem::take(&mut self.lost)
    }

    fn within(&self, slice: Slice) -> impl Iterator<Item = (&NamedKey, &KeyEntry)> {
        self.keys.range(range_from(slice)).take_while(move |(key, _)| key.hash <= slice.last())
    }
}

impl UnloadReason {
    /// Returns false if the key stays loaded, because the task has this right to it.
    const fn applies_with(self, right: KeyRight) -> bool {
        match (self, right) {
            // The move was called off.
            (Self::Moved, KeyRight::Owned) => false,
            // Without a lease nothing may be stored. The key may come back with its memory.
            (Self::Moved | Self::Idle, KeyRight::Gone) => false,
            _ => true,
        }
    }
}

impl KeyEntry {
    /// Makes the entry of a key with its first user.
    const fn new(now: Instant) -> Self {
        Self {
            users: 1,
            last_used: now,
            state: KeyState::Loaded,
            failures: 0,
            not_before: now,
            busy_calls: 0,
            runs_on_until: None,
            is_wanted: false,
        }
    }

    const fn is_unstored(&self) -> bool {
        use {KeyState::*, UnloadReason::Lost};
        !matches!(self.state, Due(Lost) | Calling(Lost) | Stale | Cleared)
    }

    fn may_run_on(&self, now: Instant) -> bool {
        self.runs_on_until.is_some_and(|until| now < until)
    }

    /// Admits the key's requests again, because the server has kept it.
    const fn reload(&mut self, now: Instant) {
        self.state = KeyState::Loaded;
        self.last_used = now;
    }
}

/// Returns the range of keys from the first of a slice on.
pub(super) fn range_from(slice: Slice) -> (Bound<NamedKey>, Bound<NamedKey>) {
    (Bound::Included(NamedKey { hash: slice.first(), text: Arc::default() }), Bound::Unbounded)
}

#[cfg(test)]
mod tests;
