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

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Version};
use mandoline::http::forwarding::{NextHop, join_cookies, prepare_request};
use mandoline::http::headers::has_rare;
use mandoline_upstream::request_head::{check_framing, checked_host, convert_to_origin_form};

use crate::config::trusted_proxies::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO};
use crate::identity::client::Host;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};

/// Checks the request, and determines its host.
pub(crate) fn identify<E: Effects>(request: &mut IncomingRequest<E>) -> Result<Host, ProxyError> {
    let IncomingRequest { worker, head, exchange, .. } = request;
    exchange.explain(|draft| draft.begin_stage("identify"));
    method(&head.method)?;
    check_framing(head)?;
    if has_rare(&head.headers, &header::VIA) {
        check_no_loop(&head.headers, &worker.pseudonym)?;
    }
    let host = Host(checked_host(head)?);
    convert_to_origin_form(head)?;
    decrement_max_forwards(head)?;
    join_cookies(head);
    exchange.explain(|draft| draft.host(&host));
    Ok(host)
}

fn method(method: &Method) -> Result<(), ProxyError> {
    match *method {
        Method::CONNECT => Err(ProxyError::Method("CONNECT")),
        // TRACE would reveal headers to scripts that browsers hide from them.
        Method::TRACE => Err(ProxyError::Method("TRACE")),
        _ => Ok(()),
    }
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
