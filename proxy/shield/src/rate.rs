//! Limits on a rate, by the generic cell rate algorithm (GCRA, ITU-T I.371). It needs one number
//! for each client: the time at which the limit is fully refilled.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A number of requests in a period: `100/s`, `10/m`, or `5/30s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRate {
    requests: u32,
    period: Duration,
}

/// The text is not a rate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a rate: write requests and a period, such as 100/s, 10/m, 5/30s or 1000/h; at most {RATE_MAX}/s"
)]
pub struct RequestRateError(String);

/// The most requests in a second. Beyond it, the time between two requests is too short to count in
/// nanoseconds.
const RATE_MAX: u32 = 1_000_000;
/// The time between two requests at this rate, in nanoseconds.
const INTERVAL_MIN: u64 = 1_000_000_000 / RATE_MAX as u64;
/// The longest period. Nothing is stored, so a limit for a month would last until the next start.
const PERIOD_MAX: Duration = Duration::from_secs(24 * 3_600);

impl FromStr for RequestRate {
    type Err = RequestRateError;

    fn from_str(text: &str) -> Result<Self, RequestRateError> {
        let refuse = || RequestRateError(text.chars().take(80).collect());
        let (requests, period) = text.split_once('/').ok_or_else(refuse)?;
        let requests = requests.trim().parse().ok().filter(|requests| *requests > 0);
        let requests: u32 = requests.ok_or_else(refuse)?;
        let period = period.trim();
        let digits = period.len() - period.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (count, unit) = period.split_at(digits);
        let count: u64 = if count.is_empty() { 1 } else { count.parse().map_err(|_| refuse())? };
        let unit = UNITS.iter().find(|(_, names)| names.contains(&unit)).ok_or_else(refuse)?.0;
        let period = count.checked_mul(unit).map(Duration::from_secs).ok_or_else(refuse)?;
        let max_requests = u64::from(RATE_MAX).saturating_mul(period.as_secs());
        if u64::from(requests) > max_requests || period.is_zero() || period > PERIOD_MAX {
            return Err(refuse());
        }
        Ok(Self { requests, period })
    }
}

/// The units of a period in seconds, with their names.
const UNITS: [(u64, [&str; 3]); 4] = [
    (1, ["s", "sec", "second"]),
    (60, ["m", "min", "minute"]),
    (3_600, ["h", "hr", "hour"]),
    (86_400, ["d", "day", "days"]),
];

impl fmt::Display for RequestRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.period.as_secs();
        let (unit, names) = UNITS
            .iter()
            .rfind(|(unit, _)| seconds.is_multiple_of(*unit))
            .expect("one second divides all");
        match seconds / unit {
            1 => write!(f, "{}/{}", self.requests, names[0]),
            count => write!(f, "{}/{count}{}", self.requests, names[0]),
        }
    }
}

impl RequestRate {
    /// Returns the number of requests in a period.
    pub const fn requests(&self) -> u32 {
        self.requests
    }

    /// Returns the period.
    pub const fn period(&self) -> Duration {
        self.period
    }
}

/// A limit: a rate, and the number of requests that may come at once after a break. Times are
/// nanoseconds on any clock that does not go back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// The time until another request may come.
    interval: u64,
    burst: u32,
}

/// What is left of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLeft {
    /// The time until the limit is fully refilled.
    pub full_in: u64,
}

/// The limit has nothing left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded {
    /// The time until the next request may come.
    pub retry_in: u64,
}

/// Whether a limit lets a request pass.
pub type RateTaken = Result<RateLeft, RateExceeded>;

impl RateLimit {
    /// Makes a limit. A `burst` of 0 counts as 1.
    pub fn new(rate: RequestRate, burst: u32) -> Self {
        let period = u64::try_from(rate.period.as_nanos()).expect("the period has a limit");
        Self { interval: period / u64::from(rate.requests), burst: burst.max(1) }
    }

    /// Makes a limit from the nanoseconds between two requests. Returns `None` if they are out of
    /// range.
    pub fn of_interval(interval: u64, burst: u32) -> Option<Self> {
        let max_interval = PERIOD_MAX.as_nanos();
        let is_good = interval >= INTERVAL_MIN && u128::from(interval) <= max_interval;
        is_good.then_some(Self { interval, burst: burst.max(1) })
    }

    /// Returns the nanoseconds between two requests.
    pub const fn interval(&self) -> u64 {
        self.interval
    }

    /// Returns the number of requests that may come at once.
    #[inline]
    pub const fn burst(&self) -> u32 {
        self.burst
    }

    /// Takes a request from the limit. `full_at` is the time at which it is fully refilled; 0 for a
    /// new client.
    #[inline]
    pub fn take(&self, full_at: &mut u64, now: u64) -> RateTaken {
        let refill_time = self.refill_time();
        // If the limit was lower before, the recorded usage may exceed the refill time.
        let used = full_at.saturating_sub(now).min(refill_time) + self.interval;
        if used > refill_time {
            return Err(RateExceeded { retry_in: used - refill_time });
        }
        *full_at = now + used;
        Ok(RateLeft { full_in: used })
    }

    /// Takes up to `wanted` requests at once, and returns their number.
    pub fn take_many(&self, full_at: &mut u64, wanted: u32, now: u64) -> Result<u32, RateExceeded> {
        self.take(full_at, now)?;
        let more = self.requests(self.peek(*full_at, now)).min(wanted.saturating_sub(1));
        *full_at += self.interval * u64::from(more);
        Ok(more + 1)
    }

