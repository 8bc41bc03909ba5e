//! Looks up a value by session, usually in constant time. A round does that for each slice, where a
//! tree would take most of its time.

use crate::model::task::SessionId;

/// The position of each session in a sorted list. Session ids are minted in order, so they usually
/// lie close together and a table works.
#[derive(Clone, Debug)]
pub(crate) enum SessionIndex {
    /// The first session, and the position of each session from there on.
    Table { first: u64, table: Vec<u32> },
    /// The list itself.
    Sorted(Vec<SessionId>),
}

impl SessionIndex {
    /// Makes the index of a sorted list.
    pub(crate) fn new(sessions: Vec<SessionId>) -> Self {
        debug_assert!(sessions.is_sorted(), "the sessions are in order");
        let first = sessions.first();
        let last = sessions.last();
        let span = last.zip(first).map_or(0, |(last, first)| (last.0 - first.0).saturating_add(1));
        if span > 64 * sessions.len() as u64 + 1_024 {
            return Self::Sorted(sessions);
        }
        let first = first.map_or(0, |first| first.0);
        let mut table = vec![ABSENT; span as usize];
        for (position, session) in sessions.iter().enumerate() {
            table[(session.0 - first) as usize] = position as u32;
        }
        Self::Table { first, table }
    }

    /// Returns the position of a session.
    #[inline]
    pub(crate) fn find(&self, session: SessionId) -> Option<u32> {
        match self {
            Self::Table { first, table } => {
                let position = usize::try_from(session.0.checked_sub(*first)?).ok()?;
                table.get(position).copied().filter(|position| *position != ABSENT)
            }
            Self::Sorted(sessions) => sessions.binary_search(&session).ok().map(|at| at as u32),
        }
    }
}

/// Marks a session that is not in the list.
const ABSENT: u32 = u32::MAX;

/// A value for each of a fixed set of sessions.
#[derive(Clone, Debug)]
pub(crate) struct PerSession<T> {
    index: SessionIndex,
    values: Vec<(SessionId, T)>,
}

impl<T> PerSession<T> {
    /// Returns the value of a session, if the session is in the set.
    pub(crate) fn get(&self, session: SessionId) -> Option<&T> {
        let (_, value) = &self.values[self.index.find(session)? as usize];
        Some(value)
    }

    /// Like `get`, but returns a mutable reference.
    pub(crate) fn get_mut(&mut self, session: SessionId) -> Option<&mut T> {
        let (_, value) = &mut self.values[self.index.find(session)? as usize];
        Some(value)
    }

    /// Iterates over all sessions in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &T)> {
        self.values.iter().map(|(session, value)| (*session, value))
    }
}

/// The sessions must come in order.
impl<T> FromIterator<(SessionId, T)> for PerSession<T> {
    fn from_iter<I: IntoIterator<Item = (SessionId, T)>>(values: I) -> Self {
        let values: Vec<(SessionId, T)> = values.into_iter().collect();
        let index = SessionIndex::new(values.iter().map(|(session, _)| *session).collect());
        Self { index, values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_found_whether_they_lie_close_or_far_apart() {
        for ids in [&[][..], &[7, 8, 11], &[7, 8, 1_000_000], &[0, u64::MAX]] {
            let values: PerSession<u64> = ids.iter().map(|id| (SessionId(*id), *id)).collect();
            for id in [0, 6, 7, 8, 9, 11, 12, 1_000_000, u64::MAX] {
                assert_eq!(values.get(SessionId(id)), ids.contains(&id).then_some(&id), "{ids:?}");
            }
        }
    }
}
