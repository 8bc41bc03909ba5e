//! One key in the table, and the index that follows its state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add as _, Bound, Sub as _};
use std::sync::Arc;

use crate::model::generation::Generation;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::model::wall_time::WallTime;
use crate::owner::key_table::stored_key::{StateDigest, StoredKey};
use crate::owner::key_table::{KeyLimit, StateHome};
use crate::owner::named_key::NamedKey;

/// A key counts as having state after this many probes without a clear result. Otherwise one key
/// that cannot be exported would make all new keys of a full table wait for their timeout.
pub(super) const UNCLEAR_PROBES_MAX: u8 = 3;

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
    /// The application is being asked whether the key has state, or whether that has changed.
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

/// What the table knows about one key. Only [`EntryIndex`] changes the private fields.
pub(super) struct KeyEntry {
    state: KeyState,
    is_empty: bool,
    users: u32,
    /// The key's time in [`EntryIndex::last_uses`], if it is there.
    listed_use: Option<Time>,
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
    /// Set if the key's state expires in a table without a store, once its age is known.
    pub(super) age: Option<Box<KeyAge>>,
}

/// The last change of a state whose only copy is in memory.
#[derive(Clone, Copy)]
pub(super) struct KeyAge {
    /// The change was not later than this.
    pub(super) changed_at: WallTime,
    /// The state at that time, if the application hides its changes and has been asked.
    pub(super) digest: Option<StateDigest>,
    /// Whether the key has had a user since the last export.
    pub(super) was_used: bool,
}

impl KeyEntry {
    const fn new(now: Time) -> Self {
        Self {
            state: KeyState::Loaded,
            is_empty: true,
            users: 0,
            listed_use: None,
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
            age: None,
        }
    }

    pub(super) const fn state(&self) -> KeyState {
        self.state
    }

    pub(super) const fn users(&self) -> u32 {
        self.users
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

    /// Returns the row of a key that is known to have one, as during a chain of steps.
    pub(super) fn stored_mut(&mut self) -> &mut StoredKey {
        self.stored.as_mut().expect("only an eviction removes it")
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

    /// Returns true if the key has no user, and no abandoned handler either.
    pub(super) fn is_quiet(&self, now: Time) -> bool {
        self.is_unused() && !self.may_run_on(now)
    }

    /// Returns true if the key may be empty, and no handler can give it state during a probe.
    pub(super) fn needs_probe(&self, now: Time) -> bool {
        self.is_quiet(now) && !self.is_state_confirmed
    }

    /// Returns true if the key's room is about to be free. A key whose calls fail may stay for
    /// long, except for an idle one, which is loaded again then.
    pub(super) const fn is_leaving(&self) -> bool {
        match self.state {
            KeyState::Due(UnloadReason::Idle) | KeyState::Calling(UnloadReason::Idle) => true,
            KeyState::Due(_) | KeyState::Calling(_) => self.failures == 0 && self.busy_calls == 0,
            _ => false,
        }
    }

    /// Returns the time until which an evicted key has to stay in the table.
    pub(super) fn stale_until(&self) -> Option<Time> {
        matches!(self.state, KeyState::Stale | KeyState::Cleared).then_some(self.runs_on_until)
    }

    /// Returns when the sweep has to look for a change that has had no output.
    pub(super) fn next_quiet_round(&self) -> Option<Time> {
        let is_served = self.state == KeyState::Loaded && self.has_state();
        self.stored.as_ref().filter(|_| is_served)?.next_quiet_round()
    }
}

/// Finds and counts entries, so that the cost of a sweep or a report does not grow with the keys.
///
/// It has to see each entry's creation and removal, and each change of a field that [`EntryCounts`]
/// or a timetable depends on. The tests compare it with a scan of all entries.
#[derive(Default)]
pub(super) struct EntryIndex {
    counts: EntryCounts,
    due: BTreeSet<NamedKey>,
    /// The staged keys, each with the generation in which its hand-off began.
    staged: BTreeMap<NamedKey, Generation>,
    /// `None` if no key is evicted for being idle.
    last_uses: Option<Timetable>,
    stale: Timetable,
    quiet_rounds: Timetable,
}

/// The numbers of entries of each kind. An entry may be of several kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryCounts {
    pub(super) with_state: usize,
    /// Those of them that are adopted.
    pub(super) adopted: usize,
    pub(super) loaded: usize,
    /// Those of them that have no user.
    pub(super) unused: usize,
    pub(super) stale: usize,
    pub(super) leaving: usize,
}

/// An entry's place in each timetable of the index.
#[derive(Clone, Copy, Default)]
struct EntryTimes {
    listed_use: Option<Time>,
    stale_until: Option<Time>,
    quiet_round: Option<Time>,
}

/// Keys in the order of a time. Each key is in it at most once.
#[derive(Default)]
pub(super) struct Timetable(BTreeSet<(Time, NamedKey)>);

impl EntryIndex {
    pub(super) fn new(limit: KeyLimit) -> Self {
        let last_uses = matches!(limit, KeyLimit::Evict { .. }).then(Timetable::default);
        Self { last_uses, ..Self::default() }
    }

    pub(super) const fn counts(&self) -> EntryCounts {
        self.counts
    }

    pub(super) const fn due(&self) -> &BTreeSet<NamedKey> {
        &self.due
    }

    pub(super) const fn staged(&self) -> &BTreeMap<NamedKey, Generation> {
        &self.staged
    }

