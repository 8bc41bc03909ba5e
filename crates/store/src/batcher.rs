//! Gathers the statements of many keys into batches, because a statement and its commit cost the
//! database far more than a row does.
//!
//! A batch never waits to fill. A *lane* has one batch in flight, and its next batch takes the
//! requests that have come meanwhile. So a lone request goes at once, and batches grow with load.
//!
//! One key must not delay the others:
//!
//! * The database leaves a locked row out, and that request joins a later batch after a pause.
//! * A batch that fails because of a row is split in halves, until that row fails alone.
//! * Large states, and keys that have failed alone, use a second lane.

use std::collections::{HashSet, VecDeque};
use std::mem;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::name::JobName;
use mandoline_core::owner::row_layout::SaveVerdict;
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::SMALL_STATE_MAX_BYTES;
use mandoline_plumbing::lock::lock;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep};

use crate::backend::Backend;
use crate::error::Error;
use crate::row_statement::{
    BatchError, BatchResult, Check, Claim, PackedRow, RowOutcome, RowRequest, Save,
};

/// A larger batch is hardly cheaper for each key, and makes the next one wait longer.
const BATCH_KEYS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Batches get smaller if they take longer than this, as they do if each row costs a read from a
/// slow disk. Otherwise all of them would time out, and an overloaded database would save nothing.
const BATCH_TIME_MAX: Duration = Duration::from_secs(2);
/// The cause may also be a slow commit, which takes as long for fewer keys. So this is the least.
const BATCH_KEYS_MIN: usize = 8;
/// A statement fails if it is not sent within this time, or if its row is still locked then. That
/// bounds the queues, and drops the claims of callers that have given up.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a locked row doubles from the first to the longest. Most locks last one commit.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// If more keys fail alone, the cause is not in their rows, so all of them are forgotten.
const SUSPECTS_MAX: usize = 1_024;

/// A kind of statement that goes in batches.
pub(crate) trait Statement: Clone + Send + Sync + 'static {
    type Output: Send;

    /// Sends a batch, in which each key appears once.
    fn send(
        backend: &dyn Backend,
        job: &str,
        batch: &[RowRequest<Self>],
    ) -> impl Future<Output = BatchResult<Self::Output>> + Send;
}

/// The batches of one kind of statement.
pub(crate) struct Batcher<S: Statement> {
    main: Arc<Lane<S>>,
    second: Arc<Lane<S>>,
    /// The keys whose last statement has failed alone.
    suspects: Mutex<HashSet<Bytes>>,
}

struct Lane<S: Statement> {
    backend: Arc<dyn Backend>,
    /// The right to have a batch in flight.
    turn: Arc<Semaphore>,
    queue: Mutex<Queue<S>>,
}

struct Queue<S: Statement> {
    /// Each has a caller that waits, and callers bound their number.
    requests: VecDeque<QueuedRequest<S>>,
    has_sender: bool,
    /// The most keys of the next batch.
    keys_max: usize,
}

struct QueuedRequest<S: Statement> {
    job: JobName,
    request: RowRequest<S>,
    deadline: Instant,
    reply: oneshot::Sender<Reply<S>>,
}

type Reply<S> = Result<RowOutcome<<S as Statement>::Output>, BatchError>;

/// The task that sends a lane's batches. It ends when the queue is empty.
struct BatchSender<S: Statement> {
    lane: Arc<Lane<S>>,
    has_ended: bool,
}

impl<S: Statement> Batcher<S> {
    /// The second lanes of all kinds share one turn, so that they leave a connection to the others.
    pub(crate) fn new(backend: &Arc<dyn Backend>, second_turn: &Arc<Semaphore>) -> Self {
        let lane = |turn| {
            Arc::new(Lane { backend: Arc::clone(backend), turn, queue: Mutex::new(Queue::new()) })
        };
        Self {
            main: lane(Arc::new(Semaphore::new(1))),
            second: lane(Arc::clone(second_turn)),
            suspects: Mutex::default(),
        }
    }

    /// Runs one key's statement, and returns after its commit. If the caller stops waiting before
    /// the statement is sent, it is dropped.
    pub(crate) async fn run(
        &self,
        job: &JobName,
        mut request: RowRequest<S>,
    ) -> Result<S::Output, Error> {
        let deadline = Instant::now() + SEND_TIMEOUT;
        let is_suspect = lock(&self.suspects).remove(&request.key);
        let mut pause = FIRST_PAUSE;
        loop {
            let is_large = request.state_bytes > SMALL_STATE_MAX_BYTES;
            let lane = if is_large || is_suspect { &self.second } else { &self.main };
            match lane.send(job, request.clone(), deadline).await {
                Ok(RowOutcome::Done(result)) => return result,
                Ok(RowOutcome::Larger(bytes)) => request.state_bytes = bytes,
                Ok(RowOutcome::Locked) if Instant::now() + PAUSE_MAX >= deadline => {
                    return Err(Error::Database(LOCKED.to_owned()));
                }
                Ok(RowOutcome::Locked) => {
                    sleep(pause).await;
                    pause = PAUSE_MAX.min(2 * pause);
                }
                Err(BatchError::Row(error)) => {
                    self.note_suspect(request.key);
                    return Err(error);
                }
                Err(BatchError::Database(error)) => return Err(error),
            }
        }
    }

