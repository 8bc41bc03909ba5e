//! Finds the client of a request in the forwarding headers of the proxies in front. Each proxy
//! appends the address of its own peer, so the chain is read from right to left. The first address
//! that is not a trusted proxy is the client. Everything left of it comes from the client itself
//! and is ignored.
//!
//! The proxy then writes new headers for the tasks from these addresses. Nothing else of the old
//! chain is forwarded.
//!
//! If a trusted proxy sends none of these headers, as with a balancer's health checks, it is the
//! client itself. These cases count in `mandoline_proxy_bad_chains`:
//!
//! - An entry has no address, such as `unknown`. The client is then the last address found.
//! - The chain is too long, and ends at the limit.
//! - The scheme or the host is invalid or repeated. The connection's scheme and the request's host
//!   count instead.
//!
//! If the connection began with a PROXY header, the peer is the address in that header.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use mandoline_upstream::request_head::{is_cgi_path_variable, is_host};

use crate::config::trusted_proxies::{
    ForwardingHeader, TrustedProxies, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO,
};
use crate::identity::client::{ClientInfo, ForwardedInfo};

/// The most proxies to follow: more than any service has in a row.
const HOPS_MAX: usize = 16;

/// Returns the client of a request: the peer of the connection, or the client named by it if the
/// peer is a trusted proxy. Returns false if that proxy's forwarding headers are invalid.
pub(crate) fn resolve_client(
    connected: Rc<ClientInfo>,
    headers: &HeaderMap,
    proxies: &TrustedProxies,
) -> (Rc<ClientInfo>, bool) {
    if !proxies.trusts(connected.address()) {
        return (connected, true);
    }
    let (info, is_valid) = read_forwarded(headers, proxies);
    (Rc::new(connected.with_forwarded(&info)), is_valid)
}

/// Removes forwarding headers that the proxy has evaluated or does not trust. Other headers of
/// trusted proxies stay.
///
/// A server that obeys `SCRIPT_NAME` or `PATH_INFO` serves another path than the routes and the
/// shield have seen. So only a trusted proxy may send them, to mount an application under a prefix.
pub(crate) fn strip_forwarding_headers(
    headers: &mut HeaderMap,
    connected: IpAddr,
    proxies: &TrustedProxies,
) {
    let is_evaluated = |name: &HeaderName| {
        [header::FORWARDED, X_FORWARDED_FOR, X_FORWARDED_PROTO, X_FORWARDED_HOST].contains(name)
    };
    let should_remove = |name: &&HeaderName| {
        if is_cgi_path_variable(name) {
            return !proxies.trusts(connected);
        }
        ForwardingHeader::matches(name)
            && (is_evaluated(name) || !proxies.trusts_header(name) || !proxies.trusts(connected))
    };
    let all: Vec<HeaderName> = headers.keys().filter(should_remove).cloned().collect();
    for name in all {
        headers.remove(name);
    }
}

/// Reads the forwarding headers of a trusted proxy. Returns false if a part is invalid; the parts
/// before it still count.
fn read_forwarded(headers: &HeaderMap, proxies: &TrustedProxies) -> (ForwardedInfo, bool) {
    let is_trusted = |name: &HeaderName| proxies.trusts_header(name);
    let mut info = ForwardedInfo::default();
    let mut is_valid = true;
    if is_trusted(&header::FORWARDED) {
        let lines = headers.get_all(header::FORWARDED).iter().rev();
        let elements = lines.flat_map(|line| split(line.as_bytes(), b',').into_iter().rev());
        let elements = elements.map(<[u8]>::trim_ascii).filter(|element| !element.is_empty());
        let mut client: &[u8] = &[];
        let entries = elements.map(|element| {
            client = element;
            pair(element, "for").and_then(address)
        });
        is_valid &= follow(entries, proxies, &mut info.hops);
        // The last element in use belongs to the client, unless it was invalid.
        if is_valid {
            let raw_proto = pair(client, "proto");
            let raw_host = pair(client, "host");
            info.proto = raw_proto.and_then(proto);
            info.host = raw_host.and_then(host);
            is_valid = raw_proto.is_some() == info.proto.is_some()
                && raw_host.is_some() == info.host.is_some();
        }
    } else if is_trusted(&X_FORWARDED_FOR) {
        let lines = headers.get_all(X_FORWARDED_FOR).iter().rev();
        let entries = lines.flat_map(|line| line.as_bytes().rsplit(|b| *b == b','));
        let entries = entries.map(<[u8]>::trim_ascii).filter(|entry| !entry.is_empty());
        is_valid &= follow(entries.map(address), proxies, &mut info.hops);
    }

    if is_trusted(&X_FORWARDED_PROTO) && headers.contains_key(X_FORWARDED_PROTO) {
        info.proto = single(headers, &X_FORWARDED_PROTO).and_then(proto);
        is_valid &= info.proto.is_some();
    }
    if is_trusted(&X_FORWARDED_HOST) && headers.contains_key(X_FORWARDED_HOST) {
        info.host = single(headers, &X_FORWARDED_HOST).and_then(host);
        is_valid &= info.host.is_some();
    }
    (info, is_valid)
}

