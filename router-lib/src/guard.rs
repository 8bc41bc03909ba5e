//! Guards: the proof that this task owns a key while it works on a request.
//!
//! A guard does not hold the slice: when the lease ends, the slice is lost despite all guards. A
//! regular hand-off does wait for the guards, so keep them only as long as the work takes. Work
//! without an end, such as a socket, waits for [`Guard::leaving`] and then drops its guard.
//!
//! With `Builder::finish_within`, a guard delays only the move of its own key, and for minutes.

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::{KeyText, SliceKey};
use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::model::time::Time;
use mandoline_core::owner::finishing::{Demand, Finisher, WorkId};
use mandoline_plumbing::lock::lock;

use crate::counters::CostError;
use crate::guard_count::{CloseReason, GuardCount};
use crate::owned_slices::OwnedSlices;
use crate::owned_slices::holdings::Release;
use crate::owned_slices::view::{OwnershipView, before};

/// The longest timer before the clock is read again. The clock counts suspend, and timers do
/// not.
const MAX_TIMER: Duration = Duration::from_millis(500);

/// The proof that this task owns a key. Drop it when the work on the key is done.
#[must_use = "the key is owned only as long as the guard is held"]
pub struct Guard {
    owned: Arc<OwnedSlices>,
    hold: Mutex<GuardHold>,
    /// Its entry in the task's finisher.
    work: Option<WorkId>,
    key: SliceKey,
    session: SessionId,
    since: Generation,
    token: Generation,
}

/// What ties a guard to its key. It follows the splits and merges of the key's slice.
enum GuardHold {
    /// In an exclusive job: the counter that includes the guard.
    Counted(Arc<GuardCount>),
    /// In an affinity job, where nothing waits for guards: the newest generation in which the key
    /// was found to be owned. A merge raises the slice's `since`, but not beyond that generation.
    Checked(Generation),
}

/// The reason why there is no guard.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum NotOwner {
    /// Another task owns the key, or none does.
    #[error("this task does not own the key{}", describe_owner(owner.as_ref()))]
    Elsewhere {
        /// The address of the owner, if it is known.
        owner: Option<Address>,
        /// The generation of this task's assignment.
        generation: Generation,
    },
    /// The key's slice is moving from this task to another. Nothing was done: retry after the move.
    #[error("the key is moving to another task (hand-off {id}): retry in a moment")]
    InTransit {
        /// The hand-off. Callers wait for an assignment newer than its start.
        id: HandOffId,
        /// The generation of this task's assignment.
        generation: Generation,
    },
    /// The given cost is invalid.
    #[error(transparent)]
    Cost(#[from] CostError),
    /// This task has no lease: it cannot reach the assigner, or has just started.
    #[error("this task has no lease from the assigner, so it cannot serve: retry in a moment")]
    NoLease {
        /// The newest generation that this task knows.
        generation: Generation,
    },
}

/// Completes the sentence that this task does not own a key.
pub(crate) fn describe_owner(owner: Option<&Address>) -> String {
    owner.map_or_else(String::new, |owner| format!("; as far as it knows, {owner} does"))
}

impl Guard {
    /// Takes a guard of a key, and counts the cost of the request.
    pub(crate) fn take(
        owned: &Arc<OwnedSlices>,
        key: SliceKey,
        thousandths: u64,
    ) -> Result<Self, NotOwner> {
        loop {
            let view = owned.view();
            let index = view.index_of(key);
            let Some(holdings) = view.holdings() else {
                return Self::take_affinity(owned, &view, key, thousandths);
            };
            let Some(holding) = holdings.of(index, key) else {
                return Err(owned_elsewhere(&view, key));
            };
            if let Some(Release { id, .. }) = holding.release {
                let generation = view.assignment().generation;
                return Err(NotOwner::InTransit { id, generation });
            }
            let counter = holding.guards.own();
            match counter.enter() {
                Ok(()) => {
                    let mut guard = Self {
                        owned: Arc::clone(owned),
                        hold: Mutex::new(GuardHold::Counted(Arc::clone(counter))),
                        work: None,
                        key,
                        session: holdings.lease_end.session,
                        since: holding.since,
                        token: holding.token,
                    };
                    // Check after the entry: if the lease ends from here on, it revokes this guard
                    // too.
                    if !holdings.lease_end.may_serve(u64::MAX) {
                        return Err(NotOwner::NoLease { generation: view.assignment().generation });
                    }
                    if let Some(work) = &owned.work {
                        let begun = work.finisher().begin_work(work.now(), key);
                        guard.work = Some(begun.map_err(|began| closed(&view, key, began))?);
                        // The key may have moved and opened since this view was read.
                        if !guard.still_owned() {
                            continue;
                        }
                    }
                    view.count(index, key, thousandths);
                    return Ok(guard);
                }
                Err(refused) => {
                    if refused.wake {
                        owned.drained.notify_one();
                    }
                    if refused.why == CloseReason::Revoked {
                        return Err(owned_elsewhere(&view, key));
                    }
                    // The counter closed after this view was read. Retry with the newer view.
                }
            }
        }
    }

