//! Passes the assignments of all jobs, the flags and the documents on to many watchers. Each
//! watcher gets a full assignment once, and deltas after that. A message is encoded once and shared
//! by all watchers.
//!
//! `publish` is called from the task that applies commands, so it must never wait for a watcher.
//! That is why watchers have no queues: the hub keeps the newest assignment and a few recent
//! deltas, and each watcher pulls from them when it is ready. A slow watcher gets the deltas that
//! it has missed, or a full assignment if they are gone.

mod frame;
pub mod documents;
pub mod leader_contact;
pub mod shared_text;
pub mod watcher_list;
mod topic;
mod subscription;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::proxies::documents::{DocumentRevisions, Documents};
use mandoline_core::proxies::pause_flags::Flags;
use mandoline_plumbing::lock::lock;
use mandoline_proto::flags::encode_flags;
use tokio::sync::{OnceCell, watch};
use tonic::Status;

use crate::hub::documents::{DocumentsSubscription, PublishedDocuments};
pub use crate::hub::frame::Frame;
use crate::hub::leader_contact::LeaderContact;
use crate::hub::shared_text::SharedText;
pub use crate::hub::subscription::{Subscription, SubscriptionUpdate};
use crate::hub::topic::{
    DeltaLog, EncodedAssignment, EncodedDelta, Topic, Topics, get_or_insert_topic, remove_if_idle,
};
use crate::hub::watcher_list::LaggingWatcher;

/// The most watchers of one node, by any protocol and with the sessions of tasks. With a connection
/// each they take 500 MiB, and a push to all takes half a second of one core.
pub const WATCHERS_MAX: usize = 20_000;
/// The most deltas for watchers that fall behind. At one delta a second, they cover a minute of
/// steady change.
pub const DELTAS_MAX: usize = 64;
/// The most slices of a stored delta. Beyond it, a full assignment costs little more, and travels
/// in parts.
pub const DELTA_SLICES_MAX: usize = 4_096;

/// The hub has reached its limit of watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has reached its limit of {max} watchers: use another node")]
pub struct TooManyWatchers {
    /// The limit.
    pub max: usize,
}

impl From<TooManyWatchers> for Status {
    fn from(error: TooManyWatchers) -> Self {
        Self::resource_exhausted(error.to_string())
    }
}

/// The assignments of all jobs, and the flags. Clones share their state.
#[derive(Clone, Debug)]
pub struct Hub {
    inner: Arc<HubInner>,
}

#[derive(Debug)]
struct HubInner {
    /// Locked first, by `publish`, `subscribe`, `forget` and the sweep. The log of a topic comes
    /// second, never the other way round.
    topics: Mutex<Topics>,
    flags: watch::Sender<Option<EncodedFlags>>,
    documents: watch::Sender<Option<Arc<PublishedDocuments>>>,
    contact: LeaderContact,
    watchers: AtomicUsize,
    watchers_opened: AtomicU64,
    watchers_max: usize,
}

/// All flags fit into one small message, so there are no deltas.
#[derive(Clone, Debug)]
struct EncodedFlags {
    flags: Arc<Flags>,
    frame: Frame,
}

impl Default for Hub {
    fn default() -> Self {
        Self::new()
    }
}

impl Hub {
    /// Creates a hub without jobs, for at most `WATCHERS_MAX` watchers.
    pub fn new() -> Self {
        Self::with_watchers_max(WATCHERS_MAX)
    }

    /// Creates a hub without jobs, for at most `watchers_max` watchers.
    pub fn with_watchers_max(watchers_max: usize) -> Self {
        let topics = Mutex::default();
        let watchers = AtomicUsize::new(0);
        let (flags, _) = watch::channel(None);
        let (documents, _) = watch::channel(None);
        let contact = LeaderContact::default();
        let watchers_opened = AtomicU64::new(0);
        let inner =
            HubInner { topics, flags, documents, contact, watchers, watchers_opened, watchers_max };
        Self { inner: Arc::new(inner) }
    }

