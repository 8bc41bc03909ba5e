//! Copies a key's state before its sockets close.
//!
//! A room server drops a player whose connection closes, and then the empty room. So the state has
//! to be taken while the sockets are still open. The gate therefore *pauses* a socket or event
//! stream that has to end: it passes no byte in either direction, so nothing is acknowledged after
//! the copy. The socket remains a user of its key, and asks the table how the pause ends:
//!
//! * If the key stays and has no copy, the socket resumes.
//! * If the key has a copy, the socket closes. From then on the copy is the key's state, whatever
//!   the application makes of the closed socket. If the key stays after all, the copy is restored.
//!
//! In a move, the copy is the one that the next owner has accepted (`sending`). When the lease runs
//! out or the task stops, there is no batch, so the table asks for a *snapshot* of the key.
//!
//! A socket whose proxy has ended is an *orphan*. Its client is about to return, so the application
//! must not take it for a departure. It pauses too, and all other sockets of its key follow it.
//!
//! With a store, a socket that has to close without a copy voids the working copy instead. The row
//! has all that was acknowledged, and must not get what the application makes of the closed socket.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::model::time::Time;
use crate::owner::key_table::batch::Export;
use crate::owner::key_table::conditions::{Conditions, KeyRight, Pressure};
use crate::owner::key_table::entry::KeyState;
use crate::owner::key_table::unloading::RETRY_AFTER;
use crate::owner::key_table::{KeyTable, StateHome};
use crate::owner::named_key::NamedKey;

/// How long an orphan waits for a snapshot. New requests of its key wait too, and time out after
/// twice as long.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a paused socket does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketStep {
    /// It stays paused, and asks again after the next change.
    Wait,
    /// It is an ordinary user again.
    Resume,
    /// It closes without passing on further output, and then calls [`KeyTable::end_pause`].
    Close,
}

/// The keys whose sockets wait for a snapshot.
#[derive(Default)]
pub(super) struct SnapshotQueue(BTreeSet<NamedKey>);

impl<S: Clone> KeyTable<S> {
    /// Records that a user of a key is a socket that has paused.
    pub fn pause_socket(&mut self, key: &NamedKey) {
        self.keys.get_mut(key).expect("a key stays while it has a user").paused_sockets += 1;
    }

    /// Records that a paused socket has lost its proxy.
    pub fn note_orphan(&mut self, now: Time, key: &NamedKey) {
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        entry.orphaned_until.get_or_insert(now + ORPHAN_TIMEOUT);
    }

    /// Returns true if all sockets of a key have to pause, because one of them is an orphan.
    pub fn has_orphan(&self, key: &NamedKey) -> bool {
        self.keys.get(key).is_some_and(|entry| entry.orphaned_until.is_some())
    }

    /// Decides about a paused socket. `right` is `Owned` only if the socket has a new guard.
    pub fn next_socket_step(
        &mut self,
        now: Time,
        key: &NamedKey,
        right: KeyRight,
        conditions: Conditions,
    ) -> SocketStep {
        // A slow request or a busy key prevents the snapshot, and must not block the key for long.
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        let is_waiting = entry.is_in_snapshot;
        let has_waited = entry.orphaned_until.take_if(|end| *end <= now && !is_waiting).is_some();

        // A snapshot would have to be saved first, and that needs both the lease and time.
        let is_too_late =
            has_waited || right == KeyRight::Gone || conditions.last_release == Pressure::Cut;
        if self.home == StateHome::Store && is_too_late && !self.copies.contains_key(key) {
            self.void_copy(key);
        }

        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        if !entry.has_state() || conditions.last_release == Pressure::Cut {
            return SocketStep::Close;
        }
        if entry.is_in_snapshot {
            return SocketStep::Wait;
        }
        if let Some(copy) = self.copies.get_mut(key) {
            copy.is_final = true;
            copy.has_closed_sockets = true;
            return SocketStep::Close;
        }

        // After a lapse of the lease, clients may have given up. So a key gets its snapshot even if
        // the lease is back first, unless that would block it behind a slow request.
        let is_blocked = right == KeyRight::Owned && entry.users() > entry.paused_sockets;
        entry.needs_snapshot = (entry.needs_snapshot || right == KeyRight::Gone) && !is_blocked;
        let must_close = entry.needs_snapshot
            || entry.orphaned_until.is_some()
            || conditions.pressure() != Pressure::None
            || entry.state() != KeyState::Loaded;
        if must_close && entry.not_before <= now {
            self.snapshots.0.insert(key.clone());
        } else if !must_close && right == KeyRight::Owned {
            entry.paused_sockets -= 1;
            return SocketStep::Resume;
        }
        SocketStep::Wait
    }

    /// Records that a paused socket has closed. [`Self::leave`] has to follow.
    pub fn end_pause(&mut self, key: &NamedKey) {
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        entry.paused_sockets -= 1;
        if entry.paused_sockets == 0 {
            entry.needs_snapshot = false;
            entry.orphaned_until = None;
        }
    }

    /// Returns true if [`Self::next_snapshot`] may have a key.
    pub fn has_snapshots_to_take(&self) -> bool {
        !self.snapshots.0.is_empty()
    }

    /// Returns a key that the application has to export. Its requests wait until
    /// [`Self::end_snapshot`]. Keys that are skipped come again when their sockets next ask.
    pub fn next_snapshot(&mut self) -> Option<NamedKey> {
        while let Some(key) = self.snapshots.0.pop_first() {
            // A request in flight could be acknowledged after the export.
            if let Some(entry) = self.keys.get_mut(&key)
                && entry.paused_sockets > 0
                && entry.paused_sockets == entry.users()
                && !self.copies.contains_key(&key)
            {
                self.index.add_user(&key, entry);
                entry.is_in_snapshot = true;
                return Some(key);
            }
        }
        None
    }

    /// Records the export for a snapshot, or `None` if that has failed. Without a copy the sockets
    /// stay paused, because the lease may come back.
    pub fn end_snapshot(&mut self, now: Time, key: &NamedKey, export: Option<Export<S>>) {
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        self.index.remove_user(key, entry);
        entry.is_in_snapshot = false;
        entry.needs_snapshot = false;
        match export {
            _ if !entry.has_state() => {}
            Some(Export::State(state)) => self.add_snapshot(key, Some(state)),
            Some(Export::Empty) => self.add_snapshot(key, None),
            Some(Export::Busy) | None => entry.not_before = now + RETRY_AFTER,
        }
    }
}
