//! IP networks in prefix notation, such as `10.0.0.0/8`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_shield::networks::parse_network;

/// An IP network, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpNetwork(IpNet);

impl IpNetwork {
    /// Returns true if the network contains the address. IPv4 addresses in IPv6 notation count as
    /// IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

read_from_text!(IpNetwork);

const NOT_A_NETWORK: &str = "is not a network: use an IP address, or a prefix such as 10.0.0.0/8 with zeros after the first 8 bits";

impl TextForm for IpNetwork {
    const NAME: Option<&str> = Some("network");
    const ABOUT: &str = "An IP address, or a network such as `10.0.0.0/8`.";
    const PATTERN: Option<&str> = Some(r"^[0-9a-fA-F.:]+(/[0-9]{1,3})?$");
}

impl FromStr for IpNetwork {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let network = parse_network(text).filter(|network| network.addr() == network.network());
        network.map(Self).ok_or_else(|| InvalidText::new(text, NOT_A_NETWORK))
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_the_addresses_that_begin_like_it() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("127.0.0.1", "127.0.0.1", "127.0.0.2"),
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("10.0.0.0/8", "::ffff:10.1.2.3", "::ffff:11.1.2.3"),
            ("fd00::/8", "fdff::1", "fe80::1"),
            ("::/0", "2001:db8::1", "10.0.0.1"),
            ("::1", "::1", "::2"),
        ] {
            let network: IpNetwork = network.parse().unwrap();
            assert!(network.contains(inside.parse().unwrap()), "{network} {inside}");
            assert!(!network.contains(outside.parse().unwrap()), "{network} {outside}");
            assert_eq!(network.to_string().parse(), Ok(network));
        }
    }

    #[test]
    fn what_is_no_network_is_refused() {
        for bad in [
            "",
            "10.0.0.0/33",
            "10.0.0.1/8",
            "::1/64",
            "::/129",
            "10.0.0.0/",
            "here",
            "10/8",
            "010.0.0.0/8",
        ] {
            assert!(bad.parse::<IpNetwork>().is_err(), "{bad}");
        }
    }
}
