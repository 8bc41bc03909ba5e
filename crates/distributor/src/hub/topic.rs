//! A topic is the hub's state for one job: the newest assignment, the recent deltas, and the
//! watchers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_proto::update::{encode_delta, encode_full};
use tokio::sync::{OnceCell, watch};
use tokio::task::spawn_blocking;

use crate::hub::frame::Frame;
use crate::hub::shared_text::SharedText;
use crate::hub::watcher_list::WatcherList;

/// The most slices that are encoded inline, in some 2 ms. Larger assignments are encoded on a
/// blocking thread, because an assigner's heartbeats run beside this.
const INLINE_SLICES_MAX: usize = 20_000;

/// One job, known or awaited.
#[derive(Debug)]
pub(super) struct Topic {
    pub(super) job: JobName,
    pub(super) log: Mutex<DeltaLog>,
    pub(super) current: watch::Sender<Option<Arc<Assignment>>>,
    pub(super) watchers: WatcherList,
}

/// The data for watchers of a job. Invariant: `deltas` lead without a gap to the assignment of
/// `latest`.
#[derive(Debug, Default)]
pub(super) struct DeltaLog {
    pub(super) latest: Option<Arc<EncodedAssignment>>,
    pub(super) deltas: VecDeque<EncodedDelta>,
}

#[derive(Debug)]
pub(super) struct EncodedAssignment {
    pub(super) assignment: Arc<Assignment>,
    pub(super) frames: OnceCell<Arc<[Frame]>>,
    pub(super) text: SharedText,
}

#[derive(Debug)]
pub(super) struct EncodedDelta {
    pub(super) from: Generation,
    pub(super) to: Generation,
    pub(super) frame: Frame,
    pub(super) text: SharedText,
}

impl EncodedDelta {
    pub(super) fn new(delta: &Delta) -> Self {
        let frame = Frame::new(&encode_delta(delta));
        Self { from: delta.from, to: delta.to, frame, text: SharedText::default() }
    }
}

pub(super) type Topics = BTreeMap<JobName, Arc<Topic>>;

pub(super) fn get_or_insert_topic(topics: &mut Topics, job: &JobName) -> Arc<Topic> {
    if let Some(topic) = topics.get(job) {
        return Arc::clone(topic);
    }
    let topic = Topic::new(job);
    topics.insert(job.clone(), Arc::clone(&topic));
    topic
}

/// Removes a topic without an assignment and without watchers. Otherwise requests for made-up names
/// would fill the memory.
pub(super) fn remove_if_idle(topics: &mut Topics, job: &JobName) {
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
    pub(super) async fn frames(self: &Arc<Self>) -> Arc<[Frame]> {
        let frames = self.frames.get_or_init(async || {
            if self.assignment.slices.count() <= INLINE_SLICES_MAX {
                return self.encode();
            }
            let encoded = Arc::clone(self);
            spawn_blocking(move || encoded.encode()).await.unwrap_or_else(|_| self.encode())
        });
        Arc::clone(frames.await)
    }

    fn encode(&self) -> Arc<[Frame]> {
        encode_full(&self.assignment).iter().map(|part| Frame::new(part)).collect()
    }
}
