//! Finds the key of a request in the one place named by the operator.
//!
//! This is a pure function over borrowed parts. The proxy, a task that checks its requests, and a
//! tool that replays a log all find the same key.
//!
//! A request with two keys is refused, because a proxy and the task behind it could each take
//! another one.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use crate::model::key_hash::KEY_MAX_BYTES;
use crate::model::text::{parse_digits, shortened};

/// The longest name of a header, cookie or query parameter, in bytes. It is the same as for a
/// label, and long enough for any name in use.
pub const SOURCE_NAME_MAX_BYTES: usize = 128;
/// The last path segment that can be the key. Deeper paths are rare, and each segment costs a scan.
pub const SEGMENT_MAX: u8 = 63;

/// The part of a request that is the key.
///
/// Flags and configuration use its text form: `path:1`, `header:x-shard-key`, `cookie:session`,
/// `query:user`, `host`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeySource {
    /// A segment of the path, counted from 0: segment 1 of `/kv/apple` is `apple`. Percent-decoded.
    Path(u8),
    /// The value of a header, unchanged. The name is in lower case.
    Header(Box<str>),
    /// The value of a cookie, unchanged.
    Cookie(Box<str>),
    /// The value of a query parameter, form-decoded: `%20` and `+` are spaces.
    Query(Box<str>),
    /// The requested host, in lower case and without a port.
    Host,
}

/// The parts of a request, borrowed.
#[derive(Debug)]
pub struct RequestParts<'a, H: ?Sized> {
    /// The path, undecoded, with its leading `/`.
    pub path: &'a str,
    /// The query after the `?`, undecoded.
    pub query: Option<&'a str>,
    /// The authority of the request target, or else the `Host` header, with or without a port.
    pub host: Option<&'a str>,
    /// The headers.
    pub headers: &'a H,
}

/// Looks up the headers of a request.
pub trait Headers {
    /// Returns every value of the header `name` (in lower case), in order, one for each line.
    fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]>;
}

/// A short list of headers, for tests and logs.
impl Headers for [(&str, &str)] {
    fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.iter()
            .filter(move |(other, _)| other.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_bytes())
    }
}

/// Why a request has no usable key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The part is missing.
    #[error("the request has no key")]
    NoKey,
    /// The part is empty.
    #[error("the key is empty")]
    Empty,
    /// The part appears more than once, so a proxy and a task might take different keys.
    #[error("the request has more than one key")]
    Twice,
    /// The key is longer than `KEY_MAX_BYTES`.
    #[error("the key is {0} bytes long: at most {KEY_MAX_BYTES} are allowed")]
    TooLong(usize),
    /// A `%` is not followed by two hex digits.
    #[error(
        "the key has a % at byte {0} without two hex digits after it: write a literal % as %25"
    )]
    Encoding(usize),
    /// The key is in an unreadable token or body.
    #[error("the key is in a token or a body that cannot be read")]
    Unreadable,
    /// The key is in a body longer than the limit for finding it.
    #[error(
        "the key is in a body of more than {0} bytes: send a shorter body, or put the key in the path or a header"
    )]
    LongBody(usize),
}

/// The bytes of a key, or why there are none.
pub type KeyResult<'a> = Result<Cow<'a, [u8]>, KeyError>;

impl KeySource {
    /// Decodes a segment of a path.
    pub(crate) fn decoded(segment: &str) -> KeyResult<'_> {
        decode(segment, PlusSign::IsPlus)
    }

    /// Finds the key. Allocates only if there is something to decode.
    pub fn key<'a, H: Headers + ?Sized>(&self, parts: &RequestParts<'a, H>) -> KeyResult<'a> {
        let key = self.find(parts)?;
        if key.len() > KEY_MAX_BYTES { Err(KeyError::TooLong(key.len())) } else { Ok(key) }
    }

    /// Finds the part, without a limit on its length.
    pub(crate) fn find<'a, H: Headers + ?Sized>(
        &self,
        parts: &RequestParts<'a, H>,
    ) -> KeyResult<'a> {
        let key = match self {
            Self::Path(n) => {
                decode(segment(parts.path, *n).ok_or(KeyError::NoKey)?, PlusSign::IsPlus)?
            }
            Self::Header(name) => Cow::Borrowed(only(parts.headers.values(name))?.trim_ascii()),
            Self::Cookie(name) => Cow::Borrowed(cookie(parts.headers, name)?),
            Self::Query(name) => {
                decode(parameter(parts.query.ok_or(KeyError::NoKey)?, name)?, PlusSign::IsSpace)?
            }
            Self::Host => host(parts.host.ok_or(KeyError::NoKey)?),
        };
        if key.is_empty() { Err(KeyError::Empty) } else { Ok(key) }
    }

    /// Describes where the key is, to complete the sentence "the key is".
    pub fn describe(&self) -> String {
        match self {
            Self::Path(n) => {
                let before = "/anything".repeat(usize::from(*n));
                format!("segment {n} of the path, counted from 0, as in {before}/KEY")
            }
            Self::Header(name) => format!("the value of the header {name}"),
            Self::Cookie(name) => format!("the value of the cookie {name}"),
            Self::Query(name) => {
                format!("the value of the query parameter {name}, as in ?{name}=KEY")
            }
            Self::Host => "the requested host".to_owned(),
        }
    }
}

