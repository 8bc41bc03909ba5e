//! The old task's side of a transfer: answers pulls, on the task's port for other tasks.
//!
//! Every pull is checked against the slicelet's knowledge. There must be such a hand-off, from this
//! very process to the pulling one, and at the right step. The pulling process proves itself by its
//! signature, or by this task's token if it has no key in its labels. The application's export runs
//! on a thread of its own, and writes into a bounded window. The connection sends from that window.
//! If the connection breaks, the export and its window wait for a while.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::stream::{self, Stream};
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::name::JobName;
use mandoline_distributor::connect::TokenVerifier;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::transfers_server::{Transfers, TransfersServer};
use mandoline_proto::transfer::{
    Pass, PassRequest, PullRefusal, PullReply, PullRequest, PullStart, RefusalCode,
};
use tokio::sync::{Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::transfer::send_window::{SendWindow, Sink, WindowReader, refusal};
use crate::transfer::serve::export_slot::{ExportSlot, RunningExport};
use crate::transfer::serve::pull_connection::PullConnection;
use crate::transfer::{BULK_MAX, HandOff, LAST_MAX, Limits, PassStats, State};

mod pending_exports;
mod export_slot;
mod pull_connection;

pub use crate::transfer::serve::pending_exports::{PendingExport, PendingExports};

/// The exporter: answers pulls for the state of leaving slices.
#[derive(Clone)]
pub struct Exports {
    shared: Arc<ExportsInner>,
    token: TokenVerifier,
}

struct ExportsInner {
    job: JobName,
    state: Option<Arc<dyn State>>,
    outgoing: watch::Receiver<PendingExports>,
    limits: Limits,
    slots: Mutex<BTreeMap<HandOffId, ExportSlot>>,
    // Wakes `sent` at a change in a slot.
    progress: Notify,
    /// Counts the chunks and passes that pullers have confirmed.
    acknowledgements: AtomicU64,
    bulk: Arc<Semaphore>,
    last: Arc<Semaphore>,
}

/// The reason why the last pass was not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSent {
    /// The other side has no complete bulk pass, so it cannot use a last pass.
    #[error("the bulk pass of hand-off {0} has not arrived, so no last pass is sent")]
    NoBulk(HandOffId),
    /// The hand-off is over.
    #[error("hand-off {0} is over")]
    Over(HandOffId),
    /// The export failed, or the other side stayed away.
    #[error("the last pass of hand-off {0} was not sent")]
    Failed(HandOffId, #[source] PullRefusal),
}

impl Exports {
    /// Makes the exports. They answer by the current value of `outgoing`. Without a `state` every
    /// pull is refused.
    pub fn new(
        job: JobName,
        state: Option<Arc<dyn State>>,
        outgoing: watch::Receiver<PendingExports>,
    ) -> Self {
        Self::with_limits(job, state, outgoing, Limits::default())
    }

    /// Like [`Self::new`], with other timeouts.
    pub fn with_limits(
        job: JobName,
        state: Option<Arc<dyn State>>,
        outgoing: watch::Receiver<PendingExports>,
        limits: Limits,
    ) -> Self {
        let slots = Mutex::default();
        let progress = Notify::new();
        let acknowledgements = AtomicU64::new(0);
        let [bulk, last] = [BULK_MAX, LAST_MAX].map(|max| Arc::new(Semaphore::new(max)));
        let shared = ExportsInner {
            job,
            state,
            outgoing,
            limits,
            slots,
            progress,
            acknowledgements,
            bulk,
            last,
        };
        Self { shared: Arc::new(shared), token: TokenVerifier::default() }
    }

    /// Requires this token of tasks that have no key in their labels.
    #[must_use]
    pub fn with_token(self, token: TokenVerifier) -> Self {
        Self { token, ..self }
    }

    /// Returns the gRPC service, to be served beside the watch service.
    ///
    /// Set `TCP_NODELAY` on its listener. Otherwise each last pass waits 40 ms for an
    /// acknowledgement.
    pub fn service(&self) -> TransfersServer<Self> {
        TransfersServer::new(self.clone())
    }

    /// Answers a pull at a port that several sessions share. They must have the same token.
    #[doc(hidden)]
    pub async fn answer_among(
        all: &[Self],
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<<Self as Transfers>::PullStream>, Status> {
        let any = all.first().ok_or_else(|| Status::unavailable("this port has no task"))?;
        let shown = request.metadata().get("authorization").map(|shown| shown.as_bytes());
        let token = any.token.check(shown);
        let mut requests = request.into_inner();
        let first = timeout(any.shared.limits.stall, requests.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no pull came"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream was empty"))?;
        let pull = match PullRequest::try_from(first) {
            Ok(PullRequest::Pull(pull)) => pull,
            Ok(_) => return Err(Status::invalid_argument("a stream begins with a pull")),
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        };
        if pull.signature.is_none() {
            token.clone()?;
        }
        let is_meant = |it: &&Self| it.shared.outgoing.borrow().me == Some(pull.server);
        let exports = all.iter().find(is_meant).unwrap_or(any);
        let began = exports.shared.begin(&pull, token.is_ok(), requests).await;
        let replies: <Self as Transfers>::PullStream = match began {
            Ok(connection) => Box::pin(stream::unfold(connection, |mut connection| async {
                connection.next().await.map(|reply| (reply, connection))
            })),
            Err(refusal) => {
                tracing::debug!(hand_off = %pull.hand_off, from = %pull.puller, %refusal, "Pull refused");
                Box::pin(stream::iter([Ok(PullReply::Refused(refusal).into())]))
            }
        };
        Ok(Response::new(replies))
    }

    /// Waits until the other side has imported the last pass, or cannot. Then the release may be
    /// acknowledged. Without a complete bulk pass this returns at once. Otherwise it waits as long
    /// as the hand-off lasts, so add a timeout.
    pub async fn sent(&self, id: HandOffId) -> Result<PassStats, NotSent> {
        let mut outgoing = self.shared.outgoing.clone();
        loop {
            let progress = self.shared.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            if !outgoing.borrow_and_update().hand_offs.contains_key(&id) {
                return Err(NotSent::Over(id));
            }
            let (bulk, last) = {
                let slots = lock(&self.shared.slots);
                slots.get(&id).map_or((None, None), |slot| (slot.bulk, slot.last.clone()))
            };
            match (bulk, last) {
                (_, Some(last)) => return last.map_err(|refusal| NotSent::Failed(id, refusal)),
                (None, None) => return Err(NotSent::NoBulk(id)),
                (Some(_), None) => {}
            }
            tokio::select! {
                () = progress => {}
                changed = outgoing.changed() => changed.map_err(|_| NotSent::Over(id))?,
            }
        }
    }

    /// Returns true if the other side has the bulk pass. Without it, a last pass is useless.
    pub(crate) fn has_sent_bulk(&self, id: HandOffId) -> bool {
        lock(&self.shared.slots).get(&id).is_some_and(|slot| slot.bulk.is_some())
    }

    /// Returns a number that grows while any export advances.
    pub(crate) fn acknowledgements(&self) -> u64 {
        self.shared.acknowledgements.load(Ordering::Relaxed)
    }

    /// Ends the exports of finished hand-offs, and tells the application. Run it beside
    /// [`Exports::service`]; it ends with the slicelet.
    pub async fn clear(&self) {
        let mut outgoing = self.shared.outgoing.clone();
        loop {
            let is_stopping = outgoing.changed().await.is_err();
            for slot in self.shared.take_finished(is_stopping) {
                let Some(state) = self.shared.state.clone() else { continue };
                // Nothing joins the thread: a blocking application must not delay the slicelet.
                drop(tokio::task::spawn_blocking(move || {
                    let _turn = slot.turn.blocking_lock();
                    let call = AssertUnwindSafe(|| state.exported(&slot.hand_off));
                    if catch_unwind(call).is_err() {
                        tracing::error!("The application's `exported` panicked");
                    }
                }));
            }
            if is_stopping {
                return;
            }
        }
    }
}

impl ExportsInner {
    /// Removes and returns the finished hand-offs, or all.
    fn take_finished(&self, all: bool) -> Vec<ExportSlot> {
        let mut slots = lock(&self.slots);
        let live = self.outgoing.borrow();
        let finished = slots.extract_if(.., |id, _| all || !live.hand_offs.contains_key(id));
        let finished: Vec<ExportSlot> = finished.map(|(_, slot)| slot).collect();
        drop(live);
        drop(slots);
        for running in finished.iter().filter_map(|slot| slot.running.as_ref()) {
            running.window.close(RefusalCode::Over, "the hand-off is over");
        }
        finished
    }

    /// Starts to answer a pull, or refuses it.
    async fn begin(
        self: &Arc<Self>,
        pull: &PullStart,
        has_token: bool,
        requests: Streaming<pb::PullRequest>,
    ) -> Result<PullConnection, PullRefusal> {
        let Some(state) = &self.state else {
            return Err(refusal(RefusalCode::NoExporter, "this task exports nothing"));
        };
        let hand_off = self.wait_until_due(pull).await?;
        self.check_puller(pull, has_token)?;
        let reader = match self.resume(pull)? {
            Some(reader) => reader,
            None => self.start(pull, hand_off, Arc::clone(state)).await?,
        };
        Ok(PullConnection::new(Arc::clone(self), requests, pull.clone(), reader))
    }

    /// Waits until the requested pass is due.
    async fn wait_until_due(&self, pull: &PullStart) -> Result<HandOff, PullRefusal> {
        let mut outgoing = self.outgoing.clone();
        let due = async {
            loop {
                if let Some(hand_off) = self.check_pull(pull, &outgoing.borrow_and_update())? {
                    return Ok(hand_off);
                }
                if outgoing.changed().await.is_err() {
                    return Err(refusal(RefusalCode::Over, "this task is stopping"));
                }
            }
        };
        timeout(self.limits.due_within, due).await.unwrap_or_else(|_| {
            let why = format!("the {} pass is not due yet", pull.wanted.pass());
            Err(refusal(RefusalCode::NotDue, why))
        })
    }

    /// Checks a pull against the current hand-offs. Returns `None` if it is early.
    fn check_pull(
        &self,
        pull: &PullStart,
        outgoing: &PendingExports,
    ) -> Result<Option<HandOff>, PullRefusal> {
        let id = pull.hand_off;
        if pull.job != self.job || outgoing.me != Some(pull.server) {
            let me = outgoing.me.map_or_else(|| "no session".to_owned(), |me| me.to_string());
            let why =
                format!("the pull is for {} of job {}, but this is {me}", pull.server, pull.job);
            return Err(refusal(RefusalCode::WrongServer, why));
        }
        let Some(export) = outgoing.hand_offs.get(&id) else {
            return if id.began > outgoing.known {
                Ok(None)
            } else {
                Err(refusal(RefusalCode::Over, format!("hand-off {id} is over")))
            };
        };
        if export.to != pull.puller {
            let why = format!("hand-off {id} is to {}, not to {}", export.to, pull.puller);
            return Err(refusal(RefusalCode::NotThePeer, why));
        }
        match (pull.wanted.pass(), export.due) {
            (Pass::Last, Pass::Bulk) => Ok(None),
            (Pass::Bulk, Pass::Last) => {
                Err(refusal(RefusalCode::Over, format!("the bulk pass of hand-off {id} is over")))
            }
            _ => Ok(Some(HandOff { id, slice: export.slice })),
        }
    }

    /// Checks that a pull comes from the task that its hand-off names. Sessions and incarnations
    /// prove nothing, since every watcher reads them.
    fn check_puller(&self, pull: &PullStart, has_token: bool) -> Result<(), PullRefusal> {
        let id = pull.hand_off;
        let Some(export) = self.outgoing.borrow().hand_offs.get(&id).copied() else {
            return Err(refusal(RefusalCode::Over, format!("hand-off {id} is over")));
        };
        let why = match export.key {
            Some(key) if !pull.is_signed_by(key) => {
                format!("the pull lacks the signature of {}", pull.puller)
            }
            None if !has_token => format!(
                "{} has no key to sign its pulls: give it the token of this task",
                pull.puller
            ),
            _ => return Ok(()),
        };
        Err(refusal(RefusalCode::NotThePeer, why))
    }

    /// Resumes after a broken connection. Returns `None` if this attempt is new.
    fn resume(&self, pull: &PullStart) -> Result<Option<WindowReader>, PullRefusal> {
        let mut slots = lock(&self.slots);
        let mut slot = slots.get_mut(&pull.hand_off);
        if let Some(slot) = &slot {
            slot.check(pull)?;
        }
        let running = slot.as_mut().and_then(|slot| slot.running.as_mut());
        let known = running.filter(|running| running.attempt == pull.attempt);
        if known.is_none() && pull.offset == 0 {
            return Ok(None);
        }
        let reader = known.and_then(|running| {
            running.resumed += 1;
            running.window.read_from(pull.offset)
        });
        reader.map(Some).ok_or_else(|| {
            let why = format!("the data at byte {} is gone", pull.offset);
            refusal(RefusalCode::CannotResume, why)
        })
    }

    /// Starts an export, after the former one has ended and a thread is free.
    async fn start(
        self: &Arc<Self>,
        pull: &PullStart,
        hand_off: HandOff,
        state: Arc<dyn State>,
    ) -> Result<WindowReader, PullRefusal> {
        let (turn, permit) = self.wait_for_turn(pull, hand_off).await?;
        let mut slots = lock(&self.slots);
        // The hand-off may have changed during the wait.
        let slot = self.slot(&mut slots, pull, hand_off)?;
        let window = SendWindow::new(self.limits);
        let wanted = pull.wanted;
        let attempt = pull.attempt;
        slot.running =
            Some(RunningExport { wanted, attempt, resumed: 0, window: Arc::clone(&window) });
        match wanted {
            // The other side's data is outdated once changes are recorded anew.
            PassRequest::Bulk => (slot.bulk, slot.last) = (None, None),
            PassRequest::Last { .. } => slot.last = None,
        }
        drop(slots);
        tracing::debug!(%hand_off, pass = %wanted.pass(), attempt, to = %pull.puller, "Export began");
        let reader = window.read_from(0).expect("a new window begins at 0");
        // Nothing joins the thread: the window has the result. A call that never returns is
        // abandoned.
        drop(tokio::task::spawn_blocking(move || {
            let mut sink = Sink::new(window);
            let result = state.export(&hand_off, wanted.pass(), &mut sink);
            sink.finish(result);
            drop((turn, permit));
        }));
        Ok(reader)
    }

    /// Waits for older calls of the same hand-off, and for a free thread.
    async fn wait_for_turn(
        &self,
        pull: &PullStart,
        hand_off: HandOff,
    ) -> Result<(OwnedMutexGuard<()>, OwnedSemaphorePermit), PullRefusal> {
        let turn = {
            let mut slots = lock(&self.slots);
            let slot = self.slot(&mut slots, pull, hand_off)?;
            if let Some(older) = slot.running.take_if(|running| running.attempt < pull.attempt) {
                let why = "a newer pull of this hand-off has taken over";
                older.window.close(RefusalCode::Superseded, why);
            }
            Arc::clone(&slot.turn)
        };
        let semaphore = match pull.wanted.pass() {
            Pass::Bulk => Arc::clone(&self.bulk),
            Pass::Last => Arc::clone(&self.last),
        };
        let mut both = pin!(async {
            let turn = turn.lock_owned().await;
            (turn, semaphore.acquire_owned().await.expect("the semaphore is never closed"))
        });

        // A long queue is no failure as long as the exports ahead of this one advance.
        loop {
            let before = self.acknowledgements.load(Ordering::Relaxed);
            if let Ok(both) = timeout(self.limits.stall, &mut both).await {
                return Ok(both);
            }
            if self.acknowledgements.load(Ordering::Relaxed) == before {
                let why =
                    "timed out waiting for other exports: they take too long, or never return";
                return Err(refusal(RefusalCode::ExportStalled, why));
            }
        }
    }

    /// Returns the slot of a current hand-off, and creates it if needed. One lock covers both, so
    /// that none is created after `take_finished` has looked.
    fn slot<'a>(
        &self,
        slots: &'a mut BTreeMap<HandOffId, ExportSlot>,
        pull: &PullStart,
        hand_off: HandOff,
    ) -> Result<&'a mut ExportSlot, PullRefusal> {
        self.check_pull(pull, &self.outgoing.borrow())?;
        let slot = slots.entry(hand_off.id).or_insert_with(|| ExportSlot::new(hand_off));
        slot.check(pull)?;
        Ok(slot)
    }

    /// Records the result of a pass.
    fn record_outcome(&self, pull: &PullStart, outcome: Result<PassStats, PullRefusal>) {
        let mut slots = lock(&self.slots);
        let Some(slot) = slots.get_mut(&pull.hand_off) else { return };
        let Some(running) = slot.running.as_ref().filter(|running| running.attempt == pull.attempt)
        else {
            return;
        };
        let outcome = outcome.map(|moved| PassStats { resumed: running.resumed, ..moved });
        match (pull.wanted, outcome) {
            (PassRequest::Bulk, Ok(_)) => slot.bulk = Some(pull.attempt),
            (PassRequest::Bulk, Err(_)) => {}
            (PassRequest::Last { .. }, outcome) => slot.last = Some(outcome),
        }
        drop(slots);
        self.progress.notify_waiters();
    }
}

#[tonic::async_trait]
impl Transfers for Exports {
    type PullStream = Pin<Box<dyn Stream<Item = Result<pb::PullReply, Status>> + Send>>;

    async fn pull(
        &self,
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<Self::PullStream>, Status> {
        Self::answer_among(std::slice::from_ref(self), request).await
    }
}
