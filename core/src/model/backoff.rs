//! Pauses between attempts that double up to a limit.
//!
//! If many processes may fail at the same moment, pass each pause through
//! [`crate::model::time::jitter`].

use std::time::Duration;

/// The pauses after failures in a row. Each is twice as long as the one before, up to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Begins with `first`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Returns the pause after a failure.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.max);
        pause
    }

    /// Goes on with this pause, and doubles from there.
    pub const fn continue_at(&mut self, pause: Duration) {
        self.next = pause;
    }

    /// Begins again, after a success.
    pub const fn reset(&mut self) {
        self.next = self.first;
    }

    /// Returns the pause that follows a number of earlier ones, for callers that count for
    /// themselves.
    pub fn after(&self, pauses: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(pauses)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_begin_again_after_a_success() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        for (before, seconds) in (0..).zip([1, 2, 4, 5, 5]) {
            assert_eq!(backoff.pause().as_secs(), seconds);
            assert_eq!(backoff.after(before).as_secs(), seconds);
        }
        assert_eq!(backoff.after(u32::MAX).as_secs(), 5);
        backoff.continue_at(Duration::from_secs(7));
        assert_eq!([backoff.pause().as_secs(), backoff.pause().as_secs()], [7, 5]);
        backoff.reset();
        assert_eq!(backoff.pause().as_secs(), 1);
    }
}
