//! Protocol upgrades. The proxy allows only protocols that the route lists, one at a time, and only
//! if both sides agree.
//!
//! If the proxy wrongly assumed a switch, the client could send requests that nobody checks
//! ("request smuggling by upgrade"). So a connection switches only after the task's 101 with the
//! requested protocol. An upgrade to HTTP/2 without TLS (`h2c`) is ignored, because that protocol
//! carries requests itself.
//!
//! An upgrade with a body or without `Connection: upgrade` gets a 400. A WebSocket on a route that
//! does not allow it gets a 501, and so does an offer of two allowed protocols. On HTTP/2, any
//! protocol but WebSocket gets a 405. A 101 that nobody asked for, or for another protocol, becomes
//! a 502. After any other response, the client's next bytes are its next request. Tasks get
//! upgrades in HTTP/1.1, whatever their `protocol` is.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Version};
use mandoline::http::headers::lists;
use rand::Rng;
use rand_xoshiro::SplitMix64;

use crate::config::upgrade::Upgrade;
use crate::own_responses::proxy_error::ProxyError;

/// Detects a WebSocket over HTTP/2, which is an extended CONNECT (RFC 8441), and rewrites it to the
/// HTTP/1.1 form that tasks know. Returns true if it is one. Other CONNECT requests stay unchanged
/// and are rejected later.
pub(crate) fn from_http2_connect<B>(
    request: &mut Request<B>,
    protocol: Option<&HeaderValue>,
    prng: &mut SplitMix64,
) -> bool {
    let is_websocket = protocol.is_some_and(|it| Upgrade::WEBSOCKET.has_name(it.as_bytes()));
    if *request.method() != Method::CONNECT || !is_websocket {
        return false;
    }
    *request.method_mut() = Method::GET;
    let headers = request.headers_mut();
    headers.insert(header::UPGRADE, Upgrade::WEBSOCKET.value().clone());
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::SEC_WEBSOCKET_KEY, key(prng));
    true
}

/// Draws 16 random bytes in Base64. They prevent caches from replaying an old response (RFC 6455,
/// 1.3), and are not secret.
fn key(prng: &mut SplitMix64) -> HeaderValue {
    let bytes = [prng.next_u64().to_ne_bytes(), prng.next_u64().to_ne_bytes()].concat();
    HeaderValue::try_from(BASE64_STANDARD.encode(bytes)).expect("digits fit a header")
}

/// Returns the protocol to switch to, which the client offers and the route allows. Other offers
/// are ignored (RFC 9110, 7.8), except for WebSocket, whose clients cannot use a normal response.
pub(crate) fn accepted_upgrade<'a>(
    head: &Parts,
    has_body: bool,
    upgrades: &'a [Upgrade],
) -> Result<Option<&'a HeaderValue>, ProxyError> {
    // HTTP/1.0 has no upgrades.
    if head.version == Version::HTTP_10 || !head.headers.contains_key(header::UPGRADE) {
        return Ok(None);
    }
    let named = |offer: &[u8]| upgrades.iter().find(|upgrade| upgrade.has_name(offer));
    let mut known = names(&head.headers).filter_map(named);
    let Some(upgrade) = known.next() else {
        let is_websocket = names(&head.headers).any(|offer| Upgrade::WEBSOCKET.has_name(offer));
        return if is_websocket { Err(ProxyError::Upgrade) } else { Ok(None) };
    };
    if known.next().is_some() {
        return Err(ProxyError::Upgrade);
    }
    if !lists(head.headers.get_all(header::CONNECTION), "upgrade") {
        return Err(ProxyError::Malformed(
            "the request has an Upgrade header, but Connection does not name it: send Connection: Upgrade",
        ));
    }
    if has_body {
        return Err(ProxyError::Malformed(
            "a request that switches protocols must not have a body: send it without one",
        ));
    }
    Ok(Some(upgrade.value()))
}

/// Returns true if the headers of a 101 response switch to exactly this protocol.
pub(crate) fn task_accepts(headers: &HeaderMap, protocol: &HeaderValue) -> bool {
    let mut named = names(headers);
    let is_it = named.next().is_some_and(|name| name.eq_ignore_ascii_case(protocol.as_bytes()));
    is_it && named.next().is_none() && lists(headers.get_all(header::CONNECTION), "upgrade")
}

