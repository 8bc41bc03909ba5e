//! The stage `identify`: rejects unsafe requests. It also adds headers to identify the client and
//! to detect loops.
//!
//! The head is valid HTTP by then, and every parser reads it alike.
//!
//! These requests end here, and count in `mandoline_proxy_requests_refused`:
//!
//! - 400: no host, two hosts, an invalid host, a target that is not a path, or `Host` and
//!   `:authority` that differ by more than the scheme's default port.
//! - 405: `CONNECT` and `TRACE`.
//! - 417: an unknown expectation.
//! - 508: a request that has passed this proxy before.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{Method, Uri, Version};
use mandoline::http::forwarding::{NextHop, join_cookies, prepare_request};
use percent_encoding::{AsciiSet, percent_encode};

use crate::config::trusted_proxies::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO};
use crate::identity::client::{Host, is_host};
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};

/// Checks the request, and determines its host.
pub(crate) fn identify<E: Effects>(request: &mut IncomingRequest<E>) -> Result<Host, ProxyError> {
    let IncomingRequest { worker, head, exchange, .. } = request;
    exchange.explain(|draft| draft.begin_stage("identify"));
    method(&head.method)?;
    let has = HeaderSet::of(&head.headers);
    check_framing(head, has)?;
    if has.via {
        check_no_loop(&head.headers, &worker.pseudonym)?;
    }
    let host = host(head)?;
    convert_to_origin_form(head)?;
    decrement_max_forwards(head)?;
    join_cookies(head);
    exchange.explain(|draft| draft.host(&host));
    Ok(host)
}

/// The headers that a request has, of those that the proxy asks for. One scan costs less than a
/// look-up for each, and most requests have few of them.
#[derive(Clone, Copy, Debug, Default)]
struct HeaderSet {
    content_length: bool,
    transfer_encoding: bool,
    expect: bool,
    via: bool,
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
            "via" => self.via = true,
            _ => {}
        }
    }
}

fn method(method: &Method) -> Result<(), ProxyError> {
    match *method {
        Method::CONNECT => Err(ProxyError::Method("CONNECT")),
        // TRACE would reveal headers to scripts that browsers hide from them.
        Method::TRACE => Err(ProxyError::Method("TRACE")),
        _ => Ok(()),
    }
}

