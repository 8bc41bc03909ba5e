//! A table behind an HTTP service. The proxy sends a `GET` with the key in the URL, and the
//! response is the translation.
//!
//! A 404, or a 200 with `null` in the field, means that the key does not exist. Any other status is
//! an error, and so are HTML, XML, a compressed or overlong body, and JSON without the field.
//!
//! If `{key}` is in the URL's path, the keys `.` and `..` and keys with a slash or a backslash
//! count as missing without a query. A server that decodes them too early would take another path.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use http::header::{self, HeaderValue};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::key_source::KeyError;
use mandoline_upstream::http_client::{HttpConnection, ServiceUrl, connect};
use mandoline_upstream::tls::UpstreamTls;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde_json::Value;

use crate::lookup::{LookupError, LookupQueue, TableAnswer, TableSource};
use crate::tables::remote::{self, RemoteTable, unavailable};

/// The most concurrent queries to a service. One that hangs must not block the others, and the
/// service may have other clients.
const CONNECTIONS: usize = 16;
/// The longest response to read. JSON responses may have more than the translation.
const RESPONSE_MAX_BYTES: usize = 64 << 10;

/// A table behind an HTTP service.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpTable {
    url: LookupUrl,
    field: Option<ResponseField>,
    tls: Option<Arc<UpstreamTls>>,
}

/// The reasons to reject the settings of an HTTP table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpTableError {
    /// The URL needs TLS, but there are no trusted authorities.
    #[error("{0} uses TLS, but no authority is configured: add tls with a ca")]
    NoTls(Box<LookupUrl>),
    /// There are TLS settings, but the URL does not use TLS.
    #[error("{0} does not use TLS, so tls has no effect: use an https URL, or remove tls")]
    Clear(Box<LookupUrl>),
}

impl HttpTable {
    /// Creates a table from its URL, the JSON field of the answer (such as `/shard`, or `None` for
    /// the whole response), and the TLS settings.
    pub fn new(
        url: LookupUrl,
        field: Option<ResponseField>,
        tls: Option<Arc<UpstreamTls>>,
    ) -> Result<Self, HttpTableError> {
        match (url.service.is_secure, &tls) {
            (true, None) => Err(HttpTableError::NoTls(Box::new(url))),
            (false, Some(_)) => Err(HttpTableError::Clear(Box::new(url))),
            _ => Ok(Self { url, field, tls }),
        }
    }
}

/// The URL of a service, such as `http://host:port/path/{key}`, with `{key}` in the path or the
/// query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupUrl {
    service: ServiceUrl,
    /// The text around the `{key}` placeholders. `is_in_path` is true if the first one is in the
    /// path.
    pieces: Vec<Box<str>>,
    is_in_path: bool,
}

const NOT_A_LOOKUP_URL: &str = "is not a lookup URL: use one such as http://127.0.0.1:9000/shards?domain={key}, with {key} in place of the key";

impl TextForm for LookupUrl {
    const PATTERN: Option<&str> = Some(r"^https?://[^/?#{}]+.*\{key\}");
}

impl FromStr for LookupUrl {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let bad = || InvalidText::new(text, NOT_A_LOOKUP_URL);
        let service: ServiceUrl = text.parse().map_err(|_| bad())?;
        let target = service.target.to_string();
        let pieces: Vec<Box<str>> = target.split("{key}").map(Into::into).collect();
        let is_allowed = |b: u8| b.is_ascii_graphic() && !matches!(b, b'{' | b'}');
        if pieces.len() < 2 || !pieces.iter().all(|piece| piece.bytes().all(is_allowed)) {
            return Err(bad());
        }
        let is_in_path = !pieces[0].contains('?');
        Ok(Self { service, pieces, is_in_path })
    }
}

impl LookupUrl {
    /// Returns the request target. Returns `None` if the service could read the key as several
    /// parts of its path.
    fn target(&self, key: &[u8]) -> Option<String> {
        let may_traverse =
            matches!(key, b"." | b"..") || key.iter().any(|b| matches!(b, b'/' | b'\\'));
        if self.is_in_path && may_traverse {
            return None;
        }
        let mut target = String::new();
        for (index, piece) in self.pieces.iter().enumerate() {
            if index > 0 {
                // RFC 3986, 2.3.
                target.extend(percent_encode(key, UNSAFE_IN_URL));
            }
            target.push_str(piece);
        }
        Some(target)
    }
}

impl fmt::Display for LookupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.service.fmt(f)
    }
}

