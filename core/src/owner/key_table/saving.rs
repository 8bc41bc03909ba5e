//! The rules of a task with a store: claim before serving, and save before output.
//!
//! A request first waits until its key is loaded. It then takes a ticket for each change that it
//! makes or sees, and its output waits until that ticket is saved. So a caller never learns of
//! state that the store lacks, and the loss of the task's memory loses nothing that was promised.
//!
//! That makes a doubt cheap to resolve: the table *voids* the working copy. Its users fail, the
//! application evicts it, and the next request loads the key again.
//!
//! A gate cannot see the changes of its server. So it takes each piece of output for a change, and
//! because a timer may change a key without output, it also exports the key some times afterwards,
//! and when the key is about to leave. `versions` spares it most exports after a response.
//!
//! `stored_key` has the steps of one key. This file says when they may run, and in which order the
//! keys get their turn.

use std::collections::VecDeque;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::time::Time;
use crate::owner::key_table::conditions::KeyRight;
use crate::owner::key_table::entry::{KeyEntry, KeyState, UnloadReason};
use crate::owner::key_table::stored_key::{
    ChainOutcome, StateDigest, StepQueue, StepResult, StoreLane, StoreStep, StoredKey, Ticket,
    UnflushedCopy,
};
use crate::owner::key_table::versions::StateVersion;
use crate::owner::key_table::{KeyTable, StateHome};
use crate::owner::named_key::NamedKey;
use crate::owner::stamp::Stamp;

/// The application's memory has no valid state for the key any more, so its users have to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key has to be loaded again")]
pub struct CopyVoid;

/// How far the store is with a key that is about to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStatus {
    /// The store has yet to answer.
    Pending,
    /// A step has failed, so the key has to stay.
    Failing,
    /// The row has the application's state, in this version.
    Saved(Stamp),
    /// The application has no valid state, so the next owner gets the key from the store.
    NoCopy,
}

/// The keys that wait for their next chain of steps. A key is in the queue that its entry names.
/// Any other mention of it is outdated, and is skipped.
#[derive(Default)]
pub(super) struct StoreQueues {
    lanes: [VecDeque<NamedKey>; StoreLane::ALL.len()],
    postponed: Vec<NamedKey>,
    /// The source of the counts in stamps. It is shared by all keys, so it goes on rising for a key
    /// that is evicted and loaded again under one token.
    count: u64,
}

impl<S: Clone> KeyTable<S> {
    /// Makes this the table of an application that changes state without [`Self::note_change`].
    pub const fn expect_hidden_changes(&mut self) {
        self.has_hidden_changes = true;
    }

    /// Returns true if a user with this fencing token may use its key. Otherwise the key gets
    /// loaded, and the user has to ask again after the key's next chain.
    pub fn load(&mut self, key: &NamedKey, token: Generation) -> Result<bool, CopyVoid> {
        let entry = self.keys.get_mut(key).filter(|it| it.has_state()).ok_or(CopyVoid)?;
        let stored = entry.stored.get_or_insert_with(|| Box::new(StoredKey::new(token)));
        let is_loaded = stored.load(token);
        if !is_loaded {
            self.store_queues.add_awaited(key, stored);
        }
        Ok(is_loaded)
    }

    /// Returns true if the task has yet to claim a key, before it can serve it.
    pub fn needs_claim(&self, key: &NamedKey) -> bool {
        self.valid_copy(key).is_none_or(|it| !it.is_claimed())
    }

    /// Returns true if a key's last chain has failed.
    pub fn has_failed(&self, key: &NamedKey) -> bool {
        self.valid_copy(key).is_some_and(StoredKey::has_failed)
    }

    /// Records that a user changes a loaded key. Any export that begins after this call has to see
    /// the change.
    pub fn note_change(&mut self, key: &NamedKey) -> Result<Ticket, CopyVoid> {
        let entry = self.keys.get_mut(key).ok_or(CopyVoid)?;
        self.index.change(key, entry, |entry| {
            entry.valid_copy_mut().map(|it| it.note_change(self.has_hidden_changes)).ok_or(CopyVoid)
        })?;
        Ok(self.ticket(key)?.expect("the change is not saved yet"))
    }

    /// Takes the place of [`Self::note_change`] for a response that shows at most this version of
    /// the state. Returns `None` if that is saved.
    pub fn note_version(
        &mut self,
        key: &NamedKey,
        version: StateVersion,
    ) -> Result<Option<Ticket>, CopyVoid> {
        let entry = self.keys.get_mut(key).ok_or(CopyVoid)?;
        let ticket = self.index.change(key, entry, |entry| {
            entry.valid_copy_mut().map(|it| it.note_version(version)).ok_or(CopyVoid)
        })?;
        if ticket.is_some() {
            self.store_queues.add_awaited(key, entry.stored_mut());
        }
        Ok(ticket)
    }

