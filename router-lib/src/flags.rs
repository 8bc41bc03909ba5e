//! Follows the state that all proxies share: the flags, which are pauses set by operators, and the
//! documents. Also sends the proxy's reports about pauses.
//!
//! A follower runs on the thread of the clerks. Its flags never go back to an older version. With a
//! cache file, it continues after a restart, even if no source answers. Pauses keep their age then,
//! and end on time.
//!
//! A proxy puts its request counts for each pause into [`Follower::standing`]. The follower reports
//! urgent changes to the leader at once and others after a delay. Urgent are a new version, a new
//! or ended pause, and the first and the last request in flight.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures_util::future::OptionFuture;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::task::{Address, AddressError};
use mandoline_core::proxies::documents::Documents;
use mandoline_core::proxies::pause_flags::{Flags, PauseReport};
use mandoline_distributor::connect::Connector;
use mandoline_distributor::follow::NobodyToAsk;
use mandoline_distributor::follow_documents::DocumentsSubject;
use mandoline_distributor::follow_flags::FlagsSubject;
use mandoline_distributor::follow_subject::SubjectFollower;
use mandoline_distributor::hub::Hub;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::disk_cache::{self, load_at_start, save_newest};
use crate::flags::pause_history::{PauseHistory, wall_millis};
use crate::flags::standing_reporter::{LeaderVersions, StandingReporter};
use crate::runtime_thread::spawn_shared;

mod pause_history;
mod standing_reporter;

/// Follows the flags until this is dropped.
///
/// ```no_run
/// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
/// let follower = mandoline::flags::Follower::builder()
///     .sources(["10.0.0.1:7400", "10.0.0.2:7400"])
///     .cache("/var/lib/proxy/flags")
///     .start()?;
/// let mut flags = follower.flags();
/// while flags.changed().await.is_ok() {
///     let newest = flags.borrow_and_update().clone();
///     println!("version {} has {} pauses", newest.version, newest.pauses.len());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Follower {
    flags: watch::Receiver<Arc<Flags>>,
    documents: watch::Receiver<Arc<Documents>>,
    standing: watch::Sender<PauseReport>,
    rejected: watch::Sender<Vec<pb::RejectedDocument>>,
    stop: CancellationToken,
    /// Its sender is gone once the work has ended.
    ended: Mutex<mpsc::Receiver<()>>,
}

/// The reason why a follower did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address of a source is invalid.
    #[error("the address of a source")]
    Address(#[from] AddressError),
    /// There was no source.
    #[error(transparent)]
    NobodyToAsk(#[from] NobodyToAsk),
    /// The system could not start a thread.
    #[error("the follower's thread did not start")]
    Thread(#[from] io::Error),
}

/// The configuration of a follower.
#[derive(Debug, Default)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    sources: Vec<String>,
    connector: Connector,
    name: String,
    cache: Option<PathBuf>,
    hub: Option<Hub>,
    silent: bool,
    documents: Option<Arc<Documents>>,
}

impl Follower {
    /// Starts the configuration of a follower.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns a receiver of the newest flags. It holds no pause until a source has answered, and
    /// wakes at each change.
    pub fn flags(&self) -> watch::Receiver<Arc<Flags>> {
        self.flags.clone()
    }

    /// Returns a receiver of the newest documents. It has those that the builder was given, and
    /// wakes at each change.
    pub fn documents(&self) -> watch::Receiver<Arc<Documents>> {
        self.documents.clone()
    }

    /// Returns the sender for the proxy's counts. Send them at each change.
    pub fn standing(&self) -> watch::Sender<PauseReport> {
        self.standing.clone()
    }

    /// Reports the documents whose newest version the proxy cannot use, with the reason for each.
    /// `mandoline check` shows them.
    pub fn report_rejected<'a>(&self, documents: impl IntoIterator<Item = (&'a str, String)>) {
        let short = |text: &str| text.chars().take(WHY_MAX_CHARS).collect();
        let rejected = documents.into_iter().take(REJECTED_MAX).map(|(document, why)| {
            pb::RejectedDocument { document: document.to_owned(), why: short(&why) }
        });
        let rejected: Vec<pb::RejectedDocument> = rejected.collect();
        self.rejected.send_if_modified(|known| {
            let is_new = *known != rejected;
            *known = rejected;
            is_new
        });
    }

    /// Reports that the proxy has stopped with nothing in flight, so that no pause waits for it.
    /// Blocks for at most a second.
    pub fn leave(self) {
        self.stop.cancel();
        let ended = lock(&self.ended);
        // The last report was sent then, or could not be. Others may keep the shared thread busy.
        let _ended = ended.recv_timeout(LEAVE_TIMEOUT);
    }
}

/// The most rejected documents in a report, and the longest reason for one.
const REJECTED_MAX: usize = 16;
const WHY_MAX_CHARS: usize = 300;

