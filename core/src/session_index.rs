//! The holder of each session.

use crate::task::SessionId;

/// An index of holders by session. Session ids are minted in order, so they usually lie close together and a table
/// works.
pub(crate) enum SessionIndex {
    /// The first session, and the holder of each session from there on.
    Table(u64, Vec<u32>),
    /// The session of each holder.
    Sorted(Vec<SessionId>),
}

impl SessionIndex {
    /// Makes the index from the session of each holder, in order.
    pub(crate) fn new(sessions: Vec<SessionId>) -> Self {
        let (first, last) = (sessions.first(), sessions.last());
        let span = last.zip(first).map_or(0, |(last, first)| last.0 - first.0 + 1);
        if span > 64 * sessions.len() as u64 + 1_024 {
            return Self::Sorted(sessions);
        }
        let first = first.map_or(0, |first| first.0);
        let mut table = vec![ABSENT; span as usize];
        for (place, session) in sessions.iter().enumerate() {
            table[(session.0 - first) as usize] = place as u32;
        }
        Self::Table(first, table)
    }

    /// Returns the holder of a session.
    pub(crate) fn find(&self, session: SessionId) -> Option<u32> {
        match self {
            Self::Table(first, table) => {
                let place = usize::try_from(session.0.checked_sub(*first)?).ok()?;
                table.get(place).copied().filter(|place| *place != ABSENT)
            }
            Self::Sorted(sessions) => sessions.binary_search(&session).ok().map(|at| at as u32),
        }
    }
}

/// Marks a session without a task.
const ABSENT: u32 = u32::MAX;
