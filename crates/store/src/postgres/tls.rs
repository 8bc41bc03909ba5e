//! Gives the TLS options of a URL their meaning.
//!
//! By default libpq checks no certificate, so anybody on the network could take the password and
//! all state. Here only a database on the same host goes unchecked, unless the URL insists.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mandoline_plumbing::text::read_pem;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::certificate::{Trust, Verifier};

/// How connections use TLS.
pub(super) struct TlsSettings {
    pub(super) mode: SslMode,
    pub(super) connector: MakeRustlsConnect,
    /// True if a login that fails with TLS is repeated without, as libpq does for `prefer`.
    pub(super) may_fall_back: bool,
}

/// The CAs that may sign a server's certificate.
pub(super) enum Authorities {
    System,
    File(PathBuf),
}

/// The files of `sslcert` and `sslkey`.
pub(super) struct ClientCertificate {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
}

/// What a server's certificate has to prove.
enum CertificateCheck {
    Nothing,
    Issuer(Authorities),
    IssuerAndName(Authorities),
}

impl TlsSettings {
    pub(super) fn new(
        sslmode: Option<&str>,
        authorities: Option<Authorities>,
        client: Option<ClientCertificate>,
        is_on_this_host: bool,
    ) -> Result<Self, String> {
        let (mode, check) = mode_and_check(sslmode, authorities, is_on_this_host)?;
        let trust = match check {
            CertificateCheck::Nothing => None,
            CertificateCheck::Issuer(authorities) => Some(authorities.read()?),
            CertificateCheck::IssuerAndName(authorities) => {
                Some(Trust { checks_name: true, ..authorities.read()? })
            }
        };
        let may_fall_back = mode == SslMode::Prefer && trust.is_none();
        let connector = MakeRustlsConnect::new(client_config(trust, client)?);
        Ok(Self { mode, connector, may_fall_back })
    }
}

fn mode_and_check(
    mode: Option<&str>,
    authorities: Option<Authorities>,
    is_on_this_host: bool,
) -> Result<(SslMode, CertificateCheck), String> {
    use Authorities::System;
    use CertificateCheck::{Issuer, IssuerAndName, Nothing};
    Ok(match (mode, authorities) {
        (Some("disable"), _) => (SslMode::Disable, Nothing),
        (Some("no-verify"), _) => (SslMode::Require, Nothing),
        (Some("verify-full"), given) | (None | Some("require"), given @ Some(System)) => {
            (SslMode::Require, IssuerAndName(given.unwrap_or(System)))
        }
        // Anybody can get a certificate from a public CA, so its signature alone proves nothing.
        (_, Some(System)) | (Some("verify-ca"), None) => {
            return Err("give sslmode=verify-full, or a file in sslrootcert".to_owned());
        }
        (Some("verify-ca" | "require"), Some(file)) => (SslMode::Require, Issuer(file)),
        (Some("require"), None) if is_on_this_host => (SslMode::Require, Nothing),
        (None | Some("prefer" | "allow"), file) if is_on_this_host => {
            (SslMode::Prefer, file.map_or(Nothing, Issuer))
        }
        (None | Some("require"), given) => {
            (SslMode::Require, IssuerAndName(given.unwrap_or(System)))
        }
        (Some(mode @ ("prefer" | "allow")), _) => {
            return Err(format!(
                "with sslmode={mode}, anybody on the network could turn TLS off: remove that option, or give sslmode=disable if the server has no TLS"
            ));
        }
        (Some(_), _) => {
            return Err(
                "give verify-full, verify-ca, require, no-verify or disable as sslmode".to_owned()
            );
        }
    })
}

fn client_config(
    trust: Option<Trust>,
    client: Option<ClientCertificate>,
) -> Result<ClientConfig, String> {
    let provider = Arc::new(ring::default_provider());
    let verifier = Verifier { trust, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match client {
        None => builder.with_no_client_auth(),
        Some(ClientCertificate { chain, key }) => {
            let key = read_all::<PrivateKeyDer<'_>>("sslkey", &key)?.pop();
            let key = key.ok_or("sslkey has no key in PEM format, or one with a password")?;
            builder
                .with_client_auth_cert(read_all("sslcert", &chain)?, key)
                .map_err(|error| format!("sslcert and sslkey cannot be used: {error}"))?
        }
    };
    // A server demands this with `sslnegotiation=direct`, and libpq always sends it.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

impl Authorities {
    /// Reads the value of `sslrootcert`.
    pub(super) fn named(value: String) -> Self {
        if value == "system" { Self::System } else { Self::File(value.into()) }
    }

    fn read(&self) -> Result<Trust, String> {
        let mut roots = RootCertStore::empty();
        let mut pinned: Vec<CertificateDer<'_>> = Vec::new();
        match self {
            Self::System => {
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)
            }
            Self::File(path) => {
                pinned = read_all("sslrootcert", path)?;
                roots.add_parsable_certificates(pinned.clone())
            }
        };
        if roots.is_empty() {
            return Err(
                "no CA was found: name a PEM file with the server's CA in sslrootcert, or give sslmode=no-verify to encrypt without a check".to_owned()
            );
        }
        Ok(Trust { roots, pinned, checks_name: false })
    }
}

fn read_all<T: PemObject>(option: &str, path: &Path) -> Result<Vec<T>, String> {
    let unreadable = |error: &dyn std::error::Error| {
        format!("{option} {} cannot be read: {error}", path.display())
    };
    let pem = read_pem(path).map_err(|error| unreadable(&error))?;
    T::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|error| unreadable(&error))
}
