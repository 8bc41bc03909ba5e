//! TLS with clients: the certificates of a listener, checked as a whole and loaded again when their
//! files change.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use mandoline_access::certificate::now;
use mandoline_access::certificate::{self, CertificateName};
use mandoline_access::proven_names::ConstrainedRoots;
use mandoline_access::tls_advice::advice;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::tls::{authorities, certificates, private_key};
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use tracing::{error, info};

use crate::config::listener::{
    CertificateFiles, ClientCertificates, ListenAddress, ListenerConfig, ListenerTls,
};
use crate::file_stamp::FileStamp;
use crate::metrics::stats::TlsStats;
use crate::upstreams::certificate_review::check_intermediate;

/// The TLS files of a listener cannot be used. The text names the file, and says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ListenerTlsError(pub(crate) String);

/// Checks the TLS files of a listener.
pub fn check(listener: &ListenerConfig) -> Result<(), ListenerTlsError> {
    listener.tls.as_ref().map_or(Ok(()), check_files)
}

/// Checks TLS files that no listener has yet.
pub fn check_files(tls: &ListenerTls) -> Result<(), ListenerTlsError> {
    load(tls, true, now(), |_| false).map(drop).map_err(ListenerTlsError)
}

/// The settings loaded from a listener's files.
#[derive(Clone, Debug)]
pub(crate) struct LoadedCertificates {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) constrained: ConstrainedRoots,
    /// The file of each certificate with its expiry time, in seconds since 1970.
    pub(crate) valid_until: Vec<(PathBuf, i64)>,
}

/// Loads the files of a listener. An expired certificate is an error, unless `tolerates` accepts
/// its file and expiry time.
fn load(
    tls: &ListenerTls,
    http2: bool,
    now: i64,
    tolerates: impl Fn(&(PathBuf, i64)) -> bool,
) -> Result<LoadedCertificates, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut by_name = CertificatesByName::default();
    let mut valid_until = Vec::new();
    for files in &tls.certificates {
        let (key, certificate) = certified(files, &provider)?;
        let file = files.chain.display();
        let until = certificate.not_after;
        if until < now && !tolerates(&(files.chain.clone(), until)) {
            let since = now - until;
            return Err(format!("the certificate in {file} expired {since} s ago: renew it"));
        }
        let wait = certificate.not_before - now;
        if wait > 0 {
            return Err(format!(
                "the certificate in {file} becomes valid in {wait} s: check the clock, or wait"
            ));
        }
        by_name.add(key, &certificate);
        valid_until.push((files.chain.clone(), until));
    }

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider has both versions");
    let mut constrained = ConstrainedRoots::default();
    let builder = match tls.clients.authorities() {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let roots = Arc::new(authorities(path)?);
            constrained = ConstrainedRoots::among(&roots.roots);
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
            let verifier = match tls.clients {
                ClientCertificates::Required(_) => verifier,
                _ => verifier.allow_unauthenticated(),
            };
            let verifier = verifier.build().map_err(|error| {
                format!("the authorities in {} cannot be used: {error}", path.display())
            });
            builder.with_client_cert_verifier(verifier?)
        }
    };

    let mut config = builder.with_cert_resolver(Arc::new(by_name));
    config.alpn_protocols = if http2 { vec![H2.into(), H1.into()] } else { vec![H1.into()] };
    // The ticket keys rotate every six hours. Each change of the files also gets new ones, so that
    // no session outlives the authority of its client's certificate.
    if let Ok(ticketer) = rustls::crypto::ring::Ticketer::new() {
        config.ticketer = ticketer;
    }
    Ok(LoadedCertificates { config: Arc::new(config), constrained, valid_until })
}

/// Loads the files at the start. One expired certificate must not keep the others from being
/// served.
fn load_at_start(tls: &ListenerTls, http2: bool, now: i64) -> Result<LoadedCertificates, String> {
    load(tls, http2, now, |_| false).or_else(|error| {
        let loaded = load(tls, http2, now, |_| true)?;
        if loaded.valid_until.iter().all(|(_, until)| *until < now) {
            return Err(error);
        }
        error!(%error, "Clients will refuse one of the certificates");
        Ok(loaded)
    })
}

/// The ALPN names of HTTP/2 and HTTP/1.1.
pub(crate) const H2: &[u8] = b"h2";
const H1: &[u8] = b"http/1.1";

