//! How old a response is, and how long it may be used.

use std::time::{Duration, SystemTime};

use http::HeaderMap;
use http::header::{AGE, DATE, EXPIRES};

use crate::directives::{Directives, Items, delta_seconds};

/// The times of a response, from its headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freshness {
    /// The age of the response when it arrived.
    initial_age: Duration,
    lifetime: Duration,
    /// The times after the lifetime during which it may still be used.
    while_revalidate: Duration,
    if_error: Duration,
}

/// How a stored response may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usability {
    /// It answers requests.
    Fresh,
    /// It answers requests while one of them validates it.
    WhileRevalidate,
    /// It answers a request only after it was validated, or if the server fails.
    IfError,
    /// It must be validated.
    Stale,
}

impl Freshness {
    /// Reads the headers of a response that arrived `now`, `delay` after its request was sent.
    /// Returns `None` if the response does not say how long it is fresh.
    pub fn of(headers: &HeaderMap, now: SystemTime, delay: Duration) -> Option<Self> {
        let directives = Directives::of(headers);
        let date = only_date(headers, DATE).unwrap_or(now);
        let lifetime = directives.s_maxage.or(directives.max_age);
        let uses_expires = headers.contains_key(EXPIRES) && !directives.is_targeted;
        let lifetime = match lifetime {
            Some(lifetime) => lifetime,
            // An invalid date is in the past (RFC 9111, 5.3).
            None if uses_expires => {
                let expires = only_date(headers, EXPIRES).unwrap_or(date);
                expires.duration_since(date).unwrap_or_default()
            }
            None if directives.no_cache => Duration::ZERO,
            None => return None,
        };
        let apparent_age = now.duration_since(date).unwrap_or_default();
        let initial_age = apparent_age.max(age(headers) + delay);
        // `s-maxage` has the meaning of `proxy-revalidate`, too (RFC 9111, 5.2.2.10).
        let may_be_stale = !directives.no_cache
            && !directives.must_revalidate
            && !directives.proxy_revalidate
            && directives.s_maxage.is_none();
        let stale_window = |time: Option<Duration>| {
            if may_be_stale { time.unwrap_or_default() } else { Duration::ZERO }
        };
        Some(Self {
            initial_age,
            lifetime: if directives.no_cache { Duration::ZERO } else { lifetime },
            while_revalidate: stale_window(directives.stale_while_revalidate),
            if_error: stale_window(directives.stale_if_error),
        })
    }

    /// Returns the age of the response, `since` it arrived.
    pub fn age(&self, since: Duration) -> Duration {
        self.initial_age + since
    }

    /// Returns how the response may be used. `since` is the time since its arrival.
    pub fn usability(&self, since: Duration) -> Usability {
        let Some(staleness) = self.age(since).checked_sub(self.lifetime) else {
            return Usability::Fresh;
        };
        if staleness < self.while_revalidate {
            Usability::WhileRevalidate
        } else if staleness < self.if_error {
            Usability::IfError
        } else {
            Usability::Stale
        }
    }

    /// Returns the longest time for which the response is of any use without the server.
    pub fn useful_for(&self) -> Duration {
        let extra = self.while_revalidate.max(self.if_error);
        (self.lifetime + extra).saturating_sub(self.initial_age)
    }
}

/// Returns the value of `Age`: that of the first line, and there the first item.
fn age(headers: &HeaderMap) -> Duration {
    let first = headers.get(AGE).and_then(|line| Items(line.as_bytes()).next());
    first.and_then(delta_seconds).unwrap_or_default()
}

/// Reads a date. Returns `None` if it is invalid, or there several times.
fn only_date(headers: &HeaderMap, name: http::HeaderName) -> Option<SystemTime> {
    let mut lines = headers.get_all(name).iter();
    let (first, None) = (lines.next()?, lines.next()) else { return None };
    http_date(first.as_bytes())
}

/// Reads a date in one of the three formats of HTTP.
pub(crate) fn http_date(text: &[u8]) -> Option<SystemTime> {
    let text = std::str::from_utf8(text).ok()?;
    httpdate::parse_http_date(text).ok()
}
