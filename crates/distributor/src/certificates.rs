//! The certificate of a port. It is reloaded when its files change, and there are warnings before
//! it expires.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use mandoline_access::certificate::{self, Certificate, now};
use mandoline_access::tls_advice::advice;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_plumbing::text::decode_pem;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::VerifierBuilderError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::client_certificate::{ClientCertificates, ClientNames};
use crate::cluster_tls::{ClusterTls, read_revocation_lists};

/// A reason why the files of a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The file has no valid certificate.
    #[error("the certificate (--tls-cert) is missing, truncated or not in PEM format")]
    Certificate,
    /// The file has no valid key.
    #[error("the private key (--tls-key) is missing, truncated or not in PEM format")]
    Key,
    /// The key is encrypted.
    #[error(
        "the private key (--tls-key) has a password: remove it with `openssl pkey -in OLD -out NEW`"
    )]
    Password,
    /// The certificate or the key is of a kind that rustls does not take.
    #[error("the certificate (--tls-cert) or its key (--tls-key) cannot be used: {0}")]
    Unsupported(&'static str),
    /// The authorities of clients or their revocation lists are invalid.
    #[error(
        "certificates of clients cannot be checked: the authority (--tls-ca) or its revocation list (--tls-crl, version 2) is invalid"
    )]
    Clients(#[from] VerifierBuilderError),
    /// Both files are valid, but TLS does not work with them.
    #[error("the certificate (--tls-cert) and its key (--tls-key) cannot be used together")]
    Unusable(#[from] rustls::Error),
}

/// The server's side of TLS.
pub struct ServerTls {
    tls: ClusterTls,
    protocols: Vec<Vec<u8>>,
    active: ArcSwap<ActiveCertificate>,
    // The content of the files at the latest read, even if it could not be used.
    last_read: Mutex<PemFiles>,
    /// The last warning about the expiry, in seconds since 1970. `i64::MIN`: there was none.
    warned_at: AtomicI64,
    /// Why the revocation lists cannot be used now.
    revocation_problem: ProblemLog,
    /// Why the files of the certificate or the key are not text.
    text_problem: ProblemLog,
}

struct ActiveCertificate {
    config: Arc<ServerConfig>,
    certificate: Option<Certificate>,
    /// Checks the certificates of clients. `None`: the port asks for none.
    clients: Option<ClientCertificates>,
    /// Cancelled when another replaces it.
    replaced: CancellationToken,
}

/// The content of the files.
#[derive(PartialEq, Eq)]
struct PemFiles {
    certificate: Vec<u8>,
    key: Vec<u8>,
    /// `None`: the port asks clients for no certificates.
    clients: Option<ClientTrust>,
}

/// The CAs of clients and their revocation lists, in PEM format.
#[derive(PartialEq, Eq)]
struct ClientTrust {
    authorities: Vec<u8>,
    revoked: Vec<u8>,
}

impl ServerTls {
    /// Starts with the files' content from the start of the process. `asks_clients`: clients may
    /// prove their names by certificates.
    pub fn new(tls: &ClusterTls, asks_clients: bool) -> Result<Arc<Self>, CertificateError> {
        Self::with_protocols(tls, asks_clients, vec![b"h2".to_vec(), b"http/1.1".to_vec()])
    }

    /// Does the same as [`Self::new`], with these names for ALPN, the preferred one first.
    pub fn with_protocols(
        tls: &ClusterTls,
        asks_clients: bool,
        protocols: Vec<Vec<u8>>,
    ) -> Result<Arc<Self>, CertificateError> {
        let pem = PemFiles {
            certificate: tls.certificate.clone(),
            key: tls.key.clone(),
            clients: asks_clients.then(|| ClientTrust {
                authorities: tls.authority.clone(),
                revoked: tls.revoked.clone(),
            }),
        };
        let active = ArcSwap::from_pointee(ActiveCertificate::new(&pem, &protocols)?);
        let last_read = Mutex::new(pem);
        let warned_at = AtomicI64::new(i64::MIN);
        let tls = tls.clone();
        Ok(Arc::new(Self {
            tls,
            protocols,
            active,
            last_read,
            warned_at,
            revocation_problem: ProblemLog::default(),
            text_problem: ProblemLog::default(),
        }))
    }

    /// Returns the acceptor for the next handshake.
    pub fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.active.load().config).into()
    }

    /// Returns the names in the certificate of a client, if it showed one.
    pub(crate) fn client_names<S: AsyncRead + AsyncWrite>(
        &self,
        stream: &TlsStream<S>,
    ) -> Option<ClientNames> {
        let chain = stream.get_ref().1.peer_certificates()?;
        self.active.load().clients.as_ref()?.names(chain)
    }

    /// Waits until the certificate of a client is no longer valid. Its authority may revoke it, or
    /// may itself be removed. If `may_expire`, it also ends with its last day.
    pub(crate) async fn until_invalid(
        self: Arc<Self>,
        chain: Vec<CertificateDer<'static>>,
        may_expire: bool,
    ) {
        let began = UnixTime::now();
        let own =
            if may_expire { chain.first().and_then(|own| certificate::parse(own)) } else { None };
        loop {
            let active = self.active.load_full();
            let at = if may_expire { UnixTime::now() } else { began };
            let names = active.clients.as_ref().and_then(|clients| clients.names_at(&chain, at));
            if !matches!(names, Some(Ok(_))) {
                return;
            }
            let left = own.as_ref().map_or(CHECK_EVERY_SECONDS, |own| own.not_after + 1 - now());
            let left = left.clamp(1, CHECK_EVERY_SECONDS).unsigned_abs();
            tokio::select! {
                () = active.replaced.cancelled() => {}
                () = sleep(Duration::from_secs(left)) => {}
            }
        }
    }

    /// Returns the days until the certificate expires.
    pub fn days_left(&self) -> Option<i64> {
        let active = self.active.load();
        active.certificate.as_ref().map(|certificate| certificate.days_left(now()))
    }

    /// Returns the days from the start to the end of the certificate's validity.
    pub fn lifetime_days(&self) -> Option<i64> {
        self.active.load().certificate.as_ref().map(|it| it.days_left(it.not_before))
    }

    /// Reads the files again. A valid new certificate replaces the active one; otherwise nothing
    /// changes.
    pub async fn reload(&self) {
        if let Some(files) = &self.tls.files {
            let certificate = tokio::fs::read(&files.certificate).await;
            // A file may be missing for a moment while it is replaced.
            if let (Ok(certificate), Ok(key)) = (certificate, tokio::fs::read(&files.key).await) {
                self.use_files(&certificate, &key);
            }
        }
        self.warn_before_expiry(now());
    }

    /// Takes the bytes of both files, with the CA and the revocation lists as they are now.
    fn use_files(&self, certificate: &[u8], key: &[u8]) {
        let (certificate, key) = match (decode_pem(certificate), decode_pem(key)) {
            (Ok(certificate), Ok(key)) => (certificate.into_bytes(), key.into_bytes()),
            (Err(error), _) | (_, Err(error)) => {
                if self.text_problem.is_new(&error.to_string()) {
                    error!(%error, "The changed certificate cannot be used: the previous one stays in use");
                }
                return;
            }
        };
        self.text_problem.clear();

        let asks_clients = self.active.load().clients.is_some();
        let clients = asks_clients.then(|| {
            let authorities = self.tls.current_authority();
            let revoked = self.current_revoked(&authorities);
            ClientTrust { authorities, revoked }
        });
        self.replace_if_changed(PemFiles { certificate, key, clients });
    }

    /// Returns why the revocation lists cannot be used now. The last valid lists stay in use.
    pub fn revocation_problem(&self) -> Option<String> {
        self.revocation_problem.last()
    }

    /// Returns the revocation lists from their file, or those from before if the file is broken.
    fn current_revoked(&self, authorities: &[u8]) -> Vec<u8> {
        let last = lock(&self.last_read);
        let before = last.clients.as_ref().map(|trust| trust.revoked.clone()).unwrap_or_default();
        drop(last);
        let file = self.tls.files.as_ref().map(|files| &files.revoked);
        let Some(file) = file.filter(|file| !file.as_os_str().is_empty()) else { return before };
        let read = read_revocation_lists(file).and_then(|lists| {
            let is_usable = lists == before || ClientCertificates::new(authorities, &lists).is_ok();
            is_usable
                .then_some(lists)
                .ok_or_else(|| "it is no revocation list of version 2".to_owned())
        });
        match read.as_ref().map_err(|why| format!("{}: {why}", file.display())) {
            Ok(_) => self.revocation_problem.clear(),
            Err(why) if self.revocation_problem.is_new(&why) => {
                error!(%why, "The changed revocation list (--tls-crl) cannot be used: the one from before stays in force");
            }
            Err(_) => {}
        }
        read.unwrap_or(before)
    }

    fn replace_if_changed(&self, pem: PemFiles) {
        let mut last = lock(&self.last_read);
        if *last == pem {
            return;
        }
        match ActiveCertificate::new(&pem, &self.protocols) {
            Ok(active) => {
                self.active.swap(Arc::new(active)).replaced.cancel();
                self.warned_at.store(i64::MIN, Ordering::Relaxed);
                info!(days_left = self.days_left(), "Using the renewed certificate");
            }
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                error!(%error, cause, "The changed certificate cannot be used: the previous one stays in use");
            }
        }
        *last = pem;
    }

    fn warn_before_expiry(&self, now: i64) {
        let active = self.active.load();
        let Some(certificate) = &active.certificate else { return };
        let warned_at = self.warned_at.load(Ordering::Relaxed);
        if certificate.is_running_out(now) && now.saturating_sub(warned_at) >= WARN_EVERY_SECONDS {
            self.warned_at.store(now, Ordering::Relaxed);
            let subject = &certificate.subject;
            let days_left = certificate.days_left(now);
            if now < certificate.not_after {
                warn!(%subject, days_left, "The certificate (--tls-cert) expires soon: renew it");
            } else {
                error!(%subject, days_left, "The certificate (--tls-cert) has expired, so callers reject it: renew it");
            }
        }
    }
}

