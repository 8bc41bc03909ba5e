//! The clock for the state machines of `core`. It is tokio's clock, so tests can pause it.

use mandoline_core::model::time::Time;
use tokio::time::Instant;

/// Measures time since its start.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    origin: Instant,
}

impl TokioClock {
    /// Starts the clock.
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// Returns the time since the start.
    pub fn now(&self) -> Time {
        Time::ZERO + self.origin.elapsed()
    }

    /// Waits until `time`. Without a time, waits forever.
    pub async fn sleep_until(&self, time: Option<Time>) {
        match time {
            Some(time) => tokio::time::sleep_until(self.origin + time.since(Time::ZERO)).await,
            None => std::future::pending().await,
        }
    }
}
