//! A task's work key by key: the guards that moves wait for, and the work that was lost.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::store_report::{HeavyKeys, StoreOrders, StoreReport, StoreStatus};
use mandoline_core::model::time::Time;
use mandoline_core::model::work_report::{
    AlarmReport, CarryReport, LossCause, Losses, PendingWork, ReloadStatus, ServerFaults,
    WorkReport,
};
use mandoline_core::owner::finishing::{Finisher, StatePath};
use mandoline_core::session::StateLedger;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

use crate::boot_clock::LeaseClock;

/// The finisher of a task. Its guards write to it, and its session drives it.
#[derive(Debug)]
pub(crate) struct KeyWork {
    finisher: Mutex<Finisher>,
    clock: LeaseClock,
}

impl KeyWork {
    pub(crate) fn new(within: Duration, state_path: StatePath, clock: LeaseClock) -> Self {
        Self { finisher: Mutex::new(Finisher::new(within, state_path)), clock }
    }

    pub(crate) fn finisher(&self) -> MutexGuard<'_, Finisher> {
        lock(&self.finisher)
    }

    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }
}

/// The application's reports of its state and its losses.
#[derive(Debug, Default)]
pub(crate) struct WorkLedger {
    pub(crate) loaded_keys: u64,
    pub(crate) server: Option<ServerFaults>,
    pub(crate) carry: Option<CarryReport>,
    pub(crate) store: Option<StoreReport>,
    pub(crate) store_status: Option<StoreStatus>,
    pub(crate) heavy_keys: Option<HeavyKeys>,
    /// The leader's answer to those three.
    pub(crate) store_orders: StoreOrders,
    pub(crate) alarms: Option<AlarmReport>,
    /// The latest news of the gate's reload, and when they came.
    pub(crate) reload: Option<(ReloadStatus, Instant)>,
    /// Why the latest key could not be carried.
    pub(crate) problem: Option<String>,
    /// Stays empty unless the task transfers state in an exclusive job.
    pub(crate) slices: StateLedger,
    losses: Losses,
    last_loss: Option<Instant>,
}

impl WorkLedger {
    pub(crate) fn add_lost_keys(&mut self, keys: &[SliceKey]) {
        if !keys.is_empty() {
            self.losses.add_keys(keys);
            self.last_loss = Some(Instant::now());
        }
    }

    pub(crate) fn add_lost_keys_because(&mut self, keys: &[SliceKey], cause: LossCause) {
        self.add_lost_keys(keys);
        *self.losses.causes.entry(cause).or_default() += keys.len() as u64;
        if cause == LossCause::Stop {
            self.losses.problem.clone_from(&self.problem);
        }
    }

    /// Counts slices whose state is lost, and logs the cause.
    pub(crate) fn add_lost_slices(&mut self, slices: u64, cause: &str) {
        if slices > 0 {
            tracing::error!(slices, "Task lost the state of slices: {cause}");
            self.losses.slices += slices;
            self.last_loss = Some(Instant::now());
        }
    }

    pub(crate) const fn lost_slices(&self) -> u64 {
        self.losses.slices
    }

    pub(crate) fn add_cut_answers(&mut self, count: u64, keys: &[SliceKey]) {
        self.losses.add_answers(count, keys);
        self.last_loss = Some(Instant::now());
    }

    /// Returns true if the application has reported nothing.
    pub(super) const fn is_empty(&self) -> bool {
        self.server.is_none()
            && self.carry.is_none()
            && self.loaded_keys == 0
            && self.losses.is_empty()
    }

    pub(super) fn report(&self, pending: PendingWork) -> WorkReport {
        let age = self.last_loss.map(|at| at.elapsed()).unwrap_or_default();
        let problem = self.problem.clone().filter(|_| pending.unstored_keys > 0);
        WorkReport {
            pending: PendingWork { problem, ..pending },
            loaded_keys: self.loaded_keys,
            loaded_slices: self.slices.loaded(),
            losses: Losses { age, ..self.losses.clone() },
            server: self.server,
            carry: self.carry,
            store_status: self.store_status.clone(),
            heavy_keys: self.heavy_keys.clone(),
            alarms: self.alarms.clone(),
            reload: self.reload.clone().map(|(it, at)| ReloadStatus { age: at.elapsed(), ..it }),
            store: self
                .store
                .clone()
                .map(|it| StoreReport { unsaved_keys: self.loaded_keys, ..it }),
        }
    }
}