fn names(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(header::UPGRADE).iter();
    let names = lines.flat_map(|line| line.as_bytes().split(|b| *b == b','));
    names.map(<[u8]>::trim_ascii).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use http::Request;
    use rand::SeedableRng;

    use super::*;

    fn head(lines: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder();
        for (name, value) in lines {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn an_offer_is_taken_up_where_the_route_names_it_and_else_passed_over() {
        let websocket = [Upgrade::WEBSOCKET];
        let taken = |lines: &[(&str, &str)]| {
            let taken = accepted_upgrade(&head(lines), false, &websocket).unwrap();
            taken.map(|protocol| protocol.to_str().unwrap().to_owned())
        };
        for offers in ["", "h2c", "TLS/1.2", "x-tunnel, h2c", "websocket/1", "websocket x"] {
            assert_eq!(taken(&[("upgrade", offers), ("connection", "upgrade")]), None, "{offers}");
        }
        assert_eq!(taken(&[]), None);
        for offers in ["WebSocket", "h2c,  websocket ,", "TLS/1.2, websocket"] {
            let both = [("connection", "keep-alive, Upgrade"), ("upgrade", offers)];
            assert_eq!(taken(&both).as_deref(), Some("websocket"), "{offers}");
        }

        let both = [("connection", "upgrade"), ("upgrade", "websocket")];
        assert_eq!(accepted_upgrade(&head(&both), false, &[]), Err(ProxyError::Upgrade));
        let mut old = head(&both);
        old.version = Version::HTTP_10;
        assert_eq!(accepted_upgrade(&old, false, &[Upgrade::WEBSOCKET]), Ok(None));
    }

    #[test]
    fn a_stream_of_http_2_says_its_wish_as_a_connection_of_http_1_does() {
        let convert = |method: Method, protocol: Option<&'static str>| {
            let mut request =
                Request::builder().method(method).version(Version::HTTP_2).body(()).unwrap();
            let protocol = protocol.map(HeaderValue::from_static);
            let mut prng = SplitMix64::seed_from_u64(7);
            let is_one = from_http2_connect(&mut request, protocol.as_ref(), &mut prng);
            (request.into_parts().0, is_one)
        };
        let (head, is_one) = convert(Method::CONNECT, Some("websocket"));
        assert!(is_one && head.method == Method::GET);
        let websocket = [Upgrade::WEBSOCKET];
        assert_eq!(accepted_upgrade(&head, false, &websocket), Ok(Some(websocket[0].value())));
        let key = head.headers[header::SEC_WEBSOCKET_KEY].to_str().unwrap();
        assert!(key.len() == 24 && key.ends_with("=="), "{key}");
        assert!("AQgw".contains(&key[21..22]), "{key}");
        for (method, protocol) in [
            (Method::CONNECT, None),
            (Method::CONNECT, Some("connect-udp")),
            (Method::GET, Some("websocket")),
        ] {
            let (head, is_one) = convert(method.clone(), protocol);
            assert!(
                !is_one && head.method == method && head.headers.is_empty(),
                "{method} {protocol:?}"
            );
        }
    }

    #[test]
    fn what_has_two_readings_is_refused() {
        let refused = |lines: &[(&str, &str)], has_body| {
            accepted_upgrade(&head(lines), has_body, &[Upgrade::WEBSOCKET]).unwrap_err()
        };
        let two = [("connection", "upgrade"), ("upgrade", "websocket"), ("upgrade", "websocket")];
        assert_eq!(refused(&two, false), ProxyError::Upgrade);
        assert!(matches!(refused(&[("upgrade", "websocket")], false), ProxyError::Malformed(_)));
        let near = [("connection", "upgrades"), ("upgrade", "websocket")];
        assert!(matches!(refused(&near, false), ProxyError::Malformed(_)));
        let both = [("connection", "upgrade"), ("upgrade", "websocket")];
        assert!(matches!(refused(&both, true), ProxyError::Malformed(_)));
    }

    #[test]
    fn only_what_was_asked_for_is_agreed_to() {
        let of = HeaderValue::from_static;
        let agreed = |lines: &[(&str, &str)]| task_accepts(&head(lines).headers, &of("websocket"));
        assert!(agreed(&[("upgrade", "WebSocket"), ("connection", "Upgrade")]));
        assert!(!agreed(&[("upgrade", "websocket")]));
        assert!(!agreed(&[("connection", "upgrade")]));
        assert!(!agreed(&[("upgrade", "x"), ("connection", "upgrade")]));
        assert!(!agreed(&[("upgrade", "websocket, x"), ("connection", "upgrade")]));
    }
}