    /// Returns a version if a response's state with that version may stand for a key's running
    /// export.
    pub fn version_for_round(&self, key: &NamedKey) -> Option<StateVersion> {
        self.valid_copy(key)?.version_for_round()
    }

    /// Records the version of the state that a key's running export has found. A driver that calls
    /// [`Self::note_version`] has to call this before it ends each such step.
    pub fn note_export(&mut self, key: &NamedKey, version: Option<StateVersion>) {
        if let Some(stored) = self.keys.get_mut(key).and_then(KeyEntry::valid_copy_mut) {
            stored.versions.note_export(version);
        }
    }

    /// Returns the ticket for what a user reads now, or `None` if all of that is saved.
    pub fn ticket(&mut self, key: &NamedKey) -> Result<Option<Ticket>, CopyVoid> {
        let stored = self.keys.get_mut(key).and_then(KeyEntry::valid_copy_mut).ok_or(CopyVoid)?;
        let ticket = stored.ticket();
        if ticket.is_some() {
            self.store_queues.add_awaited(key, stored);
        }
        Ok(ticket)
    }

    /// Returns true if a user's output may go. The user has to check its lease afterwards.
    pub fn has_saved(&self, key: &NamedKey, ticket: Ticket) -> Result<bool, CopyVoid> {
        Ok(self.valid_copy(key).ok_or(CopyVoid)?.has_saved(ticket))
    }

    /// Returns true if the users of a loaded key have to fail.
    pub fn is_void(&self, key: &NamedKey) -> bool {
        match self.home {
            StateHome::Store => self.valid_copy(key).is_none(),
            StateHome::Memory => self.keys.get(key).is_some_and(KeyEntry::is_lost),
            StateHome::SelfSaved => false,
        }
    }

    /// Voids the working copy of a key, such as after half a change.
    pub fn void_copy(&mut self, key: &NamedKey) {
        let Some(entry) = self.keys.get_mut(key).filter(|it| it.has_state()) else { return };
        if entry.is_adopted() {
            self.report.lost.push(key.hash);
        }
        let state = match entry.state() {
            KeyState::Calling(_) => KeyState::Calling(UnloadReason::Lost),
            _ => KeyState::Due(UnloadReason::Lost),
        };
        self.index.set(key, entry, state);
        self.report.voided += 1;
    }

    /// Voids the working copy of an open key, and returns the stamp with which to delete its state.
    /// That refuses the copy's own statements, and any later load either finds the deletion or has
    /// it refused. `None` if the key is on its way, so the deletion has to wait.
    pub fn begin_deletion(&mut self, key: &NamedKey, token: Generation) -> Option<Stamp> {
        let is_arriving = |it: &KeyEntry| it.state() == KeyState::Staged || it.is_adopted();
        if self.copies.contains_key(key) || self.keys.get(key).is_some_and(is_arriving) {
            return None;
        }
        self.void_copy(key);
        Some(Stamp { token, count: self.store_queues.next_count() })
    }

    /// Makes sure that the row has the state of a closed key, before a move exports it. Ask again
    /// after each chain of the key, for as long as the result is `Pending`.
    pub fn flush(&mut self, key: &NamedKey) -> FlushStatus {
        let Some(stored) = self.keys.get_mut(key).and_then(KeyEntry::valid_copy_mut) else {
            return FlushStatus::NoCopy;
        };
        stored.flush(self.has_hidden_changes);
        self.store_queues.add_awaited(key, stored);
        match stored.version() {
            None => FlushStatus::NoCopy,
            Some(version) if stored.is_flushed() => FlushStatus::Saved(version),
            Some(_) if stored.has_failed() => FlushStatus::Failing,
            Some(_) => FlushStatus::Pending,
        }
    }

    /// Takes the place of a flush in a task that is cut off from the store. The copy moves anyway,
    /// because after a failover it may be the only one. The next owner's claim then decides whether
    /// the row or the copy is newer.
    pub fn unflushed_copy(&self, key: &NamedKey) -> UnflushedCopy {
        self.valid_copy(key).map_or(UnflushedCopy::Missing, StoredKey::unflushed)
    }

