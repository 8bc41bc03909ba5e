//! The slices that a task owns.
//!
//! Requests read one `OwnershipView` behind an `ArcSwap`. A new view is installed on a thread that
//! may wait for the application. New slices are announced before their first request is accepted.
//! Lost slices are announced when no new request can start.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use mandoline_core::model::answers::TASK_ANSWERS_MAX;
use mandoline_core::model::assignment::{Assignment, Replica};
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::report::Size;
use mandoline_core::model::slice::{Slice, difference, intersection, union};
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;
use mandoline_core::model::work_report::{PendingWork, WorkReport};
use mandoline_core::owner::finishing::Demand;
use mandoline_core::owner::lease::HeldSlice;
use mandoline_core::session::AfterSession;
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;

use crate::answer_log::AnswerLog;
use crate::owned_slices::current_view::CurrentView;
use crate::owned_slices::key_work::{KeyWork, WorkLedger};
use crate::owned_slices::lease_end::LeaseEnd;
use crate::owned_slices::misrouting::Misrouting;
use crate::owned_slices::pending_holdings::{Announcement, PendingHoldings, StagedAction};
use crate::owned_slices::view::{OwnershipView, slice_changes};
use crate::sockets::SocketTable;

pub(crate) mod lease_end;
pub(crate) mod holdings;
mod counted_slices;
pub(crate) mod view;
mod current_view;
pub(crate) mod pending_holdings;
mod misrouting;
pub(crate) mod key_work;
pub(crate) mod load_report;
#[cfg(test)]
pub(crate) mod tests;

/// The application's callback for new or lost slices.
pub(crate) type SlicesCallback = Box<dyn Fn(&[Slice]) + Send + Sync>;
/// The application's callback for the sizes of its slices.
pub(crate) type SliceMeter = Box<dyn Fn(&[Slice]) -> Vec<Size> + Send + Sync>;

/// What an installation asks of the transfers of state.
#[derive(Clone, Copy)]
pub(crate) enum TransferStep<'a> {
    /// Commit or discard the staged state of a slice.
    Settle(StagedAction),
    /// Let other tasks fetch the state of their slices: all of it while this task serves them, and
    /// the last changes once it does not, by this view.
    Export(&'a OwnershipView),
}

/// The slices that a task owns at the moment.
pub(crate) struct OwnedSlices {
    view: CurrentView,
    added: SlicesCallback,
    removed: SlicesCallback,
    /// The callback for sizes, called for each report.
    pub(crate) meter: Option<SliceMeter>,
    pub(crate) sockets: SocketTable,
    pub(crate) misrouting: Mutex<Misrouting>,
    pub(crate) answers: AnswerLog<TASK_ANSWERS_MAX>,
    /// The guards key by key, if the task finishes its work before a move.
    pub(crate) work: Option<KeyWork>,
    pub(crate) ledger: Mutex<WorkLedger>,
    /// Whether the application moves its state by [`crate::transfer`].
    pub(crate) transfers_state: bool,
    /// The lost slices that the application has yet to release, in an affinity job.
    lost: Mutex<Vec<Slice>>,
    /// The next holdings, in an exclusive job.
    pending: Mutex<PendingHoldings>,
    /// Wakes at each new view or demand. `drained` wakes at the last guard of a closed counter, and
    /// at each guard of a closed key.
    pub(crate) changed: Notify,
    pub(crate) drained: Notify,
}

impl OwnedSlices {
    /// Starts without slices.
    pub(crate) fn new(start: Assignment, added: SlicesCallback, removed: SlicesCallback) -> Self {
        let first = OwnershipView::new(Arc::new(start));
        Self {
            view: CurrentView::new(first),
            added,
            removed,
            meter: None,
            sockets: SocketTable::default(),
            misrouting: Mutex::default(),
            answers: AnswerLog::new(),
            work: None,
            ledger: Mutex::default(),
            transfers_state: false,
            lost: Mutex::default(),
            pending: Mutex::default(),
            changed: Notify::new(),
            drained: Notify::new(),
        }
    }

    /// Returns the current view, for one lookup.
    pub(crate) fn view(&self) -> arc_swap::Guard<Arc<OwnershipView>> {
        self.view.load()
    }

    /// Returns what a move asks of the work on a key, before the key's release.
    pub(crate) fn demand(&self, key: SliceKey) -> Option<Demand> {
        self.work.as_ref()?.finisher().demand(key)
    }

    /// Returns true if a slice is sealed, and has no guard left.
    pub(crate) fn has_finished(&self, slice: Slice) -> bool {
        self.work.as_ref().is_some_and(|work| work.finisher().is_done(slice))
    }

