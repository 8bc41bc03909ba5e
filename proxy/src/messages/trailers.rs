//! Removes trailers whose names belong into the head, in both directions. A recipient that merges
//! trailers into the head would trust them, although they have passed none of the checks for heads
//! (RFC 9110, 6.5.1).

use http::header::{self, HeaderMap, HeaderName};

use crate::messages::verified_headers::dashed;

/// Removes trailers that belong into the head.
pub(crate) fn strip(trailers: &mut HeaderMap) {
    let named: Vec<HeaderName> =
        trailers.keys().filter(|name| is_for_heads(name)).cloned().collect();
    for name in named {
        trailers.remove(name);
    }
}

fn is_for_heads(name: &HeaderName) -> bool {
    // Most trailers are the status of a call.
    if name.as_str().starts_with("grpc-") {
        return false;
    }
    let plain = dashed(name.as_str());
    FOR_HEADS.iter().any(|known| *known == *plain)
        || FAMILIES.iter().any(|family| plain.starts_with(family))
}

/// Headers for framing, routing and authentication, and those for a single hop.
static FOR_HEADS: [HeaderName; 17] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::CONTENT_RANGE,
    header::CONTENT_TYPE,
    header::COOKIE,
    header::EXPECT,
    header::FORWARDED,
    header::HOST,
    header::RANGE,
    header::SET_COOKIE,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::VIA,
];

/// Prefixes of the headers between proxies and tasks.
const FAMILIES: [&str; 4] = ["keep-alive", "mandoline-", "proxy-", "x-forwarded-"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_for_heads_is_no_trailer() {
        let mut trailers = HeaderMap::new();
        for name in [
            "grpc-status",
            "content-length",
            "x-forwarded-host",
            "mandoline-spill",
            "mandoline_subject",
            "mandoline.auth",
            "x-sum",
        ] {
            trailers.insert(name, header::HeaderValue::from_static("7"));
        }
        strip(&mut trailers);
        let mut left: Vec<&str> = trailers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["grpc-status", "x-sum"]);
    }
}