/// The last report takes half of this time at most.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

impl Drop for Follower {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Builder {
    /// Adds sources: assigner nodes or distributors. All are equally good. The assigners among them
    /// receive the proxy's reports.
    pub fn sources(mut self, sources: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.sources.extend(sources.into_iter().map(|source| source.as_ref().to_owned()));
        self
    }

    /// Sets how to connect, such as with TLS and a token.
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = connector;
        self
    }

    /// Sets the name of this caller in the logs of its sources.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Keeps the flags in this file and starts from it. Use one file for each process.
    pub fn cache(mut self, path: impl Into<PathBuf>) -> Self {
        self.cache = Some(path.into());
        self
    }

    /// Publishes the flags to a hub, so that others can follow them there.
    pub fn publish_to(mut self, hub: Hub) -> Self {
        self.hub = Some(hub);
        self
    }

    /// Sends no reports. For programs that never hold requests, such as a distributor.
    pub const fn silent(mut self) -> Self {
        self.silent = true;
        self
    }

    /// Follows the documents too, from the `known` ones. Only later changes are sent.
    pub fn documents(mut self, known: Arc<Documents>) -> Self {
        self.documents = Some(known);
        self
    }

    /// Starts the follower. At first it knows only the cached flags, if any.
    pub fn start(mut self) -> Result<Follower, StartError> {
        let sources = self.sources.iter().map(|source| source.parse());
        let sources: Vec<Address> = sources.collect::<Result<_, AddressError>>()?;
        if sources.is_empty() {
            return Err(NobodyToAsk.into());
        }
        let hub = self.hub.unwrap_or_default();
        let (flags_version, newest_flags) = watch::channel(Generation::ZERO);
        let (documents_version, newest_documents) = watch::channel(Generation::ZERO);
        let newest = LeaderVersions { flags: flags_version, documents: documents_version };

        let stored = load_at_start(&mut self.cache, disk_cache::load);
        let (mut history, known) = PauseHistory::new(stored, wall_millis());
        if let Some(known) = &known {
            hub.publish_flags(Arc::clone(known));
        }
        let (sender, flags) = watch::channel(known.clone().unwrap_or_default());
        let (saved, to_save) = watch::channel(None);
        let flags_hub = hub.clone();
        let tell = move |flags: Arc<Flags>| {
            let aged = Arc::new(history.update(flags, wall_millis()));
            flags_hub.publish_flags(Arc::clone(&aged));
            sender.send_replace(aged);
            saved.send_replace(Some(Arc::clone(&history.stored)));
        };
        let flags_follower = SubjectFollower {
            sources: sources.clone(),
            connector: self.connector.clone(),
            watcher: self.name.clone(),
            subject: FlagsSubject { known: known.map(|flags| flags.version), tell },
            newest: newest_flags,
        };

        if let Some(known) =
            self.documents.as_ref().filter(|known| known.version > Generation::ZERO)
        {
            hub.publish_documents(Arc::clone(known));
        }
        let (sender, documents) = watch::channel(self.documents.clone().unwrap_or_default());
        let tell = move |documents: Arc<Documents>| {
            hub.publish_documents(Arc::clone(&documents));
            sender.send_replace(documents);
        };
        let documents_follower = self.documents.map(|known| SubjectFollower {
            sources: sources.clone(),
            connector: self.connector.clone(),
            watcher: self.name.clone(),
            subject: DocumentsSubject::new(known, tell),
            newest: newest_documents,
        });

        let (rejected, rejected_receiver) = watch::channel(Vec::new());
        let reporter = (!self.silent).then(|| {
            StandingReporter::new(self.connector, sources, newest, self.name, rejected_receiver)
        });
        let (standing, standing_receiver) = watch::channel(PauseReport::default());
        let stop = CancellationToken::new();
        let follow_flags = flags_follower.run(stop.clone());
        let follow_documents = documents_follower.map(|follower| follower.run(stop.clone()));
        let follow_documents = OptionFuture::from(follow_documents);
        // After a restart without assigners, the newest pause has to hold.
        let save = save_newest(self.cache, None, to_save, Duration::ZERO, stop.clone());
        let report = OptionFuture::from(
            reporter.map(|reporter| reporter.run(standing_receiver, stop.clone())),
        );
        let (working, ended) = mpsc::channel();
        drop(spawn_shared(async move {
            tokio::join!(follow_flags, follow_documents, save, report);
            drop(working);
        })?);
        Ok(Follower { flags, documents, standing, rejected, stop, ended: Mutex::new(ended) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_needs_somebody_to_ask() {
        let nobody = Follower::builder().start().unwrap_err();
        assert!(matches!(nobody, StartError::NobodyToAsk(_)));
        let odd = Follower::builder().sources(["nowhere"]).start().unwrap_err();
        assert!(matches!(odd, StartError::Address(_)));
    }
}
