//! Remembers where the last turns of sessions went.

use std::collections::BTreeMap;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::SessionId;

/// The last turn of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    pub(crate) server: SessionId,
    /// The owner of the session's slice at that time.
    pub(crate) owner: Option<SessionId>,
    /// The length of the prompt.
    pub(crate) tokens: u64,
    /// The server's count of tokens in its cache, with this prompt.
    pub(crate) filled: u64,
}

/// The placements of the most recent sessions. If `newer` is full, it replaces `older`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placements {
    newer: BTreeMap<SliceKey, Placement>,
    older: BTreeMap<SliceKey, Placement>,
}

impl Placements {
    pub(crate) fn find(&self, key: SliceKey) -> Option<Placement> {
        self.newer.get(&key).or_else(|| self.older.get(&key)).copied()
    }

    pub(crate) fn note(&mut self, key: SliceKey, placement: Placement) {
        if self.newer.len() >= SESSIONS_MIN {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, placement);
    }
}

/// As many sessions of 10,000 tokens as the caches of a thousand servers hold. Both maps together
/// need 8 MB.
const SESSIONS_MIN: usize = 50_000;
