//! The lease of a session in an exclusive job.

use std::sync::Arc;

use mandoline_core::lease::{LeaseAction, LeaseHolder, Margin};
use mandoline_core::task::SessionId;
use mandoline_core::time::Time;
use tokio::time::sleep;

use crate::boot_clock::LeaseClock;
use crate::owned_slices::lease_end::LeaseEnd;

/// The lease, and the decisions about the slices that it allows the task to serve.
pub(super) struct Lease {
    pub(super) holder: LeaseHolder,
    /// The end of the lease, as every check reads it; only in an exclusive job.
    end: Option<Arc<LeaseEnd>>,
    clock: LeaseClock,
}

impl Lease {
    pub(super) const fn new(clock: LeaseClock) -> Self {
        Self { holder: LeaseHolder::new(Margin::STANDARD), end: None, clock }
    }

    /// Starts with a new session. Returns the end of its lease, if it has one.
    pub(super) fn begin(&mut self, session: SessionId, is_leased: bool) -> Option<Arc<LeaseEnd>> {
        let end = || Arc::new(LeaseEnd::leased_by(self.clock.clone(), session));
        self.end = is_leased.then(end);
        self.end.clone()
    }

    /// Forgets the lease of an ended session. Returns true if there was one.
    pub(super) fn end(&mut self) -> bool {
        self.end.take().is_some()
    }

    /// Returns true in an exclusive job.
    pub(super) const fn exists(&self) -> bool {
        self.end.is_some()
    }

    /// Returns true if the session may hold slices by its lease.
    pub(super) fn may_hold(&self) -> bool {
        self.exists() && self.holder.session().is_some()
    }

    /// Extends the lease. Returns false if a check has already found it expired.
    #[must_use]
    pub(super) fn extend(&self, until: Time) -> bool {
        self.end.as_ref().is_none_or(|end| end.extend(until))
    }

    /// Calls the lease holder, and returns its actions.
    pub(super) fn decide(
        &mut self,
        ask: impl FnOnce(&mut LeaseHolder, Time, &mut Vec<LeaseAction>),
    ) -> Vec<LeaseAction> {
        let mut actions = Vec::new();
        ask(&mut self.holder, self.clock.now(), &mut actions);
        actions
    }

    /// Waits until the lease runs out. Returns `None` if there is none. Its clock counts suspend
    /// and timers do not, so the checks themselves do not rely on this.
    pub(super) async fn expired(&self) -> Option<()> {
        let ends = self.holder.deadline()?;
        sleep(ends.since(self.clock.now())).await;
        Some(())
    }
}
