//! The header fields of a forwarded request.

use http::Version;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;

use crate::http::headers::{SPILL, lists, strip_hop_by_hop};

/// How a request goes on.
#[derive(Clone, Copy, Debug)]
pub enum NextHop<'a> {
    /// By HTTP/1.1, with the protocol that the connection may switch to.
    Http1(Option<&'a HeaderValue>),
    /// By HTTP/2, which has no fields for connections.
    Http2,
}

/// Replaces the fields for the caller's hop by those for the next one.
pub fn prepare_request(head: &mut Parts, has_body: bool, next: NextHop<'_>) {
    let headers = &mut head.headers;
    let has = HeaderSet::of(headers);
    let takes_trailers = has.te && lists(headers.get_all(header::TE), "trailers");
    strip_hop_by_hop(headers);
    if has.expect && !has_body {
        headers.remove(header::EXPECT);
    }
    // Only the last hop may send this header to a task.
    if has.spill {
        headers.remove(SPILL);
    }
    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    let NextHop::Http1(upgrade) = next else { return };
    if takes_trailers {
        headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
    }
    if let Some(protocol) = upgrade {
        headers.insert(header::UPGRADE, protocol.clone());
        headers.append(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }
    // An HTTP/2 body needs no length. Without this field, the body of a GET would be dropped.
    let lacks_length = head.version == Version::HTTP_2 && has_body && !has.content_length;
    if has.transfer_encoding || lacks_length {
        headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        if has.content_length {
            headers.remove(header::CONTENT_LENGTH);
        }
    }
}

/// Returns the protocols that an HTTP/1.1 request wants to switch to.
pub fn asked_upgrade(head: &Parts) -> Option<&HeaderValue> {
    let protocols = head.headers.get(header::UPGRADE)?;
    (head.version == Version::HTTP_11 && lists(head.headers.get_all(header::CONNECTION), "upgrade"))
        .then_some(protocols)
}

/// Joins the `Cookie` fields of a request. HTTP/2 allows several (RFC 9113, 8.2.3), HTTP/1.1 only
/// one.
pub fn join_cookies(head: &mut Parts) {
    if head.version == Version::HTTP_2 {
        join_lines(&mut head.headers, header::COOKIE, "; ");
    }
}

/// Joins the lines of a field into one.
pub fn join_lines(headers: &mut HeaderMap, name: HeaderName, separator: &str) {
    if headers.get_all(&name).iter().count() > 1 {
        let lines: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
        let whole = HeaderValue::from_bytes(&lines.join(separator.as_bytes()));
        headers.insert(name, whole.expect("joined header values are a valid value"));
    }
}

/// The fields that a request has, of those that matter here. One scan costs less than a look-up for
/// each, and most requests have few of them.
#[derive(Clone, Copy, Debug, Default)]
struct HeaderSet {
    content_length: bool,
    transfer_encoding: bool,
    expect: bool,
    te: bool,
    spill: bool,
}

impl HeaderSet {
    fn of(headers: &HeaderMap) -> Self {
        let mut set = Self::default();
        for name in headers.keys() {
            match name.as_str() {
                "content-length" => set.content_length = true,
                "transfer-encoding" => set.transfer_encoding = true,
                "expect" => set.expect = true,
                "te" => set.te = true,
                other => set.spill |= other == SPILL.as_str(),
            }
        }
        set
    }
}