    fn take_affinity(
        owned: &Arc<OwnedSlices>,
        view: &OwnershipView,
        key: SliceKey,
        thousandths: u64,
    ) -> Result<Self, NotOwner> {
        let (_, assigned) = view.assignment().get(key);
        let own = view.session.and_then(|session| assigned.replicas.of(session));
        let own = match own {
            Some(own) if view.holds(key) => own,
            _ if view.lacks_lease_for(key) => {
                return Err(NotOwner::NoLease { generation: view.assignment().generation });
            }
            _ => return Err(owned_elsewhere(view, key)),
        };
        view.count(view.index_of(key), key, thousandths);
        let session = own.session;
        let since = own.since;
        let token = assigned.token;
        let hold = Mutex::new(GuardHold::Checked(view.assignment().generation));
        Ok(Self { owned: Arc::clone(owned), hold, work: None, key, session, since, token })
    }

    /// Returns true if the key is still owned, without a break since the guard was taken. Check it
    /// before you answer. After the first `false` it never returns `true` again.
    pub fn still_owned(&self) -> bool {
        let mut hold = lock(&self.hold);
        let view = self.owned.view();
        if view.session != Some(self.session) {
            return false;
        }
        match (view.holding(self.key), &mut *hold) {
            (Some((lease_end, holding)), GuardHold::Counted(counter)) => {
                let is_held = !counter.is_revoked() && holding.since == self.since;
                if is_held {
                    self.follow(counter, holding.guards.own());
                }
                is_held && lease_end.may_serve(holding.limit())
            }
            (None, GuardHold::Checked(checked)) => {
                let (_, assigned) = view.assignment().get(self.key);
                let own = assigned.replicas.of(self.session);
                let is_held = own.is_some_and(|own| own.since <= *checked);
                if is_held {
                    *checked = view.assignment().generation;
                }
                is_held
            }
            _ => false,
        }
    }

    /// Changes to the counter of the key's present slice. A counter from before a split delays the
    /// release of both halves.
    fn follow(&self, counter: &mut Arc<GuardCount>, present: &Arc<GuardCount>) {
        if Arc::ptr_eq(counter, present) {
            return;
        }
        let is_drained = match present.enter() {
            Ok(()) => std::mem::replace(counter, Arc::clone(present)).leave(),
            Err(refused) => refused.wake,
        };
        if is_drained {
            self.owned.drained.notify_one();
        }
    }

    /// Returns true if the key is about to move, or is no longer owned. A move can be called off,
    /// so this may become false again.
    ///
    /// With `Builder::finish_within`, a move waits for a guard that only asks this. So a socket has
    /// to wait in [`Guard::leaving`].
    pub fn is_leaving(&self) -> bool {
        !self.still_owned()
            || self.is_released()
            || self.owned.demand(self.key).is_some_and(|demand| demand >= Demand::End)
    }

    fn is_released(&self) -> bool {
        self.owned.view().holding(self.key).is_some_and(|(_, holding)| holding.release.is_some())
    }

    /// Waits until the key is leaving, possibly for ever. Then end the work and drop the guard: no
    /// task serves the key meanwhile.
    ///
    /// With `Builder::finish_within`, a move ends the guards that wait here once the key has no
    /// others. So call this only for work that may end at any time, such as a socket.
    pub async fn leaving(&self) {
        let _listener = Listener::new(self);
        self.until(|| self.is_leaving()).await;
    }

