//! The state machine of a task's keys: which of them the application has in memory, and when it
//! may serve, send or forget each one. The gate and `Keyed<T>` both run it.
//!
//! The lease decides which task owns a key. That alone does not make the key's state right, because
//! the application may still have the state of an earlier ownership, or may have given its state
//! away for a move that was then cancelled. So a request needs both the lease and an entry here.
//!
//! ```text
//!  first request                   it moves, is idle or is lost
//!  ------------->  Loaded  -------------------------------------->  Due
//!                   ^  ^                                           |   ^
//!       it arrives  |  |                                  no user  |   | to be repeated
//!                   |  |      the application keeps it             v   |
//!  ------>  Staged -+  +----------------------------------------  Calling  ---> evicted
//!   offer     |
//!             +---> Due       its move was cancelled, or its state may be outdated
//! ```
//!
//! A *user* of a key is a request, a socket, an import or a probe in flight. This file admits
//! users. `unloading` takes keys out of the application's memory, and `room` probes for keys that
//! have no state. `sending` and `receiving` are the two sides of a move that carries state, and
//! `sockets` copies a key before its sockets close. `spares` lets keys outlast a bad release, and
//! `saving` lets them outlast any crash, by a store. `expiring` deletes old state. The driver is
//! `key_engine` in `router-lib`.

mod conditions;
mod versions;
mod stored_key;
mod entry;
mod saving;
mod spares;
mod unloading;
mod batch;
mod room;
mod sending;
mod sockets;
mod receiving;
mod expiring;
mod call_pace;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::model::work_report::MovedKeys;
use crate::owner::expiry::Expiry;
use crate::owner::key_table::entry::{EntryIndex, KeyEntry, KeyState};
use crate::owner::key_table::room::RoomSearch;
use crate::owner::key_table::saving::StoreQueues;
use crate::owner::key_table::sending::KeyCopy;
use crate::owner::key_table::sockets::SnapshotQueue;
use crate::owner::key_table::spares::Spares;

pub use crate::owner::key_table::batch::{Batch, Export, InvalidReceipt};
pub use crate::owner::key_table::call_pace::CallPace;
pub use crate::owner::key_table::conditions::{Conditions, KeyRight, Pressure, ServerState};
pub use crate::owner::key_table::entry::UnloadReason;
pub use crate::owner::key_table::receiving::{KeyOrigin, OfferError, Placement, StageError};
pub use crate::owner::key_table::saving::{CopyVoid, FlushStatus};
pub use crate::owner::key_table::sending::BatchOutdated;
pub use crate::owner::key_table::sockets::SocketStep;
pub use crate::owner::key_table::stored_key::{
    StateDigest, StepResult, StoreLane, StoreStep, Ticket, UnflushedCopy,
};
pub use crate::owner::key_table::unloading::UnloadCall;
pub use crate::owner::key_table::versions::StateVersion;
pub use crate::owner::named_key::NamedKey;

/// How long an abandoned handler may run on: as long as a move waits for a request by default.
const RUNS_ON_FOR: Duration = Duration::from_secs(300);

/// How a task limits the number of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLimit {
    /// For an application that does not say which keys have state, or that has a store. Each
    /// requested key counts, so old keys have to make room. If memory has the only copy, only
    /// empty keys go.
    Evict {
        /// The most keys in the table.
        max_keys: usize,
        /// A key without a user is evicted after this time.
        idle_after: Duration,
    },
    /// For an application that calls [`KeyTable::create_state`]. Only keys with state count, and
    /// none of them is evicted to make room.
    Reject {
        /// The most keys with state.
        max_keys: usize,
    },
}

/// Where a key's state is after the application has evicted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateHome {
    /// The application has saved it by itself, in a place that the table does not know.
    SelfSaved,
    /// Memory has the only copy, so the state is lost unless a move has carried it.
    Memory,
    /// The table has it saved in the job's store. Moves still carry it, so that a new version of
    /// the application can refuse the bytes while the old one lives.
    Store,
}

/// The task has as many keys with state as it may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the task has reached its limit of keys")]
pub struct TableFull;

