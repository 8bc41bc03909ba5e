//! Compresses responses for clients that accept it, if the route says so. `decoder` reads
//! compressed requests.
//!
//! Responses that are ranges or have a `Content-Encoding` stay as they are. A compressed response
//! loses `Content-Length`, `Accept-Ranges` and digests of its content, and its `Vary` lists
//! `Accept-Encoding`. `If-None-Match` still works with its weak entity tag.

use std::io::Write;

use bytes::Bytes;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::response::Parts;
use mandoline::http::headers::lists;

use crate::config::compression::{ContentCoding, ResponseCoding};
use crate::config::conditions::content_length;
use crate::preferences::weighted;

/// What a client accepts for the response to one request. It is found before headers are changed
/// for the task.
pub(crate) struct AcceptedCoding {
    coding: Option<ResponseCoding>,
    // The weak entity tags that the client knows, if it asks whether they still hold.
    if_none_match: Option<HeaderValue>,
}

impl AcceptedCoding {
    /// Chooses among a route's codings: the one that the client likes best, and of several the
    /// route's first.
    pub(crate) fn of(request: &HeaderMap, offered: &[ResponseCoding]) -> Self {
        // Some clients prefer an uncompressed response.
        let identity_weight = preference(request, "identity");
        let preference = |offer: &ResponseCoding| preference(request, offer.coding.as_str());
        let mut best = None;
        for offer in offered {
            if forbids_transform(request) {
                break;
            }
            let weight = preference(offer);
            if weight >= identity_weight && weight > best.map_or(0, |(_, best_weight)| best_weight)
            {
                best = Some((*offer, weight));
            }
        }
        let if_none_match = request.get(header::IF_NONE_MATCH).cloned();
        Self { coding: best.map(|(coding, _)| coding), if_none_match }
    }

    /// Returns the coding that a response with this head would get.
    pub(crate) fn coding_for(&self, head: &Parts) -> Option<ResponseCoding> {
        self.coding.filter(|_| head.status != StatusCode::NOT_MODIFIED && is_compressible(head))
    }

    /// Turns compression off for this response.
    pub(crate) fn decline(&mut self) {
        self.coding = None;
    }

    /// Changes the head of a response that can be compressed. Returns the coding of its body, if
    /// the client accepts one.
    pub(crate) fn begin(self, head: &mut Parts, has_content: bool) -> Option<ResponseCoding> {
        let headers = &mut head.headers;
        if head.status == StatusCode::NOT_MODIFIED {
            self.weaken_known(headers);
            // It has the header that the whole response would have (RFC 9110, 15.4.5), as far as it
            // says what that is.
            if headers.get(header::CONTENT_TYPE).is_none_or(is_text) {
                vary_by_coding(headers);
            }
            return None;
        }
        if !has_content || !is_compressible(head) {
            return None;
        }
        let headers = &mut head.headers;
        vary_by_coding(headers);
        let coding = self.coding?;
        let name = HeaderValue::from_static(coding.coding.as_str());
        headers.insert(header::CONTENT_ENCODING, name);
        // These headers describe the uncompressed bytes.
        for name in OF_PLAIN_BYTES {
            headers.remove(name);
        }
        if let Some(weak) = headers.get(header::ETAG).and_then(weak) {
            headers.insert(header::ETAG, weak);
        }
        Some(coding)
    }

    /// Gives a client its own entity tag back, which became weak when the response was compressed.
    /// With another one it would not refresh what it has (RFC 9111, 4.3.4).
    fn weaken_known(&self, headers: &mut HeaderMap) {
        let Some(weak) = headers.get(header::ETAG).and_then(weak) else { return };
        let client_has_tag = self.if_none_match.as_ref().is_some_and(|if_none_match| {
            if_none_match.as_bytes().windows(weak.len()).any(|tag| tag == weak.as_bytes())
        });
        if client_has_tag {
            headers.insert(header::ETAG, weak);
        }
    }
}

