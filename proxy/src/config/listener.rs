//! The addresses on which a proxy listens, with their protocols.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;

use crate::config::error::{ProxyConfigError, reject};
use crate::config::limits::check_range;
use crate::config::network::IpNetwork;

/// An address on which the proxy listens, with its protocols.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerConfig {
    /// The address.
    pub address: ListenAddress,
    /// The TLS settings; without them the connection is unencrypted.
    pub tls: Option<ListenerTls>,
    /// The networks of load balancers that send a PROXY header. For them the header is mandatory;
    /// from all others it is a bad request. On a Unix socket, which has no addresses, any network
    /// means everyone.
    pub proxy_protocol: Vec<IpNetwork>,
    /// The HTTP/2 settings. HTTP/2 shares the port with HTTP/1.1: ALPN selects it with TLS, and the
    /// first bytes without TLS. With `None` only HTTP/1.1 is available.
    pub http2: Option<Http2Limits>,
    /// The most TLS handshakes at a time. Further clients are disconnected at once, because their
    /// handshakes would finish too late.
    pub handshakes: usize,
}

/// A handshake takes about 30 KB and a few hundred microseconds, so this is one second of work for
/// one core.
const HANDSHAKES: usize = 2048;

impl ListenerConfig {
    /// Creates a listener without TLS, for HTTP/1.1 and HTTP/2.
    pub fn new(address: ListenAddress) -> Self {
        Self {
            address,
            tls: None,
            proxy_protocol: Vec::new(),
            http2: Some(Http2Limits::default()),
            handshakes: HANDSHAKES,
        }
    }

    /// Rejects settings that cannot work.
    pub(super) fn check(&self) -> Result<(), ProxyConfigError> {
        if self.tls.as_ref().is_some_and(|tls| tls.certificates.is_empty()) {
            let address = &self.address;
            return reject(format!(
                "the listener at {address} has TLS but no certificate: add at least one"
            ));
        }
        let Some(Http2Limits { streams, stream_window, connection_window }) = self.http2 else {
            return Ok(());
        };
        let limits = [
            ("http2 streams", streams, 1, 10_000),
            // The initial window of RFC 9113 (6.9.2), and the largest one.
            ("http2 stream_window", stream_window, 0xffff, 0x7fff_ffff),
            ("http2 connection_window", connection_window, 0xffff, 0x7fff_ffff),
        ];
        for (name, value, min, max) in limits {
            check_range(name, value as usize, min, max)?;
        }
        Ok(())
    }
}

impl From<SocketAddr> for ListenerConfig {
    fn from(address: SocketAddr) -> Self {
        Self::new(ListenAddress::Tcp(address))
    }
}

/// An address that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// An IP address and port. Port 0 selects any free port.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix {
        /// The path. A stale socket there is replaced.
        path: PathBuf,
        /// The file mode, which decides who may connect.
        mode: u32,
    },
}

/// The default mode of a Unix socket: its user and group may connect.
pub const UNIX_MODE: u32 = 0o660;

const NOT_AN_ADDRESS: &str = "is not a listen address: use an IP address and port, such as 0.0.0.0:8080, or unix: and an absolute path";

impl TextForm for ListenAddress {
    const PATTERN: Option<&str> = Some(r"^(unix:/.{1,100}|.*:[0-9]{1,5})$");
}

impl FromStr for ListenAddress {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let refuse = || InvalidText::new(text, NOT_AN_ADDRESS);
        match text.strip_prefix("unix:") {
            Some(path) if path.starts_with('/') && path.len() < UNIX_PATH_MAX => {
                Ok(Self::Unix { path: path.into(), mode: UNIX_MODE })
            }
            Some(_) => Err(refuse()),
            None => text.parse().map(Self::Tcp).map_err(|_| refuse()),
        }
    }
}

/// The size of `sun_path` in the kernel, including the final zero.
const UNIX_PATH_MAX: usize = 108;

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix { path, .. } => write!(f, "unix:{}", path.display()),
        }
    }
}

/// The TLS settings of a listener, for TLS 1.2 and 1.3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerTls {
    /// At least one certificate. A client gets the first that matches its server name, or else the
    /// first of all.
    pub certificates: Vec<CertificateFiles>,
    /// The rules for client certificates.
    pub clients: ClientCertificates,
}

/// The files of a certificate and its key. They are reloaded when they change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate and its intermediates, in PEM.
    pub chain: PathBuf,
    /// The private key, in PEM.
    pub key: PathBuf,
}

/// The rules for client certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// The proxy requests no certificate.
    Off,
    /// A certificate is optional, but an invalid one ends the connection. This file has the trusted
    /// authorities, in PEM.
    Optional(PathBuf),
    /// A valid certificate is mandatory. This file has the trusted authorities, in PEM.
    Required(PathBuf),
}

impl ClientCertificates {
    /// Returns the file of the trusted authorities, if there is one.
    pub const fn authorities(&self) -> Option<&PathBuf> {
        match self {
            Self::Off => None,
            Self::Optional(authorities) | Self::Required(authorities) => Some(authorities),
        }
    }
}

/// The limits of an HTTP/2 connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Limits {
    /// Concurrent requests on one connection.
    pub streams: u32,
    /// The flow-control window of one request's body, in bytes.
    pub stream_window: u32,
    /// The flow-control window of the whole connection, in bytes.
    pub connection_window: u32,
}

impl Default for Http2Limits {
    fn default() -> Self {
        Self {
            // RFC 9113 recommends at least 100. Browsers and gRPC clients open another connection
            // beyond the limit.
            streams: 128,
            // Enough for 10 MB/s to a client 25 ms away. A connection with unread bodies holds at
            // most 1 MiB.
            stream_window: 256 << 10,
            connection_window: 1 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_port_or_a_file() {
        for good in ["0.0.0.0:8080", "[::1]:0", "unix:/run/proxy.sock"] {
            assert_eq!(good.parse::<ListenAddress>().unwrap().to_string(), good);
        }
        let long = format!("unix:/{}", "x".repeat(108));
        for bad in ["", "8080", "localhost:80", "unix:", "unix:proxy.sock", &long] {
            assert!(bad.parse::<ListenAddress>().is_err(), "{bad}");
        }
    }
}
