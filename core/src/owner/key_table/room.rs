//! Makes room in a table whose keys have their only copy in a server's memory.
//!
//! A gate cannot see whether a request has given its key any state, so every requested key takes
//! room. A crawler that asks for keys that do not exist would thus push out the real ones. Instead,
//! a table that is filling up *probes* its unused keys: it asks the server for their state, and
//! evicts those that have none.
//!
//! A *search* probes each key that was used since its last probe. A key with state is never evicted
//! to make room. If a search of the full table frees nothing, the new keys that wait are refused.

use crate::model::time::Time;
use crate::owner::key_table::KeyTable;
use crate::owner::key_table::batch::Export;
use crate::owner::key_table::entry::{KeyEntry, KeyState, UNCLEAR_PROBES_MAX, UnloadReason};
use crate::owner::named_key::NamedKey;

/// The progress of the searches for empty keys.
#[derive(Default)]
pub(super) struct RoomSearch {
    /// The keys that the running search has yet to probe.
    queue: Vec<NamedKey>,
    probes_in_flight: usize,
    /// The fewest keys that the table has had since the last search began.
    fewest_keys: usize,
    /// Whether a new key has found no room since the last sweep.
    pub(super) is_room_wanted: bool,
    /// Whether a key of a leaving task has found none. That is worth a search, but no other key.
    pub(super) is_search_wanted: bool,
    /// Whether the last search began because of such a key, and no key has left since.
    pub(super) is_exhausted: bool,
    /// The number of searches that have found no room for the keys that waited.
    failures: u64,
}

impl<S: Clone> KeyTable<S> {
    /// Returns true if [`Self::next_probe`] may have a key.
    pub const fn has_keys_to_probe(&self) -> bool {
        !self.search.queue.is_empty()
    }

    /// Returns a key that the application has to export. Its requests wait until
    /// [`Self::end_probe`], because a write after the export would be evicted with the key.
    pub fn next_probe(&mut self, now: Time) -> Option<NamedKey> {
        while let Some(key) = self.search.queue.pop() {
            // A key with a copy looks empty if the application has evicted it for a move.
            let has_copy = self.copies.contains_key(&key);
            if let Some(entry) = self.keys.get_mut(&key)
                && entry.needs_probe(now)
                && !has_copy
            {
                // As a user, the probe delays a call that becomes due meanwhile.
                self.index.add_user(&key, entry);
                self.index.set(&key, entry, KeyState::Probing);
                self.search.probes_in_flight += 1;
                return Some(key);
            }
        }
        None
    }

    /// Records the export of a probed key, or `None` if that has failed.
    pub fn end_probe(&mut self, key: &NamedKey, export: Option<&Export<S>>) {
        self.search.probes_in_flight -= 1;
        let entry = self.keys.get_mut(key).expect("a key stays while it has a user");
        // A probe is no use of the key, so it leaves `last_used` alone.
        self.index.remove_user(key, entry);

        // A move or a loss has taken the key over. If the move was cancelled, the key may also have
        // been written since.
        if entry.state() != KeyState::Probing {
            return;
        }
        match export {
            Some(Export::State(_)) => entry.confirm_state(),
            Some(Export::Empty) if entry.busy_calls == 0 => entry.probes_left = UNCLEAR_PROBES_MAX,
            _ => entry.probes_left = entry.probes_left.saturating_sub(1),
        }

        // The server is told to forget an empty key, because it may have more than it exports, such
        // as a cache of its database.
        let is_empty = matches!(export, Some(Export::Empty));
        let state = if is_empty { KeyState::Due(UnloadReason::Idle) } else { KeyState::Loaded };
        self.index.set(key, entry, state);
    }

    /// Counts the searches that have found no room. A new key that begins to wait reads this.
    pub const fn failed_searches(&self) -> u64 {
        self.search.failures
    }

    /// Returns true if a new key has to be refused, because a search has failed during its wait.
    pub fn has_no_room_for(&self, key: &NamedKey, failed_searches_before: u64) -> bool {
        self.search.failures > failed_searches_before
            && self.is_full()
            && !self.keys.contains_key(key)
            && !self.copies.contains_key(key)
    }

    /// Begins a search of all unused keys, even of those that are known to have had state.
    pub(super) fn probe_all(&mut self) {
        self.keys.values_mut().for_each(|entry| entry.is_state_confirmed = false);
        self.search.queue = self.keys.keys().cloned().collect();
    }

    /// Begins a search if one is due, or refuses the new keys if searching is of no use.
    pub(super) fn make_room(&mut self, now: Time, max_keys: usize) {
        let staying = self.keys.len() - self.index.counts().leaving;
        let search = &mut self.search;
        search.fewest_keys = search.fewest_keys.min(staying);
        if !search.queue.is_empty() || search.probes_in_flight > 0 {
            return;
        }

        // Half of the table stays free for the keys of a task that stops. The condition of growth
        // by a tenth bounds the cost at ten probes for each new key, and at none without new keys.
        let has_grown =
            staying >= max_keys / 2 && staying - search.fewest_keys >= max_keys.div_ceil(10);
        let is_blocked = std::mem::take(&mut search.is_room_wanted) && staying >= max_keys;
        let is_wanted = std::mem::take(&mut search.is_search_wanted);
        let was_exhausted = std::mem::take(&mut search.is_exhausted);

        // The search has skipped the keys that were in use, and some of its probes may have failed.
        let is_in_doubt = |entry: &KeyEntry| entry.needs_probe(now) && entry.probes_left > 0;
        if is_blocked && was_exhausted && !self.keys.values().any(is_in_doubt) {
            self.search.failures += 1;
        } else if is_blocked || is_wanted || has_grown {
            let candidates = self.keys.iter().filter(|(_, entry)| entry.needs_probe(now));
            search.queue = candidates.map(|(key, _)| key.clone()).collect();
            search.fewest_keys = staying;
            search.is_exhausted = is_blocked;
        }
    }
}
