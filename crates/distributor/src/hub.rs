//! The assignments of all jobs, the flags and the documents, for many watchers. Each watcher gets
//! everything once and deltas after that. A message is encoded once and shared by all watchers.
//!
//! A watcher pulls, so a slow one has no queue. When it returns, it gets the deltas that it missed,
//! or everything if they are gone. `publish` never waits for a watcher. It is called from the task
//! that applies commands.

pub mod documents;
pub mod leader_contact;
pub mod shared_text;
pub mod watcher_list;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{BufMut, Bytes, BytesMut};
use mandoline_core::assignment::Assignment;
use mandoline_core::delta::Delta;
use mandoline_core::documents::{DocumentRevisions, Documents};
use mandoline_core::generation::Generation;
use mandoline_core::name::JobName;
use mandoline_core::pause_flags::Flags;
use mandoline_proto::flags::encode_flags;
use mandoline_proto::update::{encode_delta, encode_full, encode_unknown};
use tokio::sync::{OnceCell, watch};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::hub::documents::{DocumentsSubscription, PublishedDocuments};
use crate::hub::leader_contact::LeaderContact;
use crate::hub::shared_text::SharedText;
use crate::hub::watcher_list::{LaggingWatcher, WatcherList};

/// The most watchers of one node, by any protocol and with the sessions of tasks. With a connection
/// each they take 500 MiB, and a push to all takes half a second of one core.
pub const WATCHERS_MAX: usize = 20_000;
/// The most deltas for watchers that fall behind. At one delta a second, they cover a minute of
/// steady change.
pub const DELTAS_MAX: usize = 64;
/// The most slices of a stored delta. Beyond it, a full assignment costs little more, and travels
/// in parts.
pub const DELTA_SLICES_MAX: usize = 4_096;
/// The most slices that are encoded inline, in some 2 ms. Larger assignments are encoded on a
/// blocking thread, because an assigner's heartbeats run beside this.
const INLINE_SLICES_MAX: usize = 20_000;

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

/// An encoded `pb::Update`, shared by all its receivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame(Bytes);

impl Frame {
    fn new(message: &[u8]) -> Self {
        let len = u32::try_from(message.len()).expect("a message is at most a few MiB");
        let mut frame = BytesMut::with_capacity(FRAME_HEAD_BYTES + message.len());
        frame.put_u8(0);
        frame.put_u32(len);
        frame.put_slice(message);
        Self(frame.freeze())
    }

    /// Returns the message alone.
    pub fn message(&self) -> Bytes {
        self.0.slice(FRAME_HEAD_BYTES..)
    }

    /// Returns the message in its gRPC frame: not compressed, its length, then the message.
    pub fn framed(&self) -> Bytes {
        self.0.clone()
    }
}

/// The size of a gRPC frame's header: the flag for compression, and the length.
const FRAME_HEAD_BYTES: usize = 5;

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

/// One job, known or awaited.
#[derive(Debug)]
struct Topic {
    job: JobName,
    log: Mutex<DeltaLog>,
    current: watch::Sender<Option<Arc<Assignment>>>,
    watchers: WatcherList,
}

/// The data for watchers of a job. Invariant: `deltas` lead without a gap to the assignment of
/// `latest`.
#[derive(Debug, Default)]
struct DeltaLog {
    latest: Option<Arc<EncodedAssignment>>,
    deltas: VecDeque<EncodedDelta>,
}

#[derive(Debug)]
struct EncodedAssignment {
    assignment: Arc<Assignment>,
    frames: OnceCell<Arc<[Frame]>>,
    text: SharedText,
}

/// All flags fit into one small message, so there are no deltas.
#[derive(Clone, Debug)]
struct EncodedFlags {
    flags: Arc<Flags>,
    frame: Frame,
}

#[derive(Debug)]
struct EncodedDelta {
    from: Generation,
    to: Generation,
    frame: Frame,
    text: SharedText,
}

impl EncodedDelta {
    fn new(delta: &Delta) -> Self {
        let frame = Frame::new(&encode_delta(delta));
        Self { from: delta.from, to: delta.to, frame, text: SharedText::default() }
    }
}

impl Default for Hub {
    fn default() -> Self {
        Self::new()
    }
}

impl Hub {
    /// Creates a hub without jobs, with room for `WATCHERS_MAX` watchers.
    pub fn new() -> Self {
        Self::with_watchers_max(WATCHERS_MAX)
    }

