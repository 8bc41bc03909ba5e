//! The checks of a request's head that the proxy and the gate share. Both decide by the head, so
//! they reject one that a server might read differently.

use std::net::Ipv6Addr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{Method, Uri, Version};
use percent_encoding::{AsciiSet, percent_encode};

/// Marks a gate's calls of its server's hook. Gates and proxies remove it from clients' requests.
pub const HOOK_MARKER: HeaderName = HeaderName::from_static("mandoline-hook");

/// Why a head is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHead {
    /// The head is invalid or ambiguous.
    #[error("{0}")]
    Malformed(&'static str),
    /// The body has a transfer coding other than `chunked`.
    #[error("the only supported Transfer-Encoding is chunked")]
    TransferCoding,
    /// The request has an unknown `Expect` header.
    #[error("the only supported expectation is 100-continue")]
    Expectation,
}

/// Returns true for the headers that gunicorn accepts from a proxy on loopback as variables of CGI
/// (its `forwarder_headers`). With `SCRIPT_NAME: /a`, it serves `/b` for a request of `/a/b`.
pub fn is_cgi_path_variable(name: &HeaderName) -> bool {
    matches!(name.as_str(), "script_name" | "path_info")
}

/// Checks the headers that announce a body, and removes leading zeros from its length.
pub fn check_framing(head: &mut Parts) -> Result<(), InvalidHead> {
    let has = HeaderSet::of(&head.headers);
    // Gateway interfaces such as CGI replace `-` with `_`, so these would look like the real
    // headers.
    if has.lookalike {
        return Err(InvalidHead::Malformed(
            "a header is named like Content-Length or Transfer-Encoding but with an underscore: remove it",
        ));
    }
    if !(has.content_length || has.transfer_encoding || has.expect) {
        return Ok(());
    }
    // The length is decimal (RFC 9110, 8.6), but a task might read leading zeros as octal.
    let length = head.headers.get(header::CONTENT_LENGTH).map(HeaderValue::as_bytes);
    if let Some(length) = length.filter(|length| length.len() > 1 && length[0] == b'0') {
        let length = str::from_utf8(length).ok().and_then(|length| length.parse::<u64>().ok());
        let length =
            length.ok_or(InvalidHead::Malformed("Content-Length is not a valid number"))?;
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    let mut codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => {}
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => {}
        _ => return Err(InvalidHead::TransferCoding),
    }
    let mut expectations = head.headers.get_all(header::EXPECT).iter();
    if expectations.any(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(InvalidHead::Expectation);
    }
    Ok(())
}

/// The headers that a request has, of those that announce a body. One scan costs less than a
/// look-up for each, and most requests have few of them.
#[derive(Clone, Copy, Debug, Default)]
struct HeaderSet {
    content_length: bool,
    transfer_encoding: bool,
    expect: bool,
    /// A name like `Content-Length` or `Transfer-Encoding`, but with an underscore.
    lookalike: bool,
}

impl HeaderSet {
    fn of(headers: &HeaderMap) -> Self {
        let mut set = Self::default();
        headers.keys().for_each(|name| set.add(name));
        set
    }

    fn add(&mut self, name: &HeaderName) {
        match name.as_str() {
            "content-length" => self.content_length = true,
            "transfer-encoding" => self.transfer_encoding = true,
            "content_length" | "transfer_encoding" => self.lookalike = true,
            "expect" => self.expect = true,
            _ => {}
        }
    }
}

