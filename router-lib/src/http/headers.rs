//! The header fields between Mandoline's programs, and the hop-by-hop fields.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use mandoline_proto::metadata;

/// In a 421 response: the address of the key's owner, as far as the sender knows. It is for people;
/// no program connects to an address from a response.
pub const OWNER: HeaderName = HeaderName::from_static(metadata::OWNER);
/// In a 421 response: the generation of the sender's assignment, as `incarnation.number`.
pub const GENERATION: HeaderName = HeaderName::from_static(metadata::GENERATION);
/// In a 503 response: the id of the hand-off (`HandOffId`) by which the task is releasing the key's
/// slice. The task has done nothing. `mandoline-generation` is the generation of its assignment; a
/// newer one names the next owner.
pub const TRANSIT: HeaderName = HeaderName::from_static("mandoline-transit");
/// In a gate's 502 response: its server broke off before it answered. Callers treat that like a
/// broken connection to the task.
pub const BROKEN: HeaderName = HeaderName::from_static("mandoline-broken");
/// In a 502 or 503 response: a key could not be loaded or saved. Another task would fare no better,
/// so callers do not count it against this one.
pub const STORE_ERROR: HeaderName = HeaderName::from_static("mandoline-store-error");
/// In a request: an id that its client has chosen. A server that remembers the id with the
/// request's change lets the request take effect once, however often it comes.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// In a request to a gate: `Expect` is the proxy's own, so the gate answers it without the server.
pub const OWN_EXPECT: HeaderName = HeaderName::from_static("mandoline-own-expect");

/// In a request: the proxy spilled it to another task, since the key's owners are above the load
/// cap. The value is the generation of the proxy's assignment, as `incarnation.number`. The proxy
/// removes this field from clients' requests.
pub const SPILL: HeaderName = HeaderName::from_static("mandoline-spill");
/// In a response: the load that the task has served since it began, as
/// `requests=5120, units=5120.5`. The proxy does not pass it on.
pub const LOAD: HeaderName = HeaderName::from_static("mandoline-load");
/// In a response: the cost of this request in the job's units of load, such as `50`. The proxy
/// counts it, and does not pass it on.
pub const COST: HeaderName = HeaderName::from_static("mandoline-cost");

/// In a request: the number of hops left. A task without the key answers 421 at 0 hops. So does a
/// gateway at 1 hop, if the key lives in another region.
pub const HOPS: HeaderName = HeaderName::from_static("mandoline-hops");
/// In a request to a task with a `Keyed<T>`: the proxy has chosen the task by the assignment, and
/// will repeat the request if the task refuses it.
pub const ROUTED: HeaderName = HeaderName::from_static("mandoline-routed");

/// In a request from a proxy: the name of the client that it has authenticated.
pub const SUBJECT: HeaderName = HeaderName::from_static("mandoline-subject");
/// In a request from a proxy: the auth method that has accepted the request.
pub const AUTH: HeaderName = HeaderName::from_static("mandoline-auth");
/// In a request from a proxy: the client's identity, as a JSON web token that the proxy has signed.
pub const ASSERTION: HeaderName = HeaderName::from_static("mandoline-assertion");

/// The reason for a response that the proxy made itself (RFC 9209).
pub const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
const HTTP2_SETTINGS: HeaderName = HeaderName::from_static("http2-settings");

/// Fields that `Connection` must not remove, because the message depends on them.
const END_TO_END: [HeaderName; 5] = [
    header::HOST,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::VIA,
    header::FORWARDED,
];

/// Returns the number of hops left, if the request has the field. An invalid value is 0.
pub fn hops(headers: &HeaderMap) -> Option<u8> {
    let text = headers.get(HOPS)?.to_str().ok();
    Some(text.and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// Returns the first of the headers in which a proxy names a user, if a request has one of them in
/// any spelling.
pub fn identity_header(headers: &HeaderMap) -> Option<HeaderName> {
    let is_sent = |own: &HeaderName| headers.keys().any(|name| looks_like(name, own.as_str()));
    [SUBJECT, AUTH, ASSERTION].into_iter().find(is_sent)
}

/// Returns true if a server might take a header for a known one. CGI-style servers do not
/// distinguish `-` from other punctuation.
pub fn looks_like(name: &HeaderName, known: &str) -> bool {
    let plain = name.as_str().chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    name.as_str().len() == known.len() && plain.eq(known.chars())
}

/// Returns true if a response is a stream of server-sent events, without a known end.
pub fn is_event_stream(headers: &HeaderMap) -> bool {
    let media_type = |value: &HeaderValue| {
        let name = value.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
        name.trim_ascii().eq_ignore_ascii_case(b"text/event-stream")
    };
    headers.get(header::CONTENT_TYPE).is_some_and(media_type)
        && !headers.contains_key(header::CONTENT_LENGTH)
}

/// Returns true for the response of a gate whose server broke off.
pub fn is_broken<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::BAD_GATEWAY && response.headers().contains_key(BROKEN)
}

/// Returns true if a request has an id in [`IDEMPOTENCY_KEY`].
pub fn has_request_id(headers: &HeaderMap) -> bool {
    headers.get(IDEMPOTENCY_KEY).is_some_and(|id| !id.is_empty())
}

/// Returns true if a task's response does not tell its request's outcome: the change may not have
/// been saved, the key could not be loaded, or a gate got no proper response from its server. The
/// same request with the same id can find out.
pub fn is_inconclusive<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::BAD_GATEWAY || response.headers().contains_key(STORE_ERROR)
}

