//! Patterns of hosts and paths, and the normal form of a request's host and path. This module does
//! no I/O.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::str::FromStr;

use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_upstream::spelling::encoded_byte;

/// A host pattern: `shop.example.com`, or `*.example.com` for all subdomains.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RouteHostPattern {
    /// Exactly this host, in lower case.
    Exact(Box<str>),
    /// All hosts with this suffix, which begins with a dot. In lower case.
    Below(Box<str>),
}

/// A path pattern: `/carts` for exactly this path, or `/carts/*` for it and everything below. Plain
/// text (`/café menu`) and percent-encoding (`/caf%C3%A9%20menu`) are equivalent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RoutePathPattern {
    /// Exactly this path, in the form that `normalize_path` returns.
    Exact(Box<[u8]>),
    /// This path and everything below, without its final slash.
    Below(Box<[u8]>),
}

const NOT_A_HOST: &str = "is not a valid host: use a name such as shop.example.com, or *.example.com for its subdomains, without a port";

impl TextForm for RouteHostPattern {
    const PATTERN: Option<&str> = Some(r"^(\*\.)?[A-Za-z0-9_\[:-][A-Za-z0-9._:\]-]*$");
}

impl FromStr for RouteHostPattern {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let lower = text.to_ascii_lowercase();
        let (name, is_wildcard) = match lower.strip_prefix("*.") {
            Some(name) => (name, true),
            None => (lower.as_str(), false),
        };
        let is_host_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        let is_address = name.starts_with('[') && name.ends_with(']');
        let is_valid = !name.is_empty()
            && name.len() <= HOST_MAX_BYTES
            && (is_address || name.bytes().all(is_host_byte))
            && !name.starts_with('.')
            && !name.ends_with('.');
        if !is_valid {
            return Err(InvalidText::new(text, NOT_A_HOST));
        }
        Ok(if is_wildcard { Self::Below(lower[1..].into()) } else { Self::Exact(name.into()) })
    }
}

const NOT_A_PATH: &str = "is not a valid path: begin it with /, and end it with /* to match everything below; leave out . and .. segments, queries and any other *";

impl TextForm for RoutePathPattern {
    const PATTERN: Option<&str> = Some(r"^/");
}

impl FromStr for RoutePathPattern {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let (path, is_wildcard) = match text.strip_suffix("/*") {
            Some(path) => (path, true),
            None => (text, false),
        };
        let is_valid = (path.starts_with('/') || (is_wildcard && path.is_empty()))
            && !path.contains(['*', '?', '#'])
            && !path.contains(char::is_control);
        match normalize_path(path) {
            Some(path) if is_valid && is_wildcard => Ok(Self::Below(path.into())),
            Some(path) if is_valid => Ok(Self::Exact(path.into())),
            _ => Err(InvalidText::new(text, NOT_A_PATH)),
        }
    }
}

impl fmt::Display for RouteHostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(host) => f.write_str(host),
            Self::Below(host) => write!(f, "*{host}"),
        }
    }
}

/// Writes the pattern as readable text that can be parsed again.
impl fmt::Display for RoutePathPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Exact(path) | Self::Below(path)) = self;
        for chunk in path.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c {
                    c if c.is_control() || matches!(c, '*' | '?' | '#') => {
                        let mut bytes = [0; 4];
                        encode(c.encode_utf8(&mut bytes).as_bytes(), f)?;
                    }
                    c => f.write_char(c)?,
                }
            }
            encode(chunk.invalid(), f)?;
        }
        f.write_str(if matches!(self, Self::Below(_)) { "/*" } else { "" })
    }
}

fn encode(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "%{byte:02X}"))
}

impl RouteHostPattern {
    /// Returns true if this pattern matches all hosts that the other one matches.
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (_, Self::Exact(host)) => self.matches(host),
            (Self::Below(own), Self::Below(end)) => end.ends_with(&**own),
            (Self::Exact(_), Self::Below(_)) => false,
        }
    }

    pub(super) fn matches(&self, host: &str) -> bool {
        match self {
            Self::Exact(own) => host.eq_ignore_ascii_case(own),
            Self::Below(end) => host
                .len()
                .checked_sub(end.len())
                .filter(|at| *at > 0)
                .and_then(|at| host.get(at..))
                .is_some_and(|found| found.eq_ignore_ascii_case(end)),
        }
    }
}

impl RoutePathPattern {
    pub(super) fn matches(&self, path: &[u8]) -> bool {
        match self {
            Self::Exact(own) => path == &**own,
            Self::Below(own) => {
                path.strip_prefix(&**own).is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
            }
        }
    }
}