/// The location of the answer in a JSON response: a pointer such as `/shard` (RFC 6901).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseField {
    text: Box<str>,
    from: KeyFrom,
}

const NOT_A_POINTER: &str = "is not a JSON pointer: use one such as /shard or /shop/shard";

impl TextForm for ResponseField {
    const PATTERN: Option<&str> = Some(r"^/[^(),]*$");
}

impl FromStr for ResponseField {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let bad = || InvalidText::new(text, NOT_A_POINTER);
        // Allow a single pointer, without characters that would end the expression below.
        if !text.starts_with('/') || text.contains(['(', ')', ',']) {
            return Err(bad());
        }
        let from = format!("json({text})").parse().map_err(|_| bad())?;
        Ok(Self { text: text.into(), from })
    }
}

impl ResponseField {
    fn find(&self, body: &[u8]) -> TableAnswer {
        let (head, ()) = Request::new(()).into_parts();
        let input = KeyInput { head: &head, host: None, client: None, body: Some(body) };
        match self.from.bytes_in(&input) {
            Ok(answer) => Ok(Some(answer)),
            Err(KeyError::NoKey) if self.is_null(body) => Ok(None),
            Err(KeyError::NoKey) => Err(LookupError::Unavailable(format!(
                "its answer has no field {}: for an unknown key, return null there or status 404",
                self.text
            ))),
            Err(KeyError::Twice) => Err(LookupError::TwoAnswers),
            Err(KeyError::Empty) => Err(LookupError::BadLength(0)),
            Err(KeyError::TooLong(length)) => Err(LookupError::BadLength(length)),
            Err(_) => Err(LookupError::Unavailable(format!(
                "its answer has neither a string nor an integer in the expected place: {}",
                self.from.describe()
            ))),
        }
    }

    /// Returns true if the field or one of its parents is null.
    fn is_null(&self, body: &[u8]) -> bool {
        let Ok(answer) = serde_json::from_slice::<Value>(body) else { return false };
        let ends = self.text.match_indices('/').skip(1).map(|(at, _)| at);
        let mut pointers = ends.chain([self.text.len()]).map(|end| &self.text[..end]);
        pointers.any(|pointer| answer.pointer(pointer).is_some_and(Value::is_null))
    }
}

/// Reads a plain-text response, which must be a single line.
fn line(body: &[u8]) -> TableAnswer {
    let line = body.trim_ascii();
    // Ignore `content-type`, because many frameworks label all text as HTML.
    if line.starts_with(b"<") {
        return Err(LookupError::Unavailable(
            "its answer is HTML or XML, perhaps a login or error page".into(),
        ));
    }
    if line.iter().any(|b| matches!(b, b'\n' | b'\r')) {
        return Err(LookupError::TwoAnswers);
    }
    Ok(Some(line.to_vec()))
}

/// Returns true if a response is compressed, by its `content-encoding` or by the first bytes of
/// gzip.
fn is_compressed(coding: Option<&HeaderValue>, body: &[u8]) -> bool {
    let is_plain = |coding: &HeaderValue| {
        let coding = coding.as_bytes().trim_ascii();
        coding.is_empty() || coding.eq_ignore_ascii_case(b"identity")
    };
    !coding.is_none_or(is_plain) || body.starts_with(&[0x1f, 0x8b])
}

impl TableSource for HttpTable {
    async fn serve(self, queue: LookupQueue) {
        remote::serve(self, CONNECTIONS, queue).await;
    }
}

impl RemoteTable for HttpTable {
    type Connection = HttpConnection;

    async fn connect(&self) -> Result<Self::Connection, LookupError> {
        let connected = connect(&self.url.service.endpoint, self.tls.as_deref()).await;
        connected.map_err(|error| unavailable(&error))
    }