/// Returns the only value. Two of them could be read differently by a proxy and a task.
pub(crate) fn only<T>(mut found: impl Iterator<Item = T>) -> Result<T, KeyError> {
    let first = found.next().ok_or(KeyError::NoKey)?;
    if found.next().is_some() { Err(KeyError::Twice) } else { Ok(first) }
}

fn segment(path: &str, n: u8) -> Option<&str> {
    path.strip_prefix('/')?.split('/').nth(usize::from(n))
}

fn cookie<'a, H: Headers + ?Sized>(headers: &'a H, name: &str) -> Result<&'a [u8], KeyError> {
    let pairs = headers.values("cookie").flat_map(|line| line.split(|b| *b == b';'));
    let mut found = pairs.filter_map(|pair| {
        let at = pair.iter().position(|b| *b == b'=')?;
        (pair[..at].trim_ascii() == name.as_bytes()).then(|| pair[at + 1..].trim_ascii())
    });
    // Browsers send the cookie of the most specific path first (RFC 6265, 5.4), and users can do
    // nothing about a second one.
    found.next().ok_or(KeyError::NoKey)
}

fn parameter<'a>(query: &'a str, name: &str) -> Result<&'a str, KeyError> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    // Names may be encoded too: a task reads `us%65r` as `user`.
    let same = |written: &str| {
        written == name
            || decode(written, PlusSign::IsSpace).is_ok_and(|plain| *plain == *name.as_bytes())
    };
    only(pairs.filter(|(written, _)| same(written)).map(|(_, value)| value))
}

fn host(authority: &str) -> Cow<'_, [u8]> {
    let without_user = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let host = match without_user.rfind(']') {
        Some(end) => &without_user[..=end],
        None => without_user.split_once(':').map_or(without_user, |(host, _)| host),
    };
    // Resolvers treat `example.com.` as `example.com`.
    lower_case(host.strip_suffix('.').unwrap_or(host).as_bytes().into())
}

pub(crate) fn lower_case(mut key: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    if key.iter().any(u8::is_ascii_uppercase) {
        key.to_mut().make_ascii_lowercase();
    }
    key
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PlusSign {
    IsPlus,
    IsSpace,
}

fn decode(text: &str, plus: PlusSign) -> KeyResult<'_> {
    let bytes = text.as_bytes();
    let coded = |b: &u8| *b == b'%' || (*b == b'+' && plus == PlusSign::IsSpace);
    let Some(first) = bytes.iter().position(coded) else { return Ok(Cow::Borrowed(bytes)) };
    let mut plain = Vec::with_capacity(bytes.len());
    plain.extend_from_slice(&bytes[..first]);
    let mut at = first;
    while let Some(&byte) = bytes.get(at) {
        let (byte, length) = match byte {
            b'%' => {
                let code = bytes[at + 1..].first_chunk().and_then(hexadecimal);
                (code.ok_or(KeyError::Encoding(at))?, 3)
            }
            b'+' if plus == PlusSign::IsSpace => (b' ', 1),
            _ => (byte, 1),
        };
        plain.push(byte);
        at += length;
    }
    Ok(Cow::Owned(plain))
}

/// Reads the two digits of a percent-encoded byte.
pub(crate) fn hexadecimal(digits: &[u8; 2]) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(digits[0])? * 16 + digit(digits[1])?).ok()
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(n) => write!(f, "path:{n}"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Cookie(name) => write!(f, "cookie:{name}"),
            Self::Query(name) => write!(f, "query:{name}"),
            Self::Host => f.write_str("host"),
        }
    }
}

/// Why a text is no key source.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySourceError {
    /// It begins with no known word.
    #[error(
        "{0:?} is no key source: give path:1, header:NAME, cookie:NAME, query:NAME, host or llm-session"
    )]
    Source(String),
    /// The segment is no number, or too large.
    #[error(
        "{0:?} is no path segment: give 0 to {SEGMENT_MAX}, counted from 0, so that path:1 is KEY in /kv/KEY"
    )]
    Segment(String),
    /// The name is empty, too long, or has an invalid character.
    #[error(
        "{name:?} is no {source_kind} name: give 1 to {SOURCE_NAME_MAX_BYTES} letters, digits or any of !#$%&'*+-.^_`|~"
    )]
    Name {
        /// `header`, `cookie` or `query`.
        source_kind: &'static str,
        /// The name as given.
        name: String,
    },
}

