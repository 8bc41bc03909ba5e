//! Purges: which stored responses the caches of all proxies must forget.
//!
//! They are lines in the document [`PURGES_DOCUMENT`], each with the version of the document that
//! brought it. So a proxy that was away knows what it has missed. The document keeps the newest
//! purges. A proxy that lacks older ones forgets all responses.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use crate::model::key_source::hexadecimal;
use crate::model::text::shortened;

/// The document with the newest purges.
pub const PURGES_DOCUMENT: &str = "purges";
/// The longest text of that document. Each purge sends it to all proxies.
pub const PURGES_MAX_BYTES: usize = 64 << 10;

/// Responses to forget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Purge {
    /// The host of the requests, with a port if it is in the URL. `None`: all hosts.
    pub host: Option<Box<str>>,
    /// Which responses for this host.
    pub what: PurgedResponses,
}

/// Which responses to forget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PurgedResponses {
    /// Those that name this group in `Cache-Groups`.
    Group(Box<str>),
    /// Those for a path, with any query. With `?` only those with this query. With `*` at the end
    /// all with this prefix.
    Path(Box<str>),
}

/// A text that is no purge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PurgeError {
    /// The text is empty, or has a line break or another control character.
    #[error("{0:?} is nothing to purge: use one line of text")]
    Text(String),
    /// The path does not begin with `/`.
    #[error("{0:?} is no path: begin with '/', or give a URL such as https://shop.example/carts/*")]
    Path(String),
    /// The host is not the host of a URL.
    #[error("{0:?} is no host: use one such as shop.example")]
    Host(String),
    /// A line of the document is invalid.
    #[error("line {0} of the document is no purge: let `mandoline purge` write it")]
    Line(usize),
    /// They do not fit into one document.
    #[error("these purges have more than {PURGES_MAX_BYTES} bytes: purge fewer at a time")]
    TooMany,
}

/// The newest purges, oldest first, each with the version of the document that brought it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeLog(Vec<(u64, Purge)>);

impl Purge {
    /// Checks the parts of a purge.
    pub fn new(host: Option<&str>, what: PurgedResponses) -> Result<Self, PurgeError> {
        let (PurgedResponses::Group(text) | PurgedResponses::Path(text)) = &what;
        if text.is_empty() || text.chars().any(char::is_control) {
            return Err(PurgeError::Text(shortened(text, 200)));
        }
        if matches!(what, PurgedResponses::Path(_)) && !text.starts_with('/') {
            return Err(PurgeError::Path(shortened(text, 200)));
        }
        let is_host = |host: &str| {
            let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._~:[]%".contains(&b);
            !host.is_empty() && host.bytes().all(allowed)
        };
        if let Some(host) = host.filter(|host| !is_host(host)) {
            return Err(PurgeError::Host(shortened(host, 200)));
        }
        let lower = host.map(str::to_ascii_lowercase);
        let host = lower.as_deref().map(|host| {
            let name = without_usual_port(host.as_bytes());
            host[..name.len()].into()
        });
        Ok(Self { host, what })
    }

    /// Returns true if the purge is for a request with this host and target, however they are
    /// spelled.
    pub fn matches_target(&self, hosts: &[&[u8]], target: &[u8]) -> bool {
        let target = &*normal_target(target);
        self.matches_host(hosts)
            && match &self.what {
                PurgedResponses::Group(_) => false,
                PurgedResponses::Path(path) => match path.strip_suffix('*') {
                    Some(start) => target.starts_with(&normal_target(start.as_bytes())),
                    None => {
                        let rest = target.strip_prefix(&*normal_target(path.as_bytes()));
                        rest.is_some_and(|rest| {
                            rest.is_empty() || (rest[0] == b'?' && !path.contains('?'))
                        })
                    }
                },
            }
    }

    /// Returns true if the purge is for one of the hosts, which are in lower case.
    pub fn matches_host(&self, hosts: &[&[u8]]) -> bool {
        let is_host =
            |host: &str| hosts.iter().any(|own| without_usual_port(own) == host.as_bytes());
        self.host.as_deref().is_none_or(is_host)
    }
}