    /// Publishes a newer assignment of a job. `delta` is the step from the previous assignment, if
    /// there is one.
    ///
    /// Quick, and never waits. An assignment that is not newer changes nothing.
    pub fn publish(&self, assignment: Arc<Assignment>, delta: Option<&Delta>) {
        // We encode the delta before taking the lock. The full assignment is encoded only when a
        // watcher needs it, which for most generations is never.
        let delta =
            delta.filter(|delta| delta.slices.len() <= DELTA_SLICES_MAX).map(EncodedDelta::new);
        let encoded = Arc::new(EncodedAssignment {
            assignment: Arc::clone(&assignment),
            frames: OnceCell::new(),
            text: SharedText::default(),
        });

        let mut topics = lock(&self.inner.topics);
        let topic = get_or_insert_topic(&mut topics, &assignment.job);
        let mut log = lock(&topic.log);
        let known = log.latest.as_ref().map(|encoded| encoded.assignment.generation);
        if known.is_some_and(|known| known >= assignment.generation) {
            return;
        }

        // The deltas must lead to the newest assignment without a gap. If this step has no fitting
        // delta, the earlier ones are useless, and every watcher gets a full assignment.
        match delta.filter(|delta| Some(delta.from) == known && delta.to == assignment.generation) {
            Some(delta) => {
                if log.deltas.len() == DELTAS_MAX {
                    log.deltas.pop_front();
                }
                log.deltas.push_back(delta);
            }
            None => log.deltas.clear(),
        }

        // Watchers are woken last, when the log has what they will look for.
        log.latest = Some(encoded);
        topic.current.send_replace(Some(assignment));
    }

    /// Publishes newer flags. Quick, and never waits. Flags that are not newer change nothing.
    pub fn publish_flags(&self, flags: Arc<Flags>) {
        let known = |known: &Option<EncodedFlags>| known.as_ref().map(|e| e.flags.version);
        if known(&self.inner.flags.borrow()).is_some_and(|version| version >= flags.version) {
            return;
        }

        // Newer flags may have been published while we encode these, so we compare again.
        let frame = Frame::new(&encode_flags(&flags));
        self.inner.flags.send_if_modified(|current| {
            let is_newer = known(current) < Some(flags.version);
            if is_newer {
                *current = Some(EncodedFlags { flags, frame });
            }
            is_newer
        });
    }

    /// Returns the flags, once they are known.
    pub fn flags(&self) -> Option<Arc<Flags>> {
        self.inner.flags.borrow().as_ref().map(|encoded| Arc::clone(&encoded.flags))
    }

    /// Subscribes to the flags.
    pub fn subscribe_flags(&self) -> Result<FlagsSubscription, TooManyWatchers> {
        let slot = WatcherSlot::take(&self.inner)?;
        let mut changed = self.inner.flags.subscribe();
        // A new receiver counts the current value as seen, but the watcher does not have it yet.
        changed.mark_changed();
        Ok(FlagsSubscription { changed, _slot: slot })
    }

    /// Publishes newer documents. Never waits. Documents that are not newer change nothing.
    pub fn publish_documents(&self, documents: Arc<Documents>) {
        self.inner.documents.send_if_modified(|current| {
            let newer = PublishedDocuments::after(current.as_deref(), documents);
            let is_newer = newer.is_some();
            if let Some(newer) = newer {
                *current = Some(Arc::new(newer));
            }
            is_newer
        });
    }

    /// Returns the documents, once they are known.
    pub fn documents(&self) -> Option<Arc<Documents>> {
        self.inner.documents.borrow().as_ref().map(|published| published.documents())
    }

    /// Subscribes to the documents. `known` are those that the watcher has, at this version.
    pub fn subscribe_documents(
        &self,
        known: DocumentRevisions,
        version: Generation,
    ) -> Result<DocumentsSubscription, TooManyWatchers> {
        let slot = WatcherSlot::take(&self.inner)?;
        let changed = self.inner.documents.subscribe();
        Ok(DocumentsSubscription::new(changed, known, version, slot))
    }

