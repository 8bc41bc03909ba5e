//! TLS for connections to tasks and servers: trusted authorities, the proxy's own certificate, and
//! the expected server name.
//!
//! The files are read together with the configuration, also on a reload. If one is invalid or
//! incomplete, the configuration is rejected and the previous one stays in force.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mandoline_access::tls_advice::advice;
use mandoline_plumbing::log_throttle::LogThrottle;
use mandoline_plumbing::text::read_pem;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem};
use rustls::{ClientConfig, RootCertStore, crypto};

/// The paths of the TLS files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamTlsFiles {
    /// The authorities that may sign the other side's certificate (PEM). There is no default:
    /// services have their own authorities, and the public ones of the Web must not decide about
    /// tasks.
    pub authorities: PathBuf,
    /// The proxy's own certificate chain and key (PEM), for servers that require client
    /// certificates.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The name that the server's certificate must have. The default is the host of its address.
    pub name: Option<String>,
}

/// The loaded TLS settings for connections to tasks and servers.
pub struct UpstreamTls {
    files: UpstreamTlsFiles,
    // A hash of the files' content, to detect changes.
    fingerprint: u64,
    /// One client configuration for each choice of ALPN: HTTP/1.1, HTTP/2, or either.
    pub http1: Arc<ClientConfig>,
    pub(crate) http2: Arc<ClientConfig>,
    pub(crate) either: Arc<ClientConfig>,
    /// The name for ALPN that the server has to confirm, in place of a version of HTTP.
    pub(crate) demanded_protocol: Option<Vec<u8>>,
    /// The name that the server's certificate must have, if it is not its host.
    pub name: Option<ServerName<'static>>,
    /// The proxy's own certificate. The throttle limits log lines about an invalid one.
    pub(crate) own_certificate: Option<CertificateDer<'static>>,
    pub(crate) warning_log: LogThrottle,
}

impl UpstreamTls {
    /// Reads the files. An error names the one that cannot be used.
    pub fn load(files: UpstreamTlsFiles) -> Result<Self, String> {
        let content_hash = fingerprint(&files)?;
        let roots = authorities(&files.authorities)?;
        let provider = Arc::new(crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable(&files.authorities, &error))?
            .with_root_certificates(roots);
        let (config, own_certificate) = match &files.identity {
            None => (builder.with_no_client_auth(), None),
            Some((path, key)) => {
                let chain = certificates(path)?;
                let own_certificate = chain.first().cloned();
                let config = builder.with_client_auth_cert(chain, private_key(key)?);
                (config.map_err(|error| unusable(path, &error))?, own_certificate)
            }
        };
        let name = files.name.as_ref().map(|name| {
            ServerName::try_from(name.clone()).map_err(|_| {
                format!(
                    "{name:?} is not a valid certificate name: use a host name or an IP address"
                )
            })
        });
        let name = name.transpose()?;
        let with_alpn = |protocols: &[&[u8]]| {
            let mut config = config.clone();
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            Arc::new(config)
        };
        let http1 = with_alpn(&[b"http/1.1"]);
        let http2 = with_alpn(&[b"h2"]);
        let either = with_alpn(&[b"h2", b"http/1.1"]);
        let warning_log = LogThrottle::default();
        Ok(Self {
            http1,
            http2,
            either,
            demanded_protocol: None,
            files,
            fingerprint: content_hash,
            name,
            own_certificate,
            warning_log,
        })
    }

    /// Offers only this name for ALPN, and demands that the server confirms it.
    pub(crate) fn demanding(mut self, protocol: Vec<u8>) -> Self {
        for config in [&mut self.http1, &mut self.http2, &mut self.either] {
            Arc::make_mut(config).alpn_protocols = vec![protocol.clone()];
        }
        Self { demanded_protocol: Some(protocol), ..self }
    }

    /// Returns the paths of the files.
    pub const fn files(&self) -> &UpstreamTlsFiles {
        &self.files
    }
}

/// Settings are equal if they were loaded from the same files with the same content. Then
/// connections can be shared.
impl PartialEq for UpstreamTls {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files && self.fingerprint == other.fingerprint
    }
}

impl fmt::Debug for UpstreamTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.files).finish()
    }
}

fn unusable(path: &Path, error: &rustls::Error) -> String {
    let error = error.to_string();
    format!("{} cannot be used: {}", path.display(), advice(&error).unwrap_or(&error))
}

fn fingerprint(files: &UpstreamTlsFiles) -> Result<u64, String> {
    let mut hasher = DefaultHasher::new();
    read(&files.authorities)?.hash(&mut hasher);
    for path in files.identity.iter().flat_map(|(chain, key)| [chain, key]) {
        read(path)?.hash(&mut hasher);
    }
    Ok(hasher.finish())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    read_pem(path).map_err(|error| format!("{} cannot be read: {error}", path.display()))
}

/// Reads the authorities that may sign the other side's certificate.
pub fn authorities(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(path)? {
        let added = roots.add(authority);
        let path = path.display();
        added.map_err(|error| format!("the authorities in {path} cannot be used: {error}"))?;
    }
    Ok(roots)
}

/// Reads the certificates in a file; at least one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read(path)?;
    // The parser would skip such a certificate without a word.
    let is_misplaced = |at: usize| at > 0 && !b"\r\n".contains(&text[at - 1]);
    if memchr::memmem::find_iter(&text, "-----BEGIN CERTIFICATE-----").any(is_misplaced) {
        return Err(format!(
            "in {}, -----BEGIN CERTIFICATE----- does not begin its line: put a line end between two files that you join, and indent nothing",
            path.display()
        ));
    }
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let all =
        all.and_then(|all| if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) });
    all.map_err(|error| not_in_pem(path, "certificate", &error))
}

/// Reads the private key in a file.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let key = PrivateKeyDer::from_pem_slice(&read(path)?);
    key.map_err(|error| not_in_pem(path, "private key", &error))
}

fn not_in_pem(path: &Path, what: &str, error: &pem::Error) -> String {
    let path = path.display();
    match error {
        pem::Error::NoItemsFound => format!(
            "{path} contains no {what} in PEM format: check that it is the right file, complete and without a password"
        ),
        error => format!("{path} is not valid PEM, or is incomplete: {error}"),
    }
}
