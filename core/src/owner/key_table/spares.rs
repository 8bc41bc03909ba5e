//! Keeps the state that a reload has given its new server, in case that server is bad.
//!
//! Until a key gets a request, the imported bytes are still its state. Such bytes are a *spare*. A
//! move exports the spare instead of asking the application. So the key can go back to the old
//! server by an ordinary move, even after the new one has crashed.

use std::collections::BTreeMap;

use crate::model::slice::Slice;
use crate::owner::key_table::KeyTable;
use crate::owner::key_table::entry::{KeyEntry, KeyState, bounds};
use crate::owner::named_key::NamedKey;

/// The spares of a table.
pub(super) struct Spares<S> {
    states: BTreeMap<NamedKey, S>,
    /// The bytes that further spares may have. A reload is short, so no room is given back.
    room_bytes: usize,
}

impl<S> Spares<S> {
    pub(super) const fn new(room_bytes: usize) -> Self {
        Self { states: BTreeMap::new(), room_bytes }
    }

    /// Drops the spare of a key whose state may change, or leaves the application.
    pub(super) fn discard(&mut self, key: &NamedKey) {
        self.states.remove(key);
    }
}

impl<S: Clone> KeyTable<S> {
    /// Drops all spares, and keeps up to this many bytes of new ones.
    pub fn reset_spares(&mut self, room_bytes: usize) {
        self.spares = Spares::new(room_bytes);
    }

    /// Keeps the state that the application has just imported for a staged key, if there is room.
    pub fn keep_spare(&mut self, key: &NamedKey, state: S, bytes: usize) {
        let is_staged = self.keys.get(key).is_some_and(|it| it.state() == KeyState::Staged);
        if let Some(rest) = self.spares.room_bytes.checked_sub(bytes).filter(|_| is_staged) {
            self.spares.room_bytes = rest;
            self.spares.states.insert(key.clone(), state);
        }
    }

    /// Returns true if a move could save state without the application.
    pub fn has_spares(&self) -> bool {
        !self.spares.states.is_empty()
    }

    /// Returns the spare of a key that the task owns.
    pub fn spare(&self, key: &NamedKey) -> Option<&S> {
        let is_own = self.keys.get(key).is_some_and(KeyEntry::has_own_state);
        self.spares.states.get(key).filter(|_| is_own)
    }

    pub(super) fn keys_with_spares(&self, range: Slice) -> impl Iterator<Item = &NamedKey> {
        let keys = self.spares.states.range(bounds(range)).map(|(key, _)| key);
        keys.filter(|key| self.spare(key).is_some())
    }
}