fn check_framing(head: &mut Parts, has: HeaderSet) -> Result<(), ProxyError> {
    // Gateway interfaces such as CGI replace `-` with `_`, so these would look like the real
    // headers.
    if has.lookalike {
        return Err(ProxyError::Malformed(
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
        let length = length.ok_or(ProxyError::Malformed("Content-Length is not a valid number"))?;
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    let mut codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => {}
        (Some(coding), None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => {}
        _ => return Err(ProxyError::TransferCoding),
    }
    let mut expectations = head.headers.get_all(header::EXPECT).iter();
    if expectations.any(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(ProxyError::Expectation);
    }
    Ok(())
}

fn check_no_loop(headers: &HeaderMap, pseudonym: &str) -> Result<(), ProxyError> {
    let mut entries =
        headers.get_all(header::VIA).iter().flat_map(|line| line.as_bytes().split(|b| *b == b','));
    // An entry has a protocol, a pseudonym and an optional comment.
    let has_own_entry = entries.any(|entry| {
        let mut words = entry.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words.nth(1) == Some(pseudonym.as_bytes())
    });
    if has_own_entry { Err(ProxyError::Loop) } else { Ok(()) }
}

/// Decrements `Max-Forwards` of an OPTIONS request, or answers here if it is zero (RFC 9110,
/// 7.6.2). Other methods do not use it.
fn decrement_max_forwards(head: &mut Parts) -> Result<(), ProxyError> {
    if head.method != Method::OPTIONS {
        return Ok(());
    }
    let left = head.headers.get(header::MAX_FORWARDS).and_then(|left| left.to_str().ok());
    match left.and_then(|left| left.parse::<u64>().ok()) {
        None => Ok(()),
        Some(0) => Err(ProxyError::MaxForwardsReached),
        Some(left) => {
            head.headers.insert(header::MAX_FORWARDS, HeaderValue::from(left - 1));
            Ok(())
        }
    }
}

fn host(head: &Parts) -> Result<Host, ProxyError> {
    let mut lines = head.headers.get_all(header::HOST).iter();
    let host = match (lines.next(), lines.next()) {
        (_, Some(_)) => {
            return Err(ProxyError::Malformed("the request has more than one Host header"));
        }
        (None, None) if head.version == Version::HTTP_11 => {
            return Err(ProxyError::Malformed("the request has no Host header"));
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
                return Err(ProxyError::Malformed("Host and :authority differ"));
            }
            HeaderValue::from_str(authority.as_str())
                .map_err(|_| ProxyError::Malformed(BAD_HOST))?
        }
        None if head.version == Version::HTTP_2 && host.is_empty() => {
            return Err(ProxyError::Malformed("the request has no :authority"));
        }
        None => host,
        Some(authority) => {
            let without_user = authority.as_str().rsplit('@').next().unwrap_or_default();
            HeaderValue::from_str(without_user).map_err(|_| ProxyError::Malformed(BAD_HOST))?
        }
    };
    let host = without_empty_port(host);
    if is_host(host.as_bytes()) { Ok(Host(host)) } else { Err(ProxyError::Malformed(BAD_HOST)) }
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

fn convert_to_origin_form(head: &mut Parts) -> Result<(), ProxyError> {
    if let Some(scheme) = head.uri.scheme() {
        if *scheme != Scheme::HTTP && *scheme != Scheme::HTTPS {
            return Err(ProxyError::Malformed(
                "the request target has an unsupported scheme: use http",
            ));
        }
        let path = head.uri.path_and_query().cloned();
        head.uri = Uri::from(path.unwrap_or(PathAndQuery::from_static("/")));
    }
    let is_asterisk = head.method == Method::OPTIONS && head.uri.path() == "*";
    if !head.uri.path().starts_with('/') && !is_asterisk {
        return Err(ProxyError::Malformed("the request target is not a path: begin it with /"));
    }
    // Servers reject or misinterpret characters outside ASCII. Over HTTP/1.1 they are already
    // encoded here.
    let target = head.uri.path_and_query().map(PathAndQuery::as_str);
    if let Some(target) = target.filter(|target| !target.is_ascii()) {
        let mut encoded = String::with_capacity(target.len() + 16);
        encoded.extend(percent_encode(target.as_bytes(), &AsciiSet::EMPTY));
        let encoded = Uri::try_from(encoded);
        head.uri = encoded.map_err(|_| ProxyError::Malformed("the request target is too long"))?;
    }
    Ok(())
}

/// Removes hop-by-hop headers, and adds the client and this proxy to the forwarding headers.
pub(crate) fn add_proxy_headers(request: &mut IncomingRequest, admitted: &Admitted) {
    let IncomingRequest { worker, setup, client, head, body, .. } = request;
    let Admitted { host, upgrade, .. } = admitted;
    // A connection of HTTP/2 translates these fields.
    let next = NextHop::Http1(upgrade.as_ref().map(|(protocol, _)| protocol));
    prepare_request(head, !body.is_empty(), next);
    let headers = &mut head.headers;
    headers.append(header::VIA, worker.via(head.version));
    headers.insert(header::FORWARDED, client.forwarded(host));
    if setup.config.forwarded.x_forwarded {
        let [chain, proto, forwarded_host] = client.x_forwarded(host);
        headers.insert(X_FORWARDED_FOR, chain);
        headers.insert(X_FORWARDED_PROTO, proto);
        if !forwarded_host.is_empty() {
            headers.insert(X_FORWARDED_HOST, forwarded_host);
        }
    }
    headers.insert(header::HOST, host.0.clone());
    head.version = Version::HTTP_11;
}
