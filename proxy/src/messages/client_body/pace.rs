//! How fast a client sends a body.

use std::time::Duration;

use tokio::time::Instant;

/// The bytes received, and the time spent waiting for the client. Time in which the task does not
/// read is not counted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    bytes: u64,
    waited: Duration,
}

impl Pace {
    /// Returns true if the client has sent fewer than `rate` bytes for each second of waiting since
    /// `earlier`. Less waiting than `min_wait` is too short a sample, and gives false.
    pub(crate) fn is_below(&self, rate: u64, earlier: &Self, min_wait: Duration) -> bool {
        let waited = self.waited.saturating_sub(earlier.waited);
        let required_bytes = u128::from(rate) * waited.as_millis() / 1000;
        waited >= min_wait && u128::from(self.bytes.saturating_sub(earlier.bytes)) < required_bytes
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
        let earlier = pace(1_000_000, 100);
        let half = Duration::from_secs(30);
        let is_below = |now: Pace| now.is_below(256, &earlier, half);
        assert!(is_below(pace(1_000_060, 160)) && is_below(pace(1_015_359, 160)));
        assert!(!is_below(pace(1_015_360, 160)));
        // If the task does not read, the client has to wait. That time does not count against it.
        assert!(!is_below(pace(1_000_000, 129)));
        assert!(!pace(1_000_000, 160).is_below(0, &earlier, half));
    }
}
