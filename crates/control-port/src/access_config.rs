//! The configuration of the access to and from a process: TLS proves the identity of the server,
//! and a token or a certificate that of the caller.

use std::net::SocketAddr;
use std::sync::Mutex;

use mandoline_access::join_token::JoinToken;
use mandoline_distributor::client_certificate::ClientCertificates;
use mandoline_distributor::cluster_tls::{ClusterTls, read_revocation_lists};
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

use crate::access_file::AccessFile;

/// The access to a node: TLS and the token.
#[derive(Clone, Debug, Default)]
pub struct AccessConfig {
    /// The certificates. `None`: plain text.
    pub tls: Option<ClusterTls>,
    /// The token that each caller needs. This process shows it to others.
    pub token: Option<JoinToken>,
    /// The callers with names and rights of their own.
    pub callers: Option<AccessFile>,
    /// Allows plain text without a token on any address, for isolated networks.
    pub insecure: bool,
    /// Additional host names for browsers and scripts, beside the detected ones. They matter only
    /// without a token.
    pub known_hosts: Vec<String>,
}

/// A port without TLS or a token is open to other hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "other hosts can reach {0}, but {1} is missing: configure it, listen on 127.0.0.1, or give --insecure"
)]
pub struct OpenPortError(SocketAddr, &'static str);

impl AccessConfig {
    /// Checks that an address open to other hosts has TLS, and a token or named callers.
    pub fn check(&self, address: SocketAddr) -> Result<(), OpenPortError> {
        if self.insecure || address.ip().is_loopback() {
            return Ok(());
        }
        if self.tls.is_none() {
            return Err(OpenPortError(address, "TLS (certificate, key, authority)"));
        }
        if self.has_callers() { Ok(()) } else { Err(OpenPortError(address, "a token")) }
    }

    /// Returns true if each caller has to authenticate.
    pub const fn has_callers(&self) -> bool {
        self.token.is_some() || self.callers.is_some()
    }
}

/// The largest message that a node reads. Larger data travels in parts.
pub const MESSAGE_MAX_BYTES: usize = 4 << 20;

/// Returns a connector with the TLS and the token of `access`.
pub fn connector(access: &AccessConfig) -> Connector {
    let connector = match &access.tls {
        Some(tls) => {
            let tls = tls.clone();
            Connector::default().with_tls_from(move || client_tls(&tls))
        }
        None => Connector::default(),
    };
    match &access.token {
        Some(token) => connector.with_join_token(token.clone()),
        None => connector,
    }
}

/// Returns the TLS configuration of a client. It shows the certificate of this process to servers
/// that ask for one.
pub fn client_tls(tls: &ClusterTls) -> ClientTlsConfig {
    let authority = Certificate::from_pem(tls.current_authority());
    let config = ClientTlsConfig::new().ca_certificate(authority);
    match tls.current_identity() {
        Some(identity) => config.identity(identity),
        None => config,
    }
}

/// Returns the TLS configuration of a server.
pub fn server_tls(tls: &ClusterTls) -> ServerTlsConfig {
    ServerTlsConfig::new().identity(Identity::from_pem(&tls.certificate, &tls.key))
}

/// Returns the authority for the certificates of a task's clients. Returns `None` if the task's own
/// certificate is only for servers. Other tasks then have such certificates too, and a tonic server
/// ends the handshake of such a client.
pub fn client_authority(tls: &ClusterTls) -> Option<Certificate> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&tls.certificate).flatten().collect();
    let clients = ClientCertificates::new(&tls.authority, &tls.revoked).ok()?;
    clients.names(&chain)?.ok()?;
    Some(Certificate::from_pem(&tls.authority))
}

/// Returns the check of a client's certificate at the port of a task. An error says what is wrong
/// with it. The check reads the revocation list each time, because only few clients connect there.
pub fn client_check(
    tls: &ClusterTls,
) -> Option<impl Fn(&[CertificateDer<'_>]) -> Result<(), &'static str> + Send + Sync + use<>> {
    let clients = Mutex::new(ClientCertificates::new(&tls.authority, &tls.revoked).ok()?);
    let authority = tls.authority.clone();
    let files = tls.files.clone().unwrap_or_default();
    Some(move |chain: &[CertificateDer<'_>]| {
        let mut clients = lock(&clients);
        if let Ok(lists) = read_revocation_lists(&files.revoked)
            && let Ok(changed) = ClientCertificates::new(&authority, &lists)
        {
            *clients = changed;
        }
        clients.names(chain).map_or(Ok(()), |names| names.map(drop))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mandoline_distributor::cluster_tls::ClusterTlsFiles;

    use super::*;

    #[test]
    fn a_task_refuses_a_certificate_once_it_is_revoked() {
        let sample = |name: &str| {
            let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls");
            std::fs::read(folder.join(name)).unwrap()
        };
        let list = tempfile::NamedTempFile::new().unwrap();
        let revoked = list.path().to_owned();
        let files = Some(ClusterTlsFiles { revoked, ..ClusterTlsFiles::default() });
        let authority = sample("callers.pem");
        let check = client_check(&ClusterTls { authority, files, ..ClusterTls::default() });
        let check = check.unwrap();
        let callers = ["ann", "revoked"].map(|name| sample(&format!("caller-{name}.pem")));
        let callers = callers.map(|pem| [CertificateDer::from_pem_slice(&pem).unwrap()]);
        assert_eq!(callers.each_ref().map(|chain| check(chain).is_ok()), [true, true]);
        std::fs::write(list.path(), sample("callers.crl")).unwrap();
        assert_eq!(callers.each_ref().map(|chain| check(chain).is_ok()), [true, false]);
        std::fs::write(list.path(), "").unwrap();
        assert_eq!(callers.each_ref().map(|chain| check(chain).is_ok()), [true, false]);
    }
}