    /// Returns true if nobody needs the statement of a key's running chain, so it may fail at once:
    /// the requests for a load have gone, or a move has copied the key.
    pub fn is_statement_needless(&self, key: &NamedKey) -> bool {
        let has_no_copy = self.valid_copy(key).is_none_or(|it| it.version().is_none());
        let is_only_user = self.keys.get(key).is_some_and(|entry| entry.users() == 1);
        (has_no_copy && is_only_user) || self.copies.contains_key(key)
    }

    /// Records that a move no longer waits for the flush of a key. The key may stay after all.
    pub fn end_flush(&mut self, key: &NamedKey) {
        let entry =
            self.keys.get_mut(key).filter(|it| !matches!(it.state(), KeyState::Flushing(_)));
        if let Some(stored) = entry.and_then(KeyEntry::valid_copy_mut) {
            stored.end_flush();
        }
    }

    /// Records the state that a user has imported for a staged key, or from a copy. The `version`
    /// is `None` if the state comes from a task without a store.
    pub fn note_carried(
        &mut self,
        key: &NamedKey,
        token: Generation,
        version: Option<Stamp>,
        digest: StateDigest,
    ) {
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        let stored = Box::new(StoredKey::carried(token, version, digest));
        self.index.change(key, entry, |entry| entry.stored = Some(stored));
    }

    /// Checks the row of a key that was carried without a flush.
    pub fn check_row(&mut self, key: &NamedKey) {
        if let Some(stored) = self.keys.get_mut(key).and_then(KeyEntry::valid_copy_mut) {
            stored.ask_check();
            self.store_queues.add(key, stored);
        }
    }

    /// Checks the rows of all keys, because the database may have gone back to an older copy.
    pub fn check_all_rows(&mut self) {
        for (key, entry) in &mut self.keys {
            if let Some(stored) = entry.valid_copy_mut() {
                stored.ask_check();
                self.store_queues.add(key, stored);
            }
        }
    }

    /// Returns true if [`Self::next_store_step`] may have a step.
    pub fn has_store_steps(&self, lane: StoreLane) -> bool {
        !self.store_queues.lanes[lane as usize].is_empty()
    }

    /// Begins the chain of a lane's next key. The chain is a user of the key until
    /// [`Self::end_store_step`] returns `None`.
    pub fn next_store_step(
        &mut self,
        lane: StoreLane,
        right: impl Fn(SliceKey) -> KeyRight,
    ) -> Option<(NamedKey, StoreStep)> {
        while let Some(key) = self.store_queues.lanes[lane as usize].pop_front() {
            let Some(entry) = self.keys.get_mut(&key) else { continue };
            // A claim for a staged key would lock its owner out if the move were cancelled. And a
            // key that the application may have evicted would be exported as deleted.
            let may_run = !matches!(entry.state(), KeyState::Staged | KeyState::Calling(_))
                && !self.copies.contains_key(&key)
                && right(key.hash) != KeyRight::Gone;
            let has_users = entry.users() > 0;
            let stored = entry.valid_copy_mut().filter(|it| it.queue == Some(StepQueue::In(lane)));
            let Some(stored) = stored else { continue };
            if !may_run {
                self.store_queues.postpone(key, stored);
                continue;
            }

            stored.queue = None;
            // Overload leaves many changes whose requests have timed out. As retries they would
            // make new requests time out too, long after the overload has ended.
            if lane == StoreLane::Retries && !has_users && !stored.has_flush() {
                stored.is_awaited = false;
                self.store_queues.add(&key, stored);
                continue;
            }
            let step = stored.begin_chain(self.store_queues.next_count());
            self.index.add_user(&key, entry);
            return Some((key, step));
        }
        None
    }

    /// Records the result of a step, and returns the next step of its chain.
    pub fn end_store_step(
        &mut self,
        now: Time,
        key: &NamedKey,
        result: StepResult,
    ) -> Option<StoreStep> {
        // Once a key has a copy, its sockets close, and the application may drop their room.
        let is_outdated =
            matches!(result, StepResult::Exported(_)) && self.copies.contains_key(key);
        let result = if is_outdated { StepResult::Failed } else { result };

        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        let is_valid = entry.has_state();
        let count = self.store_queues.next_count();
        let outcome = self.index.change(key, entry, |it| it.stored_mut().end_step(result, count));
        let stored = entry.stored_mut();
        match outcome {
            // The export of a void copy may have half a change, so it must not be saved.
            _ if !is_valid => {}
            ChainOutcome::Continues(step) => return Some(step),
            ChainOutcome::Done => self.store_queues.add(key, stored),
            ChainOutcome::RowWentBack => {
                self.report.rewritten += 1;
                self.store_queues.add(key, stored);
            }
            ChainOutcome::Failed => self.store_queues.postpone(key.clone(), stored),
            ChainOutcome::CopyIsVoid => self.void_copy(key),
        }
        self.end_chain(now, key);
        None
    }

