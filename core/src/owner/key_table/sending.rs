//! The old owner's side of a move that carries state.
//!
//! The keys are closed, and have no users. The owner exports them as a batch, and offers that to
//! the next owner. The application evicts only the keys that the next owner has taken, and the task
//! releases only those that were evicted.
//!
//! A move can still be cancelled after that. So the table keeps a *copy* of each such key, until
//! the key has left or the application has imported it again.

use std::collections::BTreeSet;

use crate::model::generation::Generation;
use crate::model::slice::{Slice, difference, union};
use crate::model::time::Time;
use crate::owner::key_table::batch::{Batch, Export};
use crate::owner::key_table::conditions::Conditions;
use crate::owner::key_table::entry::{KeyEntry, KeyState, UnloadReason, bounds};
use crate::owner::key_table::unloading::CallOutcome;
use crate::owner::key_table::{KeyTable, StateHome};
use crate::owner::named_key::NamedKey;

pub(super) struct KeyCopy<S> {
    /// `None` if the application had nothing.
    state: Option<S>,
    /// Whether the application may have evicted the key, or has seen its sockets close. Then only
    /// the copy has the right state.
    pub(super) is_final: bool,
    /// Whether sockets have closed since the copy, and no restore has begun.
    pub(super) has_closed_sockets: bool,
    /// Whether the task has released the key. Only then does the next owner use its staged state.
    is_released: bool,
}

impl<S> KeyCopy<S> {
    const fn new(state: Option<S>) -> Self {
        Self { state, is_final: false, has_closed_sockets: false, is_released: false }
    }
}

/// Why no key of a batch may leave, although the next owner has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchOutdated {
    /// The batch lacks the keys of an application that was given up.
    #[error("the server answers again, so it has to be asked for its keys")]
    ServerIsBack,
    /// Another task may have changed the keys.
    #[error("the task has lost the keys meanwhile")]
    KeysLost,
    /// The application may have dropped a room before the batch has exported it.
    #[error("the lease was running out, so sockets have closed meanwhile")]
    SocketsClosed,
}

impl<S: Clone> KeyTable<S> {
    /// Begins a batch for closed ranges. Returns it with the keys that may have state, in order.
    pub fn begin_batch(
        &mut self,
        ranges: &[Slice],
        conditions: Conditions,
    ) -> (Batch<S>, Vec<NamedKey>) {
        self.sending = union(self.sending.iter().chain(ranges).copied());
        let batch = Batch::new(ranges.to_vec(), !conditions.is_given_up(), self.snapshot_count);

        let mut keys = Vec::new();
        for range in ranges {
            keys.extend(self.copies.range(bounds(*range)).map(|(key, _)| key.clone()));
            if batch.asks_application {
                keys.extend(self.unevicted(*range).map(|(key, _)| key.clone()));
            } else {
                keys.extend(self.keys_with_spares(*range).cloned());
            }
        }
        keys.sort();
        keys.dedup();
        (batch, keys)
    }

    /// Returns the copy of a key from an earlier batch. It takes the place of an export, because
    /// the application may have evicted the key.
    pub fn copy(&self, key: &NamedKey) -> Option<Export<S>> {
        Some(self.copies.get(key)?.state.clone().map_or(Export::Empty, Export::State))
    }

    /// Returns true if a batch has state, or has to replace an earlier batch of its hand-off.
    /// Otherwise the next owner would use the state of a key that has been deleted since.
    pub fn needs_offer(&mut self, began: Generation, batch: &Batch<S>) -> bool {
        if batch.states().next().is_some() {
            self.offered_in.insert(began);
        }
        self.offered_in.contains(&began)
    }

    /// Forgets the offers of all hand-offs but these.
    pub fn retain_offers(&mut self, running: &BTreeSet<Generation>) {
        self.offered_in.retain(|began| running.contains(began));
    }

    /// Keeps copies of the keys that the next owner has taken. Returns their ranges, which have to
    /// be unloaded before the task releases them.
    pub fn end_batch(
        &mut self,
        batch: &Batch<S>,
        conditions: Conditions,
    ) -> Result<Vec<Slice>, BatchOutdated> {
        if !batch.asks_application && !conditions.is_given_up() {
            return Err(BatchOutdated::ServerIsBack);
        }
        // Nothing would drop such copies, so they would replace newer state if the keys came back.
        if !difference(&batch.closed, &self.sending).is_empty() {
            return Err(BatchOutdated::KeysLost);
        }
        if batch.snapshot_count != self.snapshot_count {
            return Err(BatchOutdated::SocketsClosed);
        }

        let leaving = batch.leaving();
        for (key, state) in &batch.exported {
            let index = leaving.partition_point(|range| range.last() < key.hash);
            if leaving.get(index).is_some_and(|range| range.contains(key.hash)) {
                let copy = KeyCopy::new(state.clone());
                self.copies.entry(key.clone()).or_insert(copy).is_released = false;
            }
        }
        Ok(leaving)
    }