impl FromStr for KeySource {
    type Err = KeySourceError;

    fn from_str(text: &str) -> Result<Self, KeySourceError> {
        let short = |text| shortened(text, 2 * SOURCE_NAME_MAX_BYTES);
        if text == "host" {
            return Ok(Self::Host);
        }
        let (source, rest) =
            text.split_once(':').ok_or_else(|| KeySourceError::Source(short(text)))?;
        let name = |source_kind, well_formed: fn(u8) -> bool| {
            let is_valid =
                (1..=SOURCE_NAME_MAX_BYTES).contains(&rest.len()) && rest.bytes().all(well_formed);
            if is_valid {
                Ok(rest)
            } else {
                Err(KeySourceError::Name { source_kind, name: short(rest) })
            }
        };
        match source {
            "path" => {
                let segment = parse_digits(rest).filter(|n| *n <= SEGMENT_MAX);
                segment.map(Self::Path).ok_or_else(|| KeySourceError::Segment(short(rest)))
            }
            "header" => Ok(Self::Header(name("header", is_token)?.to_ascii_lowercase().into())),
            "cookie" => Ok(Self::Cookie(name("cookie", is_token)?.into())),
            "query" => Ok(Self::Query(
                name("query", |b| b.is_ascii_graphic() && !b"&=#?\"<>".contains(&b))?.into(),
            )),
            _ => Err(KeySourceError::Source(short(text))),
        }
    }
}

/// Returns true for bytes allowed in the name of a header or a cookie (RFC 9110, 5.6.2).
const fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(byte, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~')
}

#[cfg(test)]
mod tests {
    use super::*;

    type Lines<'a> = &'a [(&'a str, &'a str)];

    fn check(source: &str, target: &str, headers: Lines<'_>, wanted: Result<&str, KeyError>) {
        let (path, query) =
            target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
        let host = headers.iter().find(|(name, _)| *name == "host").map(|(_, value)| *value);
        let found =
            source.parse::<KeySource>().unwrap().key(&RequestParts { path, query, host, headers });
        let found = found.map(|key| String::from_utf8(key.into_owned()).unwrap());
        assert_eq!(found, wanted.map(str::to_owned), "{source} of {target} {headers:?}");
    }

    #[test]
    fn a_path_segment_is_a_key() {
        let cases = [
            ("path:0", "/kv/apple", Ok("kv")),
            ("path:1", "/kv/apple", Ok("apple")),
            ("path:1", "/kv/apple/", Ok("apple")),
            ("path:1", "/kv/a%2Fb%20c", Ok("a/b c")),
            ("path:1", "/kv/%E2%98%83", Ok("\u{2603}")),
            ("path:1", "/kv/a+b", Ok("a+b")),
            ("path:1", "/kv/..", Ok("..")),
            ("path:2", "/kv/apple", Err(KeyError::NoKey)),
            ("path:0", "*", Err(KeyError::NoKey)),
            ("path:0", "", Err(KeyError::NoKey)),
            ("path:1", "/kv/", Err(KeyError::Empty)),
            ("path:1", "/kv//apple", Err(KeyError::Empty)),
            ("path:1", "/kv/ab%2", Err(KeyError::Encoding(2))),
            ("path:1", "/kv/%zz", Err(KeyError::Encoding(0))),
            ("path:1", "/kv/%", Err(KeyError::Encoding(0))),
            ("path:1", "/kv/%+1", Err(KeyError::Encoding(0))),
        ];
        for (source, target, wanted) in cases {
            check(source, target, &[], wanted);
        }
    }

    #[test]
    fn a_query_parameter_is_a_key() {
        let cases = [
            ("/?user=7", Ok("7")),
            ("/?a=1&user=x+y%2B&b", Ok("x y+")),
            ("/?us%65r=7", Ok("7")),
            ("/?user=a=b", Ok("a=b")),
            ("/?%zz=1&user=7", Ok("7")),
            ("/?users=7", Err(KeyError::NoKey)),
            ("/", Err(KeyError::NoKey)),
            ("/?user", Err(KeyError::Empty)),
            ("/?user=", Err(KeyError::Empty)),
            ("/?user=1&user=1", Err(KeyError::Twice)),
            ("/?user=1&%75ser=2", Err(KeyError::Twice)),
            ("/?user=%", Err(KeyError::Encoding(0))),
        ];
        for (target, wanted) in cases {
            check("query:user", target, &[], wanted);
        }
    }