/// Tells caches that clients with another `Accept-Encoding` may get another response.
fn vary_by_coding(headers: &mut HeaderMap) {
    let varies_by = |what| lists(headers.get_all(header::VARY), what);
    if !varies_by("accept-encoding") && !varies_by("*") {
        headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
}

/// Returns how much a client likes a coding, in thousandths. Without `Accept-Encoding` it gets
/// none, since old clients send nothing and understand nothing.
fn preference(request: &HeaderMap, coding: &str) -> u16 {
    let mut named = None;
    let mut any = None;
    for (name, weight) in weighted(request, header::ACCEPT_ENCODING) {
        if name.eq_ignore_ascii_case(coding)
            || (coding == "gzip" && name.eq_ignore_ascii_case("x-gzip"))
        {
            named = Some(weight);
        } else if name == "*" {
            any = Some(weight);
        }
    }
    named.or(any).unwrap_or(0)
}

/// Returns true if nobody on the way may change the content.
fn forbids_transform(headers: &HeaderMap) -> bool {
    lists(headers.get_all(header::CACHE_CONTROL), "no-transform")
}

fn is_compressible(head: &Parts) -> bool {
    let headers = &head.headers;
    let is_long = content_length(headers).is_none_or(|length| length >= MIN_BYTES);
    head.status != StatusCode::PARTIAL_CONTENT
        && !head.status.is_informational()
        && is_long
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !headers.contains_key(header::CONTENT_RANGE)
        && !forbids_transform(headers)
        && headers.get(header::CONTENT_TYPE).is_some_and(is_text)
}

/// Returns true if a type is worth compressing. Images, sound and archives are compressed already.
fn is_text(content_type: &HeaderValue) -> bool {
    let text = content_type.to_str().unwrap_or_default();
    let kind = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    // An event has to arrive at once.
    kind != "text/event-stream"
        && (kind.starts_with("text/")
            || ["+json", "+xml", "+text"].iter().any(|end| kind.ends_with(end))
            || TYPES.contains(&&*kind))
}

const TYPES: [&str; 9] = [
    "application/json",
    "application/javascript",
    "application/wasm",
    "application/x-javascript",
    "application/x-ndjson",
    "application/xml",
    "application/yaml",
    "font/ttf",
    "image/bmp",
];

/// Shorter bodies fit into one packet in any case.
const MIN_BYTES: u64 = 1024;

/// Headers that describe the bytes before they are compressed.
const OF_PLAIN_BYTES: [HeaderName; 5] = [
    header::CONTENT_LENGTH,
    header::ACCEPT_RANGES,
    HeaderName::from_static("content-md5"),
    HeaderName::from_static("content-digest"),
    HeaderName::from_static("repr-digest"),
];

/// Returns a strong entity tag as a weak one: the meaning is the same, and the bytes differ (RFC
/// 9110, 8.8.1).
fn weak(tag: &HeaderValue) -> Option<HeaderValue> {
    let is_strong = tag.as_bytes().starts_with(b"\"");
    is_strong.then(|| HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).ok()).flatten()
}

/// Compresses one body, piece by piece.
pub(crate) enum Encoder {
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Gzip(flate2::write::GzEncoder<Vec<u8>>),
}

impl Encoder {
    pub(crate) fn new(ResponseCoding { coding, level }: ResponseCoding) -> Self {
        match coding {
            ContentCoding::Zstd => {
                let encoder = zstd::stream::write::Encoder::new(Vec::new(), level.into());
                let mut encoder = encoder.expect("the level was checked");
                encoder.window_log(WINDOW_LOG).expect("the window is valid");
                Self::Zstd(encoder)
            }
            ContentCoding::Brotli => Self::Brotli(Box::new(brotli::CompressorWriter::new(
                Vec::new(),
                BROTLI_BUFFER_BYTES,
                level.into(),
                WINDOW_LOG,
            ))),
            ContentCoding::Gzip => Self::Gzip(flate2::write::GzEncoder::new(
                Vec::new(),
                flate2::Compression::new(level.into()),
            )),
        }
    }