fn certified(
    files: &CertificateFiles,
    provider: &CryptoProvider,
) -> Result<(CertifiedKey, certificate::Certificate), String> {
    let CertificateFiles { chain, key } = files;
    let unusable = |file: &Path, what: &str, why: &dyn Display| {
        let why = why.to_string();
        format!("{} contains an unusable {what}: {}", file.display(), advice(&why).unwrap_or(&why))
    };
    let certificates = certificates(chain)?;
    let first = certificate::parse(&certificates[0]);
    let first = first.ok_or_else(|| unusable(chain, "certificate", &"it cannot be read"))?;
    let signing = provider.key_provider.load_private_key(private_key(key)?);
    let signing = signing.map_err(|error| unusable(key, "private key", &error))?;
    let certified = CertifiedKey::new(certificates, signing);
    let has_key = |certificate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![certificate.clone()], Arc::clone(&certified.key))
            .keys_match()
            .is_ok()
    };
    match certified.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            check_intermediate(chain, &certified.cert)?;
            Ok((certified, first))
        }
        Err(_) if certified.cert.iter().any(has_key) => Err(format!(
            "the certificates in {} are in the wrong order: put your own first, and its CAs after it",
            chain.display()
        )),
        Err(rustls::Error::InconsistentKeys(_)) => Err(format!(
            "the key in {} does not belong to the certificate in {}: check that both files were replaced together",
            key.display(),
            chain.display()
        )),
        Err(error) => Err(unusable(chain, "certificate", &error)),
    }
}

/// Certificates by server name, each list in the order of the configuration.
#[derive(Debug, Default)]
struct CertificatesByName {
    exact: BTreeMap<String, Vec<Candidate>>,
    /// The names after `*.`, which stands for exactly one label.
    wildcards: BTreeMap<String, Vec<Candidate>>,
    all: Vec<Candidate>,
}

#[derive(Clone, Debug)]
struct Candidate {
    key: Arc<CertifiedKey>,
    not_after: i64,
}

impl CertificatesByName {
    fn add(&mut self, key: CertifiedKey, certificate: &certificate::Certificate) {
        let candidate = Candidate { key: Arc::new(key), not_after: certificate.not_after };
        for name in &certificate.names {
            let CertificateName::Dns(name) = name else { continue };
            let (map, name) = match name.strip_prefix("*.") {
                Some(rest) => (&mut self.wildcards, rest),
                None => (&mut self.exact, name.as_str()),
            };
            map.entry(name.to_owned()).or_default().push(candidate.clone());
        }
        self.all.push(candidate);
    }

    /// Returns the first certificate for a name that has not expired, or else the first for it. A
    /// certificate may expire while it is in use, so each handshake decides anew.
    fn find(&self, name: Option<&str>, now: i64) -> Option<&Arc<CertifiedKey>> {
        let name = name.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
        let wildcard = name.split_once('.').and_then(|(_, rest)| self.wildcards.get(rest));
        let lists = match [self.exact.get(&name), wildcard] {
            [None, None] => [Some(&self.all), None],
            named => named,
        };
        let candidates = lists.into_iter().flatten().flatten();
        candidates.min_by_key(|it| it.not_after < now).map(|it| &it.key)
    }
}

impl ResolvesServerCert for CertificatesByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.find(hello.server_name(), now()).cloned()
    }
}

/// The TLS settings of a listener, with their files.
pub(crate) struct Terminator {
    http2: bool,
    address: ListenAddress,
    loaded: ArcSwap<LoadedCertificates>,
    // The latest stamps of the files, and the result of loading them.
    state: Mutex<TerminatorState>,
}

struct TerminatorState {
    stamps: Vec<(PathBuf, Option<FileStamp>)>,
    stats: TlsStats,
}

impl Terminator {
    /// Loads the files of a listener. Returns `None` if the listener has no TLS.
    pub(crate) fn new(listener: &ListenerConfig) -> Result<Option<Self>, ListenerTlsError> {
        let Some(tls) = &listener.tls else { return Ok(None) };
        let http2 = listener.http2.is_some();
        let address = listener.address.clone();
        // Take the stamps before reading the files, so that a change in between is noticed later.
        let stamps = file_stamps(tls);
        let loaded = load_at_start(tls, http2, now()).map_err(ListenerTlsError)?;
        let stats = TlsStats {
            address: address.to_string(),
            valid_until: loaded.valid_until.clone(),
            ..TlsStats::default()
        };
        let state = Mutex::new(TerminatorState { stamps, stats });
        Ok(Some(Self { http2, address, loaded: ArcSwap::from_pointee(loaded), state }))
    }