/// What operators have to learn, since the last [`KeyTable::take_report`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// The keys whose state was lost.
    pub lost: Vec<SliceKey>,
    /// The keys whose state was lost because the application has forgotten them.
    pub forgotten: Vec<SliceKey>,
    /// The number of keys that have arrived with their state.
    pub arrived: u64,
    /// The keys that the task has released to their next owner.
    pub moved: MovedKeys,
    /// The number of keys that have to be loaded again, although the task has not lost them.
    pub voided: u64,
    /// The number of keys that are saved again, because the database has lost their last save.
    pub rewritten: u64,
}

/// The keys of a task. `S` is the serialised state of a key, which the table never reads.
pub struct KeyTable<S> {
    limit: KeyLimit,
    home: StateHome,
    keys: BTreeMap<NamedKey, KeyEntry>,
    index: EntryIndex,
    report: KeyReport,
    search: RoomSearch,
    /// The state of keys that the application has to evict for a move, or whose sockets close.
    copies: BTreeMap<NamedKey, KeyCopy<S>>,
    snapshots: SnapshotQueue,
    /// The number of copies that snapshots have made so far.
    snapshot_count: u64,
    spares: Spares<S>,
    store_queues: StoreQueues,
    /// Whether the application's state can change without the table's knowledge.
    has_hidden_changes: bool,
    expiry: Expiry,
    /// The ranges for which a batch has begun, and which the task has not lost since.
    sending: Vec<Slice>,
    /// The generations of the hand-offs in which a next owner may have got state.
    offered_in: BTreeSet<Generation>,
    /// The ranges of the offers that this task is taking.
    receiving: Vec<Slice>,
}

impl<S: Clone> KeyTable<S> {
    /// Makes an empty table.
    pub fn new(limit: KeyLimit, home: StateHome) -> Self {
        Self {
            limit,
            home,
            keys: BTreeMap::new(),
            index: EntryIndex::new(limit),
            report: KeyReport::default(),
            search: RoomSearch::default(),
            copies: BTreeMap::new(),
            snapshots: SnapshotQueue::default(),
            snapshot_count: 0,
            spares: Spares::new(0),
            store_queues: StoreQueues::default(),
            has_hidden_changes: false,
            expiry: Expiry::default(),
            sending: Vec::new(),
            offered_in: BTreeSet::new(),
            receiving: Vec::new(),
        }
    }

    /// Adds a request as a user of a key that the task owns. Returns false if the request has to
    /// wait, and then a call of the application may be due.
    pub fn enter(&mut self, now: Time, key: &NamedKey) -> bool {
        // The application may have evicted a key with a copy, so the copy has to go back first.
        !self.copies.contains_key(key) && self.add_user(now, key)
    }

    /// Removes a user. Returns true if something may have waited for that.
    pub fn leave(&mut self, now: Time, key: &NamedKey) -> bool {
        let Some(entry) = self.keys.get_mut(key) else { return false };
        entry.last_used = now;
        entry.age.iter_mut().for_each(|age| age.was_used = true);
        self.index.remove_user(key, entry);
        if entry.users() > 0 {
            return false;
        }

        let is_loaded = entry.state() == KeyState::Loaded;
        if is_loaded && !entry.has_state() {
            self.remove_key(key);
        }
        !is_loaded
    }

    /// Asks for room, before a user gives a key its first state.
    pub fn create_state(&mut self, key: &NamedKey) -> Result<(), TableFull> {
        let is_full = self.is_full();
        match self.keys.get_mut(key).filter(|entry| entry.is_empty()) {
            Some(_) if is_full => return Err(TableFull),
            Some(entry) => self.index.set_empty(key, entry, false),
            None => {}
        }
        Ok(())
    }

    /// Records that a user has deleted a key's state, so the key leaves with its last user. With a
    /// store it stays, because the deletion has to be saved like any other change.
    pub fn clear_state(&mut self, key: &NamedKey) {
        if let Some(entry) = self.keys.get_mut(key).filter(|_| self.home != StateHome::Store) {
            self.index.set_empty(key, entry, true);
        }
    }

    /// Records that nobody waits for the handler of a user any more, although it may still run.
    pub fn abandon(&mut self, now: Time, key: &NamedKey) {
        if let Some(entry) = self.keys.get_mut(key) {
            entry.runs_on_until = now + RUNS_ON_FOR;
        }
    }

