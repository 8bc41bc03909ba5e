//! Drives the task's finisher: runs the application's stores, and tells the session which keys
//! are sealed.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::finishing::{FinishAction, StoreId, StoreOutcome};
use mandoline_core::generation::Generation;
use mandoline_core::session::{SessionEvent, TaskSession};
use mandoline_core::slice::{Slice, union};
use mandoline_core::task::TaskPhase;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::owned_slices::OwnedSlices;

/// The time between two ticks, which check the finisher's timeouts and find guards that begin to
/// listen. It is short beside the half second that keys wait for a neighbour.
const TICK_EVERY: Duration = Duration::from_millis(50);
/// The time from a change to the next tick. A tick reads all work that moves wait for, so changes
/// are batched.
const TICK_SOON: Duration = Duration::from_millis(2);

/// The application's callback that stores ranges of keys, and returns the keys that have to stay.
pub(crate) type FinishCallback = Arc<dyn Fn(&[Slice]) -> StoreResult + Send + Sync>;
type StoreResult = io::Result<StoreOutcome>;

/// The driver of a task's finisher. It does nothing for a task without one.
pub(super) struct FinishDriver {
    owned: Arc<OwnedSlices>,
    store: Option<FinishCallback>,
    stores: JoinSet<(StoreId, StoreResult)>,
    /// The changes for the next tick.
    stored: Vec<(StoreId, StoreResult)>,
    to_unseal: Vec<Slice>,
    /// A slice waits here until the application has loaded it.
    to_finish: Vec<(Generation, Slice)>,
    next_tick: Option<Instant>,
}

impl FinishDriver {
    pub(super) fn new(owned: Arc<OwnedSlices>, store: Option<FinishCallback>) -> Self {
        Self {
            owned,
            store,
            stores: JoinSet::new(),
            stored: Vec::new(),
            to_unseal: Vec::new(),
            to_finish: Vec::new(),
            next_tick: None,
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
            Some(Ok(stored)) = self.stores.join_next() => self.stored.push(stored),
            () = async { sleep_until(next_tick.unwrap_or_else(Instant::now)).await }, if next_tick.is_some() => {}
            else => std::future::pending().await,
        }
    }

    /// Takes the steps that are due, and returns the events for the session.
    pub(super) fn tick(&mut self, session: &TaskSession) -> Vec<SessionEvent> {
        let Some(work) = &self.owned.work else { return Vec::new() };
        let task = session.id().and_then(|id| session.known().tasks.get(&id));
        let now = work.now();
        let mut actions = Vec::new();
        let mut finisher = work.finisher();
        finisher.set_draining(now, task.is_some_and(|task| task.phase == TaskPhase::Draining));

        if !self.to_unseal.is_empty() {
            finisher.unseal(&union(self.to_unseal.drain(..)));
        }
        let view = self.owned.view();
        for (began, slice) in self.to_finish.extract_if(.., |(_, slice)| view.holds_whole(*slice)) {
            finisher.finish(now, began, slice);
        }
        for (id, result) in self.stored.drain(..) {
            let Ok(StoreOutcome { staying, rest }) = result else {
                finisher.store_failed(now, id);
                continue;
            };
            if let Some(rest) = rest {
                finisher.postpone(now, id, rest);
            }
            finisher.stored(now, id, staying, &mut actions);
        }

        let has_changed = finisher.tick(now, &mut actions);
        let has_work = finisher.is_finishing() || !self.to_finish.is_empty();
        self.next_tick = has_work.then(|| Instant::now() + TICK_EVERY);
        drop((finisher, view));
        if has_changed {
            self.owned.changed.notify_waiters();
        }
        actions.into_iter().filter_map(|action| self.perform(action)).collect()
    }

    fn perform(&mut self, action: FinishAction) -> Option<SessionEvent> {
        match (action, self.store.clone()) {
            (FinishAction::Seal(began, keys), _) => return Some(SessionEvent::Sealed(began, keys)),
            (FinishAction::Decline(began, keys), _) => {
                return Some(SessionEvent::Declined(began, keys));
            }
            (FinishAction::Store(id, ranges), Some(store)) => {
                self.stores.spawn_blocking(move || (id, call_store(&store, &ranges)));
            }
            (FinishAction::Store(id, _), None) => {
                self.stored.push((id, Ok(StoreOutcome::default())));
                self.wake();
            }
        }
        None
    }
}

/// Calls the application. Its panic counts as a failure.
fn call_store(store: &FinishCallback, ranges: &[Slice]) -> StoreResult {
    catch_unwind(AssertUnwindSafe(|| store(ranges))).unwrap_or_else(|_| {
        tracing::error!("The callback on_finish panicked; its keys stay");
        Err(io::Error::other("it panicked"))
    })
}
