//! One key in the table, and the index that follows its state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::owner::key_table::StateHome;
use crate::owner::key_table::stored_key::StoredKey;

/// A key counts as having state after this many probes without a clear result. Otherwise one key
/// that cannot be exported would make all new keys of a full table wait for their timeout.
pub(super) const UNCLEAR_PROBES_MAX: u8 = 3;

/// A key with its text. Keys are ordered by their slice keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedKey {
    /// The slice key. Several keys may share one.
    pub hash: SliceKey,
    /// The key as the application knows it.
    pub text: Arc<str>,
}

/// Why the application has to evict a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnloadReason {
    /// It had no request for a while, or has to make room.
    Idle,
    /// It is about to leave. If the application keeps it, the key stays loaded.
    Moved,
    /// It has left in an affinity job, where no owner waits.
    Left,
    /// Another task may own it, so it is too late to save its state.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyState {
    /// The key's requests are admitted.
    Loaded,
    /// The application is being asked whether the key has state.
    Probing,
    /// The application is told to evict the key as soon as the key has no users.
    Due(UnloadReason),
    /// The key would be due, but the store has to confirm its state first. A request ends that.
    Flushing(UnloadReason),
    /// The key is in the call that evicts it. The reason may have changed since the call began.
    Calling(UnloadReason),
    /// The application has evicted the key, but an abandoned handler may have loaded it again. So
    /// the key is evicted once more before its next user.
    Stale,
    /// The application has evicted a stale key for a user. The handler may still run.
    Cleared,
    /// The application has the state of a key that another task still owns.
    Staged,
}

pub(super) struct KeyEntry {
    /// Only [`EntryIndex`] changes these two.
    state: KeyState,
    is_empty: bool,
    pub(super) users: u32,
    /// The users that are sockets, and are paused or closing.
    pub(super) paused_sockets: u32,
    /// Whether the application is being asked for its state, so that those sockets can close.
    pub(super) is_in_snapshot: bool,
    /// Whether the lease has lapsed during their pause, and no snapshot was tried since.
    pub(super) needs_snapshot: bool,
    /// Set while a paused socket has lost its proxy: the end of the wait for a snapshot.
    pub(super) orphaned_until: Option<Time>,
    pub(super) last_used: Time,
    /// The calls that have failed for the key.
    pub(super) failures: u32,
    /// The earliest time of its next call.
    pub(super) not_before: Time,
    /// The calls in a row in which it was busy.
    pub(super) busy_calls: u32,
    /// The time until which an abandoned handler may load the key again.
    pub(super) runs_on_until: Time,
    /// Whether a user waits for the stale key, and the key has stayed since.
    pub(super) is_wanted: bool,
    /// Whether a probe or an import has shown that the key has state, and no request came since.
    pub(super) is_state_confirmed: bool,
    /// The probes that may still fail before the key counts as having state. 0 once it has had any.
    pub(super) probes_left: u8,
    /// The key's row in the store, from the key's first load or import until its eviction.
    pub(super) stored: Option<Box<StoredKey>>,
}

impl KeyEntry {
    /// Makes the entry of a loaded key without state or users. The index has nothing on such a key.
    pub(super) const fn new(now: Time) -> Self {
        Self {
            state: KeyState::Loaded,
            is_empty: true,
            users: 0,
            paused_sockets: 0,
            is_in_snapshot: false,
            needs_snapshot: false,
            orphaned_until: None,
            last_used: now,
            failures: 0,
            not_before: now,
            busy_calls: 0,
            runs_on_until: Time::ZERO,
            is_wanted: false,
            is_state_confirmed: false,
            probes_left: UNCLEAR_PROBES_MAX,
            stored: None,
        }
    }

    pub(super) const fn state(&self) -> KeyState {
        self.state
    }

    /// Returns true if the application is known to have nothing for the key.
    pub(super) const fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Returns true if the application may have state for the key that is worth keeping.
    pub(super) const fn has_state(&self) -> bool {
        !self.is_empty
            && !self.is_lost()
            && !matches!(self.state, KeyState::Stale | KeyState::Cleared)
    }