    /// Returns true if the application may evict a key only after a flush. A key with a copy has
    /// had one before its export.
    pub(super) fn needs_flush(&self, key: &NamedKey) -> bool {
        self.valid_copy(key).is_some_and(|it| !it.is_flushed()) && !self.copies.contains_key(key)
    }

    /// Flushes a key that is due and has no users. It becomes due again afterwards.
    pub(super) fn begin_flush(&mut self, key: &NamedKey, reason: UnloadReason) {
        let entry = self.keys.get_mut(key).expect("the caller has found the key");
        let stored = entry.stored_mut();
        stored.flush(self.has_hidden_changes);
        stored.is_awaited |= reason != UnloadReason::Idle;
        self.store_queues.add(key, stored);
        if !stored.is_flushed() {
            self.index.set(key, entry, KeyState::Flushing(reason));
        }
    }

    /// Voids the copies that nobody uses, because the application may have forgotten them. Their
    /// next requests would otherwise find that out, and fail.
    pub(super) fn void_unused_copies(&mut self) {
        let is_saved =
            |(_, entry): &(&NamedKey, &KeyEntry)| entry.is_unused() && !entry.is_adopted();
        let keys: Vec<_> = self.keys.iter().filter(is_saved).map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.void_copy(key));
    }

    /// Queues the work of a key that has arrived, which is the first save of an adopted one.
    pub(super) fn queue_store_work(&mut self, key: &NamedKey) {
        if let Some(stored) = self.keys.get_mut(key).and_then(KeyEntry::valid_copy_mut) {
            self.store_queues.add(key, stored);
        }
    }

    /// Asks for a round of each key whose application may have changed it without any output.
    pub(super) fn look_for_hidden_changes(&mut self, now: Time) {
        while let Some(key) = self.index.quiet_rounds().first_if(|at| at <= now) {
            let entry = self.keys.get_mut(&key).expect("the index has only keys of the table");
            if self.index.change(&key, entry, |it| it.stored_mut().advance_quiet_rounds(now)) {
                self.store_queues.add(&key, entry.stored_mut());
            }
        }
    }

    /// Gives the postponed keys another turn.
    pub(super) fn retry_store_work(&mut self) {
        for key in std::mem::take(&mut self.store_queues.postponed) {
            if let Some(stored) = self.keys.get_mut(&key).and_then(KeyEntry::valid_copy_mut)
                && stored.queue.take_if(|it| *it == StepQueue::Postponed).is_some()
            {
                self.store_queues.add(&key, stored);
            }
        }
    }

    fn end_chain(&mut self, now: Time, key: &NamedKey) {
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        // A chain is no use of the key, so it leaves `last_used` alone.
        self.index.remove_user(key, entry);
        let (KeyState::Flushing(reason), Some(stored)) = (entry.state(), &mut entry.stored) else {
            return;
        };
        if stored.is_flushed() {
            self.set_state(now, key, KeyState::Due(reason));
        } else if stored.has_failed() {
            stored.end_flush();
            self.set_state(now, key, KeyState::Loaded);
        }
    }

    fn valid_copy(&self, key: &NamedKey) -> Option<&StoredKey> {
        self.keys.get(key).filter(|it| it.has_state())?.stored.as_deref()
    }
}

impl StoreQueues {
    /// Queues a key if it has work. A key with a chain is queued when that ends.
    fn add(&mut self, key: &NamedKey, stored: &mut StoredKey) {
        stored.is_awaited &= stored.has_work();
        if !stored.has_work() || stored.is_running() {
            return;
        }
        let lane = match stored.queue {
            None | Some(StepQueue::In(StoreLane::Background)) if stored.is_awaited => {
                if stored.has_failed() { StoreLane::Retries } else { StoreLane::FirstAttempts }
            }
            None => StoreLane::Background,
            Some(_) => return,
        };
        stored.queue = Some(StepQueue::In(lane));
        self.lanes[lane as usize].push_back(key.clone());
    }

    fn add_awaited(&mut self, key: &NamedKey, stored: &mut StoredKey) {
        stored.is_awaited = true;
        self.add(key, stored);
    }

    fn postpone(&mut self, key: NamedKey, stored: &mut StoredKey) {
        stored.queue = Some(StepQueue::Postponed);
        self.postponed.push(key);
    }

    pub(super) const fn next_count(&mut self) -> u64 {
        self.count += 1;
        self.count
    }
}