    fn note_suspect(&self, key: Bytes) {
        let mut suspects = lock(&self.suspects);
        if suspects.len() == SUSPECTS_MAX {
            suspects.clear();
        }
        suspects.insert(key);
    }
}

impl<S: Statement> Lane<S> {
    async fn send(
        self: &Arc<Self>,
        job: &JobName,
        request: RowRequest<S>,
        deadline: Instant,
    ) -> Reply<S> {
        let (reply, receiver) = oneshot::channel();
        let had_sender = {
            let mut queue = lock(&self.queue);
            queue.requests.push_back(QueuedRequest { job: job.clone(), request, deadline, reply });
            mem::replace(&mut queue.has_sender, true)
        };
        if !had_sender {
            // Nobody holds this task, because its batches serve other callers too.
            tokio::spawn(BatchSender { lane: Arc::clone(self), has_ended: false }.run());
        }
        let unsent = || Err(BatchError::Database(Error::Database(UNSENT.to_owned())));
        receiver.await.unwrap_or_else(|_| unsent())
    }

    /// Sends a batch, or its parts, and replies to each request.
    async fn send_batch(&self, batch: Vec<QueuedRequest<S>>) {
        let mut parts = vec![batch];
        while let Some(mut part) = parts.pop() {
            let _turn = self.turn.acquire().await;
            part.retain(|it| !it.reply.is_closed() && Instant::now() < it.deadline);
            let Some(first) = part.first() else { continue };
            let requests: Vec<_> = part.iter().map(|it| it.request.clone()).collect();

            let began = Instant::now();
            let result = S::send(&*self.backend, first.job.as_str(), &requests).await;
            lock(&self.queue).note_batch(part.len(), began.elapsed());

            let replies: Vec<Reply<S>> = match result {
                Ok(outcomes) => outcomes.into_iter().map(Ok).collect(),
                Err(BatchError::Row(_)) if part.len() > 1 => {
                    parts.extend([part.split_off(part.len() / 2), part]);
                    continue;
                }
                Err(error) => part.iter().map(|_| Err(error.clone())).collect(),
            };
            for (request, reply) in part.into_iter().zip(replies) {
                request.reply.send(reply).ok();
            }
        }
    }
}

impl<S: Statement> Queue<S> {
    const fn new() -> Self {
        Self { requests: VecDeque::new(), has_sender: false, keys_max: BATCH_KEYS_MAX }
    }

    /// Takes the oldest requests, up to the first that does not fit them.
    fn take_batch(&mut self) -> Option<Vec<QueuedRequest<S>>> {
        let job = &self.requests.front()?.job;
        let mut keys = HashSet::new();
        let mut bytes = 0;
        let fitting = self.requests.iter().take(self.keys_max).take_while(|next| {
            bytes += next.request.state_bytes;
            next.job == *job && bytes <= BATCH_BYTES_MAX && keys.insert(&next.request.key)
        });
        let count = fitting.count().max(1);
        Some(self.requests.drain(..count).collect())
    }

    /// Sizes the next batches by this one. A quick batch is no reason to make them smaller.
    fn note_batch(&mut self, keys: usize, took: Duration) {
        let fitting = (keys as f64 * BATCH_TIME_MAX.div_duration_f64(took)) as usize;
        let wanted = if took > BATCH_TIME_MAX { fitting } else { fitting.max(self.keys_max) };
        self.keys_max = wanted.clamp(BATCH_KEYS_MIN, BATCH_KEYS_MAX);
    }
}

impl<S: Statement> BatchSender<S> {
    async fn run(mut self) {
        while let Some(batch) = self.next_batch() {
            self.lane.send_batch(batch).await;
        }
    }

    fn next_batch(&mut self) -> Option<Vec<QueuedRequest<S>>> {
        let mut queue = lock(&self.lane.queue);
        let batch = queue.take_batch();
        self.has_ended = batch.is_none();
        queue.has_sender = !self.has_ended;
        batch
    }
}

/// A runtime that shuts down drops its tasks, while callers on another runtime may still wait.
impl<S: Statement> Drop for BatchSender<S> {
    fn drop(&mut self) {
        if !self.has_ended {
            *lock(&self.lane.queue) = Queue::new();
        }
    }
}

impl Statement for Claim {
    type Output = Option<PackedRow>;

    async fn send(
        db: &dyn Backend,
        job: &str,
        batch: &[RowRequest<Self>],
    ) -> BatchResult<Option<PackedRow>> {
        db.claim(job, batch).await
    }
}

impl Statement for Save {
    type Output = SaveVerdict;

    async fn send(
        db: &dyn Backend,
        job: &str,
        batch: &[RowRequest<Self>],
    ) -> BatchResult<SaveVerdict> {
        db.save(job, batch).await
    }
}

impl Statement for Check {
    type Output = Stamp;

    async fn send(db: &dyn Backend, job: &str, batch: &[RowRequest<Self>]) -> BatchResult<Stamp> {
        db.check(job, batch).await
    }
}

const LOCKED: &str = "a row of mandoline_state stays locked: end the transaction that holds it";
const UNSENT: &str = "the database is too slow for the statements that wait: check the network, and the server's load and locks";
