//! Permits that the task can take back.
//!
//! A move waits for every permit of its key. An entry may be anywhere, such as in a spawned task or
//! in a body that its client does not read, so the task cannot rely on its holder to drop it. The
//! permit therefore lives in a shared *hold*, and a watcher takes it out once it is overdue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mandoline_core::model::work_report::LossCause;
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::key_engine::{KeyUse, NamedKey, Permit, TaskStatus, Ticket};
use crate::keyed::error::Error;
use crate::keyed::values::Unsaved;

/// The time between two starts of watchers. Most requests end sooner, and so never need one.
const WATCH_EVERY: Duration = Duration::from_millis(50);

/// The permit of an entry and its clones.
pub(super) struct Hold {
    pub(super) key: NamedKey,
    status: Arc<TaskStatus>,
    state: Mutex<HoldState>,
    changed: Notify,
    may_write: AtomicBool,
}

struct HoldState {
    /// `None` once the hold was released or cut.
    permit: Option<Arc<Permit>>,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// A move waits for the holder to finish.
    Working,
    /// The holder can end at any time, as a socket can.
    Interruptible,
    /// Such a holder was told to end.
    Leaving,
}

impl Hold {
    /// Runs an operation on the key's value, and waits until the state that it has seen is saved.
    /// Its result counts only if the key was owned throughout.
    pub(super) async fn run<R>(
        &self,
        operation: impl FnOnce(&KeyUse) -> Result<Unsaved<R>, Error>,
    ) -> Result<R, Error> {
        // This clone keeps the value from being exported, even if the hold is cut meanwhile.
        let permit = self.valid_permit()?;
        let user = user_of(&permit);
        let result = match operation(user) {
            // Boxed, so that a map without a store has small futures.
            Ok((result, Some(ticket))) => {
                Box::pin(self.until_saved(user, ticket)).await.map(|()| result)
            }
            other => other.map(|(result, _)| result),
        };
        if matches!(result, Err(Error::ValueLost)) {
            self.status.note_lost_keys(&[self.key.hash], LossCause::Panic);
        }
        if permit.guard.still_owned() { result } else { Err(self.cut()) }
    }

    /// Does the same for a change. An overloaded store refuses only an entry's first one, so
    /// that it cannot stop a handler halfway through its key.
    pub(super) async fn write<R>(
        &self,
        operation: impl FnOnce(&KeyUse) -> Result<Unsaved<R>, Error>,
    ) -> Result<R, Error> {
        self.run(|user| {
            if !self.may_write.load(Ordering::Relaxed) {
                user.admit_write()?;
                self.may_write.store(true, Ordering::Relaxed);
            }
            operation(user)
        })
        .await
    }

    /// Returns true if the store has all changes of the key so far.
    pub(super) fn is_saved(&self) -> bool {
        self.permit().is_some_and(|permit| matches!(user_of(&permit).ticket(), Ok(None)))
    }

    /// Waits until the store has the changes from before the first poll.
    pub(super) async fn saved(&self) -> Result<(), Error> {
        self.run(|user| Ok(((), user.ticket()?))).await
    }

    /// Fails if the holder's output must not go to its caller.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.valid_permit().map(drop)
    }

    /// Makes the hold interruptible, and waits until its holder has to end.
    pub(super) async fn leaving(&self) {
        self.advance(Phase::Interruptible);
        self.until(|state| state.phase == Phase::Leaving || state.permit.is_none()).await;
    }

    /// Waits until the hold was released or cut.
    pub(super) async fn ended(&self) {
        self.until(|state| state.permit.is_none()).await;
    }

    /// Gives the permit back.
    pub(super) fn release(&self) {
        lock(&self.state).permit = None;
        self.changed.notify_waiters();
    }

    async fn until_saved(&self, user: &KeyUse, ticket: Ticket) -> Result<(), Error> {
        tokio::select! {
            biased;
            saved = user.until_saved(ticket) => saved.map_err(|_| Error::NotSaved),
            () = self.ended() => Err(Error::KeyLeft),
        }
    }

    fn valid_permit(&self) -> Result<Arc<Permit>, Error> {
        self.permit().filter(|permit| permit.guard.still_owned()).ok_or_else(|| self.cut())
    }

    fn permit(&self) -> Option<Arc<Permit>> {
        lock(&self.state).permit.clone()
    }

    /// Takes the permit away, and reports that once. The report comes first, so that a drain cannot
    /// end without it.
    fn cut(&self) -> Error {
        let mut state = lock(&self.state);
        if state.permit.is_some() && state.phase == Phase::Working {
            self.status.note_cut_response(self.key.hash);
        }
        state.permit = None;
        drop(state);
        self.changed.notify_waiters();
        Error::KeyLeft
    }

    /// Passes the engine's demands on to the holder, until the hold ends.
    async fn watch(self: Arc<Self>) {
        let Some(permit) = self.permit() else { return };
        let interrupt = async {
            self.until(|state| state.phase == Phase::Interruptible).await;
            permit.leaving().await;
            self.advance(Phase::Leaving);
            self.ended().await;
        };
        tokio::select! {
            biased;
            () = self.ended() => {}
            () = interrupt => {}
            () = permit.overdue() => drop(self.cut()),
        }
    }

    fn advance(&self, phase: Phase) {
        let mut state = lock(&self.state);
        if state.phase < phase {
            state.phase = phase;
            self.changed.notify_waiters();
        }
    }

    async fn until(&self, is_met: impl Fn(&HoldState) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_met(&lock(&self.state)) {
                return;
            }
            changed.await;
        }
    }
}

fn user_of(permit: &Permit) -> &KeyUse {
    permit.key_use.as_ref().expect("an engine made the permit")
}

/// The holds that have no watcher yet.
#[derive(Default)]
pub(super) struct NewHolds {
    holds: Mutex<Vec<Weak<Hold>>>,
    has_holds: Notify,
}

impl NewHolds {
    pub(super) fn add(&self, key: NamedKey, permit: Permit, status: Arc<TaskStatus>) -> Arc<Hold> {
        let state = Mutex::new(HoldState { permit: Some(Arc::new(permit)), phase: Phase::Working });
        let may_write = AtomicBool::new(false);
        let hold = Arc::new(Hold { key, status, state, changed: Notify::new(), may_write });

        let mut holds = lock(&self.holds);
        if holds.is_empty() {
            self.has_holds.notify_one();
        }
        // This bounds the list by the requests in flight, at a constant cost for each.
        if holds.len() == holds.capacity() {
            holds.retain(|hold| hold.strong_count() > 0);
            let in_flight = holds.len();
            holds.reserve(in_flight);
        }
        holds.push(Arc::downgrade(&hold));
        hold
    }

    /// Watches the holds that last, for ever.
    pub(super) async fn watch(&self) {
        let mut watchers = JoinSet::new();
        loop {
            self.has_holds.notified().await;
            sleep(WATCH_EVERY).await;
            while watchers.try_join_next().is_some() {}
            let holds = std::mem::take(&mut *lock(&self.holds));
            for hold in holds.iter().filter_map(Weak::upgrade) {
                watchers.spawn(hold.watch());
            }
        }
    }
}
