//! The new task's side of a transfer: pulls the state of a slice from its old task.
//!
//! Each hand-off has one [`Import`]. Its connection opens for the bulk pass and stays open for the
//! last pass, because callers wait for that one. The application's import runs on a thread of its
//! own, reads checked data, and survives broken connections. Its staged state is committed or
//! discarded once, after its last call has returned.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, Task};
use mandoline_core::model::user_error::chain;
use mandoline_distributor::connect::{Connector, is_loopback};
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::transfers_client::TransfersClient;
use mandoline_proto::task_secret::PullKeyPair;
use mandoline_proto::transfer::{
    Party, Pass, PassRequest, PullRefusal, PullReply, PullRequest, PullStart, RefusalCode,
};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::transfer::pull::error::{StreamError, corrupt_error, refused};
use crate::transfer::pull::incoming_pass::{IncomingPass, SharedStage, StagedState};
use crate::transfer::{BULK_MAX, HandOff, LAST_MAX, Limits, PassStats, State};

mod error;
mod incoming_pass;

pub use crate::transfer::pull::error::PullError;

/// The queue of messages. It has room for all chunks in transit, so it fills only if the other side
/// does not read.
const REQUESTS_MAX: usize = 16;

/// The first pause after a fruitless connection. Each next pause is twice as long, up to
/// `PAUSE_MAX`. All eight together take under two seconds: the price of a lost peer.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The old task of a slice, with its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The address of its port for other tasks.
    pub address: Address,
    /// The expected process at this address.
    pub party: Party,
}

impl Origin {
    /// Returns the origin for a task of an assignment, or `None` if it has no such port.
    pub fn of(task: &Task) -> Option<Self> {
        let party = Party { session: task.session, incarnation: task.info.incarnation };
        Some(Self { address: task.info.watch.clone()?, party })
    }
}

/// A puller of state for slices that move to this task.
#[derive(Clone)]
pub struct Puller {
    shared: Arc<PullerInner>,
    key: Option<Arc<PullKeyPair>>,
}

struct PullerInner {
    job: JobName,
    state: Arc<dyn State>,
    connector: Connector,
    limits: Limits,
    bulk: Semaphore,
    last: Semaphore,
    stats: Mutex<PullStats>,
}

/// The statistics of pulls since the task began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PullStats {
    /// The complete passes.
    pub passes: u64,
    /// The bytes of these passes.
    pub bytes: u64,
    /// The number of resumed connections.
    pub resumed: u64,
    /// The slices that started empty because their state could not be moved.
    pub empty_starts: u64,
}

impl Puller {
    /// Makes a puller that moves state into `state` and connects to other tasks by `connector`.
    pub fn new(job: JobName, state: Arc<dyn State>, connector: Connector) -> Self {
        Self::with_limits(job, state, connector, Limits::default())
    }

    /// Like [`Self::new`], with other timeouts.
    pub fn with_limits(
        job: JobName,
        state: Arc<dyn State>,
        connector: Connector,
        limits: Limits,
    ) -> Self {
        let [bulk, last] = [BULK_MAX, LAST_MAX].map(Semaphore::new);
        let stats = Mutex::default();
        let shared = PullerInner { job, state, connector, limits, bulk, last, stats };
        Self { shared: Arc::new(shared), key: None }
    }

    /// Signs each pull. The public half of the key is in the labels of this task.
    #[must_use]
    pub fn with_key(self, key: PullKeyPair) -> Self {
        Self { key: Some(Arc::new(key)), ..self }
    }

    /// Prepares the import for a hand-off, without starting it.
    pub fn begin(&self, me: Party, from: Option<Origin>, hand_off: HandOff) -> Import {
        let stage = StagedState { state: Arc::clone(&self.shared.state), hand_off, is_used: false };
        Import {
            shared: Arc::clone(&self.shared),
            key: self.key.clone(),
            me,
            from,
            hand_off,
            stage: Some(Arc::new(stage.into())),
            channel: None,
            attempt: 0,
            bulk: None,
            is_complete: false,
            if_failed: IfFailed::StartsEmpty,
        }
    }