/// Follows a chain from its end to the client. Returns false if an entry is invalid or the chain is
/// too long. `hops` begins with the client.
fn follow(
    entries: impl Iterator<Item = Option<IpAddr>>,
    proxies: &TrustedProxies,
    hops: &mut Vec<IpAddr>,
) -> bool {
    let mut is_valid = true;
    for entry in entries {
        let address = match entry {
            Some(address) if hops.len() < HOPS_MAX => address,
            _ => {
                is_valid = false;
                break;
            }
        };
        hops.push(address);
        if !proxies.trusts(address) {
            break;
        }
    }
    hops.reverse();
    is_valid
}

/// Parses an address with an optional port.
fn address(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?;
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let address = match bare {
        Some(bare) => IpAddr::V6(bare.parse().ok()?),
        None => text.parse().or_else(|_| text.parse().map(|with: SocketAddr| with.ip())).ok()?,
    };
    Some(address.to_canonical())
}

fn proto(text: &[u8]) -> Option<HeaderValue> {
    let known = ["http", "https", "ws", "wss"];
    let it = known.into_iter().find(|known| known.as_bytes().eq_ignore_ascii_case(text))?;
    Some(HeaderValue::from_static(it))
}

fn host(text: &[u8]) -> Option<HeaderValue> {
    if text.is_empty() || !is_host(text) {
        return None;
    }
    HeaderValue::from_bytes(text).ok()
}

/// Returns the value of a header that occurs exactly once.
fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a [u8]> {
    let mut lines = headers.get_all(name).iter();
    let (line, None) = (lines.next()?, lines.next()) else { return None };
    Some(line.as_bytes().trim_ascii())
}

/// Splits a text at a separator outside of quotes.
fn split(text: &[u8], at: u8) -> Vec<&[u8]> {
    let mut is_quoted = false;
    let parts = text.split(|byte| {
        is_quoted ^= *byte == b'"';
        *byte == at && !is_quoted
    });
    parts.collect()
}

