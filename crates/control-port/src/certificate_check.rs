//! Checks the TLS files of a process at its start, as its callers will check them. A fault would
//! otherwise show only in the logs of others. Some callers may accept what ours refuse, so each
//! fault is a warning.

use mandoline_access::certificate::{self, CertificateName};
use mandoline_access::tls_advice::advice;
use mandoline_distributor::cluster_tls::ClusterTls;
use rustls::RootCertStore;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;

/// Returns why the authority cannot be used, or why others would refuse the certificate.
pub fn fault_of_files(tls: &ClusterTls) -> Option<String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&tls.authority).flatten());
    if roots.is_empty() {
        return Some("--tls-ca has no certificate in PEM format, so no server is trusted: give the certificate of the authority".to_owned());
    }
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&tls.certificate).flatten().collect();
    let (own, others) = chain.split_first()?;
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let checked = ParsedCertificate::try_from(own).and_then(|own| {
        verify_server_cert_signed_by_trust_anchor(
            &own,
            &roots,
            others,
            UnixTime::now(),
            algorithms.all,
        )
    });
    match checked.err()? {
        // The others may trust another authority than this process does.
        rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => None,
        error => Some(format!("others will refuse --tls-cert: {}", advice(&error.to_string())?)),
    }
}

/// Returns why callers would refuse the certificate of a server at this `HOST:PORT`.
pub fn fault_of_name(tls: &ClusterTls, address: &str) -> Option<String> {
    fault_of_host(tls, address.rsplit_once(':')?.0.trim_matches(['[', ']']))
}

/// Returns why callers that expect this host name or IP address would refuse the certificate.
pub fn fault_of_host(tls: &ClusterTls, host: &str) -> Option<String> {
    let own = CertificateDer::from_pem_slice(&tls.certificate).ok()?;
    let Ok(name) = ServerName::try_from(host) else {
        return Some(format!("no certificate can be valid for {host:?}: give a host name"));
    };
    verify_server_name(&ParsedCertificate::try_from(&own).ok()?, &name).err()?;
    let names = certificate::parse(&own)?.names;
    let is_short_wildcard = |name: &CertificateName| matches!(name, CertificateName::Dns(name) if name.starts_with("*.") && name.matches('.').count() == 1);
    let why = match names.iter().find(|name| is_short_wildcard(name)) {
        Some(name) => format!(", since a wildcard such as {name} needs two labels after its star"),
        None => String::new(),
    };
    Some(format!(
        "--tls-cert is not valid for {host}{why}: make one with {host} in its subjectAltName"
    ))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use mandoline_distributor::certificates::ServerTls;

    use super::*;

    fn tls(certificate: &str, key: &str, authority: &str) -> ClusterTls {
        let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls");
        let [certificate, key, authority] =
            [certificate, key, authority].map(|name| std::fs::read(folder.join(name)).unwrap());
        ClusterTls { certificate, key, authority, ..ClusterTls::default() }
    }

    #[test]
    fn a_certificate_that_others_will_refuse_is_named_with_what_to_make() {
        for (certificate, authority, expected) in [
            ("authority.pem", "authority.pem", "basicConstraints=CA:FALSE"),
            ("unusable/by-p521.pem", "unusable/p521-authority.pem", "use an authority with RSA"),
            ("unusable/version-1.pem", "authority.pem", "it has version 1"),
            ("node.pem", "node.key", "--tls-ca has no certificate"),
        ] {
            let fault = fault_of_files(&tls(certificate, "node.key", authority)).unwrap();
            assert!(fault.contains(expected), "{certificate}: {fault}");
        }
        for authority in ["authority.pem", "callers.pem"] {
            assert_eq!(fault_of_files(&tls("node.pem", "node.key", authority)), None);
        }
    }

    #[test]
    fn files_that_no_port_can_use_are_named_with_what_to_make() {
        for (certificate, key, expected) in [
            ("node.pem", "unusable/p521.key", "make one with RSA of 2048"),
            ("node.pem", "unusable/password.key", "has a password"),
            ("unusable/version-1.pem", "node.key", "it has version 1"),
        ] {
            let error =
                ServerTls::new(&tls(certificate, key, "authority.pem"), false).err().unwrap();
            assert!(error.to_string().contains(expected), "{certificate}, {key}: {error}");
        }
    }

    #[test]
    fn a_name_that_the_certificate_lacks_is_named() {
        let fault = |file, address| fault_of_name(&tls(file, "node.key", "authority.pem"), address);
        assert_eq!(
            [fault("node.pem", "127.0.0.1:1"), fault("node.pem", "localhost:1")],
            [None, None]
        );
        assert!(fault("node.pem", "[::1]:1").unwrap().contains("with ::1 in its subjectAltName"));
        let wildcard = fault("unusable/by-p521.pem", "assigner-0.assigner:7400").unwrap();
        assert!(wildcard.contains("*.assigner needs two labels"), "{wildcard}");
    }
}
