//! The names that an access file expects in the certificate of a caller.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::certificate::CertificateName;
use crate::error::CallersError;

/// An entry under `certificates`: a URI, a host name, or `*.` and a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificatePattern {
    /// The spelling in the file. Nodes compare their files by it.
    written: String,
    rule: NameRule,
}

/// The names that a pattern matches. Host names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NameRule {
    Uri(String),
    Host(String),
    /// Each host directly below this domain.
    HostsOf(String),
}

impl CertificatePattern {
    pub(crate) const fn rule(&self) -> &NameRule {
        &self.rule
    }
}

impl NameRule {
    /// Returns the rule for exactly this name, if such a name can prove a caller.
    pub(crate) fn exactly(name: &CertificateName) -> Option<Self> {
        match name {
            CertificateName::Uri(uri) => Some(Self::Uri(uri.clone())),
            // A CA may guard URIs more strictly than host names.
            CertificateName::Dns(host) if host.contains(':') => None,
            CertificateName::Dns(host) => Some(Self::Host(host.clone())),
            CertificateName::Mail(_) | CertificateName::Ip(_) => None,
        }
    }

    /// Returns the wildcard that covers this host.
    pub(crate) fn wildcard(&self) -> Option<Self> {
        let Self::Host(host) = self else { return None };
        let (_, domain) = host.split_once('.')?;
        Some(Self::HostsOf(domain.to_owned()))
    }
}

impl FromStr for CertificatePattern {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let domain = text.strip_prefix("*.").filter(|domain| !domain.contains(':'));
        if domain.unwrap_or(text).contains('*') {
            return Err(CallersError::CertificateWildcard(text.to_owned()));
        }
        let is_address = text.parse::<IpAddr>().is_ok();
        let rule = match domain {
            Some(domain) if is_host_name(domain) => NameRule::HostsOf(domain.to_ascii_lowercase()),
            None if !is_address && is_host_name(text) => NameRule::Host(text.to_ascii_lowercase()),
            None if !is_address && is_uri(text) => NameRule::Uri(text.to_owned()),
            _ => return Err(CallersError::CertificateForm(text.to_owned())),
        };
        Ok(Self { written: text.to_owned(), rule })
    }
}

impl fmt::Display for CertificatePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written)
    }
}

fn is_host_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

/// Returns false also for a name as OpenSSL prints it, such as `DNS:ann.org`, and for a subject.
fn is_uri(text: &str) -> bool {
    let Some((scheme, _)) = text.split_once(':') else { return false };
    let is_printed = ["uri", "dns", "email", "ip"].iter().any(|it| scheme.eq_ignore_ascii_case(it));
    !is_printed && !scheme.contains('=') && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_a_uri_a_host_name_or_a_wildcard() {
        for (text, rule) in [
            ("spiffe://x/A=b@c", NameRule::Uri("spiffe://x/A=b@c".to_owned())),
            ("urn:uuid:7", NameRule::Uri("urn:uuid:7".to_owned())),
            ("Ann", NameRule::Host("ann".to_owned())),
            ("worker.1", NameRule::Host("worker.1".to_owned())),
            ("*.X.org", NameRule::HostsOf("x.org".to_owned())),
        ] {
            let pattern: CertificatePattern = text.parse().unwrap();
            assert_eq!((pattern.rule(), &*pattern.to_string()), (&rule, text));
        }
    }

    #[test]
    fn a_name_that_no_certificate_proves_is_refused() {
        let printed = ["URI:spiffe://x/ann", "DNS:ann.org", "CN=ann"];
        let others = ["ann@x.org", "10.0.0.1", "fd00::1", "ann,bob", "a b", "", "*."];
        for text in printed.into_iter().chain(others) {
            let refused = CallersError::CertificateForm(text.to_owned());
            assert_eq!(text.parse::<CertificatePattern>(), Err(refused));
        }
        for text in ["*", "a.*.org", "*.*.org", "spiffe://x/*", "*.x://y"] {
            let refused = CallersError::CertificateWildcard(text.to_owned());
            assert_eq!(text.parse::<CertificatePattern>(), Err(refused));
        }
    }
}