    /// Returns the report for the leader, unless the task has nothing to do with such reports.
    pub(crate) fn work_report(&self) -> Option<WorkReport> {
        let pending = self.pending_work();
        let counts_slices = self.transfers_state && self.view().holdings().is_some();
        let sticky_keys = self.sticky_keys() as u64;
        let ledger = lock(&self.ledger);
        let has_content = pending.is_some() || counts_slices || !ledger.is_empty();
        let report = has_content.then(|| ledger.report(pending.unwrap_or_default()))?;
        Some(WorkReport { loaded_keys: report.loaded_keys + sticky_keys, ..report })
    }

    /// Counts the keys that stay while they are in use. A crash would lose their state.
    pub(crate) fn sticky_keys(&self) -> usize {
        self.work.as_ref().map_or(0, |work| work.finisher().sticky.count_live())
    }

    /// Returns the work that moves wait for, if the task finishes its work before a move.
    pub(crate) fn pending_work(&self) -> Option<PendingWork> {
        let work = self.work.as_ref()?;
        let unsent_slices = lock(&self.ledger).slices.cancelled(work.now());
        Some(PendingWork { unsent_slices, ..work.finisher().pending() })
    }

    /// Installs a new assignment or session, and announces new and lost slices. One caller at a
    /// time.
    pub(crate) fn install(
        &self,
        session: Option<SessionId>,
        assignment: Arc<Assignment>,
        transfer: impl Fn(TransferStep<'_>),
    ) {
        self.switch(session, assignment, transfer);
        self.release_lost();
    }

    /// Stops serving lost slices, announces new slices, and serves them. The application keeps the
    /// lost ones until [`Self::release_lost`], since their new owners fetch the last changes. One
    /// caller at a time.
    pub(crate) fn switch(
        &self,
        session: Option<SessionId>,
        assignment: Arc<Assignment>,
        transfer: impl Fn(TransferStep<'_>),
    ) {
        let old = self.view.load_full();
        let new = Arc::new(old.next(session, assignment));
        let staged = lock(&self.pending).settle_arrived(new.assignment().generation, &new.held());
        let change = slice_changes(&old, &new);
        drop(old);

        // A slice may come back while others fetch its last changes.
        let is_returning = !intersection(&lock(&self.lost), &change.added).is_empty();
        if is_returning || !(change.removed.is_empty() && change.regained.is_empty()) {
            // Their new owners wait for the last changes, and there are none after this.
            let remaining = Arc::new(new.without(&change.added));
            self.publish(&remaining);
            transfer(TransferStep::Export(&remaining));
        }

        // A slice that was lost and came back in between is first removed, then added.
        self.announce_removed(&change.regained);
        self.release_returning(&change.added);
        for action in staged {
            transfer(TransferStep::Settle(action));
        }
        self.announce_added(&change.added);
        self.publish(&new);
        transfer(TransferStep::Export(&new));
        let mut lost = lock(&self.lost);
        *lost = union(lost.drain(..).chain(change.removed));
    }

    /// Announces the lost slices that the application still has.
    pub(crate) fn release_lost(&self) {
        let lost = std::mem::take(&mut *lock(&self.lost));
        self.announce_removed(&lost);
    }

    /// Announces as lost only those lost keys that are about to be added again.
    fn release_returning(&self, added: &[Slice]) {
        let mut lost = lock(&self.lost);
        let returning = intersection(&lost, added);
        *lost = difference(&lost, &returning);
        drop(lost);
        self.announce_removed(&returning);
    }

    fn publish(&self, new: &Arc<OwnershipView>) {
        self.view.replace(new);
        self.changed.notify_waiters();
    }

    fn announce_added(&self, slices: &[Slice]) {
        announce(&self.added, slices, "added");
    }

    fn announce_removed(&self, slices: &[Slice]) {
        announce(&self.removed, slices, "removed");
    }

    // --- Exclusive jobs. A loss takes effect at once; only new slices wait for the application.

    /// Starts a session with a lease. It holds nothing yet.
    pub(crate) fn begin(&self, lease_end: Arc<LeaseEnd>, assignment: Arc<Assignment>) {
        self.replace_holdings(Some(lease_end), assignment, Vec::new(), AfterSession::Release);
    }

    /// Owns the slices of `session` in an assignment for good.
    pub(crate) fn own_for_good(&self, session: SessionId, assignment: Arc<Assignment>) {
        if !assignment.is_exclusive() {
            return self.install(Some(session), assignment, |_| ());
        }
        let lease_end = Arc::new(LeaseEnd::leased(session));
        let _begun = lease_end.extend(Time::from_nanos(u64::MAX));
        self.begin(lease_end, Arc::clone(&assignment));
        let held = assignment.slices.iter().filter_map(|(slice, assigned)| {
            let Replica { since, .. } = assigned.replicas.of(session)?;
            Some(HeldSlice { slice, since, token: assigned.token, release: None })
        });
        self.hold(Arc::clone(&assignment), held.collect());
        self.announce_changes(|_| ());
    }

    /// Sets the session's holdings as of an assignment. Slices lost since, even for a moment, are
    /// gone when this returns. New slices wait for [`OwnedSlices::announce_changes`].
    pub(crate) fn hold(&self, assignment: Arc<Assignment>, held: Vec<HeldSlice>) {
        let lease_end = lock(&self.pending).lease_end.clone();
        self.replace_holdings(lease_end, assignment, held, AfterSession::Release);
    }

    fn replace_holdings(
        &self,
        lease_end: Option<Arc<LeaseEnd>>,
        assignment: Arc<Assignment>,
        held: Vec<HeldSlice>,
        after: AfterSession,
    ) {
        let mut pending = lock(&self.pending);
        pending.replace(lease_end, &assignment, held, after);
        self.publish_holdings(&pending, assignment);
    }

    /// Records that a hand-off has brought a slice, by an assignment about to be installed. Its
    /// staged state is committed before the slice is served.
    pub(crate) fn arrived(&self, id: HandOffId, by: &Assignment) {
        lock(&self.pending).arrive(id, by);
    }

    /// Returns true if [`Self::release_lost`] or [`Self::announce_changes`] has something to do.
    pub(crate) fn has_changes(&self) -> bool {
        let has_lost = !lock(&self.lost).is_empty();
        has_lost || lock(&self.pending).has_changes()
    }

    /// Announces lost slices, then new ones, and serves the new ones. Runs beside the session,
    /// since the application may take long. A slice lost in between is not served afterwards.
    pub(crate) fn announce_changes(&self, transfer: impl Fn(TransferStep<'_>)) {
        while let Some(Announcement { removed, staged, added }) = self.take_announcement() {
            self.announce_removed(&removed);
            for action in staged {
                transfer(TransferStep::Settle(action));
            }
            self.announce_added(&union(added.iter().map(|held| held.slice)));
            let mut pending = lock(&self.pending);
            pending.make_ready(&added);
            let assignment = Arc::clone(self.view().assignment());
            self.publish_holdings(&pending, assignment);
        }
    }

    fn take_announcement(&self) -> Option<Announcement> {
        let mut pending = lock(&self.pending);
        let known = self.view().assignment().generation;
        pending.take_announcement(known)
    }

    /// Releases the slices that the application still holds from an ended session. Returns true if
    /// there were any.
    pub(crate) fn release_retained(&self) -> bool {
        lock(&self.pending).release_retained()
    }

    /// Ends the ownership of all slices at once, after the end of the lease or the session.
    pub(crate) fn end_lease(&self, assignment: Arc<Assignment>, after: AfterSession) {
        if let Some(lease_end) = &lock(&self.pending).lease_end {
            lease_end.end();
        }
        // A guard that outlives the session must not become valid in the next one.
        if let Some(holdings) = self.view().holdings() {
            holdings.revoke();
        }
        self.replace_holdings(None, assignment, Vec::new(), after);
    }

    /// Publishes the holdings as a view. The lock on the holdings keeps the views in order.
    fn publish_holdings(&self, pending: &PendingHoldings, assignment: Arc<Assignment>) {
        let old = self.view.load_full();
        let new = Arc::new(match pending.ready_holdings(&old, &assignment) {
            Some(holdings) => old.next_of_owner(holdings, assignment),
            None => old.next(None, assignment),
        });
        self.publish(&new);
        if let Some(holdings) = new.holdings() {
            holdings.update_guard_counts(old.holdings());
        }
        // If a release started without guards, no guard will report the empty counter.
        self.drained.notify_one();
    }
}

/// Calls the application, if there are slices to announce.
fn announce(callback: &SlicesCallback, slices: &[Slice], what: &str) {
    // The callback belongs to the application: its panic must not end the session.
    if !slices.is_empty() && catch_unwind(AssertUnwindSafe(|| callback(slices))).is_err() {
        tracing::error!(slices = slices.len(), "The callback on_{what} panicked; ignoring it");
    }
}
