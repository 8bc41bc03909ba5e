//! One watcher's subscription to a job. It tracks the generation that the watcher was sent, and
//! chooses the next update: a delta if the hub still has it, else the full assignment.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_plumbing::lock::lock;
use mandoline_proto::update::encode_unknown;
use tokio::sync::watch;

use crate::hub::frame::Frame;
use crate::hub::shared_text::SharedText;
use crate::hub::topic::{EncodedAssignment, Topic, get_or_insert_topic, remove_if_idle};
use crate::hub::{Hub, TooManyWatchers, WatcherSlot};

/// The subscription of one watcher to a job.
#[derive(Debug)]
pub struct Subscription {
    hub: Hub,
    topic: Arc<Topic>,
    /// Its number among the watchers of the job.
    number: u64,
    changed: watch::Receiver<Option<Arc<Assignment>>>,
    /// The generation that the watcher has, once it has received all pending parts.
    sent_generation: Option<Generation>,
    has_sent_unknown: bool,
    /// The rest of a full assignment, last part first. It must be sent to its end.
    pending: Vec<Frame>,
    _slot: WatcherSlot,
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
    Full(Arc<EncodedAssignment>),
    Nothing,
}

impl Subscription {
    pub(super) fn new(
        hub: &Hub,
        name: &str,
        job: &JobName,
        known: Option<Generation>,
    ) -> Result<Self, TooManyWatchers> {
        let slot = WatcherSlot::take(&hub.inner)?;

        // We subscribe under the lock, because a topic without receivers may be removed as idle.
        let mut topics = lock(&hub.inner.topics);
        let topic = get_or_insert_topic(&mut topics, job);
        let changed = topic.current.subscribe();
        drop(topics);

        let hub = hub.clone();
        let number = topic.watchers.add(name, known);
        Ok(Self {
            hub,
            topic,
            number,
            changed,
            sent_generation: known,
            has_sent_unknown: false,
            pending: Vec::new(),
            _slot: slot,
        })
    }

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

            // We mark the channel as seen before we read the log. In the other order, a change in
            // between would not wake us.
            self.changed.borrow_and_update();
            match self.next_message() {
                NextMessage::Delta(frame, _) => return frame,
                NextMessage::Unknown => return Frame::new(&encode_unknown(&self.topic.job)),
                NextMessage::Full(encoded) => {
                    // The call may be cancelled at this await, so we record nothing before it.
                    let frames = encoded.frames().await;
                    self.record_sent(Some(encoded.assignment.generation));
                    self.pending = frames.iter().rev().cloned().collect();
                }
                NextMessage::Nothing => self.wait_for_change().await,
            }
        }
    }

    /// Returns the next update for protocols other than gRPC, with the shared cache of its text. A
    /// watcher uses either this or `next`. Safe to cancel, like `next`.
    pub async fn tell(&mut self) -> (SubscriptionUpdate, SharedText) {
        loop {
            self.changed.borrow_and_update();
            match self.next_message() {
                NextMessage::Delta(frame, text) => return (SubscriptionUpdate::Delta(frame), text),
                NextMessage::Unknown => {
                    let job = self.topic.job.clone();
                    return (SubscriptionUpdate::Unknown(job), SharedText::default());
                }
                NextMessage::Full(encoded) => {
                    self.record_sent(Some(encoded.assignment.generation));
                    let assignment = Arc::clone(&encoded.assignment);
                    return (SubscriptionUpdate::Full(assignment), encoded.text.clone());
                }
                NextMessage::Nothing => self.wait_for_change().await,
            }
        }
    }

    fn record_sent(&mut self, sent_generation: Option<Generation>) {
        self.sent_generation = sent_generation;
        self.topic.watchers.note(self.number, sent_generation);
    }

    /// Waits for a change of the job. The channel cannot close, because our topic holds its sender.
    async fn wait_for_change(&mut self) {
        if self.changed.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn next_message(&mut self) -> NextMessage {
        let topic = Arc::clone(&self.topic);
        let log = lock(&topic.log);
        let Some(encoded) = &log.latest else {
            self.record_sent(None);
            if std::mem::replace(&mut self.has_sent_unknown, true) {
                return NextMessage::Nothing;
            }
            return NextMessage::Unknown;
        };
        self.has_sent_unknown = false;

        // A watcher with a newer generation waits until the hub has caught up.
        if self.sent_generation.is_some_and(|sent| sent >= encoded.assignment.generation) {
            return NextMessage::Nothing;
        }

        // Most watchers lack only the newest delta, so we search from the end.
        match log.deltas.iter().rfind(|delta| Some(delta.from) == self.sent_generation) {
            Some(delta) => {
                self.record_sent(Some(delta.to));
                NextMessage::Delta(delta.frame.clone(), delta.text.clone())
            }
            None => NextMessage::Full(Arc::clone(encoded)),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Fields are dropped only after this function, so our receiver would keep the topic from
        // looking idle. We drop it early by replacing it.
        self.changed = watch::channel(None).1;
        self.topic.watchers.remove(self.number);
        remove_if_idle(&mut lock(&self.hub.inner.topics), &self.topic.job);
    }
}
