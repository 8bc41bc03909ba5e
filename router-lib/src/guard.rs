//! Guards: the proof that this task owns a key while it works on a request.
//!
//! A guard does not hold the slice: when the lease ends, the slice is lost despite all guards. A
//! regular hand-off does wait for the guards, so keep them only as long as the work takes. Work
//! without an end, such as a socket, waits for [`Guard::leaving`] and then drops its guard.

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mandoline_core::generation::Generation;
use mandoline_core::hand_off::HandOffId;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::task::{Address, SessionId};
use mandoline_core::time::Time;

use crate::counters::CostError;
use crate::gate::{CloseReason, Gate};
use crate::owned_slices::OwnedSlices;
use crate::owned_slices::view::OwnershipView;
use crate::sync::lock;

/// The longest timer before the next look at the clock. The clock counts suspend, and timers do
/// not.
const MAX_TIMER: Duration = Duration::from_millis(500);

/// The proof that this task owns a key. Drop it when the work on the key is done.
#[must_use = "the key is owned only as long as the guard is held"]
pub struct Guard {
    owned: Arc<OwnedSlices>,
    hold: Mutex<GuardHold>,
    key: SliceKey,
    session: SessionId,
    since: Generation,
    token: Generation,
}

/// What ties a guard to its key. It follows the splits and merges of the key's slice.
enum GuardHold {
    /// In an exclusive job: the gate that counts the guard.
    Gate(Arc<Gate>),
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
            let Some(holding) = holdings.at(index) else { return Err(owned_elsewhere(&view, key)) };
            if let Some((id, _)) = holding.release {
                let generation = view.assignment().generation;
                return Err(NotOwner::InTransit { id, generation });
            }
            let gate = holding.gates.own();
            match gate.enter() {
                Ok(()) => {
                    let guard = Self {
                        owned: Arc::clone(owned),
                        hold: Mutex::new(GuardHold::Gate(Arc::clone(gate))),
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
                    // The gate closed after this view was read. The newer view says more.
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
        let Some(own) = own.filter(|_| view.holds(key)) else {
            if view.lacks_lease_for(key) {
                return Err(NotOwner::NoLease { generation: view.assignment().generation });
            }
            return Err(owned_elsewhere(view, key));
        };
        view.count(view.index_of(key), key, thousandths);
        let session = own.session;
        let since = own.since;
        let token = assigned.token;
        let hold = Mutex::new(GuardHold::Checked(view.assignment().generation));
        Ok(Self { owned: Arc::clone(owned), hold, key, session, since, token })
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
            (Some((lease_end, holding)), GuardHold::Gate(gate)) => {
                let is_held = !gate.is_revoked() && holding.since == self.since;
                if is_held {
                    self.follow(gate, holding.gates.own());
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

    /// Changes to the gate of the key's present slice. A gate from before a split delays the
    /// release of both halves.
    fn follow(&self, gate: &mut Arc<Gate>, present: &Arc<Gate>) {
        if Arc::ptr_eq(gate, present) {
            return;
        }
        let is_drained = match present.enter() {
            Ok(()) => std::mem::replace(gate, Arc::clone(present)).leave(),
            Err(refused) => refused.wake,
        };
        if is_drained {
            self.owned.drained.notify_one();
        }
    }

    /// Returns true if the key's slice is being released, or if the key is no longer owned. A
    /// release can be aborted, so this may become false again.
    pub fn is_leaving(&self) -> bool {
        let is_released = |view: &OwnershipView| {
            view.holding(self.key).is_some_and(|(_, holding)| holding.release.is_some())
        };
        !self.still_owned() || is_released(&self.owned.view())
    }

    /// Waits until the key is leaving, possibly for ever. Then end the work and drop the guard: no
    /// task serves the slice while its release waits for a guard.
    pub async fn leaving(&self) {
        loop {
            // The end of a lease publishes a view, too. So thousands of sockets need no timers.
            let changed = self.owned.changed.notified();
            if self.is_leaving() {
                return;
            }
            changed.await;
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

fn owned_elsewhere(view: &OwnershipView, key: SliceKey) -> NotOwner {
    NotOwner::Elsewhere { owner: view.other_owner(key), generation: view.refusing_generation(key) }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let hold = self.hold.get_mut().unwrap_or_else(PoisonError::into_inner);
        if matches!(hold, GuardHold::Gate(gate) if gate.leave()) {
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