    /// Returns all unused keys and some others, each by a time that is not after its last use. A
    /// request does not reorder them, so the sweep has to check a key and [`Self::relist`] it.
    pub(super) const fn last_uses(&self) -> Option<&Timetable> {
        self.last_uses.as_ref()
    }

    /// Returns the keys by [`KeyEntry::stale_until`].
    pub(super) const fn stale(&self) -> &Timetable {
        &self.stale
    }

    /// Returns the keys by [`KeyEntry::next_quiet_round`].
    pub(super) const fn quiet_rounds(&self) -> &Timetable {
        &self.quiet_rounds
    }

    /// Makes the entry of a loaded key without state. The caller has to give it a user.
    pub(super) fn add(&mut self, now: Time) -> KeyEntry {
        let entry = KeyEntry::new(now);
        self.counts.apply(&entry, usize::add);
        entry
    }

    /// Forgets the entry of a key that has left the table, and was neither due nor staged.
    pub(super) fn remove(&mut self, key: &NamedKey, entry: &KeyEntry) {
        self.counts.apply(entry, usize::sub);
        self.reschedule(key, EntryTimes::of(entry), EntryTimes::default());
    }

    /// Changes an entry, and follows the change.
    pub(super) fn change<R>(
        &mut self,
        key: &NamedKey,
        entry: &mut KeyEntry,
        change: impl FnOnce(&mut KeyEntry) -> R,
    ) -> R {
        let times = EntryTimes::of(entry);
        self.counts.apply(entry, usize::sub);
        let result = change(entry);
        if entry.is_unused() {
            entry.listed_use.get_or_insert(entry.last_used);
        }
        self.counts.apply(entry, usize::add);
        self.reschedule(key, times, EntryTimes::of(entry));
        result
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
        self.change(key, entry, |entry| entry.state = state);
    }

    pub(super) fn set_empty(&mut self, key: &NamedKey, entry: &mut KeyEntry, is_empty: bool) {
        self.change(key, entry, |entry| entry.is_empty = is_empty);
    }

    pub(super) fn add_user(&mut self, key: &NamedKey, entry: &mut KeyEntry) {
        self.change(key, entry, |entry| entry.users += 1);
    }

    pub(super) fn remove_user(&mut self, key: &NamedKey, entry: &mut KeyEntry) {
        self.change(key, entry, |entry| entry.users = entry.users.saturating_sub(1));
    }

    pub(super) fn stage(&mut self, key: &NamedKey, entry: &mut KeyEntry, began: Generation) {
        self.set(key, entry, KeyState::Staged);
        self.set_empty(key, entry, false);
        entry.confirm_state();
        self.staged.insert(key.clone(), began);
    }

    /// Begins to evict a stale key, because a user waits for it.
    pub(super) fn clear_for_user(&mut self, key: &NamedKey, entry: &mut KeyEntry) {
        self.set(key, entry, KeyState::Due(UnloadReason::Lost));
        entry.is_wanted = true;
    }

    /// Lists an unused key by its real last use. Any other key leaves the list until it is unused.
    pub(super) fn relist(&mut self, key: &NamedKey, entry: &mut KeyEntry) {
        self.change(key, entry, |entry| entry.listed_use = None);
    }

    fn reschedule(&mut self, key: &NamedKey, from: EntryTimes, to: EntryTimes) {
        if let Some(last_uses) = &mut self.last_uses {
            last_uses.reschedule(key, from.listed_use, to.listed_use);
        }
        self.stale.reschedule(key, from.stale_until, to.stale_until);
        self.quiet_rounds.reschedule(key, from.quiet_round, to.quiet_round);
    }
}

impl EntryTimes {
    fn of(entry: &KeyEntry) -> Self {
        Self {
            listed_use: entry.listed_use,
            stale_until: entry.stale_until(),
            quiet_round: entry.next_quiet_round(),
        }
    }
}

impl EntryCounts {
    /// Adds an entry to the counts of its kinds, or subtracts it.
    fn apply(&mut self, entry: &KeyEntry, operation: impl Fn(usize, usize) -> usize) {
        let count =
            |count: &mut usize, is_of_kind| *count = operation(*count, usize::from(is_of_kind));
        count(&mut self.with_state, entry.has_state());
        count(&mut self.adopted, entry.has_state() && entry.is_adopted());
        count(&mut self.loaded, entry.state == KeyState::Loaded);
        count(&mut self.unused, entry.is_unused());
        count(&mut self.stale, entry.state == KeyState::Stale);
        count(&mut self.leaving, entry.is_leaving());
    }
}

impl Timetable {
    /// Returns the earliest key, if its time passes a test.
    pub(super) fn first_if(&self, is_due: impl FnOnce(Time) -> bool) -> Option<NamedKey> {
        self.0.first().filter(|(time, _)| is_due(*time)).map(|(_, key)| key.clone())
    }

    #[cfg(test)]
    pub(super) const fn all(&self) -> &BTreeSet<(Time, NamedKey)> {
        &self.0
    }

    fn reschedule(&mut self, key: &NamedKey, from: Option<Time>, to: Option<Time>) {
        if from == to {
            return;
        }
        if let Some(time) = from {
            self.0.remove(&(time, key.clone()));
        }
        self.0.extend(to.map(|time| (time, key.clone())));
    }
}

/// Returns the bounds of a slice in a map of keys.
pub(super) fn bounds(slice: Slice) -> (Bound<NamedKey>, Bound<NamedKey>) {
    let first_with = |hash| NamedKey { hash, text: Arc::default(), kind: None };
    let end = slice.last().next().map(first_with).map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(first_with(slice.first())), end)
}
