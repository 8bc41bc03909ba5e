//! The proxies in front of this one, and the forwarding headers that it trusts and sends.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use http::header::{self, HeaderName};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use serde::Deserialize;

use crate::config::network::IpNetwork;

/// The proxies in front of this one, and the forwarding headers that it trusts and sends.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "forwarded"))]
pub struct TrustedProxies {
    /// The networks of the proxies in front. 127.0.0.1 also covers Unix sockets.
    pub trusted: Vec<IpNetwork>,
    /// The headers that those proxies always set themselves. Other forwarding headers are removed.
    /// Do not name both `x-forwarded-for` and `forwarded`.
    #[cfg_attr(test, schemars(extend("default" = ["x-forwarded-for", "x-forwarded-proto"])))]
    pub headers: Vec<ForwardingHeader>,
    /// Whether tasks get `X-Forwarded-For`, `-Proto` and `-Host` besides `Forwarded`.
    pub x_forwarded: bool,
}

impl TrustedProxies {
    /// Returns true if the address belongs to a proxy in front of this one.
    pub fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(address))
    }

    /// Returns true if trusted proxies set this header themselves.
    pub fn trusts_header(&self, name: &HeaderName) -> bool {
        self.headers.iter().any(|trusted| trusted.0 == *name)
    }
}

impl Default for TrustedProxies {
    fn default() -> Self {
        // Nearly all proxies set these two. Many pass X-Forwarded-Host on from the client, and
        // applications build links from it.
        let headers = vec![ForwardingHeader(X_FORWARDED_FOR), ForwardingHeader(X_FORWARDED_PROTO)];
        Self { trusted: Vec::new(), headers, x_forwarded: true }
    }
}

/// The header with the addresses of the client and the proxies in between.
pub const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The header with the scheme of the client's own connection.
pub const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The header with the host that the client asked for.
pub const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// A forwarding header: `Forwarded`, `X-Real-IP` or a name that begins with `X-Forwarded-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingHeader(HeaderName);

impl ForwardingHeader {
    /// Returns true if the name is a forwarding header. Underscores count as hyphens, because
    /// gateway interfaces (CGI, WSGI) treat them alike.
    pub fn matches(name: &HeaderName) -> bool {
        let name = name.as_str().as_bytes();
        let begins = |start: &[u8]| {
            let same = |(a, b): (&u8, &u8)| a == b || (*a == b'_' && *b == b'-');
            name.len() >= start.len() && name.iter().zip(start).all(same)
        };
        match name {
            [b'f', ..] => name == header::FORWARDED.as_str().as_bytes(),
            [b'x', b'-' | b'_', ..] => {
                begins(b"x-forwarded-") || (begins(REAL_IP) && name.len() == REAL_IP.len())
            }
            _ => false,
        }
    }
}

const REAL_IP: &[u8] = b"x-real-ip";

read_from_text!(ForwardingHeader);

const NOT_FORWARDING: &str =
    "is not a forwarding header: use one such as x-forwarded-for, x-forwarded-proto or forwarded";

impl TextForm for ForwardingHeader {
    const PATTERN: Option<&str> = Some(
        r"^([fF][oO][rR][wW][aA][rR][dD][eE][dD]|[xX]-[rR][eE][aA][lL]-[iI][pP]|[xX]-[fF][oO][rR][wW][aA][rR][dD][eE][dD]-[A-Za-z0-9!#$%&'*+.^`|~-]*)$",
    );
}

impl FromStr for ForwardingHeader {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let name = HeaderName::try_from(text).ok();
        let name = name.filter(|name| Self::matches(name) && !text.contains('_'));
        name.map(Self).ok_or_else(|| InvalidText::new(text, NOT_FORWARDING))
    }
}

impl fmt::Display for ForwardingHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_headers_tell_where_a_request_comes_from() {
        for good in ["forwarded", "X-Forwarded-For", "x-forwarded-prefix", "x-real-ip"] {
            assert_eq!(good.parse::<ForwardingHeader>().unwrap().to_string(), good.to_lowercase());
        }
        for bad in ["", "from", "x-forwarded", "x-real-ip2", "x_forwarded_for", "x-forwarded-for,"]
        {
            assert!(bad.parse::<ForwardingHeader>().is_err(), "{bad}");
        }
        for alike in ["x_forwarded_for", "x-forwarded_host", "x_real_ip"] {
            assert!(ForwardingHeader::matches(&HeaderName::from_static(alike)), "{alike}");
        }
        assert!(!ForwardingHeader::matches(&HeaderName::from_static("x-forwardedfor")));
    }
}