/// The interval between two warnings about the expiry.
const WARN_EVERY_SECONDS: i64 = 86_400;

/// The longest time between two checks of a client's certificate. The clock of the machine may be
/// set meanwhile.
const CHECK_EVERY_SECONDS: i64 = 86_400;

impl ActiveCertificate {
    fn new(
        PemFiles { certificate, key, clients }: &PemFiles,
        protocols: &[Vec<u8>],
    ) -> Result<Self, CertificateError> {
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(certificate)
            .collect::<Result<_, _>>()
            .map_err(|_| CertificateError::Certificate)?;
        let known = certificate::parse(chain.first().ok_or(CertificateError::Certificate)?);
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            let has_password = String::from_utf8_lossy(key).contains("ENCRYPTED");
            if has_password { CertificateError::Password } else { CertificateError::Key }
        })?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions()?;
        let clients = clients.as_ref();
        let clients = clients
            .map(|ClientTrust { authorities, revoked }| {
                ClientCertificates::new(authorities, revoked)
            })
            .transpose()?;
        let config = match &clients {
            Some(clients) => config.with_client_cert_verifier(clients.for_handshakes()),
            None => config.with_no_client_auth(),
        };
        let mut config = config.with_single_cert(chain, key).map_err(|error| {
            advice(&error.to_string()).map_or_else(|| error.into(), CertificateError::Unsupported)
        })?;
        config.alpn_protocols = protocols.to_vec();
        let config = Arc::new(config);
        let replaced = CancellationToken::new();
        Ok(Self { config, certificate: known, clients, replaced })
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::cluster_tls::ClusterTlsFiles;

    fn sample(name: &str) -> Vec<u8> {
        let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls").join(name);
        std::fs::read(file).unwrap()
    }

    #[tokio::test]
    async fn a_renewed_certificate_is_shown_and_a_half_written_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let write = |certificate: &[u8]| std::fs::write(path("cert"), certificate).unwrap();
        let certificate = sample("node.pem");
        let key = sample("node.key");
        write(&certificate);
        std::fs::write(path("key"), &key).unwrap();
        let files = ClusterTlsFiles {
            certificate: path("cert"),
            key: path("key"),
            authority: path("none"),
            ..ClusterTlsFiles::default()
        };
        let tls = ClusterTls {
            certificate: certificate.clone(),
            key,
            files: Some(files),
            ..ClusterTls::default()
        };
        let server = ServerTls::new(&tls, false).unwrap();
        let first = server.active.load_full();
        assert!(server.days_left().unwrap() > 0);
        let is_first = |server: &ServerTls| Arc::ptr_eq(&first, &server.active.load_full());
        server.reload().await;
        assert!(is_first(&server), "nothing has changed");
        write(&certificate[..certificate.len() / 2]);
        server.reload().await;
        assert!(is_first(&server), "half a certificate is none");
        // Text outside the two PEM lines makes the file differ, like a renewed certificate would.
        write(&[b"renewed\n", &certificate[..]].concat());
        server.reload().await;
        assert!(!is_first(&server));
        // The first certificate again, saved by an editor that adds a byte-order mark.
        let before = server.active.load_full();
        write(&[b"\xef\xbb\xbf", &certificate[..]].concat());
        server.reload().await;
        assert!(!Arc::ptr_eq(&before, &server.active.load_full()));
    }

    #[tokio::test]
    async fn a_broken_revocation_list_admits_no_revoked_caller() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let write = |name: &str, content: &[u8]| std::fs::write(path(name), content).unwrap();
        let certificate = sample("node.pem");
        let key = sample("node.key");
        let authority = sample("callers.pem");
        let list = sample("callers.crl");
        write("cert", &certificate);
        write("key", &key);
        write("crl", &list);
        let files = ClusterTlsFiles {
            certificate: path("cert"),
            key: path("key"),
            authority: path("none"),
            revoked: path("crl"),
        };
        let revoked = read_revocation_lists(&files.revoked).unwrap();
        let tls = ClusterTls { certificate, key, authority, revoked, files: Some(files) };
        let server = ServerTls::new(&tls, true).unwrap();
        let caller = CertificateDer::from_pem_slice(&sample("caller-revoked.pem")).unwrap();
        let is_revoked = || {
            let active = server.active.load();
            let names = active.clients.as_ref().unwrap().names(std::slice::from_ref(&caller));
            names.unwrap().is_err_and(|why| why.contains("is revoked"))
        };
        let no_list = b"-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n";
        for broken in [&list[..200], &list[..list.len() - 5], b"", no_list] {
            write("crl", broken);
            server.reload().await;
            let problem = server.revocation_problem().expect("a problem");
            assert!(problem.contains("crl: ") && is_revoked(), "{problem}");
            write("crl", &list);
            server.reload().await;
            assert_eq!(server.revocation_problem(), None);
        }
        std::fs::remove_file(path("crl")).unwrap();
        server.reload().await;
        assert!(server.revocation_problem().is_some() && is_revoked());
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let tls = |certificate: &str, key: &str| ClusterTls {
            certificate: sample(certificate),
            key: sample(key),
            ..ClusterTls::default()
        };
        assert!(matches!(
            ServerTls::new(&tls("authority.pem", "node.key"), false),
            Err(CertificateError::Unusable(_))
        ));
        assert!(matches!(
            ServerTls::new(&tls("node.pem", "node.pem"), false),
            Err(CertificateError::Key)
        ));
        assert!(matches!(
            ServerTls::new(&tls("node.key", "node.key"), false),
            Err(CertificateError::Certificate)
        ));
    }
}
