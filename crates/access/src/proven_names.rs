//! The names that a certificate proves. Rights depend on these alone.

use std::collections::BTreeMap;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, TrustAnchor};
use webpki::{EndEntityCert, anchor_from_trusted_cert};

use crate::certificate::{self, CertificateName};

/// The subjects of a port's trusted CAs that have name constraints.
#[derive(Clone, Debug, Default)]
pub struct ConstrainedRoots(Vec<Vec<u8>>);

impl ConstrainedRoots {
    /// Finds them among all CAs that a port trusts.
    pub fn among(roots: &[TrustAnchor<'_>]) -> Self {
        let constrained = roots.iter().filter(|root| root.name_constraints.is_some());
        Self(constrained.map(|root| root.subject.to_vec()).collect())
    }

    /// Finds them in a PEM file with all CAs that a port trusts.
    pub fn in_pem(pem: &[u8]) -> Self {
        let roots: Vec<_> = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let roots: Vec<_> = roots.iter().flat_map(anchor_from_trusted_cert).collect();
        Self::among(&roots)
    }

    /// Returns the host names and URIs of a verified certificate, in its order.
    ///
    /// A CA without name constraints may sign any name. So if the chain has none, host names count
    /// even if they are no valid DNS names, such as `worker.1`.
    pub fn proven_names(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Vec<CertificateName>, &'static str> {
        let valid_names = proven_names(own)?;
        let is_unconstrained =
            intermediates.iter().chain([own]).all(|der| self.is_unconstrained(der));
        if !is_unconstrained {
            return Ok(valid_names);
        }
        let Some(mut facts) = certificate::parse(own) else { return Ok(valid_names) };
        facts
            .names
            .retain(|name| matches!(name, CertificateName::Dns(_)) || valid_names.contains(name));
        Ok(facts.names)
    }

    /// Returns true if a certificate has no name constraints, and no root with some has issued it.
    fn is_unconstrained(&self, der: &CertificateDer<'_>) -> bool {
        anchor_from_trusted_cert(der).is_ok_and(|it| it.name_constraints.is_none())
            && EndEntityCert::try_from(der)
                .is_ok_and(|it| self.0.iter().all(|root| root != it.issuer()))
    }
}

/// Returns the valid DNS names and URIs of a verified certificate, in its order.
///
/// They come from webpki, because another parser might find a name that the CA's name constraints
/// were never checked against.
pub fn proven_names(der: &CertificateDer<'_>) -> Result<Vec<CertificateName>, &'static str> {
    let certificate = EndEntityCert::try_from(der).map_err(|_| "its certificate cannot be read")?;
    let hosts = certificate
        .valid_dns_names()
        .map(|host| (host.as_ptr(), CertificateName::Dns(host.to_ascii_lowercase())));
    let uris = certificate
        .valid_uri_names()
        .filter(|uri| uri.bytes().all(|byte| byte.is_ascii_graphic()))
        .map(|uri| (uri.as_ptr(), CertificateName::Uri(uri.to_owned())));
    // The first name that an access file has decides who calls. All names point into `der`.
    let in_order: BTreeMap<_, _> = hosts.chain(uris).collect();
    Ok(in_order.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_have_the_host_names_and_uris_of_their_certificate_in_its_order() {
        let pem = include_bytes!("../../../tests/tls/caller-several.pem");
        let names = proven_names(&CertificateDer::from_pem_slice(pem).unwrap()).unwrap();
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["b.example.org", "spiffe://example.org/a", "*.a.example.org"]);
    }

    #[test]
    fn an_invalid_dns_name_counts_only_in_a_chain_without_name_constraints() {
        let pem = include_bytes!("../../../tests/tls/constraints.pem");
        let all: Vec<_> = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let roots: Vec<_> = all[..2].iter().flat_map(anchor_from_trusted_cert).collect();
        for roots in [ConstrainedRoots::among(&roots), ConstrainedRoots::in_pem(pem)] {
            for (issuer, own, intermediates, expected) in [
                ("a free root", 4, &[][..], "worker.1 a.example.org *.internal"),
                ("a constrained root", 5, &[], "a.example.org"),
                ("a constrained intermediate", 6, &all[2..3], "a.example.org"),
                ("an intermediate of a constrained root", 7, &all[3..4], "a.example.org"),
            ] {
                let names = roots.proven_names(&all[own], intermediates).unwrap();
                let names: Vec<String> = names.iter().map(ToString::to_string).collect();
                assert_eq!(names.join(" "), expected, "{issuer}");
            }
        }
    }
}
