//! A caller's token as an access file has it: a digest, and perhaps a last day.

use std::fmt;

use chrono::{Datelike as _, NaiveDate, NaiveTime};
use hex::FromHex;
use ring::digest::{SHA256, digest};

use crate::error::CallersError;

/// The SHA-256 digest of a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenDigest(pub(crate) [u8; 32]);

impl TokenDigest {
    /// Returns the digest of a token.
    pub fn of(token: &[u8]) -> Self {
        let whole = digest(&SHA256, token);
        Self(whole.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }
}

impl std::str::FromStr for TokenDigest {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        FromHex::from_hex(text).map(Self).map_err(|_| CallersError::Digest)
    }
}

impl fmt::Display for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenDigest({self})")
    }
}

/// A token of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerToken {
    /// Its digest.
    pub digest: TokenDigest,
    /// Its last day. `None`: it has none.
    pub until: Option<LastDay>,
}

impl std::str::FromStr for CallerToken {
    type Err = CallersError;

    /// Reads a digest, or a digest and a last day: `9f86.. until 2027-03-01`.
    fn from_str(text: &str) -> Result<Self, CallersError> {
        let (digest, until) = match text.split_once(" until ") {
            Some((digest, day)) => (digest, Some(day.parse()?)),
            None => (text, None),
        };
        Ok(Self { digest: digest.trim().parse()?, until })
    }
}

impl fmt::Display for CallerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.digest)?;
        self.until.map_or(Ok(()), |day| write!(f, " until {day}"))
    }
}

/// The last day of a token, by universal time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastDay(NaiveDate);

const DAY_SECONDS: i64 = 86_400;

impl LastDay {
    /// Returns true if the day is over.
    pub fn is_over(&self, now: i64) -> bool {
        now >= self.0.and_time(NaiveTime::MIN).and_utc().timestamp() + DAY_SECONDS
    }

    /// Returns true if the day is over within two weeks.
    pub fn is_near(&self, now: i64) -> bool {
        self.is_over(now + 14 * DAY_SECONDS)
    }
}

impl std::str::FromStr for LastDay {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let date = text.trim().parse::<NaiveDate>().ok();
        let date = date.filter(|date| (0..=9_999).contains(&date.year()));
        date.map(Self).ok_or_else(|| CallersError::Day(text.to_owned()))
    }
}

impl fmt::Display for LastDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_counts_until_its_last_day_is_over() {
        let token: CallerToken = format!("{} until 2027-03-01", "0".repeat(64)).parse().unwrap();
        let day = token.until.unwrap();
        // 2 March 2027, 00:00
        let ends = 1_803_945_600;
        let hour = 3_600;
        let week = 7 * 24 * hour;
        assert_eq!([3, 2, 1].map(|weeks| day.is_near(ends - weeks * week)), [false, true, true]);
        assert_eq!(
            [ends - hour, ends - 1, ends, ends + hour].map(|now| day.is_over(now)),
            [false, false, true, true]
        );
    }

    #[test]
    fn a_last_day_is_a_day_of_the_calendar() {
        for (text, expected) in [
            ("2027-03-01", Some("2027-03-01")),
            ("2028-2-29", Some("2028-02-29")),
            ("2027-02-31", None),
            ("2027-03-01-soon", None),
            ("+12027-03-01", None),
        ] {
            let day = text.parse::<LastDay>().ok().map(|day| day.to_string());
            assert_eq!(day.as_deref(), expected, "{text}");
        }
    }
}
