//! The certificate of a process, with the CA and the revocation lists of its cluster.

use std::fmt;
use std::path::{Path, PathBuf};

use mandoline_plumbing::text::read_pem;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tonic::transport::Identity;

/// Certificates, in PEM format.
#[derive(Clone, Default)]
pub struct ClusterTls {
    /// The node's own certificate, with the chain to the authority.
    pub certificate: Vec<u8>,
    /// The key of this certificate.
    pub key: Vec<u8>,
    /// The authority that signs the certificates of the cluster's nodes and of callers.
    pub authority: Vec<u8>,
    /// The lists of certificates that the authority revoked. They may be empty.
    pub revoked: Vec<u8>,
    /// The files of these certificates, for reloads.
    pub files: Option<ClusterTlsFiles>,
}

/// The files of the certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterTlsFiles {
    /// The node's own certificate. Empty for a caller, which needs none.
    pub certificate: PathBuf,
    /// The key of this certificate. Empty for a caller.
    pub key: PathBuf,
    /// The authority.
    pub authority: PathBuf,
    /// The lists of revoked certificates. Empty: there are none.
    pub revoked: PathBuf,
}

impl ClusterTls {
    /// Returns false for a caller that has only the authority.
    pub fn has_certificate(&self) -> bool {
        let has_file = |files: &ClusterTlsFiles| !files.certificate.as_os_str().is_empty();
        !self.certificate.is_empty() || self.files.as_ref().is_some_and(has_file)
    }

    /// Returns the authority from its file. Returns the one from the start if the file is missing
    /// or incomplete.
    pub fn current_authority(&self) -> Vec<u8> {
        let is_complete = |pem: &Vec<u8>| {
            let mut all = CertificateDer::pem_slice_iter(pem).peekable();
            all.peek().is_some() && all.all(|certificate| certificate.is_ok())
        };
        let read = self.read(|files| &files.authority);
        read.filter(is_complete).unwrap_or_else(|| self.authority.clone())
    }

    /// Returns the certificate of this process and its key, to show them as a client. Returns
    /// `None` if there are none, or if they do not fit together while they are replaced.
    pub fn current_identity(&self) -> Option<Identity> {
        let certificate = self.read(|files| &files.certificate)?;
        let key = self.read(|files| &files.key)?;
        let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<_, _>>().ok()?;
        let private = PrivateKeyDer::from_pem_slice(&key).ok()?;
        let provider = rustls::crypto::ring::default_provider();
        CertifiedKey::from_der(chain, private, &provider).ok()?;
        Some(Identity::from_pem(certificate, key))
    }

    fn read(&self, file: impl Fn(&ClusterTlsFiles) -> &PathBuf) -> Option<Vec<u8>> {
        let path = self.files.as_ref().map(file).filter(|path| !path.as_os_str().is_empty())?;
        read_pem(path).ok()
    }
}

/// Reads the lists of revoked certificates from a file. A partial list would admit revoked callers,
/// so an error says what is wrong with the file.
pub fn read_revocation_lists(path: &Path) -> Result<Vec<u8>, String> {
    let pem = read_pem(path).map_err(|error| error.to_string())?;
    let mut lists = CertificateRevocationListDer::pem_slice_iter(&pem).peekable();
    if lists.peek().is_some() && lists.all(|list| list.is_ok()) {
        Ok(pem)
    } else {
        Err("it is empty, truncated or not in PEM format".to_owned())
    }
}

impl fmt::Debug for ClusterTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls(..)")
    }
}
