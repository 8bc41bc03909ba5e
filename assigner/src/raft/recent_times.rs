//! The latest durations of something that repeats, such as a write or an answer.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The size of the window. A busy machine is slow now and then, but not five times in a row.
const SAMPLES_MAX: usize = 5;
/// A single long duration counts for this time.
const OUTLIER_COUNTS_FOR: Duration = Duration::from_secs(10);
/// Delays come in bursts, so timeouts that have grown shrink only after this time.
pub(crate) const PEAK_COUNTS_FOR: Duration = Duration::from_secs(120);

/// The latest durations, each with its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentTimes(VecDeque<(Instant, Duration)>);

impl RecentTimes {
    /// Adds a duration that has just ended.
    pub(crate) fn note(&mut self, took: Duration) {
        self.0.push_back((Instant::now(), took));
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
    }

    /// Returns the shortest duration, or `None` before the first one.
    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.0.iter().map(|(_, took)| *took).min()
    }

    /// Returns the number of durations.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there are enough durations to tell a lasting delay from a single one.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() == SAMPLES_MAX
    }

    /// Returns the longest duration that ended within [`OUTLIER_COUNTS_FOR`].
    ///
    /// If all samples are older, returns the shortest one. An old outlier should be forgotten, but
    /// a delay that every sample shows, as on a slow disk, is likely to last.
    pub(crate) fn longest(&self) -> Option<Duration> {
        let lately = self.0.iter().filter(|(ended, _)| ended.elapsed() < OUTLIER_COUNTS_FOR);
        lately.map(|(_, took)| *took).max().max(self.shortest())
    }
}

/// The longest duration of the last minutes, and the shorter ones that will take its place.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentPeak(Vec<(Instant, Duration)>);

impl RecentPeak {
    /// Adds a duration that has just ended.
    pub(crate) fn note(&mut self, took: Duration) {
        self.0.retain(|(ended, other)| *other > took && ended.elapsed() < PEAK_COUNTS_FOR);
        self.0.push((Instant::now(), took));
    }

    /// Returns the longest duration, or zero.
    pub(crate) fn longest(&self) -> Duration {
        let first = self.0.iter().find(|(ended, _)| ended.elapsed() < PEAK_COUNTS_FOR);
        first.map_or(Duration::ZERO, |(_, took)| *took)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_single_slow_write_is_soon_forgotten_and_a_slow_disk_is_not() {
        let ms = Duration::from_millis;
        let mut times = RecentTimes::default();
        [5, 900, 4].into_iter().for_each(|took| times.note(ms(took)));
        assert_eq!((times.shortest(), times.longest()), (Some(ms(4)), Some(ms(900))));
        tokio::time::advance(OUTLIER_COUNTS_FOR).await;
        assert_eq!(times.longest(), Some(ms(4)));
        [800; SAMPLES_MAX].into_iter().for_each(|took| times.note(ms(took)));
        tokio::time::advance(OUTLIER_COUNTS_FOR).await;
        assert_eq!(times.longest(), Some(ms(800)));
    }
}