/// Removes the hop-by-hop fields (RFC 9110, 7.6.1) and those named in `Connection`.
#[inline]
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    if has_rare(headers, &header::CONNECTION) {
        for named in connection_options(headers) {
            if !END_TO_END.contains(&named) {
                headers.remove(named);
            }
        }
        headers.remove(header::CONNECTION);
    }
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        headers.remove(name);
    }
}

/// Looks for a header that few messages have. A scan of the names costs less than a hash lookup.
#[inline]
pub fn has_rare(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers.keys().any(|present| present == name)
}

/// Removes a header that few messages have.
pub fn remove_rare(headers: &mut HeaderMap, name: &HeaderName) -> Option<HeaderValue> {
    if has_rare(headers, name) { headers.remove(name) } else { None }
}

#[inline]
fn is_hop_by_hop(name: &HeaderName) -> bool {
    // Most fields show by their first letters that they are none of these.
    let may_be = matches!(
        name.as_str().as_bytes(),
        [b'h', b't', ..] | [b'k' | b't' | b'u', ..] | [b'p', b'r', ..]
    );
    may_be && HOP_BY_HOP.contains(name)
}

static HOP_BY_HOP: [HeaderName; 8] = [
    KEEP_ALIVE,
    PROXY_CONNECTION,
    HTTP2_SETTINGS,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
];

fn connection_options(headers: &HeaderMap) -> Vec<HeaderName> {
    let lines = headers.get_all(header::CONNECTION).iter();
    let options = lines.flat_map(|line| line.as_bytes().split(|b| *b == b','));
    options.filter_map(|option| HeaderName::from_bytes(option.trim_ascii()).ok()).collect()
}

/// Returns true if a list field has this member, ignoring case and parameters.
pub fn lists<'a>(lines: impl IntoIterator<Item = &'a HeaderValue>, member: &str) -> bool {
    lines.into_iter().flat_map(|line| line.as_bytes().split(|b| *b == b',')).any(|item| {
        let bare = item.split(|b| *b == b';').next().unwrap_or_default();
        bare.trim_ascii().eq_ignore_ascii_case(member.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines
            .iter()
            .map(|(name, value)| {
                (name.parse::<HeaderName>().unwrap(), HeaderValue::from_static(value))
            })
            .collect()
    }

    #[test]
    fn what_is_meant_for_one_hop_ends_there() {
        let mut all = headers(&[
            ("connection", "close, X-Mine"),
            ("connection", "host,content-length , b@d,"),
            ("x-mine", "1"),
            ("x-yours", "1"),
            ("host", "a"),
            ("content-length", "1"),
            ("keep-alive", "1"),
            ("proxy-connection", "1"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("http2-settings", "x"),
            ("proxy-authorization", "x"),
            ("trailer", "x"),
        ]);
        strip_hop_by_hop(&mut all);
        let mut left: Vec<&str> = all.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["content-length", "host", "trailer", "x-yours"]);
        for name in HOP_BY_HOP.clone() {
            let mut alone = HeaderMap::from_iter([(name, HeaderValue::from_static("x"))]);
            strip_hop_by_hop(&mut alone);
            assert!(alone.is_empty(), "{alone:?}");
        }
    }

    #[test]
    fn list_members_are_found_whatever_their_case_and_parameters() {
        let te = headers(&[("te", "gzip;q=0.5"), ("te", "deflate, Trailers;q=1")]);
        assert!(lists(te.get_all("te"), "trailers") && lists(te.get_all("te"), "GZIP"));
        assert!(!lists(te.get_all("te"), "trailer"));
    }
}