    #[test]
    fn a_header_is_a_key() {
        let cases: [(Lines<'_>, _); 6] = [
            (&[("x-shard", "a b")], Ok("a b")),
            (&[("X-SHARD", " a ")], Ok("a")),
            (&[("x-shard", "a%20b")], Ok("a%20b")),
            (&[("x-shard", "")], Err(KeyError::Empty)),
            (&[("x-shard", "a"), ("x-shard", "a")], Err(KeyError::Twice)),
            (&[("x-other", "a")], Err(KeyError::NoKey)),
        ];
        for (headers, wanted) in cases {
            check("header:X-Shard", "/", headers, wanted);
        }
    }

    #[test]
    fn a_cookie_is_a_key() {
        let cases: [(Lines<'_>, _); 10] = [
            (&[("cookie", "session=s1")], Ok("s1")),
            (&[("cookie", "a=1; session=s1 ;b=2")], Ok("s1")),
            (&[("cookie", "a=1"), ("cookie", "session=s=1")], Ok("s=1")),
            (&[("cookie", "Session=s1")], Err(KeyError::NoKey)),
            (&[("cookie", "session")], Err(KeyError::NoKey)),
            (&[("cookie", "session=")], Err(KeyError::Empty)),
            (&[("cookie", "session=1; session=2")], Ok("1")),
            (&[("cookie", "session=1; theme=x; session=1")], Ok("1")),
            (&[("cookie", "session=1"), ("cookie", "session=2")], Ok("1")),
            (&[], Err(KeyError::NoKey)),
        ];
        for (headers, wanted) in cases {
            check("cookie:session", "/", headers, wanted);
        }
    }

    #[test]
    fn the_host_is_a_key() {
        let cases = [
            ("shop.example", Ok("shop.example")),
            ("Shop.Example:8080", Ok("shop.example")),
            ("shop.example.", Ok("shop.example")),
            ("[2001:DB8::1]:80", Ok("[2001:db8::1]")),
            ("[::1]", Ok("[::1]")),
            ("user@shop.example:1", Ok("shop.example")),
            (":80", Err(KeyError::Empty)),
        ];
        for (host, wanted) in cases {
            check("host", "/", &[("host", host)], wanted);
        }
        check("host", "/", &[], Err(KeyError::NoKey));
    }

    #[test]
    fn the_longest_key_fits_and_one_byte_more_does_not() {
        let longest = "x".repeat(KEY_MAX_BYTES);
        check("path:0", &format!("/{longest}"), &[], Ok(&longest));
        check("path:0", &format!("/{longest}y"), &[], Err(KeyError::TooLong(KEY_MAX_BYTES + 1)));
        // The limit applies to the decoded key.
        let coded = "%78".repeat(KEY_MAX_BYTES);
        check("path:0", &format!("/{coded}"), &[], Ok(&longest));
    }

    #[test]
    fn nothing_is_copied_when_there_is_nothing_to_decode() {
        let headers: Lines<'_> = &[("x-shard", "a"), ("cookie", "c=a")];
        let parts = RequestParts { path: "/kv/a", query: Some("q=a"), host: Some("a:80"), headers };
        for source in ["path:1", "header:x-shard", "cookie:c", "query:q", "host"] {
            let key = source.parse::<KeySource>().unwrap().key(&parts).unwrap();
            assert!(matches!(key, Cow::Borrowed(b"a")), "{source}");
        }
    }

    #[test]
    fn text_forms_come_back_and_bad_ones_are_refused_with_a_hint() {
        for good in
            ["path:0", "path:63", "header:x-shard-key", "cookie:session", "query:user[id]", "host"]
        {
            assert_eq!(good.parse::<KeySource>().unwrap().to_string(), good);
        }
        let cases = [
            (
                "",
                "\"\" is no key source: give path:1, header:NAME, cookie:NAME, query:NAME, host or llm-session",
            ),
            ("path", "\"path\" is no key source"),
            ("Host", "\"Host\" is no key source"),
            ("method:x", "\"method:x\" is no key source"),
            ("path:x", "\"x\" is no path segment: give 0 to 63"),
            ("path:+1", "\"+1\" is no path segment"),
            ("path:64", "\"64\" is no path segment"),
            ("path:", "\"\" is no path segment"),
            ("header:", "\"\" is no header name: give 1 to 128"),
            ("header:a b", "\"a b\" is no header name"),
            ("header:a:b", "\"a:b\" is no header name"),
            ("cookie:a=b", "\"a=b\" is no cookie name"),
            ("query:a&b", "\"a&b\" is no query name"),
        ];
        for (text, start) in cases {
            let error = text.parse::<KeySource>().unwrap_err().to_string();
            assert!(error.starts_with(start), "{text}: {error}");
        }
        let long = format!("cookie:{}", "x".repeat(SOURCE_NAME_MAX_BYTES + 1));
        assert!(long.parse::<KeySource>().is_err());
    }

    #[test]
    fn a_source_says_in_words_where_it_looks() {
        let description = "path:1".parse::<KeySource>().unwrap().describe();
        assert_eq!(description, "segment 1 of the path, counted from 0, as in /anything/KEY");
    }
}