    /// Returns the settings in force.
    pub(crate) fn loaded(&self) -> Arc<LoadedCertificates> {
        self.loaded.load_full()
    }

    /// Reloads the files if they have changed, or if `tls` names others. If they are invalid, the
    /// old settings stay in force.
    pub(crate) fn reload_if_changed(&self, tls: &ListenerTls) {
        let stamps = file_stamps(tls);
        let mut state = lock(&self.state);
        if state.stamps == stamps {
            return;
        }
        state.stamps = stamps;
        let address = &self.address;
        // A certificate that has expired while in use must not block the renewal of another.
        let in_use = self.loaded();
        match load(tls, self.http2, now(), |expired| in_use.valid_until.contains(expired)) {
            Ok(loaded) => {
                state.stats.valid_until.clone_from(&loaded.valid_until);
                self.loaded.store(Arc::new(loaded));
                state.stats.reloads.count(true);
                info!(%address, "Certificates reloaded");
            }
            Err(error) => {
                state.stats.reloads.count(false);
                error!(%address, %error, "Cannot load the new certificates: the old ones stay in use");
            }
        }
    }

    pub(crate) fn stats(&self) -> TlsStats {
        lock(&self.state).stats.clone()
    }
}

fn file_stamps(tls: &ListenerTls) -> Vec<(PathBuf, Option<FileStamp>)> {
    let pairs = tls.certificates.iter().flat_map(|files| [&files.chain, &files.key]);
    let files: Vec<&PathBuf> = pairs.chain(tls.clients.authorities()).collect();
    files.into_iter().map(|path| (path.clone(), FileStamp::at(path))).collect()
}

/// The identity in a client's verified certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateIdentity {
    /// The subject, such as `CN=shop, O=Example`.
    pub(crate) subject: Box<str>,
    // The names, such as `URI:spiffe://example.org/shop` and `DNS:shop.example.org`.
    names: Box<[Box<str>]>,
}

impl CertificateIdentity {
    /// Reads the first certificate of a verified chain.
    pub(crate) fn of(chain: &[CertificateDer<'_>], roots: &ConstrainedRoots) -> Option<Self> {
        let (certificate, intermediates) = chain.split_first()?;
        let mut read = certificate::parse(certificate)?;
        // Tasks may grant rights by these names. webpki cannot list addresses.
        let proven = roots.proven_names(certificate, intermediates).ok()?;
        let is_address =
            |name: &_| matches!(name, CertificateName::Mail(_) | CertificateName::Ip(_));
        read.names.retain(|name| is_address(name) || proven.contains(name));
        let name = |name: &CertificateName| match name {
            CertificateName::Dns(name) => format!("DNS:{name}").into(),
            CertificateName::Uri(name) => format!("URI:{name}").into(),
            CertificateName::Mail(name) => format!("email:{name}").into(),
            CertificateName::Ip(address) => format!("IP:{address}").into(),
        };
        Some(Self { subject: read.subject.into(), names: read.names.iter().map(name).collect() })
    }

    /// Returns all names, separated by commas.
    pub(crate) fn names(&self) -> String {
        self.names.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_certificate_wins_over_an_expired_one() {
        let provider = rustls::crypto::ring::default_provider();
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/pem");
        let files =
            CertificateFiles { chain: folder.join("first.pem"), key: folder.join("first.key") };
        let mut by_name = CertificatesByName::default();
        for (name, not_after) in [("api.shop.example", 10), ("*.shop.example", 20)] {
            let (key, certificate) = certified(&files, &provider).unwrap();
            let names = vec![CertificateName::Dns(name.to_owned())];
            by_name.add(key, &certificate::Certificate { not_after, names, ..certificate });
        }
        for name in [Some("api.shop.example"), None] {
            let chosen = [5, 15, 25].map(|now| {
                let key = by_name.find(name, now).unwrap();
                by_name.all.iter().position(|it| Arc::ptr_eq(&it.key, key)).unwrap()
            });
            assert_eq!(chosen, [0, 1, 0], "{name:?}");
        }
    }
}
