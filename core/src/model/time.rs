//! Time as an argument. It comes from any monotonic clock of the caller, or from a simulator.

use std::fmt;
use std::ops::{Add, AddAssign};
use std::time::Duration;

use rand::RngExt;

/// A point in time, in nanoseconds since an origin chosen by the caller. Only differences are
/// meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(u64);

impl Time {
    /// The caller's origin.
    pub const ZERO: Self = Self(0);

    /// Creates a time from nanoseconds since the origin.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Creates a time from milliseconds since the origin.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// Returns nanoseconds since the origin.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time since `earlier`, or zero if `earlier` is in the future.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    /// Saturates at the maximum, five centuries after the origin.
    fn add(self, length: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl AddAssign<Duration> for Time {
    fn add_assign(&mut self, length: Duration) {
        *self = *self + length;
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(nanos) = self;
        write!(f, "{}.{:03}s", nanos / 1_000_000_000, nanos / 1_000_000 % 1_000)
    }
}

/// Draws a duration between half of `length` and all of it, so that callers that failed together do
/// not return together.
pub fn jitter(rng: &mut impl RngExt, length: Duration) -> Duration {
    length.mul_f64(0.5 + 0.5 * rng.random::<f64>())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_xoshiro::SplitMix64;

    use super::*;

    #[test]
    fn time_saturates_instead_of_wrapping() {
        let end = Time::from_nanos(u64::MAX);
        assert_eq!(end + Duration::from_secs(1), end);
        assert_eq!(Time::ZERO.since(end), Duration::ZERO);
        assert_eq!((Time::from_millis(1_500)).to_string(), "1.500s");
    }

    #[test]
    fn retries_spread_over_the_second_half_of_a_pause() {
        let mut rng = SplitMix64::seed_from_u64(7);
        let pauses: Vec<u64> = (0..1_000)
            .map(|_| jitter(&mut rng, Duration::from_secs(1)).as_millis() as u64)
            .collect();
        assert!(pauses.iter().all(|pause| (500..=1_000).contains(pause)));
        let early = pauses.iter().filter(|pause| **pause < 750).count();
        assert!((400..600).contains(&early), "{early} of 1,000 are in the first half of the range");
    }
}