    /// Records that the task releases a slice, so the next owner has the state of its copies.
    pub fn note_released(&mut self, slice: Slice) {
        self.copies.range_mut(bounds(slice)).for_each(|(_, copy)| copy.is_released = true);
    }

    /// Returns the keys with a copy. Those that are open again have to be restored.
    pub fn copied_keys(&self) -> impl Iterator<Item = &NamedKey> {
        self.copies.keys()
    }

    /// Adds a user that imports the copy of an open key, and returns the state. `None` if there is
    /// nothing to import, if the key is still in a call, or if its sockets have yet to close.
    pub fn begin_restore(&mut self, now: Time, key: &NamedKey) -> Option<S> {
        if self.keys.get(key).is_some_and(|entry| entry.paused_sockets > 0) {
            return None;
        }
        // The result of a running step would be taken for news about the restored state.
        if self.keys.get(key).and_then(|it| it.stored.as_ref()).is_some_and(|it| it.is_running()) {
            return None;
        }
        let copy = self.copies.get_mut(key)?;
        if let Some(entry) = self.keys.get_mut(key).filter(|_| copy.has_closed_sockets) {
            // The application may still be cleaning up after its clients. It has to forget the key
            // first, or that could remove the restored state.
            if entry.state() == KeyState::Loaded {
                copy.has_closed_sockets = false;
                self.index.set(key, entry, KeyState::Due(UnloadReason::Lost));
                return None;
            } else if let KeyState::Due(_) | KeyState::Calling(_) = entry.state() {
                return None;
            }
        }
        copy.has_closed_sockets = false;

        let Some(state) = copy.state.clone() else {
            self.copies.remove(key);
            return None;
        };
        if !self.add_user(now, key) {
            return None;
        }
        // An old key gets its room back even if new keys have filled the table meanwhile.
        self.index.set_empty(key, self.keys.get_mut(key)?, false);
        Some(state)
    }

    /// Records that the application has imported a copy, so the key is served again.
    pub fn note_restored(&mut self, key: &NamedKey) {
        self.copies.remove(key);
    }

    pub(super) fn add_snapshot(&mut self, key: &NamedKey, state: Option<S>) {
        self.snapshot_count += 1;
        self.copies.entry(key.clone()).or_insert_with(|| KeyCopy::new(state));
    }

    pub(super) fn note_eviction_for_move(&mut self, key: &NamedKey, outcome: CallOutcome) {
        let has_state =
            self.keys.get(key).is_some_and(|it| it.has_state() && it.is_at_risk(self.home));
        match (self.copies.get_mut(key), outcome) {
            // The application works on the key, so the copy is outdated.
            (Some(copy), CallOutcome::Busy) if !copy.is_final => {
                self.copies.remove(key);
            }
            (Some(copy), _) => copy.is_final = true,
            // No other task has the state of a key that leaves without a copy.
            (None, CallOutcome::Evicted) if has_state => self.report.lost.push(key.hash),
            (None, _) => {}
        }
    }

    /// Drops the copies of a slice that has left, and outdates its running batches.
    pub(super) fn stop_sending(&mut self, slice: Slice) {
        self.sending = difference(&self.sending, &[slice]);
        for (key, copy) in self.copies.extract_if(bounds(slice), |_, _| true) {
            // State that the application still has is reported when it is unloaded.
            let is_only_copy = self.home != StateHome::Store
                && !self.keys.get(&key).is_some_and(KeyEntry::has_own_state);
            match (copy.is_released, copy.state) {
                (true, Some(_)) => self.report.moved.with_state += 1,
                (true, None) => self.report.moved.empty += 1,
                (false, Some(_)) if is_only_copy => self.report.lost.push(key.hash),
                (false, _) => {}
            }
        }
    }

    pub(super) fn lose_copies(&mut self) {
        let copies = std::mem::take(&mut self.copies).into_iter();
        if self.home != StateHome::Store {
            self.report.lost.extend(copies.filter_map(|(key, copy)| copy.state.map(|_| key.hash)));
        }
    }
}
