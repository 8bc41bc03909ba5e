//! Adds up the evidence against a task, so that the size of an effect sets the wait.
//!
//! This is a cumulative sum, as in Page's test. Each reading says how long its effect would have to
//! last to leave no reasonable doubt, and adds that share of a proof. So a drastic effect is proven
//! by one or two readings, and a small one by many. A reading without the effect clears the sum.

use std::time::Duration;

/// The readings in a row that show some effect.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    /// One is a proof.
    sum: f64,
    span: Duration,
}

impl Evidence {
    /// Adds a reading of this `length`, whose effect is proven once it has lasted for `wait`.
    pub(super) fn add(&mut self, length: Duration, wait: Duration) {
        self.sum += length.min(LENGTH_MAX).div_duration_f64(wait);
        self.span += length;
    }

    /// Returns the share of a proof so far.
    pub(super) const fn sum(self) -> f64 {
        self.sum
    }

    pub(super) fn is_conclusive(self) -> bool {
        self.sum >= 1.0
    }

    /// Returns how long the effect has lasted.
    pub(super) const fn span(self) -> Duration {
        self.span
    }
}

/// A longer reading is from a quiet job. It has no more responses, so it proves no more.
pub(super) const LENGTH_MAX: Duration = Duration::from_secs(10);
