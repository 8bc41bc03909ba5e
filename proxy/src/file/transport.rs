//! The HTTP version and TLS for connections to tasks, to servers, and to services that a
//! configuration names by URL.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mandoline_core::model::user_error::UserError;
use mandoline_upstream::tls::{UpstreamTls, UpstreamTlsFiles};
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use serde::Deserialize;

/// The transport to the tasks of a job, or to the servers of a pool.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub(crate) struct TransportSection {
    /// The HTTP version towards the tasks or servers.
    #[cfg_attr(test, schemars(extend("default" = "auto")))]
    protocol: UpstreamProtocol,
    /// Turns on TLS towards the tasks or servers.
    pub(crate) tls: Option<TaskTlsSection>,
}

impl TransportSection {
    /// Reads the TLS files. Relative paths start at the folder `base_dir`.
    pub(crate) fn load(&self, base_dir: &Path) -> Result<UpstreamTransport, UserError> {
        let tls = self.tls.as_ref().map(|tls| tls.load(base_dir)).transpose()?;
        Ok(UpstreamTransport { protocol: self.protocol, tls, own_certificate: None })
    }
}

/// TLS to tasks and servers.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "task_tls"))]
#[cfg_attr(
    test,
    schemars(description = "TLS towards a task, a pool's server, a table or a service.")
)]
pub(crate) struct TaskTlsSection {
    /// A file with the CAs of the server's certificate (PEM).
    ca: PathBuf,
    /// A file with the proxy's client certificate (PEM), for servers that ask for one.
    cert: Option<PathBuf>,
    /// A file with the private key of `cert` (PEM).
    key: Option<PathBuf>,
    /// The name that the server's certificate must have. The default is the host of its address.
    name: Option<String>,
}

impl TaskTlsSection {
    /// Returns the paths of its files, as they are written.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.ca].into_iter().chain(&self.cert).chain(&self.key)
    }

    /// Reads the files. Relative paths start at the folder `base_dir`.
    pub(crate) fn load(&self, base_dir: &Path) -> Result<Arc<UpstreamTls>, UserError> {
        let identity = match (&self.cert, &self.key) {
            (None, None) => None,
            (Some(cert), Some(key)) => Some((base_dir.join(cert), base_dir.join(key))),
            _ => {
                return Err(UserError::new("a certificate and its key belong together")
                    .try_this("give both cert and key, or neither"));
            }
        };
        let authorities = base_dir.join(&self.ca);
        load("tasks", UpstreamTlsFiles { authorities, identity, name: self.name.clone() })
    }
}

fn load(peer: &str, files: UpstreamTlsFiles) -> Result<Arc<UpstreamTls>, UserError> {
    let failed = |error| UserError::new(format!("cannot set up TLS to {peer}")).because(error);
    UpstreamTls::load(files).map(Arc::new).map_err(failed)
}

/// Returns the TLS settings for the URL of a service.
pub(crate) fn tls_to(
    url: &dyn fmt::Display,
    is_secure: bool,
    given: Option<&TaskTlsSection>,
    base_dir: &Path,
) -> Result<Option<Arc<UpstreamTls>>, UserError> {
    match (given, is_secure) {
        (Some(tls), true) => tls.load(base_dir).map(Some),
        (None, true) => public_authorities().map(Some),
        (None, false) => Ok(None),
        (Some(_), false) => Err(UserError::new(format!("{url} does not use TLS"))
            .try_this("use an https URL, or remove tls")),
    }
}

/// Returns the authorities that the system trusts, since most issuers are public services.
fn public_authorities() -> Result<Arc<UpstreamTls>, UserError> {
    let given = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let system_file = AUTHORITIES.map(PathBuf::from).into_iter().find(|file| file.exists());
    let authorities = given.or(system_file).ok_or_else(|| {
        UserError::new("this system has no file of public certificate authorities")
            .try_this("install the package ca-certificates, or add tls with a ca")
    })?;
    load("the issuer", UpstreamTlsFiles { authorities, identity: None, name: None })
}

/// The files of Debian and Alpine, of Red Hat, and of macOS and BSD.
const AUTHORITIES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
