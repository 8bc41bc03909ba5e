//! Reads a URL as libpq does. The driver knows all of it but the checks of certificates.

use std::error::Error as _;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::tls::{Authorities, CertificateCheck};

/// How long a host may take to accept a connection, unless the URL says otherwise. That allows for
/// one lost packet. Without a limit, a dead host would keep the URL's next host from being tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the settings of the connections.
pub(super) fn parse(url: &str) -> Result<(Config, MakeRustlsConnect), String> {
    // The rest of such a password would be read as a host or an option, and an error may quote it.
    if url.matches('@').count() > 1 {
        return Err(
            "it has more than one @; write %40 for all but the one before the host".to_owned()
        );
    }

    let (base, query) = split_query(url);
    let mut mode = None;
    let mut authorities = None;
    let mut others = Vec::new();
    for parameter in query.split('&').filter(|it| !it.is_empty()) {
        match parameter.split_once('=') {
            Some(("sslmode", value)) => mode = Some(value),
            Some(("sslrootcert", "system")) => authorities = Some(Authorities::System),
            Some(("sslrootcert", path)) => {
                let path = percent_decode_str(path).decode_utf8_lossy();
                authorities = Some(Authorities::File(path.as_ref().into()));
            }
            _ => others.push(parameter),
        }
    }

    let config = format!("{base}?{}", others.join("&")).parse::<Config>();
    let mut config = config.map_err(|error| match error.source() {
        Some(cause) => format!("{cause}; special characters in a password need percent-encoding"),
        None => error.to_string(),
    })?;
    let (mode, check) = tls_settings(mode, authorities)?;
    // A replica would refuse each write, and its reads may be old.
    config.ssl_mode(mode).target_session_attrs(TargetSessionAttrs::ReadWrite);
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(CONNECT_TIMEOUT);
    }
    if config.get_application_name().is_none() {
        config.application_name("mandoline");
    }
    Ok((config, MakeRustlsConnect::new(check.client_config()?)))
}

/// Splits at the first `?` after the password.
fn split_query(url: &str) -> (&str, &str) {
    let host = url.find('@').unwrap_or(0);
    url[host..].find('?').map_or((url, ""), |at| (&url[..host + at], &url[host + at + 1..]))
}

/// Gives `sslmode` and `sslrootcert` their meaning.
fn tls_settings(
    mode: Option<&str>,
    authorities: Option<Authorities>,
) -> Result<(SslMode, CertificateCheck), String> {
    use CertificateCheck::{Issuer, IssuerAndName, Nothing};
    Ok(match (mode, authorities) {
        (Some("disable"), _) => (SslMode::Disable, Nothing),
        (Some("verify-full"), Some(authorities)) => (SslMode::Require, IssuerAndName(authorities)),
        (Some("verify-full"), None) | (None, Some(Authorities::System)) => {
            (SslMode::Require, IssuerAndName(Authorities::System))
        }
        // Anybody can get a certificate from a public CA, so its signature alone proves nothing.
        (_, Some(Authorities::System)) | (Some("verify-ca"), None) => {
            return Err("give sslmode=verify-full, or a file in sslrootcert".to_owned());
        }
        (Some("verify-ca" | "require"), Some(file)) => (SslMode::Require, Issuer(file)),
        (Some("require"), None) => (SslMode::Require, Nothing),
        (None | Some("prefer" | "allow"), file) => (SslMode::Prefer, file.map_or(Nothing, Issuer)),
        (Some(_), _) => {
            return Err(
                "give disable, prefer, require, verify-ca or verify-full as sslmode".to_owned()
            );
        }
    })
}
