//! The transport to tasks and servers: address, HTTP version and TLS.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::task::{Address, AddressError};

use crate::demanded_tls::OwnCertificate;
use crate::tls::UpstreamTls;

/// The transport to the tasks of a job, or to the servers of a pool.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpstreamTransport {
    /// The HTTP version.
    pub protocol: UpstreamProtocol,
    /// The TLS settings. Without them a connection is unencrypted, unless its task demands TLS.
    pub tls: Option<Arc<UpstreamTls>>,
    /// The certificate for such a task.
    pub own_certificate: Option<OwnCertificate>,
}

/// The HTTP version for tasks and servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpstreamProtocol {
    /// HTTP/2 for gRPC, which requires it. Otherwise HTTP/1.1, or the server's choice (ALPN) with
    /// TLS.
    #[default]
    Auto,
    /// HTTP/1.1 for everything.
    Http1,
    /// HTTP/2 for everything. With TLS the server has to agree; without TLS the proxy assumes it
    /// ("prior knowledge").
    Http2,
}

read_from_text!(schema if feature = "schema"; UpstreamProtocol);

impl TextForm for UpstreamProtocol {
    const NAME: Option<&str> = Some("protocol");
    const ABOUT: &str = "`http1`, `http2` or `auto`. `auto` means HTTP/2 for gRPC, and otherwise HTTP/1.1, or \
        with TLS the server's choice (ALPN).";
    const PATTERN: Option<&str> = Some(r"^(auto|http1|http2)$");
}

impl FromStr for UpstreamProtocol {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        match text {
            "auto" => Ok(Self::Auto),
            "http1" => Ok(Self::Http1),
            "http2" => Ok(Self::Http2),
            _ => Err(InvalidText::new(text, "is not a known protocol: use auto, http1 or http2")),
        }
    }
}

/// The address of a task, a gateway or a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Endpoint {
    /// `host:port`.
    Tcp(Address),
    /// `unix:/path`, a Unix socket on this machine.
    Unix(Arc<Path>),
}

/// The longest path of a Unix socket (`sun_path` on Linux, minus the final zero).
pub const UNIX_MAX_BYTES: usize = 107;

impl TextForm for Endpoint {
    const PATTERN: Option<&str> = Some(r"^(unix:/.+|.+:[0-9]{1,5})$");
}

impl FromStr for Endpoint {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let Some(path) = text.strip_prefix("unix:") else {
            let address =
                text.parse().map_err(|error: AddressError| InvalidText(error.to_string()));
            return address.map(Self::Tcp);
        };
        let is_good = path.starts_with('/')
            && path.len() <= UNIX_MAX_BYTES
            && path.bytes().all(|b| b.is_ascii_graphic() && b != b'"');
        if is_good {
            return Ok(Self::Unix(Path::new(path).into()));
        }
        let what = format!(
            "is not a valid socket path: use unix: and an absolute path of at most {UNIX_MAX_BYTES} bytes"
        );
        Err(InvalidText::new(path, what))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl Endpoint {
    /// Returns the value for the header `Host` of a request that has no other.
    pub fn host(&self) -> &str {
        self.address().map_or("localhost", Address::as_str)
    }

    /// Returns the address, unless this is a Unix socket.
    pub const fn address(&self) -> Option<&Address> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Unix(_) => None,
        }
    }
}

impl From<Address> for Endpoint {
    fn from(address: Address) -> Self {
        Self::Tcp(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_an_address_or_a_path() {
        for good in ["10.0.0.7:9000", "[::1]:80", "db.example:80", "unix:/run/app.sock"] {
            assert_eq!(good.parse::<Endpoint>().unwrap().to_string(), good);
        }
        let long = format!("unix:/{}", "x".repeat(UNIX_MAX_BYTES));
        for bad in ["", "10.0.0.7", "unix:", "unix:app.sock", "unix:/a b", "unix:/a\n", &long] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_protocol_has_one_name() {
        assert_eq!("http2".parse(), Ok(UpstreamProtocol::Http2));
        assert!(
            "h2".parse::<UpstreamProtocol>().is_err()
                && "HTTP1".parse::<UpstreamProtocol>().is_err()
        );
    }
}