/// Returns the host of a request, from an absolute target or else from `Host`. It may be empty.
pub fn checked_host(head: &Parts) -> Result<HeaderValue, InvalidHead> {
    let mut lines = head.headers.get_all(header::HOST).iter();
    let host = match (lines.next(), lines.next()) {
        (_, Some(_)) => {
            return Err(InvalidHead::Malformed("the request has more than one Host header"));
        }
        (None, None) if head.version == Version::HTTP_11 => {
            return Err(InvalidHead::Malformed("the request has no Host header"));
        }
        (host, None) => host.cloned().unwrap_or(HeaderValue::from_static("")),
    };
    // An absolute target takes precedence over Host (RFC 9112, 3.2.2).
    let host = match head.uri.authority() {
        Some(authority) if head.version == Version::HTTP_2 => {
            let is_https = head.uri.scheme() == Some(&Scheme::HTTPS);
            let authority_host = without_usual_port(authority.as_str().as_bytes(), is_https);
            let differs = |host: &HeaderValue| {
                !without_usual_port(host.as_bytes(), is_https).eq_ignore_ascii_case(authority_host)
            };
            // RFC 9113, 8.3.1.
            if head.headers.get(header::HOST).is_some_and(differs) {
                return Err(InvalidHead::Malformed("Host and :authority differ"));
            }
            HeaderValue::from_str(authority.as_str())
                .map_err(|_| InvalidHead::Malformed(BAD_HOST))?
        }
        None if head.version == Version::HTTP_2 && host.is_empty() => {
            return Err(InvalidHead::Malformed("the request has no :authority"));
        }
        None => host,
        Some(authority) => {
            let without_user = authority.as_str().rsplit('@').next().unwrap_or_default();
            HeaderValue::from_str(without_user).map_err(|_| InvalidHead::Malformed(BAD_HOST))?
        }
    };
    let host = without_empty_port(host);
    if is_host(host.as_bytes()) { Ok(host) } else { Err(InvalidHead::Malformed(BAD_HOST)) }
}

/// Removes a final colon without a port, which has no meaning (RFC 3986, 6.2.3).
fn without_empty_port(host: HeaderValue) -> HeaderValue {
    match host.as_bytes() {
        [name @ .., last, b':'] if *last != b':' => {
            HeaderValue::from_bytes(&[name, &[*last]].concat())
                .expect("a part of a header value is valid")
        }
        _ => host,
    }
}

/// Returns a host without an empty port or the scheme's default port.
fn without_usual_port(host: &[u8], is_https: bool) -> &[u8] {
    let usual: &[u8] = if is_https { b":443" } else { b":80" };
    host.strip_suffix(usual).or_else(|| host.strip_suffix(b":")).unwrap_or(host)
}

const BAD_HOST: &str =
    "the request's host is invalid: use a name or an address, with an optional port";

/// Reduces the target to its path and query, in ASCII.
pub fn convert_to_origin_form(head: &mut Parts) -> Result<(), InvalidHead> {
    if let Some(scheme) = head.uri.scheme() {
        if *scheme != Scheme::HTTP && *scheme != Scheme::HTTPS {
            return Err(InvalidHead::Malformed(
                "the request target has an unsupported scheme: use http",
            ));
        }
        let path = head.uri.path_and_query().cloned();
        head.uri = Uri::from(path.unwrap_or(PathAndQuery::from_static("/")));
    }
    let is_asterisk = head.method == Method::OPTIONS && head.uri.path() == "*";
    if !head.uri.path().starts_with('/') && !is_asterisk {
        return Err(InvalidHead::Malformed("the request target is not a path: begin it with /"));
    }
    // Servers reject or misinterpret characters outside ASCII.
    let target = head.uri.path_and_query().map(PathAndQuery::as_str);
    if let Some(target) = target.filter(|target| !target.is_ascii()) {
        let mut encoded = String::with_capacity(target.len() + 16);
        encoded.extend(percent_encode(target.as_bytes(), &AsciiSet::EMPTY));
        let encoded = Uri::try_from(encoded);
        head.uri = encoded.map_err(|_| InvalidHead::Malformed("the request target is too long"))?;
    }
    Ok(())
}

/// Returns true if the text is a name or an address with an optional port, or empty.
pub fn is_host(text: &[u8]) -> bool {
    let (is_named, port) = match text.strip_prefix(b"[") {
        Some(rest) => {
            let Some(end) = rest.iter().position(|byte| *byte == b']') else { return false };
            let address = std::str::from_utf8(&rest[..end]).ok();
            let address = address.and_then(|address| address.parse::<Ipv6Addr>().ok());
            (address.is_some(), &rest[end + 1..])
        }
        None => {
            let end = text.iter().position(|byte| !is_name_byte(*byte)).unwrap_or(text.len());
            (end > 0, &text[end..])
        }
    };
    text.is_empty() || (is_named && is_port(port))
}

/// Returns true if the text is empty, or a colon and a port.
fn is_port(text: &[u8]) -> bool {
    let Some(digits) = text.strip_prefix(b":") else { return text.is_empty() };
    let port = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u16>().ok());
    port.is_some() && digits[0].is_ascii_digit()
}

const fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}
