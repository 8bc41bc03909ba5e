//! The clock of a machine. It starts at any time and drifts from true time. Like `CLOCK_BOOTTIME`,
//! it goes on while processes are paused or down.

use mandoline_core::model::time::Time;

/// The clock of one machine.
#[derive(Clone, Debug)]
pub(crate) struct DriftingClock {
    /// The true time at which the rate was last set.
    set_at: Time,
    /// The reading of the clock at that time.
    reading_when_set: Time,
    /// How much faster than true time it runs, in millionths; negative if slower.
    drift: i64,
}

const MILLION: u128 = 1_000_000;

impl DriftingClock {
    /// Makes a clock that reads `reading` at true time zero.
    pub(crate) const fn new(reading: Time, drift: i64) -> Self {
        Self { set_at: Time::ZERO, reading_when_set: reading, drift }
    }

    /// Returns the reading at a moment of true time.
    pub(crate) fn at(&self, now: Time) -> Time {
        let passed = u128::from(now.as_nanos() - self.set_at.as_nanos());
        let counted = passed * self.rate() / MILLION;
        Time::from_nanos(self.reading_when_set.as_nanos() + counted as u64)
    }

    /// Returns the true time at which the clock reads `reading`, if its rate stays the same.
    pub(crate) fn true_time_at(&self, reading: Time) -> Time {
        let counted =
            u128::from(reading.as_nanos().saturating_sub(self.reading_when_set.as_nanos()));
        let passed = (counted * MILLION).div_ceil(self.rate());
        let passed = u64::try_from(passed).unwrap_or(u64::MAX);
        Time::from_nanos(self.set_at.as_nanos().saturating_add(passed))
    }

    /// Changes the rate, as a change of temperature would.
    pub(crate) fn set_drift(&mut self, now: Time, drift: i64) {
        self.reading_when_set = self.at(now);
        self.set_at = now;
        self.drift = drift;
    }

    const fn rate(&self) -> u128 {
        (MILLION as i64 + self.drift) as u128
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_runs_fast_gets_there_early_and_never_before_it_shows_the_time() {
        for drift in [-10_000, -1, 0, 3, 10_000] {
            let mut clock = DriftingClock::new(Time::from_millis(5_000), drift);
            clock.set_drift(Time::from_millis(700), drift / 2);
            clock.set_drift(Time::from_millis(900), drift);
            for millis in [6_000, 6_001, 700_001] {
                let reading = Time::from_millis(millis);
                let when = clock.true_time_at(reading);
                assert!(clock.at(when) >= reading, "drift {drift}: {when}");
                assert!(clock.at(Time::from_nanos(when.as_nanos() - 2)) < reading, "drift {drift}");
            }
        }
        let fast = DriftingClock::new(Time::ZERO, 10_000);
        assert_eq!(fast.at(Time::from_millis(100_000)), Time::from_millis(101_000));
    }
}