    async fn query(&self, connection: &mut Self::Connection, key: &[u8]) -> TableAnswer {
        let Self { url, field, .. } = self;
        let Some(target) = url.target(key) else { return Ok(None) };
        let request = Request::get(target)
            .header(header::HOST, &url.service.host)
            .header(header::USER_AGENT, HeaderValue::from_static("mandoline-proxy"))
            .header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"))
            .body(Empty::new())
            .expect("all parts of the request are valid");
        connection.ready().await.map_err(|error| unavailable(&error))?;
        let response =
            connection.send_request(request).await.map_err(|error| unavailable(&error))?;
        let status = response.status();
        let coding = response.headers().get(header::CONTENT_ENCODING).cloned();
        let reading = Limited::new(response.into_body(), RESPONSE_MAX_BYTES).collect().await;
        let body = reading
            .map_err(|error| {
                LookupError::Unavailable(format!("its answer cannot be read: {error}"))
            })?
            .to_bytes();
        match (status, field) {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (StatusCode::OK, _) if is_compressed(coding.as_ref(), &body) => {
                Err(LookupError::Unavailable(
                    "its answer is compressed, although the request asked for none".to_owned(),
                ))
            }
            (StatusCode::OK, None) => line(&body),
            (StatusCode::OK, Some(field)) => field.find(&body),
            (status, _) => Err(LookupError::Unavailable(format!("it answers {status}"))),
        }
    }

    fn is_usable(connection: &Self::Connection) -> bool {
        !connection.is_closed()
    }
}

/// All characters but the unreserved ones of RFC 3986.
const UNSAFE_IN_URL: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_means_itself_wherever_it_stands_in_a_url() {
        let target = |url: &str, key: &[u8]| url.parse::<LookupUrl>().unwrap().target(key);
        for (url, key, wanted) in [
            ("http://a/s/{key}", &b"b.org"[..], Some("/s/b.org")),
            (
                "http://a?of={key}&x={key}",
                b"a&b=\xff/",
                Some("/?of=a%26b%3D%FF%2F&x=a%26b%3D%FF%2F"),
            ),
            ("http://a:1/s?of={key}", b"../b", Some("/s?of=..%2Fb")),
            ("http://a/s/{key}", b"..", None),
            ("http://a/s/{key}", b"../b", None),
            ("http://a/s/{key}", b"..\\b", None),
            ("http://a/s/{key}?of={key}", b"a/b", None),
        ] {
            assert_eq!(target(url, key).as_deref(), wanted, "{url}");
        }
        let url: LookupUrl = "https://[::1]/{key}".parse().unwrap();
        let ServiceUrl { endpoint, is_secure, .. } = &url.service;
        assert_eq!((endpoint.to_string(), *is_secure), ("[::1]:443".to_owned(), true));
        for bad in [
            "a/{key}",
            "ftp://a/{key}",
            "http:///{key}",
            "http://a/",
            "http://a/{key}#x",
            "http://{key}/",
            "http://b@a/{key}",
            "http://a/{kee}/{key}",
            "http://a/ {key}",
            "http://a/<b>/{key}",
            "http://a:0/{key}",
        ] {
            assert!(bad.parse::<LookupUrl>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_answer_is_one_line_or_one_field() {
        assert_eq!(line(b" eu-1 \r\n"), Ok(Some(b"eu-1".to_vec())));
        assert_eq!(line(b"1\n2\n"), Err(LookupError::TwoAnswers));
        assert!(matches!(line(b"\n<!doctype html>\n<p>Log in"), Err(LookupError::Unavailable(_))));
        let coding = |text: &'static str| Some(HeaderValue::from_static(text));
        assert!(
            is_compressed(coding("gzip").as_ref(), b"x") && is_compressed(None, &[0x1f, 0x8b, 8])
        );
        assert!(!is_compressed(coding("identity").as_ref(), b"x") && !is_compressed(None, b"x"));
        let field: ResponseField = "/shop/shard".parse().unwrap();
        for (body, wanted) in [
            (&br#"{"shop": {"shard": 7}}"#[..], Ok(Some(b"7".to_vec()))),
            (br#"{"shop": {"shard": "eu-1", "x": []}}"#, Ok(Some(b"eu-1".to_vec()))),
            (br#"{"shop": {"shard": null}}"#, Ok(None)),
            (br#"{"shop": null}"#, Ok(None)),
            (br#"{"shop": {"shard": 1, "shard": 2}}"#, Err(LookupError::TwoAnswers)),
        ] {
            assert_eq!(field.find(body), wanted, "{}", String::from_utf8_lossy(body));
        }
        for bad in [
            &br#"{"shop": {"shard": [1, 2]}}"#[..],
            br#"{"shop": {}}"#,
            br#"{"error": "no database"}"#,
            b"<html></html>",
            b"{",
            b"",
        ] {
            assert!(matches!(field.find(bad), Err(LookupError::Unavailable(_))), "{bad:?}");
        }
        for bad in ["shard", "", "/a)", "/a, host", "(/a"] {
            assert!(bad.parse::<ResponseField>().is_err(), "{bad}");
        }
    }
}