    /// Returns the statistics since the task began.
    pub fn pulled(&self) -> PullStats {
        *lock(&self.shared.stats)
    }
}

/// The import of one slice's state. If it is dropped, its staged state is discarded on another
/// thread, after the application's last call has returned. If the future of a pass is dropped, that
/// pass is abandoned.
#[must_use = "dropping it discards the staged state"]
pub struct Import {
    shared: Arc<PullerInner>,
    key: Option<Arc<PullKeyPair>>,
    me: Party,
    from: Option<Origin>,
    hand_off: HandOff,
    stage: Option<Arc<SharedStage>>,
    channel: Option<Channel>,
    /// The number of the current attempt. Each start of a pass is a new attempt.
    attempt: u32,
    /// The attempt of the complete bulk pass.
    bulk: Option<u32>,
    /// Whether the last pass after it is complete too.
    is_complete: bool,
    if_failed: IfFailed,
}

/// What becomes of the keys if their state does not arrive.
#[derive(Clone, Copy)]
enum IfFailed {
    StartsEmpty,
    /// Their owner may cancel the move until it has released them.
    MayStay,
    /// They stay with their owner, which reports the cause.
    Stays,
}

impl Import {
    /// Begins on a connection that other imports share, which saves a TLS handshake.
    pub(crate) fn over(mut self, channel: Channel) -> Self {
        self.channel = Some(channel);
        self
    }

    /// Marks the import of an exclusive slice. Its last pass waits for as long as the old owner's
    /// requests take, because the lease limits them.
    pub(crate) const fn under_lease(mut self) -> Self {
        self.if_failed = IfFailed::MayStay;
        self
    }

    /// Pulls state that a task offers while it still owns the keys, and commits it.
    #[doc(hidden)]
    pub async fn take_offered(mut self, until: Instant) -> Result<(), PullError> {
        self.if_failed = IfFailed::Stays;
        self.bulk(until).await?;
        self.keep_bulk().await
    }

    /// Pulls the whole state while the other side still serves. It may be repeated from the start.
    pub async fn bulk(&mut self, until: Instant) -> Result<PassStats, PullError> {
        self.bulk = None;
        self.is_complete = false;
        let pass_stats = self.pass(PassRequest::Bulk, until).await?;
        self.bulk = Some(self.attempt);
        Ok(pass_stats)
    }

    /// Pulls the changes since the bulk pass, after the other side has stopped serving. If this
    /// fails for good, the bulk pass is useless too.
    pub async fn last(&mut self, until: Instant) -> Result<PassStats, PullError> {
        let after = self.bulk.take().ok_or(PullError::NoBulk)?;
        let pass_stats = self.pass(PassRequest::Last { after }, until).await?;
        self.bulk = Some(after);
        self.is_complete = true;
        Ok(pass_stats)
    }

    /// Commits the staged state, once the assignment names this task as the owner. The last pass
    /// must be complete.
    pub async fn keep(self) -> Result<(), PullError> {
        if self.is_complete { self.keep_bulk().await } else { Err(PullError::NoBulk) }
    }

    /// Commits the staged state after the bulk pass alone. Other tasks may have changed it since.
    pub async fn keep_bulk(mut self) -> Result<(), PullError> {
        self.bulk.ok_or(PullError::NoBulk)?;
        let stage = self.stage.take().expect("it is taken only here and in `drop`");
        let commit = tokio::task::spawn_blocking(move || {
            let mut stage = stage.lock().map_err(|_| PullError::Panicked)?;
            stage.is_used = true;
            stage.state.keep(&stage.hand_off);
            Ok(())
        });
        commit.await.unwrap_or(Err(PullError::Panicked))
    }

