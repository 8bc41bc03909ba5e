//! How fast a client sends a body.

use std::time::Duration;

/// How much of a body has come, and how long its client was waited for. What a task that does not
/// read takes is not the client's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    pub(super) bytes: u64,
    pub(super) waited: Duration,
}

impl Pace {
    /// Says whether since then the client brought less than so many bytes in each second that it
    /// was waited for: for `within` at the least, so that a moment is not taken for a habit.
    pub(crate) fn is_below(&self, rate: u64, then: &Self, within: Duration) -> bool {
        let waited = self.waited.saturating_sub(then.waited);
        let wanted = u128::from(rate) * waited.as_millis() / 1000;
        waited >= within && u128::from(self.bytes.saturating_sub(then.bytes)) < wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pace_is_measured_over_the_time_that_the_client_was_waited_for() {
        let pace = |bytes, seconds| Pace { bytes, waited: Duration::from_secs(seconds) };
        let then = pace(1_000_000, 100);
        let half = Duration::from_secs(30);
        let is_below = |now: Pace| now.is_below(256, &then, half);
        assert!(is_below(pace(1_000_060, 160)) && is_below(pace(1_015_359, 160)));
        assert!(!is_below(pace(1_015_360, 160)));
        // A task that takes nothing makes the client wait; when it does at last, the client is not
        // to blame.
        assert!(!is_below(pace(1_000_000, 129)));
        assert!(!pace(1_000_000, 160).is_below(0, &then, half));
    }
}