/// Returns the value of a pair in an element of `Forwarded`, without its quotes. Returns `None` if
/// the pair occurs twice, because either could be the right one.
fn pair<'a>(element: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let pairs = split(element, b';').into_iter();
    let mut values = pairs.filter_map(|pair| {
        let at = pair.iter().position(|byte| *byte == b'=')?;
        let has_name = pair[..at].trim_ascii().eq_ignore_ascii_case(name.as_bytes());
        has_name.then(|| pair[at + 1..].trim_ascii())
    });
    let (value, None) = (values.next()?, values.next()) else { return None };
    value.strip_prefix(b"\"").map_or(Some(value), |rest| rest.strip_suffix(b"\""))
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::identity::client::{Host, Peer};

    fn proxies(headers: &[&str]) -> TrustedProxies {
        let trusted = ["10.0.0.0/8", "fd00::/8"].map(|network| network.parse().unwrap());
        let headers = headers.iter().map(|name| name.parse().unwrap()).collect();
        TrustedProxies { trusted: trusted.into(), headers, ..TrustedProxies::default() }
    }

    fn hops(name: &'static str, lines: &[&str]) -> (Vec<String>, bool) {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(name, line.parse().unwrap());
        }
        let (info, is_valid) = read_forwarded(&headers, &proxies(&[name]));
        (info.hops.iter().map(ToString::to_string).collect(), is_valid)
    }

    #[test]
    fn only_a_trusted_proxy_may_send_script_name() {
        for (connected, stays) in [("10.0.0.1", true), ("192.0.2.1", false)] {
            let mut headers = HeaderMap::new();
            headers.insert("script_name", HeaderValue::from_static("/app"));
            strip_forwarding_headers(&mut headers, connected.parse().unwrap(), &proxies(&[]));
            assert_eq!(headers.contains_key("script_name"), stays, "{connected}");
        }
    }

    #[test]
    fn the_client_is_the_right_most_that_is_not_trusted() {
        for (lines, found) in [
            (&[][..], &[][..]),
            (&["192.0.2.1"], &["192.0.2.1"]),
            (&["6.6.6.6, 192.0.2.1"], &["192.0.2.1"]),
            (&["6.6.6.6,192.0.2.1 , 10.0.0.1"], &["192.0.2.1", "10.0.0.1"]),
            (
                &["6.6.6.6", "192.0.2.1", "10.0.0.2,, 10.0.0.1"],
                &["192.0.2.1", "10.0.0.2", "10.0.0.1"],
            ),
            (&["10.0.0.2, 10.0.0.1"], &["10.0.0.2", "10.0.0.1"]),
            (&["192.0.2.1:5000, [fd00::1]:80"], &["192.0.2.1", "fd00::1"]),
            (&["2001:db8::1, [fd00::1], fd00::2"], &["2001:db8::1", "fd00::1", "fd00::2"]),
            (&["::ffff:192.0.2.1, ::ffff:10.0.0.1"], &["192.0.2.1", "10.0.0.1"]),
            // Entries that only the client vouches for are not even parsed.
            (&["nonsense, 192.0.2.1, 10.0.0.1"], &["192.0.2.1", "10.0.0.1"]),
        ] {
            let (all, is_valid) = hops("x-forwarded-for", lines);
            assert_eq!(
                (all, is_valid),
                (found.iter().map(|&hop| hop.to_owned()).collect(), true),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn what_cannot_be_followed_ends_the_chain() {
        for (line, found) in [
            ("192.0.2.1, unknown", &[][..]),
            ("192.0.2.1, unknown, 10.0.0.1", &["10.0.0.1"]),
            ("192.0.2.1, 10.0.0.300, 10.0.0.1", &["10.0.0.1"]),
            ("192.0.2.1, <script>, 10.0.0.1", &["10.0.0.1"]),
            ("192.0.2.1, 10.0.0.2:99999, 10.0.0.1", &["10.0.0.1"]),
            ("192.0.2.1, [10.0.0.2], 10.0.0.1", &["10.0.0.1"]),
        ] {
            let (all, is_valid) = hops("x-forwarded-for", &[line]);
            assert_eq!(
                (all, is_valid),
                (found.iter().map(|&hop| hop.to_owned()).collect(), false),
                "{line}"
            );
        }
        let many = ["10.0.0.1"; HOPS_MAX + 1].join(", ");
        assert_eq!(hops("x-forwarded-for", &[&many]).0.len(), HOPS_MAX);
        assert!(!hops("x-forwarded-for", &[&many]).1);
        assert!(hops("x-forwarded-for", &[&["10.0.0.1"; HOPS_MAX].join(", ")]).1);
    }

    #[test]
    fn forwarded_is_read_as_rfc_7239_has_it() {
        for (lines, found, is_valid) in [
            (&["for=192.0.2.1;proto=https"][..], &["192.0.2.1"][..], true),
            (
                &["for=6.6.6.6, For=\"192.0.2.1:80\" ; by=x", "for=10.0.0.1"],
                &["192.0.2.1", "10.0.0.1"],
                true,
            ),
            (&["for=\"[2001:db8::1]:80\", for=\"[fd00::1]\""], &["2001:db8::1", "fd00::1"], true),
            (&["for=6.6.6.6, by=\"a,b;for=7.7.7.7\";for=192.0.2.1"], &["192.0.2.1"], true),
            (&["for=192.0.2.1, for=_hidden, for=10.0.0.1"], &["10.0.0.1"], false),
            (&["for=192.0.2.1, proto=http"], &[], false),
            (&["for=192.0.2.1;for=10.0.0.1"], &[], false),
            (&["for=\"192.0.2.1"], &[], false),
            (&["for=\"192.0.2\\.1\""], &[], false),
        ] {
            let (all, sound) = hops("forwarded", lines);
            assert_eq!(
                (all, sound),
                (found.iter().map(|&hop| hop.to_owned()).collect(), is_valid),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn what_stands_beside_the_client_is_told_by_the_same_proxy() {
        let proto_and_host = |headers: &[&str], lines: &[(&'static str, &str)]| {
            let mut map = HeaderMap::new();
            for (name, value) in lines {
                map.append(*name, value.parse().unwrap());
            }
            let (info, is_valid) = read_forwarded(&map, &proxies(headers));
            let text =
                |value: Option<HeaderValue>| value.map(|value| value.to_str().unwrap().to_owned());
            (text(info.proto), text(info.host), is_valid)
        };
        let own = |text: &str| Some(text.to_owned());
        let line = "for=6.6.6.6;proto=http;host=evil, for=192.0.2.1;proto=HTTPS;host=\"a.org:8\", for=10.0.0.1;proto=http";
        assert_eq!(
            proto_and_host(&["forwarded"], &[("forwarded", line)]),
            (own("https"), own("a.org:8"), true)
        );
        let bad = "for=192.0.2.1;proto=gopher;host=\"a b\"";
        assert_eq!(proto_and_host(&["forwarded"], &[("forwarded", bad)]), (None, None, false));

        let both = [("x-forwarded-proto", "https"), ("x-forwarded-host", "a.org")];
        let all = ["x-forwarded-proto", "x-forwarded-host"];
        assert_eq!(proto_and_host(&all, &both), (own("https"), own("a.org"), true));
        assert_eq!(proto_and_host(&all[..1], &both), (own("https"), None, true));
        assert_eq!(proto_and_host(&[], &both), (None, None, true));
        for bad in [
            ("x-forwarded-proto", "https, http"),
            ("x-forwarded-host", "a b"),
            ("x-forwarded-host", ""),
        ] {
            assert_eq!(proto_and_host(&all, &[bad]), (None, None, false), "{bad:?}");
        }
        assert_eq!(proto_and_host(&all, &[both[0], both[0]]), (None, None, false));
    }

    #[test]
    fn no_chain_is_too_strange_to_be_read() {
        let pieces = [
            "for=",
            "192.0.2.1",
            "10.0.0.1",
            "\"",
            "\\",
            ",",
            ";",
            "=",
            " ",
            "[",
            "]",
            ":",
            "fd00::1",
            "proto",
            "host",
            "\u{e9}",
            "unknown",
            "80",
            "by=x",
        ];
        let mut prng = SplitMix64::seed_from_u64(1);
        for name in ["forwarded", "x-forwarded-for"] {
            let proxies = proxies(&[name]);
            for _ in 0..20_000 {
                let mut piece = || pieces[prng.next_u64() as usize % pieces.len()];
                let line: String = (0..12).map(|_| piece()).collect();
                let mut headers = HeaderMap::new();
                headers.insert(name, HeaderValue::from_bytes(line.as_bytes()).unwrap());
                let (info, _) = read_forwarded(&headers, &proxies);
                // All hops except the client are trusted, and the result fits a header.
                assert!(info.hops.iter().skip(1).all(|hop| proxies.trusts(*hop)), "{line}");
                let peer = Peer { address: None, is_https: false, identity: None };
                let client = ClientInfo::new(&peer).with_forwarded(&info);
                client.forwarded(&Host(HeaderValue::from_static("")));
            }
        }
    }
}