    /// Pulls a pass, and logs a failure.
    async fn pass(&mut self, wanted: PassRequest, until: Instant) -> Result<PassStats, PullError> {
        let mut problem = "no connection was opened".to_owned();
        let result =
            timeout_at(until, Box::pin(self.pull_with_retries(wanted, &mut problem))).await;
        let result = result.unwrap_or(Err(PullError::TimedOut(problem)));
        let hand_off = self.hand_off;
        let pass = wanted.pass();
        let mut stats = lock(&self.shared.stats);
        match &result {
            Ok(pass_stats) => {
                stats.passes += 1;
                stats.bytes += pass_stats.bytes;
                stats.resumed += u64::from(pass_stats.resumed);
                tracing::debug!(%hand_off, %pass, bytes = pass_stats.bytes, "State received");
            }
            Err(PullError::Refused(refusal)) if refusal.code == RefusalCode::Over => {
                tracing::debug!(%hand_off, %pass, "State is not needed: the hand-off is over");
            }
            Err(error) => {
                stats.empty_starts += 1;
                let error: &dyn std::error::Error = error;
                match self.if_failed {
                    IfFailed::MayStay if pass == Pass::Bulk => {
                        tracing::warn!(%hand_off, %pass, error, "The slice's state could not be moved, so the slice starts empty unless its owner cancels the move");
                    }
                    IfFailed::StartsEmpty | IfFailed::MayStay => {
                        tracing::warn!(%hand_off, %pass, error, "The slice's state could not be moved, so the slice starts empty");
                    }
                    IfFailed::Stays => tracing::debug!(%hand_off, error, "Pull failed"),
                }
            }
        }
        result
    }

    /// Pulls over as many connections as needed. The pass starts again only if the other side no
    /// longer has the missing bytes.
    async fn pull_with_retries(
        &mut self,
        wanted: PassRequest,
        problem: &mut String,
    ) -> Result<PassStats, PullError> {
        let shared = Arc::clone(&self.shared);
        let semaphore = match wanted.pass() {
            Pass::Bulk => &shared.bulk,
            Pass::Last => &shared.last,
        };
        let _permit = semaphore.acquire().await.expect("the semaphore is never closed");

        let mut failures = 0;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut incoming = self.start_pass(wanted);
        let mut resumed = 0;
        loop {
            let before = incoming.offset;
            let (broke, must_restart) = match self.pull_once(wanted, &mut incoming).await {
                Ok(()) => return Ok(PassStats { bytes: incoming.offset, resumed }),
                Err(StreamError::Fatal(error)) => return Err(error),
                Err(StreamError::Restart(why)) => (why, true),
                // The old owner waits before it refuses an early pull, so this does not spin.
                Err(StreamError::Early(why)) if matches!(self.if_failed, IfFailed::MayStay) => {
                    *problem = why;
                    continue;
                }
                Err(StreamError::Resumable(why) | StreamError::Early(why)) => (why, false),
            };
            tracing::debug!(hand_off = %self.hand_off, at = incoming.offset, broke, "The pull's connection broke");
            if before < incoming.offset {
                failures = 0;
                backoff.reset();
            }
            failures += 1;
            if failures >= shared.limits.tries {
                return Err(PullError::Lost { tries: failures, problem: broke });
            }
            sleep(backoff.pause()).await;
            *problem = broke;
            if must_restart {
                // The import must end before it starts again.
                incoming.break_off().await;
                incoming = self.start_pass(wanted);
                resumed = 0;
            } else {
                resumed += u32::from(incoming.offset > 0);
            }
        }
    }

    fn start_pass(&mut self, wanted: PassRequest) -> IncomingPass {
        self.attempt += 1;
        let stage = self.stage.as_ref().expect("it is taken only with the import itself");
        IncomingPass::new(Arc::clone(stage), wanted.pass())
    }

