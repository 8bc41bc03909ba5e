//! The certificates of clients. A port with an access file asks for one, and demands none.
//!
//! An invalid certificate never aborts a handshake, because the client would learn only that TLS
//! failed. So the port checks the certificate after the handshake, and gives the reason when it
//! refuses a call.
//!
//! A connection ends when its certificate expires or is revoked, and the caller connects again with
//! the certificate in its files. Only connections between assigners outlast an expired certificate.
//! A task checks a certificate only when its caller begins to follow the job.

use std::sync::Arc;

use mandoline_access::certificate::CertificateName;
use mandoline_access::proven_names::ConstrainedRoots;
use mandoline_access::tls_advice::advice;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, DistinguishedName,
    RootCertStore, SignatureScheme,
};

/// The names in a client's certificate, or what is wrong with it.
pub type ClientNames = Result<Vec<CertificateName>, &'static str>;

/// Checks the certificates of clients.
#[derive(Clone, Debug)]
pub struct ClientCertificates {
    verifier: Arc<dyn ClientCertVerifier>,
    constrained: ConstrainedRoots,
}

impl ClientCertificates {
    /// Trusts the authorities of a PEM file, without the certificates of the revocation lists in
    /// another one.
    pub fn new(authorities: &[u8], revoked: &[u8]) -> Result<Self, VerifierBuilderError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authorities).flatten());
        let constrained = ConstrainedRoots::among(&roots.roots);
        let lists = CertificateRevocationListDer::pem_slice_iter(revoked)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| VerifierBuilderError::InvalidCrl(CertRevocationListError::ParseError))?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = verifier.with_crls(lists).allow_unknown_revocation_status();
        Ok(Self { verifier: verifier.build()?, constrained })
    }

    /// Returns the verifier for handshakes.
    pub(crate) fn for_handshakes(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::new(HandshakeVerifier(Arc::clone(&self.verifier)))
    }

    /// Returns the names in the certificate of a client.
    pub fn names(&self, chain: &[CertificateDer<'_>]) -> Option<ClientNames> {
        self.names_at(chain, UnixTime::now())
    }

    /// Returns the names as of a time.
    pub(crate) fn names_at(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<ClientNames> {
        let (own, others) = chain.split_first()?;
        if let Err(error) = self.verifier.verify_client_cert(own, others, now) {
            return Some(Err(explain(&error)));
        }
        Some(self.constrained.proven_names(own, others))
    }
}

/// Says what is wrong with a certificate, and what to do.
fn explain(error: &rustls::Error) -> &'static str {
    use CertificateError::{
        Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYet,
        NotValidYetContext, Revoked, UnknownIssuer,
    };
    let advice = advice(&error.to_string());
    let rustls::Error::InvalidCertificate(error) = error else {
        return "its certificate cannot be read";
    };
    match error {
        Expired | ExpiredContext { .. } => "its certificate has expired: renew it",
        NotValidYet | NotValidYetContext { .. } => {
            "its certificate is not valid yet: compare the clocks of both machines"
        }
        Revoked => "its certificate is revoked: get a new one",
        UnknownIssuer => "its certificate is from another authority than this server's --tls-ca",
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "its certificate is only for servers: get one with the extended key usage clientAuth"
        }
        _ => advice.unwrap_or("its certificate is invalid"),
    }
}

/// Accepts every certificate whose key the client has.
#[derive(Debug)]
struct HandshakeVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for HandshakeVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_certificate_without_a_name_says_what_to_do() {
        let file = |name: &str| {
            let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls");
            std::fs::read(folder.join(name)).unwrap()
        };
        let known = ClientCertificates::new(&file("callers.pem"), &file("callers.crl")).unwrap();
        // The certificates are valid from 2020 on.
        let begins = 1_577_836_800;
        let today = begins + 7 * 365 * 86_400;
        for (name, now, expected) in [
            ("ann", today, None),
            ("ann", begins, None),
            ("ann", begins - 3_600, Some("not valid yet: compare the clocks")),
            ("expired", today, Some("has expired: renew it")),
            ("revoked", today, Some("is revoked: get a new one")),
            ("foreign", today, Some("is from another authority")),
        ] {
            let chain = [CertificateDer::from_pem_slice(&file(&format!("caller-{name}.pem")))];
            let time = UnixTime::since_unix_epoch(Duration::from_secs(now));
            let names = known.names_at(&chain.map(Result::unwrap), time).unwrap();
            let why = names.err().unwrap_or_default();
            assert!(why.contains(expected.unwrap_or_default()), "{name} at {now}: {why}");
            assert_eq!(why.is_empty(), expected.is_none(), "{name} at {now}: {why}");
        }
    }

    #[test]
    fn a_client_has_a_name_that_is_no_valid_dns_name() {
        let pem = include_bytes!("../../../tests/tls/constraints.pem");
        let worker = CertificateDer::pem_slice_iter(pem).nth(4).unwrap().unwrap();
        let in_2033 = UnixTime::since_unix_epoch(Duration::from_secs(2_000_000_000));
        let names = ClientCertificates::new(pem, b"").unwrap().names_at(&[worker], in_2033);
        assert_eq!(names.unwrap().unwrap()[0].to_string(), "worker.1");
    }
}
