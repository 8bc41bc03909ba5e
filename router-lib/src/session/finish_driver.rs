//! Drives the task's finisher: lets the application evict keys, and tells the session which keys
//! are sealed.
//!
//! If the task transfers state, its consent also protects that state. It declines a move whose bulk
//! pass has failed, and it consents to only as many moves at a time as it can send last passes.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::slice::{Slice, union};
use mandoline_core::model::task::TaskPhase;
use mandoline_core::owner::finishing::{EvictionId, EvictionOutcome, FinishAction};
use mandoline_core::session::{SessionEvent, TaskSession};
use mandoline_plumbing::lock::lock;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::owned_slices::OwnedSlices;
use crate::runtime_thread::start_callback;
use crate::session::transfer_driver::TransferDriver;
use crate::transfer::LAST_MAX;

/// The time between two ticks, which check the finisher's timeouts and find guards that begin to
/// listen. It is short beside the half second that keys wait for a neighbour.
const TICK_EVERY: Duration = Duration::from_millis(50);
/// The time from a change to the next tick. A tick reads all work that moves wait for, so changes
/// are batched.
const TICK_SOON: Duration = Duration::from_millis(2);
/// The time between two ticks without a move, which only find the sticky keys that are idle.
const STICKY_TICK_EVERY: Duration = Duration::from_secs(1);

/// The application's callback that evicts ranges of keys, and returns the keys that have to stay.
pub(crate) type FinishCallback = Arc<dyn Fn(&[Slice]) -> EvictionResult + Send + Sync>;
type EvictionResult = io::Result<EvictionOutcome>;

/// The driver of a task's finisher. It does nothing for a task without one.
pub(super) struct FinishDriver {
    owned: Arc<OwnedSlices>,
    evict: Option<FinishCallback>,
    evictions: JoinSet<Result<(EvictionId, EvictionResult), JoinError>>,
    /// The changes for the next tick.
    eviction_results: Vec<(EvictionId, EvictionResult)>,
    to_unseal: Vec<Slice>,
    /// A slice waits here until the application has loaded it.
    to_finish: Vec<(Generation, Slice)>,
    next_tick: Option<Instant>,
    transfers: Option<TransferDriver>,
    releases: ReleaseQueue,
}

impl FinishDriver {
    pub(super) fn new(
        owned: Arc<OwnedSlices>,
        evict: Option<FinishCallback>,
        transfers: Option<TransferDriver>,
    ) -> Self {
        Self {
            owned,
            evict,
            evictions: JoinSet::new(),
            eviction_results: Vec::new(),
            to_unseal: Vec::new(),
            to_finish: Vec::new(),
            next_tick: None,
            transfers,
            releases: ReleaseQueue::default(),
        }
    }

    /// Begins to finish the work on a slice.
    pub(super) fn finish(&mut self, began: Generation, slice: Slice) {
        self.to_finish.push((began, slice));
        self.wake();
    }

    /// Opens keys whose hand-off is over.
    pub(super) fn unseal(&mut self, keys: Slice) {
        self.to_finish.retain(|(_, slice)| slice.overlap(keys).is_none());
        self.to_unseal.push(keys);
        self.releases.remove(keys);
        self.wake();
    }

    /// Asks for a tick, because something has changed.
    pub(super) fn wake(&mut self) {
        if self.owned.work.is_some() {
            let soon = Instant::now() + TICK_SOON;
            self.next_tick = Some(self.next_tick.map_or(soon, |next| next.min(soon)));
        }
    }

    /// Waits until a tick is due. Cancel safe.
    pub(super) async fn due(&mut self) {
        let next_tick = self.next_tick;
        tokio::select! {
            Some(Ok(Ok(result))) = self.evictions.join_next() => self.eviction_results.push(result),
            () = async { sleep_until(next_tick.unwrap_or_else(Instant::now)).await }, if next_tick.is_some() => {}
            else => std::future::pending().await,
        }
    }

