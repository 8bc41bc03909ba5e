//! Methods for tasks with state: wait for a closed key, read the time left on the lease, and report
//! lost work to operators.

use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::store_report::{HeavyKeys, StoreOrders, StoreReport, StoreStatus};
use mandoline_core::model::work_report::{CarryReport, LossCause, MovedKeys};
use mandoline_plumbing::lock::lock;

use crate::guard::{Guard, NotOwner};
use crate::slicelet::Slicelet;

/// The state of a task's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The time until it ends, unless it is renewed.
    pub left: Duration,
    /// The job's `lease`.
    pub length: Duration,
}

impl Slicelet {
    /// Takes a guard as [`Slicelet::acquire_at`] does, but waits while the task is finishing its
    /// work on the key. The key is refused only once it really moves.
    pub async fn acquire_when_open(&self, key: SliceKey, cost: f64) -> Result<Guard, NotOwner> {
        loop {
            let changed = self.owned.changed.notified();
            match self.acquire_at(key, cost) {
                Err(NotOwner::InTransit { id, generation }) if generation < id.began => {
                    tracing::debug!(%key, "Request waits while its key is closed");
                    changed.await;
                }
                result => return result,
            }
        }
    }

    /// Returns true if a move waits for this task to finish its work.
    #[doc(hidden)]
    pub fn is_finishing(&self) -> bool {
        self.owned.work.as_ref().is_some_and(|work| work.finisher().is_finishing())
    }

    /// Delays the consent to moves for all keys but these, or for none. A drain is not delayed.
    #[doc(hidden)]
    pub fn set_canary_keys(&self, keys: Option<Vec<SliceKey>>) {
        if let Some(work) = &self.owned.work {
            work.finisher().set_canary_keys(keys);
        }
    }

    /// Describes the work that moves wait for, such as `3 responses (ann, bob)`.
    pub fn waits_for(&self) -> Option<String> {
        self.owned.pending_work()?.describe(true)
    }

    /// Returns the state of the lease. `None` if the task has none, as in an affinity job.
    pub fn lease(&self) -> Option<LeaseTime> {
        let view = self.owned.view();
        let end = &view.holdings()?.lease_end;
        let length = view.assignment().tasks.get(&end.session)?.lease?;
        let left = end.time().since(end.now());
        (!left.is_zero()).then_some(LeaseTime { left, length })
    }

    /// Returns how many slices have lost their [state](crate::transfer) at this task since it
    /// started. Only exclusive jobs count them. Check this after [`Slicelet::shutdown`] to choose
    /// the exit code of your program.
    pub fn lost_slices(&self) -> u64 {
        lock(&self.owned.ledger).lost_slices()
    }

    /// Returns true if the task was built with [`Builder::state`](crate::slicelet::Builder::state).
    pub(crate) fn transfers_state(&self) -> bool {
        self.owned.transfers_state
    }

    /// Reports how many keys have state that only this task has. If the task crashes with any, the
    /// alarm `work_lost` says so.
    pub fn report_loaded_keys(&self, count: usize) {
        lock(&self.owned.ledger).loaded_keys = count as u64;
    }

    /// Reports the limit of a task whose state moves key by key, and the time that a stop needs.
    #[doc(hidden)]
    pub fn report_capacity(&self, max_keys: usize, stop_time: Duration) {
        let grace = self.work_grace();
        let mut ledger = lock(&self.owned.ledger);
        let report = ledger.carry.get_or_insert_default();
        *report = CarryReport { max_keys: max_keys as u64, stop_time, grace, ..*report };
    }

    /// Reports keys that have left such a task. [`Self::report_capacity`] has to come first.
    pub(crate) fn report_moved_keys(&self, keys: MovedKeys) {
        if let Some(CarryReport { moved, .. }) = &mut lock(&self.owned.ledger).carry {
            moved.with_state += keys.with_state;
            moved.empty += keys.empty;
        }
    }

    /// Reports the health of such a task's store. Its unsaved keys are the loaded keys.
    pub(crate) fn report_store(&self, report: StoreReport, status: StoreStatus, keys: HeavyKeys) {
        let mut ledger = lock(&self.owned.ledger);
        ledger.store = Some(report);
        ledger.store_status = Some(status);
        ledger.heavy_keys = Some(keys);
    }

    /// Returns what the leader has last said about that store.
    pub(crate) fn store_orders(&self) -> StoreOrders {
        lock(&self.owned.ledger).store_orders
    }

    /// Reports keys whose state was lost without being stored. That raises the alarm `work_lost`.
    pub fn report_lost_keys(&self, keys: &[SliceKey]) {
        lock(&self.owned.ledger).add_lost_keys(keys);
    }

    pub(crate) fn report_lost_keys_because(&self, keys: &[SliceKey], cause: LossCause) {
        lock(&self.owned.ledger).add_lost_keys_because(keys, cause);
    }

    /// Reports why the latest key could not be carried, for the alarms about such keys.
    pub(crate) fn report_move_problem(&self, why: &str) {
        lock(&self.owned.ledger).problem = Some(why.to_owned());
    }

    /// Reports answers that a move or a stop has cut, with their keys as far as they are known.
    /// That raises the alarm `work_lost`.
    #[doc(hidden)]
    pub fn report_cut_answers(&self, count: u64, keys: &[SliceKey]) {
        lock(&self.owned.ledger).add_cut_answers(count, keys);
    }
}
