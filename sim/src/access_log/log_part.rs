//! The part to extract from each line: a key, or the whole request. If the proxy has the same key
//! source, it finds the same key.

use std::borrow::Cow;
use std::net::IpAddr;
use std::str::FromStr;

use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_core::model::key_source::{KeyError, KeySource, RequestParts};

use crate::access_log::LogProblem;
use crate::access_log::request::LoggedRequest;
use crate::access_log::text::{decode, hex_byte};

/// The part to extract from each line.
pub(crate) trait LogPart: Clone {
    /// The part itself.
    type Value;

    /// Returns the name of the wanted header, in lower case. Parsers skip all other headers.
    fn header(&self) -> Option<&str>;

    /// Returns the part; `None` if the request has none.
    fn find(&self, request: &LoggedRequest<'_>) -> Result<Option<Self::Value>, LogProblem>;
}

/// The part of a log line that is the key, as given by `--key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPart {
    /// `path`: the path without its query, decoded.
    Path,
    /// `target`: the path with its query.
    Target,
    /// `host`: the client's address. Access logs call it the host.
    Client,
    /// `user`: the authenticated user.
    User,
    /// `site`: the host in the request, if the log has it.
    Site,
    /// `path:N`, `query:NAME`, `header:NAME`, `cookie:NAME`: the key as the proxy finds it.
    /// `referer` and `agent` are headers, too.
    Request(KeySource),
}

/// A text names no part of a log line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a part of a log line: give path, path:N (a segment, from 0), target, query:NAME, header:NAME, cookie:NAME, \
     host (the client's address), site (the host in the request), user, referer or agent"
)]
pub struct KeyPartError(String);

impl LogPart for KeyPart {
    type Value = Box<str>;

    fn header(&self) -> Option<&str> {
        match self {
            Self::Request(KeySource::Header(name)) => Some(name),
            Self::Request(KeySource::Cookie(_)) => Some("cookie"),
            _ => None,
        }
    }

    /// Returns the key; `None` if the request has none, or none that the proxy would accept.
    fn find(&self, request: &LoggedRequest<'_>) -> Result<Option<Box<str>>, LogProblem> {
        let (path, query) = request.path_and_query();
        let key = match self {
            Self::Path => plain_path(path),
            Self::Target => match query {
                Some(query) => format!("{}?{query}", plain_path(path)).into(),
                None => plain_path(path),
            },
            Self::Client => Cow::Borrowed(&*request.client),
            Self::User => Cow::Borrowed(&*request.user),
            Self::Site => match KeySource::Host.key(&parts(path, query, request.host(), &[])) {
                Ok(host) => String::from_utf8_lossy(&host).into_owned().into(),
                Err(_) => return Ok(None),
            },
            Self::Request(extract) => {
                let header = self.header().zip(request.header.as_deref());
                let headers = header.filter(|(_, value)| !is_absent(value));
                let found = match extract.key(&parts(path, query, None, headers.as_slice())) {
                    Err(KeyError::TooLong(bytes)) => return Err(LogProblem::Key(bytes)),
                    Err(_) => return Ok(None),
                    Ok(key) => key,
                };
                String::from_utf8_lossy(&found).into_owned().into()
            }
        };
        match key {
            key if is_absent(&key) => Ok(None),
            key if key.len() > KEY_MAX_BYTES => Err(LogProblem::Key(key.len())),
            key => Ok(Some(key.into())),
        }
    }
}

fn parts<'a>(
    path: &'a str,
    query: Option<&'a str>,
    host: Option<&'a str>,
    headers: &'a [(&'a str, &'a str)],
) -> RequestParts<'a, [(&'a str, &'a str)]> {
    RequestParts { path, query, host, headers }
}

/// Returns true for an empty field, written as `-` in logs.
fn is_absent(text: &str) -> bool {
    text.is_empty() || text == "-"
}

/// Decodes a path, so `/ann%40x` and `/ann@x` give one key. An encoded slash stays as it is: it
/// does not separate segments.
fn plain_path(path: &str) -> Cow<'_, str> {
    decode(path, '%', |rest| match rest {
        [b'%', high, low, ..] => Some((hex_byte(*high, *low).filter(|byte| *byte != b'/')?, 3)),
        _ => None,
    })
}

impl FromStr for KeyPart {
    type Err = KeyPartError;

