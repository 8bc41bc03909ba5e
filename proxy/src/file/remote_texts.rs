//! Texts that a configuration names by URL and checksum, such as long lists of keys. A text with a
//! checksum never changes, so it is fetched once and kept.
//!
//! To change such a text, publish the new one beside the old one, and change the document that
//! names it. The document's former version stays in force until the new text has arrived. The proxy
//! keeps the texts beside `documents.cache` for its next start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use mandoline_config_values::yaml_file::decode_text;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::atomic_file::{self, Readers};
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_upstream::http_client::{ServiceUrl, http_get};
use ring::digest::{SHA256, digest};
use tokio::sync::watch;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::file::transport::tls_to;

/// The longest text with a checksum.
pub(crate) const REMOTE_TEXT_MAX_BYTES: u64 = 64 << 20;
/// The time between two attempts to fetch a text.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time for one attempt.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a text is kept after its last use. A rollback may need it.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A URL, and the SHA-256 digest of its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteText {
    url: String,
    sha256: String,
}

/// Splits a name with a checksum, such as `keys.txt#sha256=9f86d0...`.
pub(crate) fn split_checksum(named: &str) -> Option<(&str, &str)> {
    named.rsplit_once("#sha256=")
}

/// Checks a text against its digest.
pub(crate) fn check(bytes: &[u8], sha256: &str) -> Result<(), UserError> {
    let found = hex::encode(digest(&SHA256, bytes));
    if found.eq_ignore_ascii_case(sha256) {
        return Ok(());
    }
    Err(UserError::new("the checksum is wrong")
        .because(format!("expected {sha256}, found {found}"))
        .try_this("use the digest that `sha256sum` prints for the right file"))
}

impl RemoteText {
    /// Reads a URL with a checksum. Returns `None` for everything else.
    pub(crate) fn parse(named: &str) -> Option<Self> {
        let (url, sha256) = split_checksum(named)?;
        let is_digest = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_url = url.contains("://");
        (is_url && is_digest)
            .then(|| Self { url: url.to_owned(), sha256: sha256.to_ascii_lowercase() })
    }

    async fn fetch(&self) -> Result<Vec<u8>, UserError> {
        let url: ServiceUrl = self.url.parse().map_err(UserError::new)?;
        let tls = tls_to(&url, url.is_secure, None, Path::new(""))?;
        let fetched = http_get(&url, tls.as_deref(), "*/*", REMOTE_TEXT_MAX_BYTES as usize);
        let fetched = timeout(FETCH_TIMEOUT, fetched).await;
        let fetched = fetched
            .map_err(|_| UserError::new(format!("it takes more than {FETCH_TIMEOUT:?}")))?
            .map_err(UserError::new)?;
        check(&fetched, &self.sha256)?;
        Ok(fetched.into())
    }
}

/// The texts that a configuration names by URL.
#[derive(Debug, Default)]
pub(crate) struct RemoteTexts {
    storage: TextStorage,
    state: Mutex<TextState>,
    /// Changes with the end of each attempt.
    attempt_ended: watch::Sender<()>,
}

/// Where texts are kept.
#[derive(Clone, Debug, Default)]
pub(crate) enum TextStorage {
    /// In this folder, also for the next process.
    Folder(PathBuf),
    /// In memory, for a command that inspects a configuration.
    Memory,
    /// Nowhere: the configuration names no document cache.
    #[default]
    Disabled,
}

#[derive(Debug, Default)]
struct TextState {
    /// By digest.
    fetches: BTreeMap<String, TextFetch>,
    /// The texts that were read since the last change of the configuration, by digest.
    read: BTreeMap<String, Arc<str>>,
    /// The digests of all texts that were asked for since then.
    requested: BTreeSet<String>,
    /// The digests of the texts in force.
    in_force: BTreeSet<String>,
    /// True if a text has arrived since the last build of a configuration.
    has_new: bool,
}

/// A text that is not there yet.
#[derive(Debug)]
struct TextFetch {
    /// The reason why the last attempt failed.
    why: Option<String>,
    task: AbortHandle,
}

impl RemoteTexts {
    pub(crate) fn new(storage: TextStorage) -> Arc<Self> {
        Arc::new(Self { storage, ..Self::default() })
    }

    /// Returns a text. If it is missing, begins to fetch it, and fails. Call this within a Tokio
    /// runtime.
    pub(crate) fn read(self: &Arc<Self>, text: &RemoteText) -> Result<String, UserError> {
        let RemoteText { url, sha256 } = text;
        self.state().requested.insert(sha256.clone());
        if let Some(known) = self.state().read.get(sha256) {
            return Ok(known.to_string());
        }
        if let TextStorage::Disabled = self.storage {
            return Err(UserError::new(format!("{url} needs the section documents"))
                .because("a text from a URL is kept beside its cache")
                .try_this("add documents: {cache: FILE}"));
        }
        if let Some(bytes) = self.stored(sha256) {
            let known = decode_text(&bytes).map_err(|failure| failure.at(url))?;
            self.state().read.insert(sha256.clone(), known.as_str().into());
            return Ok(known);
        }
        let mut state = self.state();
        let fetch = state.fetches.entry(sha256.clone()).or_insert_with(|| {
            let fetching = tokio::spawn(Arc::clone(self).fetch(text.clone()));
            TextFetch { why: None, task: fetching.abort_handle() }
        });
        let why = fetch.why.clone().unwrap_or_else(|| "the fetch is in progress".to_owned());
        Err(UserError::new(format!("{url} is not there yet")).because(why))
    }

