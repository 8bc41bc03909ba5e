//! How fast a client sends a body.

use std::time::Duration;

use tokio::time::Instant;

/// How much of a body has come, and how long its client was waited for. What a task that does not
/// read takes is not the client's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    bytes: u64,
    waited: Duration,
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

/// Measures the [`Pace`] of one body.
pub(super) struct PaceMeter {
    pace: Pace,
    pub(super) last_progress: Instant,
    /// Set while the proxy waits for the client.
    waiting_since: Option<Instant>,
}

impl PaceMeter {
    pub(super) fn start() -> Self {
        Self { pace: Pace::default(), last_progress: Instant::now(), waiting_since: None }
    }

    /// Records that a read found nothing.
    pub(super) fn begin_wait(&mut self) {
        self.waiting_since.get_or_insert_with(Instant::now);
    }

    /// Records that a read has completed.
    pub(super) fn end_wait(&mut self) {
        self.last_progress = Instant::now();
        if let Some(since) = self.waiting_since.take() {
            self.pace.waited += self.last_progress - since;
        }
    }

    /// Ends the current wait without counting it.
    pub(super) const fn cancel_wait(&mut self) {
        self.waiting_since = None;
    }

    pub(super) const fn add_bytes(&mut self, bytes: u64) {
        self.pace.bytes += bytes;
    }

    /// Returns the pace so far, including the current wait.
    pub(super) fn pace(&self) -> Pace {
        let current_wait = self.waiting_since.map(|since| since.elapsed()).unwrap_or_default();
        Pace { waited: self.pace.waited + current_wait, ..self.pace }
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
