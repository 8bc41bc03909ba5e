//! Counts the heartbeats of one stream, to find a leader that has stopped answering.

use std::time::Duration;

use crate::model::time::Time;

/// The most unanswered heartbeats: far more than the timeout allows.
const UNANSWERED_MAX: u64 = 16;

/// The heartbeats of one connection, sent and granted.
#[derive(Clone, Debug)]
pub(super) struct Heartbeats {
    /// The number of the last heartbeat that was sent.
    sent: u64,
    /// The number of the last heartbeat that was granted.
    granted: u64,
    answered_at: Time,
    is_paused: bool,
}

impl Heartbeats {
    /// Starts with a new connection. `last` is the last number that the session has sent before.
    pub(super) const fn new(last: u64, now: Time) -> Self {
        Self { sent: last, granted: last, answered_at: now, is_paused: false }
    }

    /// Records a heartbeat. Its number is one more than the last.
    pub(super) fn note_sent(&mut self, now: Time) {
        if std::mem::take(&mut self.is_paused) {
            self.answered_at = now;
        }
        self.sent += 1;
    }

    /// Records a grant. A grant for an unsent or already granted number is ignored.
    pub(super) fn granted(&mut self, request: u64, now: Time) {
        if (self.granted + 1..=self.sent).contains(&request) {
            self.granted = request;
            self.answered_at = now;
        }
    }

    /// Returns true if the leader has not answered for longer than `timeout`.
    pub(super) fn are_unanswered(&self, now: Time, timeout: Duration) -> bool {
        let waiting = self.sent - self.granted;
        !self.is_paused
            && waiting > 0
            && (now.since(self.answered_at) > timeout || waiting > UNANSWERED_MAX)
    }

    /// Suspends heartbeats. The leader's silence does not count until the next one.
    pub(super) const fn pause(&mut self) {
        self.is_paused = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_millis(seconds * 1_000)
    }

    fn is_silent(heartbeats: &Heartbeats, seconds: u64) -> bool {
        heartbeats.are_unanswered(at(seconds), Duration::from_secs(2))
    }

    #[test]
    fn only_the_first_grant_for_a_sent_heartbeat_counts() {
        let mut heartbeats = Heartbeats::new(0, at(0));
        assert!(!is_silent(&heartbeats, 9), "nothing was asked");
        heartbeats.note_sent(at(1));
        heartbeats.note_sent(at(2));
        heartbeats.granted(3, at(2));
        assert!(is_silent(&heartbeats, 3), "that one was never sent");
        heartbeats.granted(1, at(2));
        assert!(!is_silent(&heartbeats, 4));
        heartbeats.granted(1, at(5));
        assert!(is_silent(&heartbeats, 5), "that one was granted before");
    }

    #[test]
    fn silence_counts_anew_after_a_pause() {
        let mut heartbeats = Heartbeats::new(0, at(0));
        heartbeats.note_sent(at(1));
        heartbeats.pause();
        assert!(!is_silent(&heartbeats, 20));
        heartbeats.note_sent(at(20));
        assert!(!is_silent(&heartbeats, 22));
        assert!(is_silent(&heartbeats, 23));
    }
}