    /// Encodes a whole body.
    pub(crate) fn encode(coding: ResponseCoding, body: &[u8]) -> Bytes {
        let mut encoder = Self::new(coding);
        let begin = encoder.add(body);
        let rest = encoder.finish();
        if begin.is_empty() { rest } else { [begin, rest].concat().into() }
    }

    /// Takes a piece of the body, and returns what is ready of the result.
    pub(crate) fn add(&mut self, piece: &[u8]) -> Bytes {
        self.writer().write_all(piece).expect(IN_MEMORY);
        self.take()
    }

    /// Returns what is needed to read all pieces so far.
    pub(crate) fn flush(&mut self) -> Bytes {
        self.writer().flush().expect(IN_MEMORY);
        self.take()
    }

    /// Returns the rest.
    pub(crate) fn finish(self) -> Bytes {
        let rest = match self {
            Self::Zstd(encoder) => encoder.finish().expect(IN_MEMORY),
            Self::Brotli(encoder) => encoder.into_inner(),
            Self::Gzip(encoder) => encoder.finish().expect(IN_MEMORY),
        };
        rest.into()
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Zstd(encoder) => encoder,
            Self::Brotli(encoder) => encoder,
            Self::Gzip(encoder) => encoder,
        }
    }

    fn take(&mut self) -> Bytes {
        let ready = match self {
            Self::Zstd(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
            Self::Gzip(encoder) => encoder.get_mut(),
        };
        std::mem::take(ready).into()
    }
}

/// Text repeats itself within 256 KiB. A larger window would take megabytes for each response.
const WINDOW_LOG: u32 = 18;
const BROTLI_BUFFER_BYTES: usize = 4096;
const IN_MEMORY: &str = "compressing from memory to memory does not fail";

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(accepted: &str) -> Option<String> {
        let offered = ["zstd", "br", "gzip"].map(|name| name.parse().unwrap());
        let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, accepted.parse().unwrap())]);
        let coding = AcceptedCoding::of(&headers, &offered).coding?;
        Some(coding.coding.as_str().to_owned())
    }

    #[test]
    fn a_304_varies_as_the_whole_response_does() {
        let varies = |lines: &[(HeaderName, &'static str)]| {
            let (mut head, ()) = http::Response::new(()).into_parts();
            head.status = StatusCode::NOT_MODIFIED;
            let lines = lines.iter().cloned();
            head.headers.extend(lines.map(|(name, value)| (name, HeaderValue::from_static(value))));
            AcceptedCoding { coding: None, if_none_match: None }.begin(&mut head, false);
            let vary = head.headers.get_all(header::VARY).iter();
            vary.map(|line| line.to_str().unwrap().to_owned()).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(varies(&[]), "accept-encoding");
        assert_eq!(varies(&[(header::VARY, "cookie")]), "cookie, accept-encoding");
        assert_eq!(varies(&[(header::VARY, "Accept-Encoding")]), "Accept-Encoding");
        assert_eq!(varies(&[(header::CONTENT_TYPE, "image/png")]), "");
    }

    #[test]
    fn the_client_s_preference_counts_before_the_route_s() {
        for (accepted, expected) in [
            ("gzip, deflate, br, zstd", Some("zstd")),
            ("gzip, br", Some("br")),
            ("GZIP;q=1.0, br;q=0.5", Some("gzip")),
            ("x-gzip", Some("gzip")),
            ("*", Some("zstd")),
            ("zstd;q=0, *;q=0.1", Some("br")),
            ("br; Q=0.001", Some("br")),
            ("gzip;q=much", None),
            ("identity", None),
            ("identity;q=1, gzip;q=0.5", None),
            ("gzip;q=0.5, *", Some("zstd")),
            ("gzip, identity", Some("gzip")),
            ("br;q=0.9, gzip;q=0.2, identity;q=0.5", Some("br")),
            ("", None),
        ] {
            assert_eq!(chosen(accepted).as_deref(), expected, "{accepted}");
        }
    }
}