/// Returns true if a pattern matches this host, which may have a port.
pub(super) fn any_matches_host(patterns: &[RouteHostPattern], host: &str) -> bool {
    let host = without_port(host);
    patterns.iter().any(|pattern| pattern.matches(host))
}

/// Returns a host without its port and without the final dot of a full name.
pub(crate) fn without_port(host: &str) -> &str {
    // An address of IPv6 has colons, and stands in brackets.
    let end = if host.starts_with('[') {
        host.bytes().position(|byte| byte == b']').map(|end| end + 1)
    } else {
        host.bytes().position(|byte| byte == b':')
    };
    let host = end.map_or(host, |end| &host[..end]);
    host.strip_suffix('.').unwrap_or(host)
}

/// Decodes needless percent-encoding, so each path has one form. Returns `None` if the path has a
/// `.` or `..` segment. An encoded slash is part of a name and stays encoded. The percent sign also
/// stays encoded, or `%252F` would turn into `%2F`.
pub(crate) fn normalize_path(path: &str) -> Option<Cow<'_, [u8]>> {
    let bytes = path.as_bytes();
    let decoded: Cow<'_, [u8]> = if bytes.contains(&b'%') {
        let mut all = Vec::with_capacity(bytes.len());
        let mut rest = bytes;
        while let [byte, after @ ..] = rest {
            let code = encoded_byte(rest);
            match code {
                Some(b'/') => all.extend_from_slice(b"%2F"),
                Some(b'%') => all.extend_from_slice(b"%25"),
                Some(code) => all.push(code),
                // A percent sign without two hex digits stands for itself.
                None if *byte == b'%' => all.extend_from_slice(b"%25"),
                None => all.push(*byte),
            }
            rest = if code.is_some() { &rest[3..] } else { after };
        }
        all.into()
    } else {
        bytes.into()
    };
    let has_dot_segment = decoded.split(|b| *b == b'/').any(|name| matches!(name, b"." | b".."));
    (!has_dot_segment).then_some(decoded)
}

/// The longest host in bytes: that of a DNS name.
const HOST_MAX_BYTES: usize = 253;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_read_strictly() {
        for good in ["a.org", "*.a.org", "localhost", "[::1]", "10.0.0.1"] {
            assert_eq!(good.parse::<RouteHostPattern>().unwrap().to_string(), good);
        }
        for bad in ["", "*", "*.", "a.*.org", "a.org:80", "a org", ".a.org", "a.org.", "a/b"] {
            assert!(bad.parse::<RouteHostPattern>().is_err(), "{bad}");
        }
        for good in
            ["/", "/*", "/a", "/a/*", "/a/b.c/...", "/caf\u{e9} menu/*", "/100%25", "/a%2Fb"]
        {
            assert_eq!(good.parse::<RoutePathPattern>().unwrap().to_string(), good);
        }
        for bad in ["", "*", "a", "/a*", "/*/a", "/a?b", "/a\tb", "/a/../b", "/%2e/", "//../"] {
            assert!(bad.parse::<RoutePathPattern>().is_err(), "{bad}");
        }
    }
    #[test]
    fn a_path_may_be_written_as_people_read_it_or_percent_encoded() {
        let path = |text: &str| text.parse::<RoutePathPattern>().unwrap();
        for (read, encoded) in [
            ("/caf\u{e9} menu", "/caf%c3%a9%20menu"),
            ("/\u{65e5}\u{672c}/*", "/%E6%97%A5%E6%9C%AC/*"),
            ("/100%", "/100%25"),
            ("/a/*", "/%61/*"),
        ] {
            assert_eq!(path(read), path(encoded));
            let own = read.trim_end_matches("/*");
            for input in [own, encoded.trim_end_matches("/*")] {
                assert!(path(read).matches(&normalize_path(input).unwrap()), "{read} {input}");
            }
        }
        // Bytes that are not text, and characters with a meaning in patterns, stay encoded.
        for text in ["/%FF", "/a%2A", "/a%3Fb", "/a%0A"] {
            assert_eq!(path(text).to_string(), text);
            assert_eq!(path(&path(text).to_string()), path(text));
        }
        // An encoded slash is part of a name, whichever way it is encoded.
        assert_eq!(path("/a%2fb"), path("/a%2Fb"));
        assert_ne!(path("/a%252Fb"), path("/a%2Fb"));
        assert!(!path("/a/*").matches(&normalize_path("/a%2Fb").unwrap()));
    }
}
