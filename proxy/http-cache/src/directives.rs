//! The cache directives of a response: `Cache-Control`, or the header for shared caches alone (RFC
//! 9213).
//!
//! Browsers ignore `CDN-Cache-Control`, but subtract the response's `Age` from the time in
//! `Cache-Control`. So a response that has been in this cache for long may be stale for them at
//! once.

use std::borrow::Cow;
use std::time::Duration;

use http::HeaderMap;
use http::header::{CACHE_CONTROL, HeaderName};
use sfparse::{Parser, Value};

/// The header for shared caches in front of servers. They use it in place of `Cache-Control` and
/// `Expires`.
pub const CDN_CACHE_CONTROL: HeaderName = HeaderName::from_static("cdn-cache-control");

/// The directives of a response that matter to a shared cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Directives {
    /// The response must not be stored.
    pub no_store: bool,
    /// The response must be validated before each use.
    pub no_cache: bool,
    /// The response is for one user.
    pub private: bool,
    /// The response is for everyone, even if its request had credentials.
    pub public: bool,
    /// A stale response must not be used without validation.
    pub must_revalidate: bool,
    /// A stale response must not be used without validation by a shared cache.
    pub proxy_revalidate: bool,
    /// How long the response is fresh.
    pub max_age: Option<Duration>,
    /// How long it is fresh for a shared cache.
    pub s_maxage: Option<Duration>,
    /// How long the stale response may be used while it is validated.
    pub stale_while_revalidate: Option<Duration>,
    /// How long the stale response may be used if the server fails.
    pub stale_if_error: Option<Duration>,
    /// True if they are for shared caches alone. Then `Expires` does not count.
    pub is_targeted: bool,
}

/// The longest duration that a header can give: 68 years. Greater numbers mean the same (RFC 9111,
/// 1.2.2).
const SECONDS_MAX: u64 = 1 << 31;

impl Directives {
    /// Reads the header that counts. Ignores unknown directives.
    pub fn of(headers: &HeaderMap) -> Self {
        if let Some(targeted) = Self::targeted(headers) {
            return targeted;
        }
        let mut directives = Self::default();
        for line in headers.get_all(CACHE_CONTROL) {
            for item in Items(line.as_bytes()) {
                directives.add(item);
            }
        }
        directives
    }

    /// Returns true if the response says that it is the same for all users. RFC 9111 also counts
    /// `must-revalidate`, but servers send that with personal pages too.
    pub const fn is_for_all(&self) -> bool {
        self.public || self.s_maxage.is_some()
    }

    /// Reads the header for shared caches. Returns `None` if it is missing, empty or invalid.
    fn targeted(headers: &HeaderMap) -> Option<Self> {
        let text = joined(headers, &CDN_CACHE_CONTROL)?;
        let mut parser = Parser::new(&text);
        let mut directives = Self { is_targeted: true, ..Self::default() };
        let mut is_empty = true;
        while let Some((name, value)) = parser.parse_dict().ok()? {
            is_empty = false;
            if value == Value::Bool(false) {
                continue;
            }
            // A time must be a number, and the others may have a value without a meaning.
            let seconds = match value {
                Value::Integer(number) => u64::try_from(number).ok(),
                _ => None,
            };
            let seconds = seconds.map(|seconds| Duration::from_secs(seconds.min(SECONDS_MAX)));
            if let Some((_, time)) =
                directives.times().into_iter().find(|(known, _)| *known == name)
            {
                // Of two values the last one counts (RFC 9651, 4.2.2).
                *time = Some(seconds?);
            } else {
                directives.add(name.as_bytes());
            }
        }
        (!is_empty).then_some(directives)
    }

    fn add(&mut self, item: &[u8]) {
        let (name, value) = match item.iter().position(|byte| *byte == b'=') {
            Some(at) => (&item[..at], Some(&item[at + 1..])),
            None => (item, None),
        };
        let is_named = |other: &str| name.trim_ascii().eq_ignore_ascii_case(other.as_bytes());
        for (flag, name) in [
            (&mut self.no_store, "no-store"),
            // With a list of fields, the whole response is validated.
            (&mut self.no_cache, "no-cache"),
            (&mut self.private, "private"),
            (&mut self.public, "public"),
            (&mut self.must_revalidate, "must-revalidate"),
            (&mut self.proxy_revalidate, "proxy-revalidate"),
        ] {
            *flag |= is_named(name);
        }
        let mut times = self.times().into_iter();
        if let (Some((_, time)), Some(value)) = (times.find(|(name, _)| is_named(name)), value) {
            // An invalid time counts as zero, so that the response is not used for too long.
            let seconds = seconds(value).unwrap_or_default();
            // Of two values the shorter one counts.
            *time = Some(time.map_or(seconds, |known| known.min(seconds)));
        }
    }

    /// Returns the directives with a time, by name.
    const fn times(&mut self) -> [(&'static str, &mut Option<Duration>); 4] {
        [
            ("max-age", &mut self.max_age),
            ("s-maxage", &mut self.s_maxage),
            ("stale-while-revalidate", &mut self.stale_while_revalidate),
            ("stale-if-error", &mut self.stale_if_error),
        ]
    }
}

/// Reads a number of seconds, perhaps in quotes.
fn seconds(value: &[u8]) -> Option<Duration> {
    let value = value.trim_ascii();
    let quoted = value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\""));
    delta_seconds(quoted.unwrap_or(value))
}

/// Reads a number of seconds (RFC 9111, 1.2.2).
pub(crate) fn delta_seconds(text: &[u8]) -> Option<Duration> {
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let add = |sum: u64, digit: &u8| (10 * sum + u64::from(digit - b'0')).min(SECONDS_MAX);
    Some(Duration::from_secs(text.iter().fold(0, add)))
}

/// Returns the value of a structured field (RFC 9651). Several lines are one value.
pub(crate) fn joined<'a>(headers: &'a HeaderMap, field: &HeaderName) -> Option<Cow<'a, [u8]>> {
    let mut lines = headers.get_all(field).iter().map(|line| line.as_bytes());
    let first = lines.next()?;
    let Some(second) = lines.next() else { return Some(first.into()) };
    Some([first, second].into_iter().chain(lines).collect::<Vec<_>>().join(&b", "[..]).into())
}

/// The items of a list with commas. A comma in quotes separates nothing.
pub(crate) struct Items<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Items<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        while !self.0.is_empty() {
            let mut is_quoted = false;
            let mut is_escaped = false;
            let ends = |byte: &u8| {
                match byte {
                    _ if is_escaped => is_escaped = false,
                    b'\\' if is_quoted => is_escaped = true,
                    b'"' => is_quoted = !is_quoted,
                    b',' if !is_quoted => return true,
                    _ => {}
                }
                false
            };
            let end = self.0.iter().position(ends).unwrap_or(self.0.len());
            let (item, rest) = self.0.split_at(end);
            self.0 = rest.get(1..).unwrap_or_default();
            if !item.trim_ascii().is_empty() {
                return Some(item.trim_ascii());
            }
        }
        None
    }
}