    /// Returns true if that state is of the task's own ownership. A late offer can stage a key that
    /// the task owns already, and that state is outdated.
    pub(super) const fn has_own_state(&self) -> bool {
        self.has_state() && !matches!(self.state, KeyState::Staged)
    }

    /// Returns true if the application has to evict the key, because its state must not be used.
    pub(super) const fn is_lost(&self) -> bool {
        use {KeyState::*, UnloadReason::Lost};
        matches!(self.state, Due(Lost) | Calling(Lost))
    }

    /// Returns true if the key has come from a task without a store, and has yet to be saved.
    pub(super) fn is_adopted(&self) -> bool {
        self.stored.as_ref().is_some_and(|it| it.is_adopted())
    }

    /// Returns true if it is a loss when the application's state for the key ends unsaved.
    pub(super) fn is_at_risk(&self, home: StateHome) -> bool {
        home != StateHome::Store || self.is_adopted()
    }

    /// Returns the key's row, unless the working copy is lost or void.
    pub(super) fn valid_copy_mut(&mut self) -> Option<&mut StoredKey> {
        let is_valid = self.has_state();
        self.stored.as_deref_mut().filter(|_| is_valid)
    }

    pub(super) fn may_run_on(&self, now: Time) -> bool {
        now < self.runs_on_until
    }

    pub(super) const fn confirm_state(&mut self) {
        self.is_state_confirmed = true;
        self.probes_left = 0;
    }

    pub(super) fn is_unused(&self) -> bool {
        self.state == KeyState::Loaded && self.users == 0
    }

    /// Returns true if the key may be empty, and no handler can give it state during a probe.
    pub(super) fn needs_probe(&self, now: Time) -> bool {
        self.is_unused() && !self.is_state_confirmed && !self.may_run_on(now)
    }
}

/// Finds and counts entries by their state, so that frequent steps need not read a million keys.
#[derive(Default)]
pub(super) struct EntryIndex {
    due: BTreeSet<NamedKey>,
    /// The staged keys, each with the generation in which its hand-off began.
    staged: BTreeMap<NamedKey, Generation>,
    with_state: usize,
}

impl EntryIndex {
    pub(super) const fn due(&self) -> &BTreeSet<NamedKey> {
        &self.due
    }

    pub(super) const fn staged(&self) -> &BTreeMap<NamedKey, Generation> {
        &self.staged
    }

    pub(super) const fn with_state(&self) -> usize {
        self.with_state
    }

    pub(super) fn set(&mut self, key: &NamedKey, entry: &mut KeyEntry, state: KeyState) {
        if entry.state == state {
            return;
        }
        if let KeyState::Due(_) = entry.state {
            self.due.remove(key);
        } else if entry.state == KeyState::Staged {
            self.staged.remove(key);
        }
        if let KeyState::Due(_) = state {
            self.due.insert(key.clone());
        }
        self.recount(entry, |entry| entry.state = state);
    }

    pub(super) fn set_empty(&mut self, entry: &mut KeyEntry, is_empty: bool) {
        self.recount(entry, |entry| entry.is_empty = is_empty);
    }

    pub(super) fn stage(&mut self, key: &NamedKey, entry: &mut KeyEntry, began: Generation) {
        self.set(key, entry, KeyState::Staged);
        self.set_empty(entry, false);
        entry.confirm_state();
        self.staged.insert(key.clone(), began);
    }

    /// Begins to evict a stale key, because a user waits for it.
    pub(super) fn clear_for_user(&mut self, key: &NamedKey, entry: &mut KeyEntry) {
        self.set(key, entry, KeyState::Due(UnloadReason::Lost));
        entry.is_wanted = true;
    }

    fn recount(&mut self, entry: &mut KeyEntry, change: impl FnOnce(&mut KeyEntry)) {
        self.with_state -= usize::from(entry.has_state());
        change(entry);
        self.with_state += usize::from(entry.has_state());
    }
}

/// Returns the bounds of a slice in a map of keys.
pub(super) fn bounds(slice: Slice) -> (Bound<NamedKey>, Bound<NamedKey>) {
    let first_with = |hash| NamedKey { hash, text: Arc::default() };
    let end = slice.last().next().map(first_with).map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(first_with(slice.first())), end)
}
