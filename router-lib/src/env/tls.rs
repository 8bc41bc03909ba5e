//! A task's CA, certificate and key.
//!
//! Each new connection reads the files again. A restart would be too late for an expired
//! certificate, because the task needs a valid one to hand its state over.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use mandoline_core::model::user_error::chain;
use mandoline_distributor::cluster_tls::{ClusterTls, ClusterTlsFiles, read_revocation_lists};
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::text;
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};

use crate::env::variables::{EnvError, TLS_CA, TLS_CERT, TLS_CRL, TLS_KEY, Variables};
use crate::startup_warning::warn_or_print;

/// The files, with the last valid configuration from them.
pub(super) struct TlsFiles {
    paths: Paths,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Paths {
    authority: PathBuf,
    /// The certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, PartialEq, Eq)]
struct Contents {
    authority: Vec<u8>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

struct Loaded {
    /// The latest read, valid or not, so that each change is parsed and reported only once.
    last_read: Result<Contents, EnvError>,
    client: ClientTlsConfig,
    server: Arc<ServerTlsConfig>,
    /// For requests to other tasks. `None`: the task has no certificate.
    forwarding: Option<ClientConfig>,
}

impl TlsFiles {
    /// Reads and checks the files. Returns `None` if the variables name none.
    pub(super) fn open(variables: &Variables) -> Result<Option<Self>, EnvError> {
        let missing = |variable| EnvError::Missing {
            variable,
            advice: "a task with a certificate needs all of MANDOLINE_TLS_CERT, MANDOLINE_TLS_KEY and MANDOLINE_TLS_CA",
        };
        let paths = match [TLS_CA, TLS_CERT, TLS_KEY].map(|name| variables.path(name)) {
            [None, None, None] => return Ok(None),
            [None, _, _] => return Err(missing(TLS_CA)),
            [_, None, Some(_)] => return Err(missing(TLS_CERT)),
            [_, Some(_), None] => return Err(missing(TLS_KEY)),
            [Some(authority), certificate, key] => {
                Paths { authority, identity: certificate.zip(key) }
            }
        };
        let loaded = Mutex::new(paths.read()?.load()?);
        Ok(Some(Self { paths, loaded }))
    }

    pub(super) const fn has_certificate(&self) -> bool {
        self.paths.identity.is_some()
    }

    /// Returns the configuration for the next outgoing connection.
    pub(super) fn client(&self) -> ClientTlsConfig {
        self.refresh().client.clone()
    }

    /// Returns the configuration for the next incoming connection. It stays the same `Arc` until
    /// the files change.
    pub(super) fn server(&self) -> Arc<ServerTlsConfig> {
        Arc::clone(&self.refresh().server)
    }

    /// Returns the configuration for the next connection that forwards requests.
    pub(super) fn forwarding(&self) -> ClientConfig {
        self.refresh().forwarding.clone().expect("only a task with a certificate forwards by TLS")
    }

    /// Returns the files for the port for requests, which follows their changes by itself. Returns
    /// `None` if the task has no certificate.
    pub(super) fn for_requests(
        &self,
        variables: &Variables,
    ) -> Result<Option<ClusterTls>, EnvError> {
        let Contents { authority, identity } = self.paths.read()?;
        let Some(((certificate, key), paths)) = identity.zip(self.paths.identity.clone()) else {
            return Ok(None);
        };
        let lists = variables.path(TLS_CRL);
        let read = |path: &PathBuf| {
            let problem = |why| format!("cannot use {}: {why}", path.display());
            read_revocation_lists(path).map_err(|why| EnvError::invalid(TLS_CRL, problem(why)))
        };
        let revoked = lists.as_ref().map(read).transpose()?.unwrap_or_default();
        let files = ClusterTlsFiles {
            certificate: paths.0,
            key: paths.1,
            authority: self.paths.authority.clone(),
            revoked: lists.unwrap_or_default(),
        };
        Ok(Some(ClusterTls { certificate, key, authority, revoked, files: Some(files) }))
    }

    fn refresh(&self) -> MutexGuard<'_, Loaded> {
        let mut loaded = lock(&self.loaded);
        let read = self.paths.read();
        if read != loaded.last_read {
            loaded.last_read = read.clone();
            match read.and_then(Contents::load) {
                Ok(renewed) => *loaded = renewed,
                // A renewal writes one file after another, so they may not match for a moment.
                Err(error) => warn_or_print(&format!("the old TLS files stay in use: {error}")),
            }
        }
        loaded
    }
}

impl fmt::Debug for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.paths.fmt(f)
    }
}

impl Paths {
    fn read(&self) -> Result<Contents, EnvError> {
        let authority = read_pem(TLS_CA, &self.authority, "CERTIFICATE")?;
        let Some((certificate, key)) = &self.identity else {
            return Ok(Contents { authority, identity: None });
        };
        let certificate = read_pem(TLS_CERT, certificate, "CERTIFICATE")?;
        let key = read_pem(TLS_KEY, key, "PRIVATE KEY")?;
        Ok(Contents { authority, identity: Some((certificate, key)) })
    }
}

impl Contents {
    /// tonic parses a configuration only when an endpoint or a server takes it, so this makes one
    /// of each. Neither opens a socket.
    fn load(self) -> Result<Loaded, EnvError> {
        let authority = Certificate::from_pem(&self.authority);
        let mut client = ClientTlsConfig::new().ca_certificate(authority);
        if let Err(error) = Endpoint::from_static("https://localhost").tls_config(client.clone()) {
            let problem = format!("give a whole file in PEM format ({})", chain(&error));
            return Err(EnvError::invalid(TLS_CA, problem));
        }

        let mut server = ServerTlsConfig::new();
        if let Some((certificate, key)) = &self.identity {
            let identity = Identity::from_pem(certificate, key);
            client = client.identity(identity.clone());
            server = server.identity(identity);
            if let Err(error) = Server::builder().tls_config(server.clone()) {
                let problem = format!(
                    "check that the file is whole, and that {TLS_KEY} has its key, without a password ({})",
                    chain(&error)
                );
                return Err(EnvError::invalid(TLS_CERT, problem));
            }
        }
        let forwarding = self.identity.as_ref().map(|(chain, key)| self.forwarding(chain, key));
        let forwarding = forwarding.transpose().map_err(|it| EnvError::invalid(TLS_CERT, it))?;
        Ok(Loaded { last_read: Ok(self), client, server: Arc::new(server), forwarding })
    }

    fn forwarding(&self, chain: &[u8], key: &[u8]) -> Result<ClientConfig, Box<dyn Error>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&self.authority).flatten());
        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>()?;
        Ok(ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key)?)?)
    }
}

/// Reads a file that must have a section with this label. tonic would accept any other text as an
/// empty list of CAs.
fn read_pem(variable: &'static str, path: &Path, label: &str) -> Result<Vec<u8>, EnvError> {
    let file = path.display();
    let pem = text::read_pem(path)
        .map_err(|error| EnvError::invalid(variable, format!("cannot read {file}: {error}")))?;
    if !String::from_utf8_lossy(&pem).contains(&format!("{label}-----")) {
        let problem = format!("expected a {} in PEM format in {file}", label.to_lowercase());
        return Err(EnvError::invalid(variable, problem));
    }
    Ok(pem)
}
