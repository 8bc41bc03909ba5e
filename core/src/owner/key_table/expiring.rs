//! Deletes state that has not changed for its lifetime, unless its key has an alarm or a user.
//!
//! With a store, each row has the date of its last save. The driver lists the old rows without an
//! alarm. For each of its own, it has the application forget the key, and then empties the row, if
//! that still has the listed version. The statement has a stamp like any other, so a later claim
//! either finds the deletion or has it refused.
//!
//! Without a store, the table has the date of each key's last change, and moves carry that along.
//! An application that hides its changes has to be asked: a *review* exports a key that was used or
//! seems old, and a state with another digest counts as changed at that moment.

use std::ops::Bound;

use crate::model::generation::Generation;
use crate::model::time::Time;
use crate::model::wall_time::WallTime;
use crate::owner::expiry::Expiry;
use crate::owner::key_table::batch::Export;
use crate::owner::key_table::entry::{KeyAge, KeyEntry, KeyState, UnloadReason};
use crate::owner::key_table::stored_key::StateDigest;
use crate::owner::key_table::{KeyTable, StateHome};
use crate::owner::named_key::NamedKey;
use crate::owner::stamp::Stamp;
use crate::owner::store::{EXPIRY_PAGE_ROWS, OldRow, RowExpiry};

impl<S: Clone> KeyTable<S> {
    /// Lets state expire. Call this before the table has any key.
    pub fn set_expiry(&mut self, expiry: Expiry) {
        self.expiry = expiry;
    }

    /// Drops the working copy of an open key whose row is listed as old, and returns the statement
    /// that empties the row. `None` if the key has to stay.
    pub fn begin_row_expiry(
        &mut self,
        now: Time,
        date: WallTime,
        row: &OldRow,
        token: Generation,
    ) -> Option<RowExpiry> {
        let OldRow { key, version, saved_at } = row.clone();
        if !self.expiry.is_over(date, &key, saved_at) || self.copies.contains_key(&key) {
            return None;
        }
        if let Some(entry) = self.keys.get_mut(&key) {
            // The copy may have a change that the row lacks, or has lost in a failover.
            let is_newer = entry.stored.as_ref().is_some_and(|it| it.is_ahead_of(version));
            if !entry.is_quiet(now) || is_newer {
                return None;
            }
            self.index.set(&key, entry, KeyState::Due(UnloadReason::Lost));
        }
        Some(RowExpiry {
            key,
            version,
            stamp: Stamp { token, count: self.store_queues.next_count() },
        })
    }

    /// Records that a user has changed a key in a table without a store, or may have.
    pub fn renew(&mut self, date: WallTime, key: &NamedKey) {
        self.set_age(key, date, None);
    }

    /// Records the date that a move or a copy has brought with a state.
    pub fn note_age(&mut self, key: &NamedKey, changed_at: WallTime, digest: Option<StateDigest>) {
        self.set_age(key, changed_at, digest);
    }

    /// Returns the date that has to travel with an exported state, if that can expire in memory.
    /// Only an application that hides its changes has to give a digest.
    pub fn changed_at(
        &mut self,
        date: WallTime,
        key: &NamedKey,
        digest: Option<StateDigest>,
    ) -> Option<WallTime> {
        let age = self.keys.get(key)?.age.as_deref();
        let changed_at = age.filter(|it| it.digest == digest).map_or(date, |it| it.changed_at);
        self.set_age(key, changed_at, digest).then_some(changed_at)
    }

    /// Goes through a page of keys. Returns those that need a review, and the page's last key
    /// unless that is the end.
    pub fn keys_to_review(
        &self,
        date: WallTime,
        after: Option<&NamedKey>,
    ) -> (Vec<NamedKey>, Option<NamedKey>) {
        let rest =
            self.keys.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let page: Vec<(&NamedKey, &KeyEntry)> = rest.take(EXPIRY_PAGE_ROWS).collect();
        let needs_review = |key, age: &KeyAge| {
            (age.was_used && self.has_hidden_changes)
                || self.expiry.is_over(date, key, age.changed_at)
        };
        let due = page.iter().filter(|(key, entry)| {
            self.expiry.applies_to(key) && entry.age.as_ref().is_none_or(|it| needs_review(key, it))
        });
        let last = page.get(EXPIRY_PAGE_ROWS - 1).map(|(key, _)| (*key).clone());
        (due.map(|(key, _)| (*key).clone()).collect(), last)
    }

    /// Begins the review of an open key, or returns false if the key is in use. Its requests wait
    /// until [`Self::end_review`], because a write after the export would be deleted with the key.
    pub fn begin_review(&mut self, now: Time, key: &NamedKey) -> bool {
        let entry = self.keys.get_mut(key).filter(|it| it.is_quiet(now));
        let Some(entry) = entry.filter(|_| !self.copies.contains_key(key)) else { return false };
        self.index.add_user(key, entry);
        self.index.set(key, entry, KeyState::Probing);
        true
    }

    /// Takes the export of a review, or `None` if that has failed. An application that reports its
    /// changes needs no export, and has no digest. Returns true if the state has expired.
    pub fn end_review(
        &mut self,
        date: WallTime,
        key: &NamedKey,
        export: Option<Export<Option<StateDigest>>>,
        has_alarm: bool,
    ) -> bool {
        let is_old = match export {
            Some(Export::State(digest)) => {
                let changed_at = self.changed_at(date, key, digest);
                changed_at.is_some_and(|it| self.expiry.is_over(date, key, it))
            }
            _ => false,
        };
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        self.index.remove_user(key, entry);
        // The key was lost or has begun to leave. If it has stayed after all, it may be in use.
        if entry.state() != KeyState::Probing {
            return false;
        }

        let has_expired = is_old && !has_alarm;
        let state = match export {
            // No move may carry this state, and no request may see it even if the call fails.
            _ if has_expired => KeyState::Due(UnloadReason::Lost),
            Some(Export::Empty) => KeyState::Due(UnloadReason::Idle),
            _ => KeyState::Loaded,
        };
        self.index.set(key, entry, state);
        has_expired
    }

    /// Returns false if the table keeps no age for the key.
    fn set_age(
        &mut self,
        key: &NamedKey,
        changed_at: WallTime,
        digest: Option<StateDigest>,
    ) -> bool {
        let has_age = self.home == StateHome::Memory && self.expiry.applies_to(key);
        let Some(entry) = self.keys.get_mut(key).filter(|_| has_age) else { return false };
        // The digest is unknown after a write, so the next pass has to take it.
        let age = KeyAge { changed_at, digest, was_used: digest.is_none() };
        **entry.age.get_or_insert_with(|| Box::new(age)) = age;
        true
    }
}
