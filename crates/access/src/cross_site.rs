//! Refuses requests from web pages to a control port. Otherwise any page could command the cluster,
//! because browsers send a page's requests to any address that they can reach, including loopback.
//!
//! Two headers reveal such requests, and no page can forge them. `Origin` names the site of the
//! page. `Host` names it too if the site's own name was pointed at this port (DNS rebinding). So a
//! host name must be a known name of this port.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// The known names of a port. IP addresses and private names are always allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownHosts(BTreeSet<String>);

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CrossSiteError {
    /// The request comes from a page of another site.
    #[error(
        "requests from web pages of {0} are not allowed: send the request from a program, without the header `Origin`"
    )]
    Origin(String),
    /// The request is for an unknown host name.
    #[error(
        "unknown host name {0}: use the server's IP address, or start the server with \
         --known-host {0}"
    )]
    Host(String),
}

impl KnownHosts {
    /// Takes the known names. Ports after them are ignored.
    pub fn new<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> Self {
        Self(names.into_iter().map(|name| host(name.as_ref()).to_ascii_lowercase()).collect())
    }

    /// Checks the `Host` header or `:authority`. Browsers always send it.
    pub fn check(&self, authority: Option<&str>) -> Result<(), CrossSiteError> {
        let Some(authority) = authority else { return Ok(()) };
        let name = host(authority).trim_end_matches('.').to_ascii_lowercase();
        if is_address(&name) || is_private(&name) || self.0.contains(&name) {
            Ok(())
        } else {
            Err(CrossSiteError::Host(shorten(&name)))
        }
    }
}

/// Checks the `Origin` header. It must be missing, or name this port's own site.
pub fn check_origin(origin: Option<&str>, authority: Option<&str>) -> Result<(), CrossSiteError> {
    let Some(origin) = origin else { return Ok(()) };
    let site = origin.split_once("://").map(|(_, site)| site);
    match (site, authority) {
        (Some(site), Some(authority)) if site.eq_ignore_ascii_case(authority) => Ok(()),
        _ => Err(CrossSiteError::Origin(shorten(origin))),
    }
}

fn host(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !host.ends_with(':') => {
            host
        }
        _ => authority,
    }
}

fn is_address(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    bare.unwrap_or(host).parse::<IpAddr>().is_ok()
}

/// Returns true if nobody can own this name in the public DNS. It has a single label, such as a
/// service name in Kubernetes or Compose, or ends in a private domain.
fn is_private(host: &str) -> bool {
    match host.rsplit_once('.') {
        None => !host.is_empty(),
        Some((_, "arpa")) => host.ends_with(".home.arpa"),
        Some((_, last)) => PRIVATE.contains(&last),
    }
}

/// Top-level domains that nobody can register. They are reserved (RFC 6761, RFC 6762, ICANN's
/// `internal`) or common in private networks.
const PRIVATE: [&str; 9] =
    ["corp", "home", "internal", "lan", "local", "localdomain", "localhost", "svc", "test"];

/// Shortens a text from an untrusted client for an answer and a log line.
fn shorten(text: &str) -> String {
    text.chars().filter(|c| c.is_ascii_graphic()).take(100).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_an_address_a_private_name_or_a_known_one() {
        let known = KnownHosts::new(["Mandoline.Example.com:7400", "a.example"]);
        for good in [
            "127.0.0.1:7400",
            "10.0.0.7",
            "[::1]:7400",
            "[fe80::1]",
            "localhost:7400",
            "LOCALHOST",
            "assigner:7400",
            "assigner-0.assigner.prod.svc",
            "assigner.prod.svc.cluster.local.:7400",
            "mandoline.example.com",
            "a.example:1",
        ] {
            assert_eq!(known.check(Some(good)), Ok(()), "{good}");
        }
        for bad in
            ["evil.example.com:7400", "127.0.0.1.evil.com", "localhost.evil.com", "x.arpa", ""]
        {
            assert!(known.check(Some(bad)).is_err(), "{bad}");
        }
        assert_eq!(known.check(None), Ok(()));
    }

    #[test]
    fn an_origin_is_the_port_itself_or_foreign() {
        let here = Some("127.0.0.1:7400");
        assert_eq!(check_origin(None, here), Ok(()));
        assert_eq!(check_origin(Some("http://127.0.0.1:7400"), here), Ok(()));
        for foreign in
            ["http://evil.example", "http://127.0.0.1:3000", "null", "", "127.0.0.1:7400"]
        {
            let refused = check_origin(Some(foreign), here);
            assert_eq!(refused, Err(CrossSiteError::Origin(foreign.to_owned())), "{foreign}");
        }
        assert!(check_origin(Some("http://a"), None).is_err());
    }
}
