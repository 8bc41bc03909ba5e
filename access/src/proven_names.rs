//! The names that a certificate proves. Rights depend on these alone.

use std::collections::BTreeMap;

use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::certificate::CertificateName;

/// Returns the host names and URIs of a verified certificate, in its order.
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
    use rustls_pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn callers_have_the_host_names_and_uris_of_their_certificate_in_its_order() {
        let pem = include_bytes!("../../tests/tls/caller-several.pem");
        let names = proven_names(&CertificateDer::from_pem_slice(pem).unwrap()).unwrap();
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["b.example.org", "spiffe://example.org/a", "*.a.example.org"]);
    }
}
