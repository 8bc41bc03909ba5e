//! The checks of a server's certificate. PostgreSQL has three levels, and rustls only the highest.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_cert::Certificate;
use x509_cert::der::{Decode as _, Encode as _};

/// The certificates that a server's certificate has to lead to.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: RootCertStore,
    /// Those that the user has named. A server may use one of them as its own.
    pub(super) pinned: Vec<CertificateDer<'static>>,
    pub(super) checks_name: bool,
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// Without one, the connection is encrypted, but anybody may be at its other end.
    pub(super) trust: Option<Trust>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(Trust { roots, pinned, checks_name }) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        // This very certificate proves more than a CA's signature and a name do. rustls would
        // refuse it, because OpenSSL marks a self-signed certificate as a CA.
        if pinned.contains(certificate) {
            let end = decode(certificate)?.tbs_certificate.validity.not_after;
            if end.to_unix_duration().as_secs() < now.as_secs() {
                return Err(CertificateError::Expired.into());
            }
            return Ok(ServerCertVerified::assertion());
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, self.algorithms.all)?;
        if *checks_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2 a scheme names no curve, so it may stand for several algorithms.
        let of_scheme = self.algorithms.mapping.iter().filter(|it| it.0 == signature.scheme);
        let is_valid = of_scheme
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|it| key.verify_signature(*it, message, signature.signature()).is_ok());
        if !is_valid {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// rustls reads only certificates of version 3, but PostgreSQL's manual leads to one of version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let key = decode(certificate)?.tbs_certificate.subject_public_key_info.to_der();
    Ok(key.map_err(|_| CertificateError::BadEncoding)?.into())
}

fn decode(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)
}

/// Says what to do about a failed handshake.
pub(super) fn advice(error: &Error) -> &'static str {
    use CertificateError::{
        Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
        NotValidYetContext, Other,
    };
    let Error::InvalidCertificate(fault) = error else {
        return "check the server's TLS settings, and any sslcert. The store needs TLS 1.2 or later, and a server key of RSA, P-256, P-384 or Ed25519";
    };
    let cause = match fault {
        Other(other) => other.0.downcast_ref(),
        _ => None,
    };
    match (fault, cause) {
        (Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }, _) => {
            "renew the server's certificate, or correct this host's clock"
        }
        (NotValidForName | NotValidForNameContext { .. }, _) => {
            "use a host name that the certificate has in its subjectAltName, because its CN does not count. Or give sslmode=verify-ca, with a CA of your own in sslrootcert"
        }
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "the server's certificate has X.509 version 1. Sign it again with a subjectAltName, or name a copy of that certificate itself in sslrootcert"
        }
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "the server's certificate is self-signed, or that of a CA. Name a copy of that certificate itself in sslrootcert, or give sslmode=no-verify to encrypt without a check"
        }
        _ => {
            "add sslrootcert=FILE with your provider's CA to the URL. To encrypt without a check, give sslmode=no-verify"
        }
    }
}
