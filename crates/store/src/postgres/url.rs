//! Reads a URL as libpq does. The driver knows all of it but the checks of certificates.
//!
//! By default libpq checks no certificate, so anybody on the network could take the password and
//! all state. Here only a database on the same host goes unchecked, unless the URL insists.

use std::error::Error as _;
use std::net::IpAddr;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};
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
    let (mode, check) = tls_settings(mode, authorities, is_on_this_host(&config))?;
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

/// Returns true if all servers of the URL are on loopback or at Unix sockets.
fn is_on_this_host(config: &Config) -> bool {
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse().is_ok_and(|it: IpAddr| it.is_loopback())
        }
        Host::Unix(_) => true,
    };
    match config.get_hostaddrs() {
        [] => config.get_hosts().iter().all(is_local),
        addresses => addresses.iter().all(IpAddr::is_loopback),
    }
}

/// Gives `sslmode` and `sslrootcert` their meaning.
fn tls_settings(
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