    /// Waits until work that should finish has to be cut, possibly for ever: a drain has reached
    /// its limit, a release has used half of its time, or the key is lost. In an affinity job no
    /// move cuts work.
    pub async fn overdue(&self) {
        if matches!(*lock(&self.hold), GuardHold::Checked(_)) {
            return std::future::pending().await;
        }
        let is_cut = || !self.still_owned() || self.owned.demand(self.key) == Some(Demand::Cut);
        loop {
            self.until(|| is_cut() || self.is_released()).await;
            // The other half is for the store.
            let half = self.time_left().unwrap_or_default() / 2;
            let waited = tokio::time::timeout(half, self.until(|| is_cut() || !self.is_released()));
            if waited.await.is_err() || is_cut() {
                return;
            }
        }
    }

    /// Waits for a condition on the views and demands. The end of a lease publishes a view, too. So
    /// thousands of sockets need no timers.
    async fn until(&self, is_met: impl Fn() -> bool) {
        loop {
            let changed = self.owned.changed.notified();
            if is_met() {
                return;
            }
            changed.await;
        }
    }

    /// Records the text of the key, so that a drain can name the keys that it waits for.
    pub fn name(&self, text: &[u8]) {
        self.change_work(|finisher, id| {
            if let Some(text) = KeyText::unless_drawn(text) {
                finisher.name(id, text);
            }
        });
    }

    fn change_work(&self, change: impl FnOnce(&mut Finisher, WorkId)) {
        if let Some((work, id)) = self.owned.work.as_ref().zip(self.work) {
            change(&mut work.finisher(), id);
        }
    }

    /// Waits until the key is no longer owned, possibly for ever. A release waits for the guard
    /// before that, for up to a lease: see [`Guard::leaving`].
    pub async fn lost(&self) {
        loop {
            let mut changed = pin!(self.owned.changed.notified());
            changed.as_mut().enable();
            if !self.still_owned() {
                return;
            }
            let Some(ends) = self.time_left() else {
                changed.await;
                continue;
            };
            let left = ends.min(MAX_TIMER);
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep(left) => {}
            }
        }
    }

    /// Returns the time until the ownership ends, unless the lease is renewed. A release gets no
    /// more time than this. `None` in an affinity job, and after the key is gone.
    pub fn time_left(&self) -> Option<Duration> {
        let view = self.owned.view();
        let (lease_end, holding) = view.holding(self.key)?;
        Some(lease_end.time().min(Time::from_nanos(holding.limit())).since(lease_end.now()))
    }

    /// Returns the key's fencing token, with which storage rejects former owners: see
    /// `docs/fencing.md`.
    pub const fn fencing_token(&self) -> Generation {
        self.token
    }

    /// Returns the generation since which the task has owned the key without a break.
    pub const fn since(&self) -> Generation {
        self.since
    }
}

/// Marks a guard as interruptible, for as long as this lives.
struct Listener<'a>(&'a Guard);

impl<'a> Listener<'a> {
    fn new(guard: &'a Guard) -> Self {
        guard.change_work(|finisher, id| finisher.set_listening(id, true));
        Self(guard)
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.0.change_work(|finisher, id| finisher.set_listening(id, false));
    }
}

/// Returns the refusal of a key that is closed for its move. The key may open again without a new
/// assignment, so callers must not wait for one.
fn closed(view: &OwnershipView, key: SliceKey, began: Generation) -> NotOwner {
    let id = HandOffId { began, first: view.assignment().get(key).0.first() };
    NotOwner::InTransit { id, generation: before(began) }
}

fn owned_elsewhere(view: &OwnershipView, key: SliceKey) -> NotOwner {
    NotOwner::Elsewhere { owner: view.other_owner(key), generation: view.refusing_generation(key) }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let hold = self.hold.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut is_awaited = matches!(hold, GuardHold::Counted(counter) if counter.leave());
        if let Some((work, id)) = self.owned.work.as_ref().zip(self.work) {
            is_awaited |= work.finisher().end_work(work.now(), id);
        }
        if is_awaited {
            self.owned.drained.notify_one();
        }
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("key", &self.key)
            .field("since", &self.since)
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
