//! Limits how often a log line is written whose cause may repeat without end.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock::lock;

/// The shortest time between two such lines. During a failure the log has a recent line, but is not
/// flooded.
const MIN_INTERVAL: Duration = Duration::from_secs(30);

/// A throttle for one kind of log line.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Returns true if the line should be written now, and starts the next interval.
    pub fn is_due(&self, now: Instant) -> bool {
        let mut last = lock(&self.0);
        let due = last.is_none_or(|last| now.duration_since(last) >= MIN_INTERVAL);
        if due {
            *last = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_due_at_once_and_then_once_in_a_while() {
        let throttle = LogThrottle::default();
        let start = Instant::now();
        let due = |after: Duration| throttle.is_due(start + after);
        assert!(due(Duration::ZERO));
        assert!(!due(Duration::ZERO));
        assert!(!due(MIN_INTERVAL - Duration::from_millis(1)));
        assert!(due(MIN_INTERVAL));
        assert!(!due(MIN_INTERVAL + Duration::from_secs(1)));
        assert!(due(MIN_INTERVAL * 9));
    }
}