/// Returns the normal form of a path with its query (RFC 3986, 6.2.2). `%d9%81`, `%D9%81` and the
/// letter itself are one URL. Characters with a meaning stay as they are: `%2F` is no slash.
pub fn normal_target(target: &[u8]) -> Cow<'_, [u8]> {
    if target.iter().all(|byte| is_url_byte(*byte)) {
        return target.into();
    }
    let mut normal = Vec::with_capacity(target.len() + 16);
    let mut rest = target;
    while let [byte, after @ ..] = rest {
        let code = if *byte == b'%' { after.first_chunk().and_then(hexadecimal) } else { None };
        rest = if code.is_some() { &after[2..] } else { after };
        let is_plain = match code {
            Some(code) => is_unreserved(code),
            None => is_url_byte(*byte),
        };
        let byte = code.unwrap_or(*byte);
        if is_plain {
            normal.push(byte);
        } else {
            let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
            normal.extend([b'%', digit(byte >> 4), digit(byte & 15)]);
        }
    }
    normal.into()
}

/// Returns true for characters that mean the same if they are encoded (RFC 3986, 2.3).
const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Returns true for characters that a URL may have without encoding. `%` begins an encoded one.
const fn is_url_byte(byte: u8) -> bool {
    byte.is_ascii_graphic()
        && !matches!(byte, b'%' | b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}')
}

/// Returns a host without the port that URLs leave out.
fn without_usual_port(host: &[u8]) -> &[u8] {
    host.strip_suffix(b":443").or_else(|| host.strip_suffix(b":80")).unwrap_or(host)
}

impl fmt::Display for Purge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.host.as_deref().unwrap_or("*");
        match &self.what {
            PurgedResponses::Group(group) => write!(f, "{host} group {group}"),
            PurgedResponses::Path(path) => write!(f, "{host} path {path}"),
        }
    }
}

impl PurgeLog {
    /// Returns the version of the newest purge.
    pub fn newest(&self) -> Option<u64> {
        self.0.last().map(|(version, _)| *version)
    }

    /// Adds the purges of a new version. Drops the oldest purges if the document gets too long.
    pub fn with(mut self, version: u64, purges: Vec<Purge>) -> Result<Self, PurgeError> {
        let known = self.0.len();
        self.0.extend(purges.into_iter().map(|purge| (version, purge)));
        let length = |(version, purge): &(u64, Purge)| format!("{version} {purge}\n").len();
        let mut bytes_left = PURGES_MAX_BYTES;
        let fits = |entry: &&(u64, Purge)| {
            let length = length(entry);
            bytes_left = bytes_left.saturating_sub(length);
            bytes_left > 0
        };
        let mut first = self.0.len() - self.0.iter().rev().take_while(fits).count();
        if first > known {
            return Err(PurgeError::TooMany);
        }
        // Keep all purges of a version, or none.
        while first > 0 && self.0.get(first).is_some_and(|entry| entry.0 == self.0[first - 1].0) {
            first += 1;
        }
        self.0.drain(..first);
        Ok(self)
    }

    /// Returns the purges since a proxy's `known_version`. `newest` is the version of the
    /// document. Returns `None` if some are missing.
    pub fn since(&self, known_version: u64, newest: u64) -> Option<Vec<Purge>> {
        let first = self.0.first()?.0;
        let last = self.0.last()?.0;
        // A document that somebody has changed by hand ends with another version.
        (first <= known_version + 1 && known_version <= newest && last == newest).then(|| {
            let new = self.0.iter().filter(|(version, _)| *version > known_version);
            new.map(|(_, purge)| purge.clone()).collect()
        })
    }
}

impl fmt::Display for PurgeLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(version, purge)| writeln!(f, "{version} {purge}"))
    }
}

impl FromStr for PurgeLog {
    type Err = PurgeError;

