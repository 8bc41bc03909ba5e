//! Puts the session's decisions about slices into force for the application.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::task::SessionId;
use mandoline_core::owner::lease::{HeldSlice, LeaseAction};
use mandoline_core::session::{AfterSession, TaskSession};
use mandoline_distributor::spans::move_span;
use mandoline_plumbing::lock::lock;

use crate::boot_clock::LeaseClock;
use crate::owned_slices::OwnedSlices;
use crate::owned_slices::lease_end::LeaseEnd;
use crate::session::config::SessionConfig;
use crate::session::hand_off_steps::HandOffSteps;
use crate::session::installer::{InstallTask, Installer};

/// The slices that the application serves, and the work of changing them.
pub(super) struct Ownership {
    owned: Arc<OwnedSlices>,
    /// The end of the lease, as every check reads it; only in an exclusive job.
    lease_end: Option<Arc<LeaseEnd>>,
    has_failed_to_extend: bool,
    pub(super) steps: HandOffSteps,
    pub(super) installer: Installer,
}

impl Ownership {
    pub(super) fn new(config: &SessionConfig) -> Self {
        Self {
            owned: Arc::clone(&config.owned),
            lease_end: None,
            has_failed_to_extend: false,
            steps: HandOffSteps::new(config.calls.clone(), config.transfers.clone()),
            installer: Installer::new(config.transfers.clone()),
        }
    }

    /// Begins a session of an exclusive job.
    pub(super) fn begin_lease(
        &mut self,
        session: SessionId,
        clock: LeaseClock,
        known: &Arc<Assignment>,
    ) {
        let lease_end = Arc::new(LeaseEnd::leased_by(clock, session));
        self.owned.begin(Arc::clone(&lease_end), Arc::clone(known));
        self.lease_end = Some(lease_end);
    }

    /// Serves the slices that a session has in an affinity job.
    pub(super) fn install(&mut self, session: Option<SessionId>, assignment: Arc<Assignment>) {
        self.installer.begin(&self.owned, InstallTask::Install(session, assignment));
    }

    /// Carries out an action of the lease holder.
    pub(super) fn perform(&mut self, action: LeaseAction, session: &TaskSession) {
        let known = session.known();
        match action {
            LeaseAction::Extend(until) => {
                self.has_failed_to_extend |=
                    self.lease_end.as_ref().is_some_and(|end| !end.extend(until));
            }
            LeaseAction::Hold(held) if self.lease_end.is_some() => {
                self.count_departed(session, &held);
                self.owned.hold(Arc::clone(known), held);
                self.installer.announce(&self.owned);
                self.update_outgoing(known);
            }
            LeaseAction::Prepare(incoming) => {
                if let Some(me) = session.id() {
                    self.steps.prepare(me, incoming, known);
                }
            }
            LeaseAction::Fetch(id) => self.steps.transfer(|state| state.start_last_pass(id)),
            LeaseAction::Discard(id) => self.steps.transfer(|state| state.discard(id)),
            LeaseAction::Arrived(id) => {
                self.steps.transfer(|state| state.arrived(id));
                self.owned.arrived(id, known);
            }
            LeaseAction::Release(departing) => self.steps.release_when_drained(departing),
            LeaseAction::Resume(id) => {
                move_span(&known.job, id).in_scope(|| tracing::debug!("Task keeps its slice"));
                self.steps.resume(id, known.get(id.first).0);
            }
            // An affinity job installs whole assignments, and the session handles the others.
            LeaseAction::Hold(_)
            | LeaseAction::Renew(_)
            | LeaseAction::Ready(_)
            | LeaseAction::Acknowledge(_)
            | LeaseAction::LeaseExpired(_) => {}
        }
    }

    /// Reports the slices that a new assignment takes away without their state.
    fn count_departed(&self, session: &TaskSession, held: &[HeldSlice]) {
        let Some(me) = session.id().filter(|_| self.owned.transfers_state) else { return };
        let mut ledger = lock(&self.owned.ledger);
        let lost = ledger.slices.hold(me, session.known(), held);
        let cause = "they moved before their transfer was complete. Set Builder::finish_within, or raise the job's lease if the last pass is slow";
        ledger.add_lost_slices(lost, cause);
    }

    /// Reports the state of all remaining slices as lost.
    fn count_remaining(&self) {
        let mut ledger = lock(&self.owned.ledger);
        let lost = ledger.slices.release_all();
        let cause = "its session ended while it had them. If the lease expired, set Builder::keep_memory. At a shutdown, keep another task running or raise Builder::grace";
        ledger.add_lost_slices(lost, cause);
    }

    /// Returns true if a check found the lease expired before it could be extended.
    pub(super) fn take_failed_extension(&mut self) -> bool {
        std::mem::take(&mut self.has_failed_to_extend)
    }

    /// Offers the state of outgoing slices to their next owners, and withdraws ended offers.
    pub(super) fn update_outgoing(&self, known: &Assignment) {
        self.steps.update_outgoing(&self.owned, known);
    }

    /// Stops serving. `last` is the last assignment of the session, and `known` replaces it.
    pub(super) fn drop_slices(
        &mut self,
        last: Arc<Assignment>,
        known: &Assignment,
        after: AfterSession,
    ) {
        if after == AfterSession::Release && self.lease_end.is_some() {
            self.count_remaining();
        }
        self.steps.forget_releases();
        // Stop the exports before the application releases the state that others may be reading.
        self.update_outgoing(known);
        if self.lease_end.take().is_some() {
            self.owned.end_lease(last, after);
            self.installer.begin(&self.owned, InstallTask::Announce);
        } else {
            self.install(None, last);
        }
    }

    /// Waits until the application has released all its slices, also those that it has retained.
    pub(super) async fn finish(&mut self) {
        self.count_remaining();
        if self.owned.release_retained() {
            self.installer.begin(&self.owned, InstallTask::Announce);
        }
        while self.installer.done().await.is_some() {
            self.installer.next(&self.owned);
        }
    }
}
