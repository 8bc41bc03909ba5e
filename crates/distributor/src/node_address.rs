//! The address of an assigner node: one host, and a port for each kind of caller.

use std::fmt;
use std::str::FromStr;

use mandoline_core::model::task::{Address, AddressError};

/// The default port for callers and operators.
pub const CLIENT_PORT: u16 = 7400;
/// The default port for a node's peers.
pub const PEER_PORT: u16 = 7401;

/// The address of a node: one host, a port for callers and one for peers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeAddress {
    /// Where callers and operators reach it.
    pub client: Address,
    /// Where its peers reach it.
    pub peer: Address,
}

/// The error for an invalid node address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} names no node: give HOST, HOST:PEER_PORT or HOST:CLIENT_PORT/PEER_PORT, such as 10.0.0.7:7400/7401"
)]
pub struct NodeAddressError {
    text: String,
    source: AddressError,
}

impl FromStr for NodeAddress {
    type Err = NodeAddressError;

    /// Reads `HOST`, `HOST:PEER_PORT` (callers use the port before it), or
    /// `HOST:CLIENT_PORT/PEER_PORT`.
    fn from_str(text: &str) -> Result<Self, NodeAddressError> {
        let bad = |source| NodeAddressError { text: text.chars().take(300).collect(), source };
        let address = |text: String| text.parse::<Address>().map_err(bad);
        let has_port = !text.ends_with(']') && text.contains(':');
        if !has_port {
            let [client, peer] = [CLIENT_PORT, PEER_PORT].map(|port| format!("{text}:{port}"));
            return Ok(Self { client: address(client)?, peer: address(peer)? });
        }
        if let Some((client, peer_port)) = text.split_once('/') {
            let client = address(client.to_owned())?;
            let (host, _) = client.as_str().rsplit_once(':').expect("an address has a port");
            let peer = address(format!("{host}:{peer_port}"))?;
            return Ok(Self { client, peer });
        }
        let peer = address(text.to_owned())?;
        let (host, port) = peer.as_str().rsplit_once(':').expect("an address has a port");
        let before = port.parse::<u16>().expect("an address has a port in range") - 1;
        let client = address(format!("{host}:{before}"))?;
        Ok(Self { client, peer })
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, port) = self.peer.as_str().rsplit_once(':').expect("an address has a port");
        write!(f, "{}/{port}", self.client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seat_is_a_host_with_one_or_two_ports() {
        for (text, full) in [
            ("10.0.0.7", "10.0.0.7:7400/7401"),
            ("10.0.0.7:7411", "10.0.0.7:7410/7411"),
            ("node-1:80/90", "node-1:80/90"),
            ("[::1]", "[::1]:7400/7401"),
            ("[::1]:81", "[::1]:80/81"),
        ] {
            let node: NodeAddress = text.parse().unwrap();
            assert_eq!(node.to_string(), full);
            assert_eq!(full.parse(), Ok(node));
        }
        for bad in ["", ":80", "a:1", "a:80/", "a:80/x", "a b"] {
            assert!(bad.parse::<NodeAddress>().is_err(), "{bad}");
        }
    }
}
