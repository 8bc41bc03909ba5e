//! Tracks whether the watcher's source is in contact with a leader. A leaderless source has the
//! last assignment, but gets no updates.

use crate::caller::watch::StreamId;
use crate::model::time::Time;

/// The watcher's contact with a leader, through its sources.
#[derive(Clone, Debug)]
pub(super) struct LeaderContact {
    /// Since when no source with a leader is connected.
    pub(super) lost_at: Option<Time>,
    /// Since when no source at all is connected.
    pub(super) ended_at: Option<Time>,
    /// The latest stream whose source has reported that it is leaderless, and that source.
    leaderless: Option<(StreamId, usize)>,
}

impl LeaderContact {
    /// Starts without contact.
    pub(super) const fn new(now: Time) -> Self {
        Self { lost_at: Some(now), ended_at: None, leaderless: None }
    }

    /// Records that the source of a stream is leaderless.
    pub(super) fn note_leaderless(&mut self, now: Time, stream: StreamId, source: usize) {
        self.lost_at.get_or_insert(now);
        self.leaderless = Some((stream, source));
    }

    /// Records that a stream works.
    pub(super) fn note_answer(&mut self, stream: StreamId) {
        self.ended_at = None;
        if self.leaderless.is_none_or(|(leaderless, _)| leaderless != stream) {
            self.lost_at = None;
            self.leaderless = None;
        }
    }

    /// Records the end of a stream. Returns true if a source without a leader is left to go back
    /// to.
    pub(super) fn note_end(&mut self, now: Time, stream: StreamId, source: usize) -> bool {
        self.lost_at.get_or_insert(now);
        self.ended_at.get_or_insert(now);
        self.leaderless.take_if(|(earlier, same)| *same == source && *earlier != stream);
        self.leaderless.is_some()
    }
}