    /// Forgets a removed job. Its watchers get an update that the job is unknown.
    pub fn forget(&self, job: &JobName) {
        let mut topics = lock(&self.inner.topics);
        if let Some(topic) = topics.get(job) {
            *lock(&topic.log) = DeltaLog::default();
            topic.current.send_replace(None);
            remove_if_idle(&mut topics, job);
        }
    }

    /// Returns the assignment of a job, if it is known.
    pub fn get(&self, job: &JobName) -> Option<Arc<Assignment>> {
        let topics = lock(&self.inner.topics);
        let current = topics.get(job)?.current.borrow();
        current.clone()
    }

    /// Returns the names of the known jobs.
    pub fn jobs(&self) -> Vec<JobName> {
        let topics = lock(&self.inner.topics);
        let known = topics.iter().filter(|(_, topic)| topic.current.borrow().is_some());
        known.map(|(job, _)| job.clone()).collect()
    }

    /// Watches a job from within this process. The receiver has the latest assignment, and wakes
    /// when it changes.
    pub fn watch_changes(&self, job: &JobName) -> watch::Receiver<Option<Arc<Assignment>>> {
        get_or_insert_topic(&mut lock(&self.inner.topics), job).current.subscribe()
    }

    /// Subscribes to a job. `known` is the generation that the watcher already has.
    pub fn subscribe(
        &self,
        job: &JobName,
        known: Option<Generation>,
    ) -> Result<Subscription, TooManyWatchers> {
        self.subscribe_as("unnamed", job, known)
    }

    /// Subscribes to a job, for a watcher that has given its name.
    pub fn subscribe_as(
        &self,
        name: &str,
        job: &JobName,
        known: Option<Generation>,
    ) -> Result<Subscription, TooManyWatchers> {
        Subscription::new(self, name, job, known)
    }

    /// Returns the watchers that lack the newest assignment of their job. Most of them get it
    /// within a moment.
    pub fn lagging_watchers(&self) -> Vec<LaggingWatcher> {
        let topics: Vec<_> = lock(&self.inner.topics).values().cloned().collect();
        let behind = |topic: Arc<Topic>| {
            let newest = topic.current.borrow().as_ref().map(|newest| newest.generation);
            newest.map_or_else(Vec::new, |newest| topic.watchers.behind(&topic.job, newest))
        };
        topics.into_iter().flat_map(behind).collect()
    }

    /// Returns the hub's contact with a leader.
    pub fn leader_contact(&self) -> &LeaderContact {
        &self.inner.contact
    }

    /// Returns the number of watchers.
    pub fn watchers(&self) -> usize {
        self.inner.watchers.load(Ordering::Relaxed)
    }

    /// Returns the number of watchers so far, with those that have left.
    pub fn watchers_opened(&self) -> u64 {
        self.inner.watchers_opened.load(Ordering::Relaxed)
    }
}

/// Counts one watcher against the hub's limit, until it is dropped.
#[derive(Debug)]
struct WatcherSlot(Arc<HubInner>);

impl WatcherSlot {
    fn take(inner: &Arc<HubInner>) -> Result<Self, TooManyWatchers> {
        let max = inner.watchers_max;
        let more = |watchers| (watchers < max).then_some(watchers + 1);
        let taken = inner.watchers.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        taken.map_err(|_| TooManyWatchers { max })?;
        inner.watchers_opened.fetch_add(1, Ordering::Relaxed);
        Ok(Self(Arc::clone(inner)))
    }
}

impl Drop for WatcherSlot {
    fn drop(&mut self) {
        self.0.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The subscription of one watcher to the flags. It gets the current flags, and again whenever they
/// change. A slow watcher gets only the newest.
#[derive(Debug)]
pub struct FlagsSubscription {
    changed: watch::Receiver<Option<EncodedFlags>>,
    /// Holds the hub, and with it the sender.
    _slot: WatcherSlot,
}

impl FlagsSubscription {
    /// Returns the next message, as soon as there is one. Safe to cancel.
    pub async fn next(&mut self) -> Frame {
        loop {
            if self.changed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            if let Some(encoded) = &*self.changed.borrow_and_update() {
                return encoded.frame.clone();
            }
        }
    }
}

#[cfg(test)]
mod tests;
