//! The client of a request, and the host that it asks for.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use http::header::HeaderValue;

use crate::config::condition_index::ClientFindings;
use crate::upstreams::tls::CertificateIdentity;

/// The client of a request: the peer of the connection, or the client that a trusted proxy names.
pub(crate) struct ClientInfo {
    // The `for=...;proto=...` elements of all hops, shared by all requests with the same chain.
    prefix: String,
    // The same information for the `X-Forwarded-*` headers.
    x_for: HeaderValue,
    x_proto: HeaderValue,
    // The host that the client asked for, if a proxy in front has changed it.
    x_host: Option<HeaderValue>,
    address: IpAddr,
    /// The subject of the client's certificate, if it presented one.
    pub(crate) identity: Option<Rc<CertificateIdentity>>,
    // The latest value of `Forwarded`, with its host. A client's requests usually name the same
    // host.
    forwarded: RefCell<Option<(HeaderValue, HeaderValue)>>,
    /// The shield's cached results for the client.
    pub(crate) findings: ClientFindings,
}

/// The forwarding information from a trusted proxy.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ForwardedInfo {
    /// The client, followed by the proxies between it and this one.
    pub(crate) hops: Vec<IpAddr>,
    pub(crate) proto: Option<HeaderValue>,
    pub(crate) host: Option<HeaderValue>,
}

/// The other end of a connection.
pub(crate) struct Peer {
    /// None on a Unix socket.
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_https: bool,
    /// The subject of the client's certificate, if it presented one.
    pub(crate) identity: Option<Rc<CertificateIdentity>>,
}

impl ClientInfo {
    /// Creates the client of a connection. A client on a Unix socket gets the loopback address.
    ///
    /// In `Forwarded`, such a client is `for=unknown`.
    pub(crate) fn new(peer: &Peer) -> Self {
        let Peer { address, is_https, ref identity } = *peer;
        let proto = if is_https { "https" } else { "http" };
        let prefix = match address {
            Some(address) => format!("{};proto={proto}", node(address)),
            None => format!("for=unknown;proto={proto}"),
        };
        let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        Self {
            prefix,
            x_for: visible(address.to_canonical().to_string()),
            x_proto: HeaderValue::from_static(proto),
            x_host: None,
            address,
            identity: identity.clone(),
            forwarded: RefCell::default(),
            findings: ClientFindings::default(),
        }
    }

    /// Returns the client on whose behalf this one, a trusted proxy, sends a request.
    pub(crate) fn with_forwarded(&self, info: &ForwardedInfo) -> Self {
        let ForwardedInfo { hops, proto, host } = info;
        let mut prefix = String::new();
        let mut x_for = String::new();
        for (index, hop) in hops.iter().enumerate() {
            prefix.push_str(&node(*hop));
            if index == 0 {
                let proto = proto.as_ref().and_then(|proto| proto.to_str().ok());
                let host = host.as_ref().and_then(|host| host.to_str().ok());
                if let Some(proto) = proto {
                    prefix.extend([";proto=", proto]);
                }
                if let Some(host) = host {
                    prefix.extend([";host=", &*quoted(host)]);
                }
            }
            prefix.push_str(", ");
            write!(x_for, "{hop}, ").expect("writing to a string does not fail");
        }
        prefix.push_str(&self.prefix);
        x_for.push_str(self.x_for.to_str().unwrap_or_default());
        Self {
            prefix,
            x_for: visible(x_for),
            x_proto: proto.as_ref().unwrap_or(&self.x_proto).clone(),
            x_host: host.clone(),
            address: hops.first().copied().unwrap_or(self.address),
            identity: self.identity.clone(),
            forwarded: RefCell::default(),
            findings: ClientFindings::default(),
        }
    }

    /// Returns true if the client itself speaks TLS, to this proxy or to a trusted one in front.
    pub(crate) fn is_https(&self) -> bool {
        self.x_proto.as_bytes().eq_ignore_ascii_case(b"https")
    }

    pub(crate) const fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the address as text, which is the beginning of `X-Forwarded-For`.
    pub(crate) fn address_text(&self) -> HeaderValue {
        let chain = self.x_for.as_bytes();
        match chain.iter().position(|byte| *byte == b',') {
            Some(end) => {
                HeaderValue::from_bytes(&chain[..end]).expect("a part of a header is valid")
            }
            None => self.x_for.clone(),
        }
    }

    /// Returns the value of `Forwarded`.
    pub(crate) fn forwarded(&self, host: &Host) -> HeaderValue {
        let mut latest = self.forwarded.borrow_mut();
        if let Some((_, forwarded)) = latest.as_ref().filter(|(known, _)| *known == host.0) {
            return forwarded.clone();
        }
        let prefix = &self.prefix;
        let forwarded = visible(match host.as_str() {
            None => prefix.clone(),
            Some(host) => format!("{prefix};host={}", quoted(host)),
        });
        // A copy, because the host's value shares the memory of the whole head.
        let host = HeaderValue::from_bytes(host.0.as_bytes()).expect("a part of a header is valid");
        *latest = Some((host, forwarded.clone()));
        forwarded
    }

    /// Returns the host that the client asked for, if a trusted proxy in front has changed it.
    pub(crate) const fn forwarded_host(&self) -> Option<&HeaderValue> {
        self.x_host.as_ref()
    }

    /// Returns the values of `X-Forwarded-For`, `-Proto` and `-Host`.
    pub(crate) fn x_forwarded(&self, host: &Host) -> [HeaderValue; 3] {
        let host = self.x_host.as_ref().unwrap_or(&host.0);
        [&self.x_for, &self.x_proto, host].map(HeaderValue::clone)
    }
}

/// Formats an address for `Forwarded`.
fn node(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(v4) => format!("for={v4}"),
        IpAddr::V6(v6) => format!("for=\"[{v6}]\""),
    }
}

/// Quotes a host that has a port or an IPv6 address, because those are not tokens. No host contains
/// a quote itself: see `is_host`.
fn quoted(host: &str) -> Cow<'_, str> {
    if host.contains([':', '[']) { format!("\"{host}\"").into() } else { host.into() }
}

fn visible(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("addresses and checked hosts fit a header")
}

/// The host of a request, from an absolute target or else from `Host`.
#[derive(Clone, Debug)]
pub(crate) struct Host(pub(crate) HeaderValue);

impl Host {
    pub(crate) fn as_str(&self) -> Option<&str> {
        // `is_host` admits only ASCII, and `from_utf8` is faster than `to_str`.
        str::from_utf8(self.0.as_bytes()).ok().filter(|host| !host.is_empty())
    }
}