    /// Reads a stored text, and notes its use.
    fn stored(&self, sha256: &str) -> Option<Vec<u8>> {
        let TextStorage::Folder(folder) = &self.storage else { return None };
        let path = folder.join(sha256);
        let known = fs::read(&path).ok()?;
        if check(&known, sha256).is_err() {
            drop(fs::remove_file(path));
            return None;
        }
        touch(&path);
        Some(known)
    }

    /// Fetches a text, and retries until that succeeds.
    async fn fetch(self: Arc<Self>, text: RemoteText) {
        let RemoteText { url, sha256 } = &text;
        let problems = ProblemLog::default();
        while let Err(failure) = self.fetch_once(&text).await {
            let why = failure.line();
            if problems.is_new(&why) {
                warn!(%url, why, "Cannot fetch a text of the configuration; what needs it keeps its former version");
            }
            if let Some(fetch) = self.state().fetches.get_mut(sha256) {
                fetch.why = Some(why);
            }
            self.attempt_ended.send_replace(());
            sleep(RETRY_INTERVAL).await;
        }
        info!(%url, "Fetched a text of the configuration");
        let mut state = self.state();
        state.fetches.remove(sha256);
        state.has_new = true;
        drop(state);
        self.attempt_ended.send_replace(());
    }

    async fn fetch_once(&self, text: &RemoteText) -> Result<(), UserError> {
        let bytes = text.fetch().await?;
        let sha256 = text.sha256.clone();
        match self.storage.clone() {
            TextStorage::Folder(folder) => {
                let saved = spawn_blocking(move || save(&folder, &sha256, &bytes)).await;
                saved.unwrap_or_else(|panic| Err(UserError::new(panic)))
            }
            TextStorage::Memory | TextStorage::Disabled => {
                let text = decode_text(&bytes)?;
                self.state().read.insert(sha256, text.into());
                Ok(())
            }
        }
    }

    /// Waits until each missing text has arrived or failed, but no longer than `max_wait`. Returns
    /// true if one has arrived that this function and `arrived` have not reported yet.
    pub(crate) async fn wait(&self, max_wait: Duration) -> bool {
        let mut attempt_ended = self.attempt_ended.subscribe();
        let is_under_way = || self.state().fetches.values().any(|fetch| fetch.why.is_none());
        let done = async { while is_under_way() && attempt_ended.changed().await.is_ok() {} };
        drop(timeout(max_wait, done).await);
        std::mem::take(&mut self.state().has_new)
    }

    /// Waits until a text has arrived. Safe to cancel.
    pub(crate) async fn arrived(&self) {
        let mut attempt_ended = self.attempt_ended.subscribe();
        while !std::mem::take(&mut self.state().has_new) && attempt_ended.changed().await.is_ok() {}
    }

    /// Call this when a configuration has come into force. Cancels the fetches that it does not
    /// need, and removes texts that were not used for some days.
    pub(crate) fn adopt(&self) {
        let mut state = self.state();
        state.read.clear();
        let requested = std::mem::take(&mut state.requested);
        state.fetches.retain(|sha256, fetch| {
            let is_wanted = requested.contains(sha256);
            if !is_wanted {
                fetch.task.abort();
            }
            is_wanted
        });
        let before = std::mem::replace(&mut state.in_force, requested.clone());
        drop(state);
        let TextStorage::Folder(folder) = &self.storage else { return };
        for sha256 in before.difference(&requested) {
            touch(&folder.join(sha256));
        }
        remove_expired(folder, &requested);
    }

    fn state(&self) -> MutexGuard<'_, TextState> {
        lock(&self.state)
    }
}

/// Removes the stored texts that are not in force and were not used for `RETENTION`.
fn remove_expired(folder: &Path, in_force: &BTreeSet<String>) {
    for file in fs::read_dir(folder).into_iter().flatten().flatten() {
        let is_in_force = file.file_name().to_str().is_some_and(|name| in_force.contains(name));
        let used = file.metadata().and_then(|data| data.modified());
        let is_old = used.is_ok_and(|used| used.elapsed().is_ok_and(|since| since > RETENTION));
        if is_old && !is_in_force {
            drop(fs::remove_file(file.path()));
        }
    }
}

/// Marks a file as used, by its modification time.
fn touch(path: &Path) {
    // Without the permission, it is fetched again after some days.
    let file = File::options().append(true).open(path);
    drop(file.and_then(|file| file.set_modified(SystemTime::now())));
}

/// Writes a text atomically.
fn save(folder: &Path, name: &str, bytes: &[u8]) -> Result<(), UserError> {
    let write = || {
        fs::create_dir_all(folder)?;
        atomic_file::replace(&folder.join(name), bytes, Readers::ByUmask)
    };
    write().map_err(|error| {
        UserError::new(format!("cannot write to {}", folder.display())).because(error)
    })
}