    /// Creates a hub without jobs, with room for `watchers_max` watchers.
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
        let delta =
            delta.filter(|delta| delta.slices.len() <= DELTA_SLICES_MAX).map(EncodedDelta::new);
        let edition = Arc::new(EncodedAssignment {
            assignment: Arc::clone(&assignment),
            frames: OnceCell::new(),
            text: SharedText::default(),
        });
        let mut topics = lock(&self.inner.topics);
        let topic = topic(&mut topics, &assignment.job);
        let mut log = lock(&topic.log);
        let known = log.latest.as_ref().map(|edition| edition.assignment.generation);
        if known >= Some(assignment.generation) {
            return;
        }
        match delta.filter(|step| Some(step.from) == known && step.to == assignment.generation) {
            Some(step) => {
                if log.deltas.len() == DELTAS_MAX {
                    log.deltas.pop_front();
                }
                log.deltas.push_back(step);
            }
            None => log.deltas.clear(),
        }
        log.latest = Some(edition);
        topic.current.send_replace(Some(assignment));
    }

    /// Publishes newer flags. Quick, and never waits. Flags that are not newer change nothing.
    pub fn publish_flags(&self, flags: Arc<Flags>) {
        let known = |known: &Option<EncodedFlags>| known.as_ref().map(|e| e.flags.version);
        if known(&self.inner.flags.borrow()) >= Some(flags.version) {
            return;
        }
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
        self.inner.flags.borrow().as_ref().map(|edition| Arc::clone(&edition.flags))
    }

    /// Subscribes to the flags.
    pub fn subscribe_flags(&self) -> Result<FlagsSubscription, TooManyWatchers> {
        let place = WatcherSlot::take(&self.inner)?;
        let mut changed = self.inner.flags.subscribe();
        changed.mark_changed();
        Ok(FlagsSubscription { changed, _place: place })
    }

    /// Publishes newer documents. Never waits. Documents that are not newer change nothing.
    pub fn publish_documents(&self, documents: Arc<Documents>) {
        self.inner.documents.send_if_modified(|current| {
            let newer = PublishedDocuments::after(current.as_deref(), documents);
            let is_newer = newer.is_some();
            *current = newer.map(Arc::new).or_else(|| current.take());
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
        let place = WatcherSlot::take(&self.inner)?;
        let changed = self.inner.documents.subscribe();
        Ok(DocumentsSubscription::new(changed, known, version, place))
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
        topic(&mut lock(&self.inner.topics), job).current.subscribe()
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
        let place = WatcherSlot::take(&self.inner)?;
        let mut topics = lock(&self.inner.topics);
        let topic = topic(&mut topics, job);
        let changed = topic.current.subscribe();
        drop(topics);
        let hub = self.clone();
        let number = topic.watchers.add(name, known);
        Ok(Subscription {
            hub,
            topic,
            number,
            changed,
            told: known,
            told_unknown: false,
            pending: Vec::new(),
            _place: place,
        })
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

type Topics = BTreeMap<JobName, Arc<Topic>>;

fn topic(topics: &mut Topics, job: &JobName) -> Arc<Topic> {
    if let Some(topic) = topics.get(job) {
        return Arc::clone(topic);
    }
    let topic = Topic::new(job);
    topics.insert(job.clone(), Arc::clone(&topic));
    topic
}

/// Removes a topic without an assignment and without watchers. Otherwise requests for made-up names
/// would fill the memory.
fn remove_if_idle(topics: &mut Topics, job: &JobName) {
    let idle = |topic: &Arc<Topic>| {
        topic.current.receiver_count() == 0 && topic.current.borrow().is_none()
    };
    if topics.get(job).is_some_and(idle) {
        topics.remove(job);
    }
}

impl Topic {
    fn new(job: &JobName) -> Arc<Self> {
        let (current, _) = watch::channel(None);
        let log = Mutex::default();
        let watchers = WatcherList::default();
        Arc::new(Self { job: job.clone(), log, current, watchers })
    }
}

impl EncodedAssignment {
    /// Returns the full assignment in encoded form. The first caller encodes it.
    async fn frames(self: &Arc<Self>) -> Arc<[Frame]> {
        let frames = self.frames.get_or_init(async || {
            if self.assignment.slices.count() <= INLINE_SLICES_MAX {
                return self.encode();
            }
            let edition = Arc::clone(self);
            spawn_blocking(move || edition.encode()).await.unwrap_or_else(|_| self.encode())
        });
        Arc::clone(frames.await)
    }

    fn encode(&self) -> Arc<[Frame]> {
        encode_full(&self.assignment).iter().map(|part| Frame::new(part)).collect()
    }
}

/// One of the hub's places for watchers. It is free again after the drop.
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

/// The subscription of one watcher to a job.
#[derive(Debug)]
pub struct Subscription {
    hub: Hub,
    topic: Arc<Topic>,
    /// Its number among the watchers of the job.
    number: u64,
    changed: watch::Receiver<Option<Arc<Assignment>>>,
    /// The generation that the watcher has, once it has received all pending parts.
    told: Option<Generation>,
    told_unknown: bool,
    /// The rest of a full assignment, last part first. It must be sent to its end.
    pending: Vec<Frame>,
    _place: WatcherSlot,
}

/// The next update for a watcher, with a full assignment in decoded form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubscriptionUpdate {
    /// A full assignment.
    Full(Arc<Assignment>),
    /// A delta.
    Delta(Frame),
    /// The job is unknown.
    Unknown(JobName),
}

/// The next message for a watcher.
enum NextMessage {
    Delta(Frame, SharedText),
    Unknown,
    Everything(Arc<EncodedAssignment>),
    Nothing,
}

impl Subscription {
    /// Notes why the watcher has rejected an assignment, or that it has accepted one. A watcher
    /// that rejects counts as lagging.
    pub fn note_rejection(&self, why: Option<&str>) {
        self.topic.watchers.note_rejection(self.number, why);
    }

    /// Returns the next message, as soon as there is one. Safe to cancel: no message is lost.
    pub async fn next(&mut self) -> Frame {
        loop {
            if let Some(frame) = self.pending.pop() {
                return frame;
            }
            self.changed.borrow_and_update();
            match self.ready() {
                NextMessage::Delta(frame, _) => return frame,
                NextMessage::Unknown => return Frame::new(&encode_unknown(&self.topic.job)),
                NextMessage::Everything(edition) => {
                    let frames = edition.frames().await;
                    self.note_told(Some(edition.assignment.generation));
                    self.pending = frames.iter().rev().cloned().collect();
                }
                NextMessage::Nothing => self.wait_for_change().await,
            }
        }
    }

    /// Returns the next update for protocols other than gRPC, with the place for its text. A
    /// watcher uses either this or `next`. Safe to cancel, like `next`.
    pub async fn tell(&mut self) -> (SubscriptionUpdate, SharedText) {
        loop {
            self.changed.borrow_and_update();
            match self.ready() {
                NextMessage::Delta(frame, text) => return (SubscriptionUpdate::Delta(frame), text),
                NextMessage::Unknown => {
                    let job = self.topic.job.clone();
                    return (SubscriptionUpdate::Unknown(job), SharedText::default());
                }
                NextMessage::Everything(edition) => {
                    self.note_told(Some(edition.assignment.generation));
                    let assignment = Arc::clone(&edition.assignment);
                    return (SubscriptionUpdate::Full(assignment), edition.text.clone());
                }
                NextMessage::Nothing => self.wait_for_change().await,
            }
        }
    }

    fn note_told(&mut self, told: Option<Generation>) {
        self.told = told;
        self.topic.watchers.note(self.number, told);
    }

    /// The topic has the sender, so this ends only after a change.
    async fn wait_for_change(&mut self) {
        if self.changed.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn ready(&mut self) -> NextMessage {
        let topic = Arc::clone(&self.topic);
        let log = lock(&topic.log);
        let Some(edition) = &log.latest else {
            self.note_told(None);
            if std::mem::replace(&mut self.told_unknown, true) {
                return NextMessage::Nothing;
            }
            return NextMessage::Unknown;
        };
        self.told_unknown = false;
        // A watcher with a newer generation waits until the hub has caught up.
        if self.told >= Some(edition.assignment.generation) {
            return NextMessage::Nothing;
        }
        // Most watchers lack only the newest delta.
        match log.deltas.iter().rfind(|step| Some(step.from) == self.told) {
            Some(step) => {
                self.note_told(Some(step.to));
                NextMessage::Delta(step.frame.clone(), step.text.clone())
            }
            None => NextMessage::Everything(Arc::clone(edition)),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The receiver of this subscription still counts. So a receiver of another channel replaces
        // it first.
        self.changed = watch::channel(None).1;
        self.topic.watchers.remove(self.number);
        remove_if_idle(&mut lock(&self.hub.inner.topics), &self.topic.job);
    }
}

/// The subscription of one watcher to the flags. It gets the current flags, and again whenever they
/// change. A slow watcher gets only the newest.
#[derive(Debug)]
pub struct FlagsSubscription {
    changed: watch::Receiver<Option<EncodedFlags>>,
    /// Holds the hub, and with it the sender.
    _place: WatcherSlot,
}

impl FlagsSubscription {
    /// Returns the next message, as soon as there is one. Safe to cancel.
    pub async fn next(&mut self) -> Frame {
        loop {
            if self.changed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            if let Some(edition) = &*self.changed.borrow_and_update() {
                return edition.frame.clone();
            }
        }
    }
}

/// Ignores poisoning: no code here panics half-way through a change.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