    /// Records that the application has forgotten a key by itself, so anything that it has for the
    /// key is wrong. The key's users fail, and the key is evicted before its next one. Without a
    /// store, its state is lost.
    pub fn note_forgotten(&mut self, key: &NamedKey) {
        let has_only_copy = self.home == StateHome::Memory
            && self.keys.get(key).is_some_and(KeyEntry::has_own_state)
            && !self.copies.contains_key(key);
        if has_only_copy {
            self.report.forgotten.push(key.hash);
        }
        self.void_copy(key);
    }

    /// Looks for the keys that have ended with a process of the application. Their next requests
    /// would otherwise find that out, and fail. With a store, it is cheaper to load all keys again.
    /// Without one they are probed, because the successor may have some of them already.
    pub fn note_process_replaced(&mut self) {
        match self.home {
            StateHome::Store => self.void_unused_copies(),
            StateHome::Memory => self.probe_all(),
            StateHome::SelfSaved => {}
        }
    }

    /// Counts the keys of which the application has state.
    pub const fn loaded_keys(&self) -> usize {
        self.index.counts().with_state
    }

    /// Returns the most keys that the task may have.
    pub const fn max_keys(&self) -> usize {
        let (KeyLimit::Evict { max_keys, .. } | KeyLimit::Reject { max_keys }) = self.limit;
        max_keys
    }

    /// Counts the keys that wait for a call of the application.
    pub fn due_keys(&self) -> usize {
        self.index.due().len()
    }

    /// Returns true if a key waits for a call of the application.
    pub fn is_due(&self, key: &NamedKey) -> bool {
        self.index.due().contains(key)
    }

    /// Counts the keys that a crash may lose. The leader reports them if the session is lost.
    pub fn keys_at_risk(&self) -> usize {
        match self.home {
            StateHome::SelfSaved | StateHome::Memory => self.loaded_keys() + self.copies.len(),
            StateHome::Store => self.index.counts().adopted,
        }
    }

    /// Returns the losses and moves since the last call.
    pub fn take_report(&mut self) -> KeyReport {
        std::mem::take(&mut self.report)
    }

    fn add_user(&mut self, now: Time, key: &NamedKey) -> bool {
        let Some(entry) = self.keys.get_mut(key) else { return self.add_key(now, key) };
        match entry.state() {
            _ if entry.is_in_snapshot || entry.needs_snapshot => return false,
            _ if entry.orphaned_until.is_some() => return false,
            KeyState::Loaded => {}
            KeyState::Cleared | KeyState::Flushing(_) => {
                self.index.set(key, entry, KeyState::Loaded);
            }
            KeyState::Stale => {
                self.index.clear_for_user(key, entry);
                return false;
            }
            KeyState::Probing => return false,
            KeyState::Due(_) | KeyState::Calling(_) | KeyState::Staged => return false,
        }
        self.index.add_user(key, entry);
        // The user may delete the state.
        entry.is_state_confirmed = false;
        self.spares.discard(key);
        true
    }

    fn add_key(&mut self, now: Time, key: &NamedKey) -> bool {
        let takes_room = matches!(self.limit, KeyLimit::Evict { .. });
        // An old key gets its room back even if new keys have filled the table meanwhile.
        if takes_room && self.is_full() && !self.copies.contains_key(key) {
            self.search.is_room_wanted = true;
            return false;
        }

        let mut entry = self.index.add(now);
        self.index.add_user(key, &mut entry);
        if takes_room {
            // Any request may give the key state.
            self.index.set_empty(key, &mut entry, false);
        }
        self.keys.insert(key.clone(), entry);
        true
    }

    fn remove_key(&mut self, key: &NamedKey) {
        if let Some(entry) = self.keys.remove(key) {
            self.index.remove(key, &entry);
        }
    }

    fn is_full(&self) -> bool {
        match self.limit {
            KeyLimit::Evict { max_keys, .. } => self.keys.len() >= max_keys,
            KeyLimit::Reject { max_keys } => self.loaded_keys() >= max_keys,
        }
    }
}

#[cfg(test)]
mod tests;
