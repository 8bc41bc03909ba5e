//! The slices on which a task finishes its work before they move.
//!
//! The task seals quiet keys at once, and a busy key when its last request ends. At its limit it
//! declines the move. If it drains, it cuts the requests instead.

use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::{Slice, difference, union};
use mandoline_core::model::time::Time;
use mandoline_core::session::SessionEvent;

use crate::cluster::environment::Environment;
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::request_guards::RequestGuards;

/// How long a task may take. Some requests take longer, so some moves are declined.
pub(crate) const FINISH_LIMIT: Duration = Duration::from_secs(8);

/// The slices that wait for a task's consent, and the keys that it has sealed.
#[derive(Debug, Default)]
pub(crate) struct FinishingSlices {
    open: Vec<FinishingSlice>,
    /// Sorted, without overlap.
    sealed: Vec<Slice>,
}

#[derive(Debug)]
struct FinishingSlice {
    began: Generation,
    /// The keys that are not sealed yet.
    left: Vec<Slice>,
    until: Time,
}

impl FinishingSlices {
    /// Begins to finish the work on a slice.
    pub(crate) fn begin(&mut self, now: Time, began: Generation, slice: Slice) {
        self.open.push(FinishingSlice { began, left: vec![slice], until: now + FINISH_LIMIT });
    }

    /// Opens keys, because their hand-off is over.
    pub(crate) fn unseal(&mut self, keys: Slice) {
        self.sealed = difference(&self.sealed, &[keys]);
        self.open.iter_mut().for_each(|open| open.left = difference(&open.left, &[keys]));
    }

    /// Returns true if a key takes no requests.
    pub(crate) fn is_sealed(&self, key: SliceKey) -> bool {
        self.sealed.iter().any(|slice| slice.contains(key))
    }

    /// Returns the keys of a slice that take requests.
    pub(crate) fn unsealed(&self, slice: Slice) -> Vec<Slice> {
        difference(&[slice], &self.sealed)
    }

    /// Seals the keys without a request, and returns the events for the session.
    pub(crate) fn tick(
        &mut self,
        env: &mut Environment,
        guards: &mut RequestGuards,
        is_draining: bool,
    ) -> Vec<SessionEvent> {
        let mut events = Vec::new();
        for FinishingSlice { began, left, until } in &mut self.open {
            let is_late = *until <= env.clock();
            if is_late && is_draining {
                (0..guards.cut(left)).for_each(|_| env.tally.count(CountedEvent::GuardsLost));
            }

            let quiet = difference(left, &guards.busy_keys());
            if !quiet.is_empty() {
                *left = difference(left, &quiet);
                if env.flaw != Some(Flaw::SealOpens) {
                    self.sealed = union(self.sealed.iter().chain(&quiet).copied());
                }
                events.push(SessionEvent::Sealed(*began, quiet));
            }

            if !is_late {
                continue;
            }
            for key in left.drain(..) {
                env.tally.count(CountedEvent::KeysDeclined);
                events.push(SessionEvent::Declined(*began, key));
            }
        }
        self.open.retain(|open| !open.left.is_empty());
        events
    }

    /// Returns the time of the next tick.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.open.iter().map(|open| open.until).min()
    }
}