    /// Takes the steps that are due, and returns the events for the session. With `needs_bulk`, a
    /// slice stays unless its bulk pass has arrived.
    pub(super) fn tick(&mut self, session: &TaskSession, needs_bulk: bool) -> Vec<SessionEvent> {
        let Some(work) = &self.owned.work else { return Vec::new() };
        let task = session.id().and_then(|id| session.known().tasks.get(&id));
        let now = work.now();
        let mut actions = Vec::new();
        let mut finisher = work.finisher();
        finisher.set_draining(now, task.is_some_and(|task| task.phase == TaskPhase::Draining));
        if let Some(task) = task.filter(|_| finisher.sticky.is_enabled()) {
            finisher.sticky.follow(now, session.known(), task.session);
        }

        if !self.to_unseal.is_empty() {
            finisher.unseal(&union(self.to_unseal.drain(..)));
        }
        let view = self.owned.view();
        let transfers = self.transfers.as_ref().filter(|_| needs_bulk);
        for (began, slice) in self.to_finish.extract_if(.., |(_, slice)| view.holds_whole(*slice)) {
            let id = HandOffId { began, first: slice.first() };
            if transfers.is_some_and(|it| it.lacks_bulk(id, session.known())) {
                tracing::warn!(%id, %slice, "Move cancelled: the slice's state did not reach the next owner; read that task's log");
                lock(&self.owned.ledger).slices.note_cancelled(now, slice);
                actions.push(FinishAction::Decline(began, slice));
            } else {
                finisher.finish(now, began, slice);
            }
        }
        for (id, result) in self.eviction_results.drain(..) {
            let Ok(EvictionOutcome { staying, rest }) = result else {
                finisher.eviction_failed(now, id);
                continue;
            };
            if let Some(rest) = rest {
                finisher.postpone(now, id, rest);
            }
            finisher.evicted(now, id, staying, &mut actions);
        }

        let has_changed = finisher.tick(now, &mut actions);
        let has_work = finisher.is_finishing() || !self.to_finish.is_empty();
        let idle_pause = finisher.sticky.is_enabled().then_some(STICKY_TICK_EVERY);
        let pause = has_work.then_some(TICK_EVERY).or(idle_pause);
        self.next_tick = pause.map(|pause| Instant::now() + pause);
        drop((finisher, view));
        if has_changed {
            self.owned.changed.notify_waiters();
        }

        let mut events: Vec<_> = actions.into_iter().filter_map(|it| self.perform(it)).collect();
        while let Some((began, slice)) = self.releases.start_next() {
            events.push(SessionEvent::Sealed(began, vec![slice]));
        }
        events
    }

    fn perform(&mut self, action: FinishAction) -> Option<SessionEvent> {
        match (action, self.evict.clone()) {
            (FinishAction::Seal(began, keys), _) if self.transfers.is_some() => {
                self.releases.waiting.extend(keys.into_iter().map(|slice| (began, slice)));
            }
            (FinishAction::Seal(began, keys), _) => return Some(SessionEvent::Sealed(began, keys)),
            (FinishAction::Decline(began, keys), _) => {
                return Some(SessionEvent::Declined(began, keys));
            }
            (FinishAction::Evict(id, ranges), Some(evict)) => {
                self.evictions.spawn(start_callback(move || (id, call_evict(&evict, &ranges))));
            }
            (FinishAction::Evict(id, _), None) => {
                self.eviction_results.push((id, Ok(EvictionOutcome::default())));
                self.wake();
            }
        }
        None
    }
}

/// The sealed slices of a task that transfers state.
///
/// A release has one lease, and a last pass that waited for a thread would use it up. So slices
/// wait here, before the consent, where their lease is still renewed.
#[derive(Default)]
struct ReleaseQueue {
    waiting: VecDeque<(Generation, Slice)>,
    running: Vec<Slice>,
}

impl ReleaseQueue {
    /// Returns the next slice to release, if its last pass can start at once.
    fn start_next(&mut self) -> Option<(Generation, Slice)> {
        if self.running.len() >= LAST_MAX {
            return None;
        }
        self.waiting.pop_front().inspect(|(_, slice)| self.running.push(*slice))
    }

    /// Removes the slices of hand-offs that are over.
    fn remove(&mut self, keys: Slice) {
        self.waiting.retain(|(_, slice)| slice.overlap(keys).is_none());
        self.running.retain(|slice| slice.overlap(keys).is_none());
    }
}

/// Calls the application. Its panic counts as a failure.
fn call_evict(evict: &FinishCallback, ranges: &[Slice]) -> EvictionResult {
    catch_unwind(AssertUnwindSafe(|| evict(ranges))).unwrap_or_else(|_| {
        tracing::error!("The callback on_finish panicked; its keys stay");
        Err(io::Error::other("it panicked"))
    })
}