    fn from_str(text: &str) -> Result<Self, PurgeError> {
        let parse = |(at, line): (usize, &str)| {
            let invalid = || PurgeError::Line(at + 1);
            let mut parts = line.splitn(4, ' ');
            let mut next = || parts.next().ok_or_else(invalid);
            let version = next()?.parse().map_err(|_| invalid())?;
            let host = next()?;
            let kind = next()?;
            let text = next()?.into();
            let what = match kind {
                "group" => PurgedResponses::Group(text),
                "path" => PurgedResponses::Path(text),
                _ => return Err(invalid()),
            };
            Ok((version, Purge::new(Some(host).filter(|host| *host != "*"), what)?))
        };
        text.lines().enumerate().map(parse).collect::<Result<_, _>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> Purge {
        Purge::new(None, PurgedResponses::Path(text.into())).unwrap()
    }

    fn group(host: &str, text: &str) -> Purge {
        Purge::new(Some(host), PurgedResponses::Group(text.into())).unwrap()
    }

    #[test]
    fn a_path_stands_for_all_its_queries() {
        let matches =
            |purge: &str, target: &str| path(purge).matches_target(&[], target.as_bytes());
        for (purge, target, expected) in [
            ("/a", "/a", true),
            ("/a", "/a?b=1", true),
            ("/a", "/a/b", false),
            ("/a", "/ab", false),
            ("/a?b=1", "/a?b=1", true),
            ("/a?b=1", "/a?b=1?c", false),
            ("/a?b=1", "/a", false),
            ("/a/*", "/a/b/c?d", true),
            ("/a/*", "/a", false),
            ("/*", "/", true),
        ] {
            assert_eq!(matches(purge, target), expected, "{purge} {target}");
        }
        let here = Purge::new(Some("Shop.example:80"), PurgedResponses::Path("/".into())).unwrap();
        assert!(here.matches_target(&[b"a", b"shop.example"], b"/"));
        assert!(here.matches_target(&[b"shop.example:443"], b"/"));
        assert!(!here.matches_target(&[b"shop.example:8080"], b"/"));
    }

    #[test]
    fn a_purge_reaches_all_spellings_of_a_url() {
        for (purge, target, expected) in [
            ("/c/%D9%81", "/c/%d9%81", true),
            ("/c/%d9%81", "/c/%D9%81?a", true),
            ("/c/\u{641}", "/c/%d9%81", true),
            ("/c/%d9%81", "/c/\u{641}", true),
            ("/\u{641}/*", "/%d9%81/x", true),
            ("/%7eann", "/~ann", true),
            ("/a b", "/a%20b", true),
            ("/a?q=%c3%a9", "/a?q=%C3%A9", true),
            ("/100%", "/100%25", true),
            ("/a%2Fb", "/a%2fb", true),
            ("/a%2Fb", "/a/b", false),
            ("/A", "/a", false),
        ] {
            let found = path(purge).matches_target(&[], target.as_bytes());
            assert_eq!(found, expected, "{purge} {target}");
        }
        for text in ["/%%341", "/a%2", "/%25%41", "/{a}|b"] {
            let normal = normal_target(text.as_bytes()).into_owned();
            assert_eq!(normal_target(&normal), normal, "{text}");
        }
        assert!(matches!(normal_target(b"/carts/1.json?a=[b]&c='d'"), Cow::Borrowed(_)));
    }

    #[test]
    fn a_proxy_learns_what_it_has_missed() {
        let log = PurgeLog::default().with(3, vec![path("/a"), group("h", "two words")]).unwrap();
        let log = log.with(4, vec![path("/b *")]).unwrap();
        assert_eq!(log.to_string(), "3 * path /a\n3 h group two words\n4 * path /b *\n");
        assert_eq!(log.to_string().parse(), Ok(log.clone()));
        assert_eq!(log.since(3, 4), Some(vec![path("/b *")]));
        assert_eq!(log.since(2, 4).unwrap().len(), 3);
        assert_eq!(log.since(4, 4), Some(vec![]));
        assert_eq!(log.since(1, 4), None, "version 2 is gone");
        assert_eq!(log.since(3, 5), None, "somebody has changed the document");
        assert_eq!(log.since(9, 4), None, "the document has begun again");
        assert_eq!(PurgeLog::default().since(0, 1), None);
    }

    #[test]
    fn the_newest_purges_stay() {
        let mut log = PurgeLog::default();
        let long = path(&format!("/{}", "a".repeat(500)));
        for version in 1..=500 {
            log = log.with(version, vec![long.clone(), path("/another")]).unwrap();
        }
        let bytes = log.to_string().len();
        assert!(bytes <= PURGES_MAX_BYTES && bytes > PURGES_MAX_BYTES - 600, "{bytes}");
        assert_eq!(log.since(499, 500).unwrap().len(), 2);
        assert_eq!(log.newest(), Some(500));
        let many = log.clone().with(501, vec![long.clone(); 127]).unwrap();
        assert_eq!(many.since(500, 501).unwrap().len(), 127);
        assert!(many.since(499, 501).is_none(), "half of version 500 would fit");
        assert_eq!(log.with(501, vec![long; 200]), Err(PurgeError::TooMany));
    }

    #[test]
    fn nonsense_is_no_purge() {
        for text in ["x", "1 * path", "1 * file /a", "1 * path a", "x * path /a", "1 a/b path /a"] {
            assert!(text.parse::<PurgeLog>().is_err(), "{text}");
        }
        assert!(Purge::new(None, PurgedResponses::Group("a\nb".into())).is_err());
    }
}