    /// Returns the limit of one proxy, if `proxies` share this limit. Both are full again at the
    /// same time.
    #[must_use]
    pub fn share(&self, proxies: u32) -> Self {
        let proxies = proxies.max(1);
        let burst = (self.burst / proxies).max(1);
        Self { interval: self.interval.saturating_mul(proxies.into()), burst }
    }

    /// Returns the number of requests that may come in this time, without a burst.
    pub fn within(&self, time: u64) -> u32 {
        u32::try_from(time / self.interval).unwrap_or(u32::MAX)
    }

    /// Returns what is left, without taking anything.
    pub const fn peek(&self, full_at: u64, now: u64) -> RateLeft {
        RateLeft { full_in: full_at.saturating_sub(now) }
    }

    /// Returns the number of further requests that may come now.
    pub fn requests(&self, left: RateLeft) -> u32 {
        let requests = self.refill_time().saturating_sub(left.full_in) / self.interval;
        u32::try_from(requests).unwrap_or(u32::MAX)
    }

    /// Returns true if no more than half of the requests are left.
    #[inline]
    pub const fn is_half_used(&self, left: RateLeft) -> bool {
        self.refill_time().saturating_sub(left.full_in)
            < self.interval * (self.burst as u64 / 2 + 1)
    }

    /// Returns the time until another request may come.
    pub const fn retry_in(&self, left: RateLeft) -> u64 {
        left.full_in.saturating_sub(self.refill_time() - self.interval)
    }

    /// Gives a request back, because something else has refused it.
    pub const fn give_back(&self, full_at: &mut u64) {
        *full_at = full_at.saturating_sub(self.interval);
    }

    /// Returns the time in which an exhausted limit refills completely.
    pub(crate) const fn refill_time(&self) -> u64 {
        self.interval.saturating_mul(self.burst as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn limit(rate: &str, burst: u32) -> RateLimit {
        RateLimit::new(rate.parse().unwrap(), burst)
    }

    #[test]
    fn a_rate_is_read_as_people_write_it() {
        for (text, shown) in [
            ("100/s", "100/s"),
            ("10/min", "10/m"),
            ("10 / minute", "10/m"),
            ("5/30s", "5/30s"),
            ("5/120s", "5/2m"),
            ("1000/hour", "1000/h"),
            ("3/1d", "3/d"),
            ("1000000/s", "1000000/s"),
        ] {
            assert_eq!(text.parse::<RequestRate>().unwrap().to_string(), shown, "{text}");
        }
        for bad in [
            "",
            "10",
            "/s",
            "0/s",
            "-1/s",
            "1.5/s",
            "10/x",
            "10/0s",
            "10/2d",
            "1000001/s",
            "1/9999999999999999999h",
        ] {
            assert!(bad.parse::<RequestRate>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_burst_passes_and_then_the_rate() {
        let limit = limit("10/s", 3);
        let mut full_at = 0;
        let mut take = |now| {
            let left = limit.take(&mut full_at, now)?;
            Ok((limit.requests(left), left.full_in))
        };
        let left = |requests, tenths: u64| Ok((requests, tenths * SECOND / 10));
        assert_eq!(
            [take(SECOND), take(SECOND), take(SECOND)],
            [left(2, 1), left(1, 2), left(0, 3)]
        );
        let wait = |tenths: u64| Err(RateExceeded { retry_in: tenths * SECOND / 10 });
        assert_eq!(take(SECOND), wait(1));
        assert_eq!(limit.retry_in(RateLeft { full_in: 3 * SECOND / 10 }), SECOND / 10);
        assert_eq!(take(SECOND + SECOND / 10), left(0, 3));
        assert_eq!(take(SECOND + SECOND / 10), wait(1));
        assert_eq!(take(3 * SECOND), left(2, 1));
    }

    #[test]
    fn a_limit_is_half_used_once_no_more_than_half_is_left() {
        for (burst, first) in [(1, 1), (2, 1), (3, 2), (10, 5), (11, 6)] {
            let limit = limit("1/h", burst);
            let mut full_at = 0;
            let mut take = || limit.take(&mut full_at, SECOND).is_ok_and(|l| limit.is_half_used(l));
            assert_eq!((1..=burst).find(|_| take()), Some(first), "{burst}");
        }
    }

    #[test]
    fn a_limit_that_is_raised_holds_at_once() {
        let low = limit("5/h", 5);
        let high = limit("100/s", 100);
        let mut full_at = 0;
        while low.take(&mut full_at, SECOND).is_ok() {}
        let retry_in = SECOND / 100;
        assert_eq!(high.take(&mut full_at, SECOND), Err(RateExceeded { retry_in }));
    }

    #[test]
    fn a_minute_has_the_burst_and_the_rate() {
        for (rate, burst, expected) in [("100/s", 1, 6_001), ("10/m", 10, 20), ("7/30s", 2, 16)] {
            let limit = limit(rate, burst);
            let mut full_at = 0;
            let passed =
                (0..=60_000).filter(|ms| limit.take(&mut full_at, SECOND + ms * 1_000_000).is_ok());
            assert_eq!(passed.count(), expected, "{rate}");
        }
    }

    #[test]
    fn a_request_that_is_given_back_may_come_again() {
        let limit = limit("1/m", 1);
        let mut full_at = 0;
        assert!(limit.take(&mut full_at, SECOND).is_ok());
        assert!(limit.take(&mut full_at, SECOND).is_err());
        limit.give_back(&mut full_at);
        assert_eq!(limit.requests(limit.peek(full_at, SECOND)), 1);
        assert!(limit.take(&mut full_at, SECOND).is_ok());
    }
}
