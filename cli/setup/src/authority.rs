//! The cluster's CA: it signs certificates, and the list of those that are revoked.

use std::net::IpAddr;
use std::time::Duration;

use mandoline_access::certificate::now;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use crate::files::digest;

/// What callers expect in the certificate of a gate. All hosts must agree, so it never changes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GateProof {
    /// The name of its service. With its host's address, a server could pose as the assigner there.
    Name,
    /// For the first service of a roster of format 1.
    #[default]
    Address,
}

/// The holder of a certificate.
pub(crate) struct Subject {
    /// A name for people.
    pub(crate) title: String,
    /// The name that gives it rights.
    pub(crate) uri: String,
    /// What its callers expect, if it has any.
    pub(crate) server_name: Option<ServerName>,
}

pub(crate) enum ServerName {
    Host(String),
    Address(IpAddr),
}

/// The CA's private key.
pub(crate) struct Authority(KeyPair);

impl Authority {
    pub(crate) fn generate() -> Self {
        Self(generate_key())
    }

    /// Reads a key on any curve. The CA of an older folder has P-384, and signs with that.
    pub(crate) fn from_pem(key: &str) -> Option<Self> {
        KeyPair::from_pem(key).ok().map(Self)
    }

    pub(crate) fn key_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns a name that tells this CA, and so its cluster, from all others.
    pub(crate) fn fingerprint(&self) -> String {
        digest(self.0.public_key_raw())[..16].to_owned()
    }

    /// Signs the CA's own certificate.
    pub(crate) fn certify_itself(&self) -> String {
        self.own_params().self_signed(&self.0).expect(CAN_SIGN).pem()
    }

    /// Returns a new certificate, followed by its private key. `until` is in seconds since 1970.
    pub(crate) fn issue(&self, subject: Subject, serial: u64, until: i64) -> String {
        let mut params = params(&subject.title, until);
        params.serial_number = Some(serial.into());
        params.use_authority_key_identifier_extension = true;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![DigitalSignature];
        params.extended_key_usages = vec![ClientAuth];
        params.subject_alt_names = vec![SanType::URI(subject.uri.try_into().expect("it is ASCII"))];
        let server_name = subject.server_name.map(|name| match name {
            ServerName::Host(name) => SanType::DnsName(name.try_into().expect("it is ASCII")),
            ServerName::Address(address) => SanType::IpAddress(address),
        });
        if let Some(name) = server_name {
            params.extended_key_usages.push(ServerAuth);
            params.subject_alt_names.push(name);
        }
        let key = generate_key();
        let issuer = Issuer::new(self.own_params(), &self.0);
        params.signed_by(&key, &issuer).expect(CAN_SIGN).pem() + &key.serialize_pem()
    }

    /// Signs a revocation list. It lasts as long as the CA, because nothing would renew it.
    pub(crate) fn revoke(&self, serials: &[u64]) -> String {
        let own = self.own_params();
        let entry = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: own.not_before,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: own.not_before,
            next_update: own.not_after,
            crl_number: (serials.len() as u64 + 1).into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&Issuer::new(own, &self.0)).and_then(|it| it.pem()).expect(CAN_SIGN)
    }

    fn own_params(&self) -> CertificateParams {
        let name = format!("Mandoline CA {}", self.fingerprint());
        let mut params = params(&name, now() + AUTHORITY_SECONDS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyCertSign, CrlSign];
        params
    }
}

/// Makes a P-256 key. rcgen's default is P-384, for which ring has no optimised code, so that each
/// TLS handshake would take several times the CPU time.
fn generate_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect(CAN_SIGN)
}

fn params(name: &str, until: i64) -> CertificateParams {
    let time = |at: i64| date_time_ymd(1970, 1, 1) + Duration::from_secs(at.unsigned_abs());
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    // A host's clock may be behind, or in the wrong time zone.
    params.not_before = time(now() - DAY_SECONDS);
    params.not_after = time(until);
    params
}

pub(crate) const DAY_SECONDS: i64 = 24 * 3_600;
/// Longer than most hosts live, so few operators ever have to renew.
pub(crate) const CERTIFICATE_SECONDS: i64 = 5 * 365 * DAY_SECONDS;
/// No alarm watches the CA, so it has to outlast the cluster.
const AUTHORITY_SECONDS: i64 = 10 * CERTIFICATE_SECONDS;
const CAN_SIGN: &str = "the system has random numbers, and our fields are valid";
