//! Keys on their way to this task, whose memory the server gets before it owns them.

use mandoline::Generation;
use tokio::time::Instant;

use crate::gate::key_table::{KeyEntry, KeyState, KeyTable, NamedKey, UnloadReason};

/// Where a key comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gate) enum KeyOrigin {
    OtherTask,
    /// Another server of this gate, in a reload.
    Sibling,
}

/// Why the server cannot get a key's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gate) enum StageError {
    /// It has yet to forget the key, or to answer an earlier call for it.
    InUse,
    /// It has too many keys.
    Full,
}

/// How the move of a staged key has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gate) enum MoveEnd {
    /// The key is here, and its memory is the newest.
    Arrived,
    /// The move was called off, or a newer offer has replaced this memory.
    Unneeded,
    /// The key is here, but its former owner may have changed the memory since.
    Lost,
}

impl KeyTable {
    /// Adds a user that gives the server the memory of a key, whose hand-off `began` then.
    pub(in crate::gate) fn stage(
        &mut self,
        now: Instant,
        key: &NamedKey,
        began: Generation,
        origin: KeyOrigin,
    ) -> Result<(), StageError> {
        let limit = match origin {
            // This leaves room for new keys, which would otherwise displace others.
            KeyOrigin::OtherTask => self.limit.saturating_mul(7) / 10,
            KeyOrigin::Sibling => self.limit,
        };
        let is_full = self.keys.len() >= limit;
        let entry = match self.keys.get_mut(key) {
            Some(entry) => entry,
            None if is_full => return Err(StageError::Full),
            None => {
                let entry = KeyEntry { users: 0, state: KeyState::Staged, ..KeyEntry::new(now) };
                self.keys.entry(key.clone()).or_insert(entry)
            }
        };
        if entry.users > 0 || !matches!(entry.state, KeyState::Staged | KeyState::Cleared) {
            return Err(StageError::InUse);
        }
        entry.users = 1;
        entry.state = KeyState::Staged;
        self.staged.insert(key.clone(), began);
        Ok(())
    }

    /// Loads or unloads each staged key whose move has ended. Returns the number of such keys.
    pub(in crate::gate) fn settle(
        &mut self,
        now: Instant,
        mut end_of: impl FnMut(&NamedKey, Generation) -> Option<MoveEnd>,
    ) -> usize {
        let before = self.staged.len();
        self.staged.retain(|key, began| {
            let Some(end) = end_of(key, *began) else { return true };
            let entry = self.keys.get_mut(key).expect("staged keys are in the table");
            if end == MoveEnd::Arrived {
                entry.reload(now);
            } else {
                entry.state = KeyState::Due(UnloadReason::Lost);
                self.due.insert(key.clone());
            }
            self.lost.extend((end == MoveEnd::Lost).then_some(key.hash));
            false
        });
        before - self.staged.len()
    }
}
