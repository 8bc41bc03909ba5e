//! A caller's token as an access file has it: a digest, and perhaps a last day.

use std::fmt;

use chrono::{Days, NaiveDate, NaiveTime};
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastDay {
    /// Year, month and day.
    date: [u16; 3],
    /// Its end, in seconds since 1970.
    pub(crate) ends: i64,
    /// Whether the text was no date, such as `2027-02-31`. Released versions took it for one.
    pub(crate) is_mistyped: bool,
}

impl LastDay {
    /// Returns true if the day is over.
    pub const fn is_over(&self, now: i64) -> bool {
        now >= self.ends
    }

    /// Returns true if the day is over within two weeks.
    pub const fn is_near(&self, now: i64) -> bool {
        self.is_over(now + 14 * 86_400)
    }
}

impl std::str::FromStr for LastDay {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let wrong = || CallersError::Day(text.to_owned());
        let parts: Vec<u16> = text.trim().split('-').map_while(|part| part.parse().ok()).collect();
        let [year, month, day] = parts[..] else { return Err(wrong()) };
        if year > 9_999 || !(1..=31).contains(&day) {
            return Err(wrong());
        }
        let month_begins =
            NaiveDate::from_ymd_opt(year.into(), month.into(), 1).ok_or_else(wrong)?;
        let ends = month_begins + Days::new(day.into());
        Ok(Self {
            date: [year, month, day],
            ends: ends.and_time(NaiveTime::MIN).and_utc().timestamp(),
            is_mistyped: text.parse::<NaiveDate>().is_err(),
        })
    }
}

impl fmt::Display for LastDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [year, month, day] = self.date;
        write!(f, "{year:04}-{month:02}-{day:02}")
    }
}