    fn from_str(text: &str) -> Result<Self, KeyPartError> {
        let header = |name: &str| Self::Request(KeySource::Header(name.into()));
        match text {
            "path" => Ok(Self::Path),
            "target" => Ok(Self::Target),
            "host" => Ok(Self::Client),
            "user" => Ok(Self::User),
            "site" => Ok(Self::Site),
            "referer" => Ok(header("referer")),
            "agent" => Ok(header("user-agent")),
            _ => text.parse().map(Self::Request).map_err(|_| KeyPartError(text.to_owned())),
        }
    }
}

/// Takes the whole request.
#[derive(Clone, Debug)]
pub(crate) struct WholeRequest;

/// A request with the fields that its log has recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PastRequest {
    /// The client, unless the log has names in place of addresses.
    pub client: Option<IpAddr>,
    /// The method; empty if the log has none.
    pub method: Box<str>,
    /// The requested host, if the log has it.
    pub host: Option<Box<str>>,
    /// The path with its query.
    pub target: Box<str>,
    /// The header `User-Agent`, if the log has it.
    pub agent: Option<Box<str>>,
}

impl LogPart for WholeRequest {
    type Value = PastRequest;

    fn header(&self) -> Option<&str> {
        Some("user-agent")
    }

    fn find(&self, request: &LoggedRequest<'_>) -> Result<Option<PastRequest>, LogProblem> {
        let (path, query) = request.path_and_query();
        if path.is_empty() || path == "-" {
            return Ok(None);
        }
        let query = query.map_or_else(String::new, |query| format!("?{query}"));
        Ok(Some(PastRequest {
            client: request.client.parse().ok(),
            method: (&*request.method).into(),
            host: request.host().map(Into::into),
            target: format!("{path}{query}").into(),
            agent: request.header.as_deref().filter(|agent| *agent != "-").map(Into::into),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(part: &str, request: LoggedRequest<'_>) -> Option<String> {
        part.parse::<KeyPart>().unwrap().find(&request).unwrap().map(String::from)
    }

    fn target(target: &str) -> LoggedRequest<'_> {
        LoggedRequest { target: target.into(), ..LoggedRequest::default() }
    }

    #[test]
    fn two_spellings_of_a_request_have_one_key() {
        for (part, one, other, expected) in [
            ("path:1", "/u/ann%40x", "/u/ann@x", "ann@x"),
            ("path", "/u/ann%40x", "/u/ann@x", "/u/ann@x"),
            ("path:1", "http://shop.example.org/cart/u1", "/cart/u1", "u1"),
            ("target", "https://shop.example.org:443/cart?a=1", "/cart?a=1", "/cart?a=1"),
            ("query:user", "/?user=a%20b", "/?user=a+b", "a b"),
        ] {
            assert_eq!(key(part, target(one)).as_deref(), Some(expected), "{part} of {one}");
            assert_eq!(key(part, target(other)).as_deref(), Some(expected), "{part} of {other}");
        }
        assert_eq!(key("path", target("/a%2Fb%zz%")).as_deref(), Some("/a%2Fb%zz%"));
    }

    #[test]
    fn the_site_is_in_the_log_or_in_the_target() {
        let logged = LoggedRequest { site: "Shop.example.org:443".into(), ..target("/") };
        assert_eq!(key("site", logged).as_deref(), Some("shop.example.org"));
        assert_eq!(
            key("site", target("http://shop.example.org/")).as_deref(),
            Some("shop.example.org")
        );
        assert_eq!(key("site", target("/")), None);
    }

    #[test]
    fn a_cookie_is_found_in_the_logged_header() {
        let logged = LoggedRequest { header: Some("a=1; session=s7".into()), ..target("/") };
        assert_eq!(key("cookie:session", logged).as_deref(), Some("s7"));
    }

    #[test]
    fn each_part_has_a_text_form() {
        let header = |name: &str| KeyPart::Request(KeySource::Header(name.into()));
        for (text, part) in [
            ("path", KeyPart::Path),
            ("path:1", KeyPart::Request(KeySource::Path(1))),
            ("target", KeyPart::Target),
            ("query:id", KeyPart::Request(KeySource::Query("id".into()))),
            ("host", KeyPart::Client),
            ("site", KeyPart::Site),
            ("user", KeyPart::User),
            ("referer", header("referer")),
            ("agent", header("user-agent")),
            ("header:x-user", header("x-user")),
            ("cookie:session", KeyPart::Request(KeySource::Cookie("session".into()))),
        ] {
            assert_eq!(text.parse(), Ok(part));
        }
        for bad in
            ["", "paths", "path:+1", "path:x", "path:256", "query:", "host:1", "method", "cookie"]
        {
            assert!(bad.parse::<KeyPart>().is_err(), "{bad}");
        }
    }
}
