//! The documents that a running proxy uses: the newest that its configuration accepts. They are
//! kept on disk, so the next process starts with the same ones, even without assigners.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline::documents::{DocumentCache, DocumentName, Documents};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::documents::DocumentRevisions;
use mandoline_core::proxies::purges::PURGES_DOCUMENT;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::timeout;
use tracing::{error, info, warn};

use crate::documents::updates::{self, ChosenDocuments};
use crate::file::built_config::BuiltConfig;
use crate::file::sections::documents::DocumentsSection;
use crate::file::settings::{ProxyFile, ProxySettings};
use crate::file::watched_files::{self, NamedFiles, WatchedFiles};
use crate::services::ProxyServices;

/// The time for the first documents to arrive, if none are cached. They come with the first
/// response, in milliseconds.
const FIRST_DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// A replay of the log has no pause this long, unless its machine is overloaded.
const REPLAY_PAUSE: Duration = Duration::from_secs(2);

/// The documents of a running proxy.
#[derive(Default)]
pub(crate) struct DocumentsInForce {
    in_force: Arc<Documents>,
    /// `None`: the configuration uses no documents.
    source: Option<DocumentSource>,
    /// The revisions that were rejected, and why. The log names each only once.
    rejected: BTreeMap<DocumentName, (Option<Generation>, String)>,
}

/// A configuration that may come into force.
pub(crate) struct NextConfig {
    pub(crate) settings: ProxySettings,
    pub(crate) built: BuiltConfig,
    pub(crate) documents: Arc<Documents>,
}

struct DocumentSource {
    newest: watch::Receiver<Arc<Documents>>,
    /// The revisions at the time of the last build.
    seen: DocumentRevisions,
    cache: DocumentCache,
}

impl DocumentsInForce {
    /// Begins with the cached documents, and follows the newest. If none are cached, waits for the
    /// first. Safe to cancel.
    pub(crate) async fn start(
        settings: &ProxySettings,
        services: &mut ProxyServices,
    ) -> Result<Self, UserError> {
        let mut started = Self::default();
        let Some(cache) = settings.document_cache() else { return Ok(started) };
        let cached = cache.load();
        started.in_force = Arc::new(without_purges(&cached));
        services.set_documents(Arc::new(cached));
        services.follow_flags(&settings.flags_config())?;
        let Some(mut newest) = services.newest_documents() else { return Ok(started) };
        let has_none = started.in_force.by_name.is_empty();
        if has_none && timeout(FIRST_DOCUMENTS_TIMEOUT, newest.changed()).await.is_err() {
            // Without a document's rules and routes, a wider route could take a request that has
            // to be authenticated or refused. Even a cluster without documents sends their version.
            let includes = settings.args.sections.documents.as_ref();
            if includes.is_some_and(DocumentsSection::includes_any)
                && started.in_force.version == Generation::ZERO
            {
                warn!(
                    "Proxy takes no requests until it has its documents: check the assigners, and that it has the permission `proxy`"
                );
                drop(newest.changed().await);
                // An assigner that has just started replays its log, and so sends old versions.
                while let Ok(Ok(())) = timeout(REPLAY_PAUSE, newest.changed()).await {}
            } else {
                warn!("No assigner has sent documents yet; the proxy starts without them");
            }
        }
        started.source = Some(DocumentSource { newest, seen: DocumentRevisions::new(), cache });
        Ok(started)
    }

    /// Waits until there are newer documents. Safe to cancel.
    pub(crate) async fn changed(&mut self) {
        if let Some(source) = &mut self.source {
            while source.newest.changed().await.is_ok() {
                // The cache follows purges by itself.
                if without_purges(&source.newest.borrow()).revisions() != source.seen {
                    return;
                }
            }
        }
        std::future::pending::<()>().await;
    }