    /// Pulls over one connection until the import is complete.
    async fn pull_once(
        &mut self,
        wanted: PassRequest,
        incoming: &mut IncomingPass,
    ) -> Result<(), StreamError> {
        let origin = self.from.clone().ok_or(PullError::NoAddress)?;
        let channel = self.channel(&origin.address).await?;
        let pull = PullStart {
            job: self.shared.job.clone(),
            hand_off: self.hand_off.id,
            puller: self.me,
            server: origin.party,
            wanted,
            attempt: self.attempt,
            offset: incoming.offset,
            signature: None,
        };
        let pull = match &self.key {
            Some(key) => pull.signed(key),
            None => pull,
        };

        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        requests
            .try_send(pb::PullRequest::from(&PullRequest::Pull(pull)))
            .expect("a new queue has room");
        let authorize = self.shared.connector.authorize();
        let mut client = TransfersClient::with_interceptor(channel, authorize);
        let replies = client.pull(ReceiverStream::new(queue)).await;
        let mut replies = replies.map_err(|status| self.stream_error(&status))?.into_inner();

        let mut has_begun = false;
        loop {
            let reply = match replies.message().await {
                Ok(Some(reply)) => reply,
                Ok(None) if incoming.is_imported() => return Ok(()),
                Ok(None) => {
                    return Err(StreamError::Resumable("the stream ended early".to_owned()));
                }
                Err(status) => return Err(self.stream_error(&status)),
            };
            let reply = PullReply::try_from(reply).map_err(PullError::Corrupt)?;
            let request = match reply {
                PullReply::Begun { server, offset } if !has_begun => {
                    has_begun = true;
                    check_begun(&origin, incoming.offset, server, offset)?;
                    continue;
                }
                PullReply::Refused(refusal) => return Err(refused(refusal)),
                PullReply::Chunk { offset, bytes } if has_begun => {
                    incoming.take(offset, bytes).await?;
                    PullRequest::Consumed(incoming.offset)
                }
                PullReply::End(end) if has_begun => {
                    incoming.end(self.hand_off, &end).await?;
                    PullRequest::Imported
                }
                PullReply::Begun { .. } | PullReply::Chunk { .. } | PullReply::End(_) => {
                    let problem = "`begun` must come first, and only once";
                    return Err(corrupt_error("reply", problem).into());
                }
            };
            if requests.send(pb::PullRequest::from(&request)).await.is_err() {
                return Err(StreamError::Resumable("the connection is gone".to_owned()));
            }
        }
    }

    /// Returns the open connection, or opens one.
    async fn channel(&mut self, address: &Address) -> Result<Channel, StreamError> {
        if let Some(channel) = &self.channel {
            return Ok(channel.clone());
        }
        let connector = &self.shared.connector;
        let channel = match connector.connect(address).await {
            Ok(channel) => channel,
            // A task on loopback without a certificate accepts plain connections, even if it uses
            // TLS to the assigners.
            Err(_) if connector.is_secured() && is_loopback(address) => {
                let connected = connector.plain().connect(address).await;
                connected.map_err(|error| StreamError::Resumable(chain(&error)))?
            }
            Err(error) => return Err(StreamError::Resumable(chain(&error))),
        };
        Ok(self.channel.insert(channel).clone())
    }

    /// Drops the connection after a failed call, since it may be broken too.
    fn stream_error(&mut self, status: &Status) -> StreamError {
        self.channel = None;
        let problem = format!("{}: {}", status.code(), status.message());
        match status.code() {
            Code::Unimplemented => {
                let message = "the slice's old task does not support transfers".to_owned();
                refused(PullRefusal { code: RefusalCode::NoExporter, message })
            }
            Code::InvalidArgument => corrupt_error("request", problem).into(),
            _ => StreamError::Resumable(problem),
        }
    }
}

impl Drop for Import {
    /// Discards the staged state on a thread that may block.
    fn drop(&mut self) {
        let Some(stage) = self.stage.take() else { return };
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(stage));
        } else {
            drop(stage);
        }
    }
}

fn check_begun(origin: &Origin, at: u64, found: Party, offset: u64) -> Result<(), PullError> {
    if found != origin.party {
        let address = origin.address.clone();
        let meant = origin.party;
        return Err(PullError::Impostor { address, meant, found });
    }
    if offset != at {
        return Err(corrupt_error("begun.offset", format!("is {offset}, and {at} was asked for")));
    }
    Ok(())
}