    /// Builds the configuration from a file and the newest documents that it accepts. Waits for a
    /// moment for the texts that they name by URL. From then on, `watched` follows the files that
    /// they name.
    pub(crate) async fn build(
        &mut self,
        file: &ProxyFile,
        fetch_timeout: Duration,
        watched: &mut WatchedFiles,
    ) -> Result<NextConfig, UserError> {
        let mut files = NamedFiles::new();
        // Long lists take a while to read.
        let mut built = block_in_place(|| self.build_now(file, &mut files));
        if file.remote.wait(fetch_timeout).await {
            built = block_in_place(|| self.build_now(file, &mut files));
        }
        // The correction of a mistake in a named file, such as a script, is a change, too.
        if !files.is_empty() || built.is_ok() {
            watched.follow(files);
        }
        let (chosen, newest) = built?;
        self.record_rejected(&chosen.rejected, &newest);

        let (settings, mut built) = chosen.built;
        built.config.set_rejected_documents(chosen.rejected.len());
        Ok(NextConfig { settings, built, documents: Arc::new(chosen.documents) })
    }

    /// Replaces the list of rejected documents, and logs each revision that is new on it.
    fn record_rejected(&mut self, errors: &BTreeMap<DocumentName, UserError>, newest: &Documents) {
        let rejected = errors.iter().map(|(name, why)| {
            let revision = newest.by_name.get(name).map(|one| one.revision);
            (name.clone(), (revision, why.line()))
        });
        let known = std::mem::replace(&mut self.rejected, rejected.collect());
        for (name, (revision, why)) in &self.rejected {
            if known.get(name).map(|(revision, _)| revision) != Some(revision) {
                error!(document = %name, why, "The newest version of this document was rejected; the old one stays in force");
            }
        }
    }

    /// Returns the configuration with the chosen documents, and the newest documents.
    fn build_now(
        &mut self,
        file: &ProxyFile,
        files: &mut NamedFiles,
    ) -> Result<(ChosenDocuments<(ProxySettings, BuiltConfig)>, Documents), UserError> {
        let build = |documents: &Documents| {
            let settings = ProxySettings::new(file, &Arc::new(documents.clone()))?;
            watched_files::record_stamps(files, settings.files());
            let built = settings.build()?;
            Ok((settings, built))
        };
        let (Some(source), Some(section)) = (&mut self.source, &file.args.sections.documents)
        else {
            let none = Documents::default();
            return updates::choose(&none, &[], build).map(|chosen| (chosen, none));
        };
        let newest = without_purges(&source.newest.borrow_and_update());
        source.seen = newest.revisions();
        // The file alone may need some of the other documents, such as a script.
        let mut others = newest.clone();
        others.by_name.retain(|name, _| !section.includes(name));
        others.version = self.in_force.version;
        let chosen = updates::choose(&newest, &[&self.in_force, &others], build)?;
        Ok((chosen, newest))
    }

    /// Keeps the documents that are in force from now on, and reports those that were rejected.
    pub(crate) async fn adopt(&mut self, documents: Arc<Documents>, services: &mut ProxyServices) {
        let Some(source) = &mut self.source else { return };
        let rejected = self.rejected.iter();
        services.report_rejected(rejected.map(|(name, (_, why))| (name.as_str(), why.clone())));
        // The reload may have changed the assigners, and with them the follower.
        if let Some(newest) = services.newest_documents()
            && !newest.same_channel(&source.newest)
        {
            source.newest = newest;
        }
        if documents == self.in_force {
            return;
        }
        self.in_force = Arc::clone(&documents);
        // The next follower continues from these, and must know the same purges.
        let mut documents = Documents::clone(&documents);
        if let Some((name, purges)) = source.newest.borrow().by_name.get_key_value(PURGES_DOCUMENT)
        {
            documents.by_name.insert(name.clone(), purges.clone());
        }
        let documents = Arc::new(documents);
        services.set_documents(Arc::clone(&documents));
        let version = documents.version;
        info!(%version, documents = documents.by_name.len(), "New documents are in force");
        if let Err(error) = source.cache.save(documents).await {
            warn!(%error, "Could not cache the documents; without assigners, the next process starts with older ones");
        }
    }
}

/// Returns the documents for the configuration.
fn without_purges(newest: &Documents) -> Documents {
    let mut documents = newest.clone();
    documents.by_name.remove(PURGES_DOCUMENT);
    documents
}
