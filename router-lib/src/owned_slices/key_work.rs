//! A task's work key by key: the guards that moves wait for, and the work that was lost.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::finishing::{Finisher, StatePath};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::time::Time;
use mandoline_core::work_report::{Losses, PendingWork, ServerFaults, WorkReport};
use tokio::time::Instant;

use crate::boot_clock::LeaseClock;
use crate::sync::lock;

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

    pub(crate) fn add_cut_answers(&mut self, count: u64, keys: &[SliceKey]) {
        self.losses.add_answers(count, keys);
        self.last_loss = Some(Instant::now());
    }

    /// Makes a report, if there is a finisher's `pending` work or the ledger is not empty.
    pub(super) fn report(&self, pending: Option<PendingWork>) -> Option<WorkReport> {
        let has_content = pending.is_some()
            || self.server.is_some()
            || self.loaded_keys > 0
            || !self.losses.is_empty();
        has_content.then(|| {
            let age = self.last_loss.map(|at| at.elapsed()).unwrap_or_default();
            let losses = Losses { age, ..self.losses.clone() };
            WorkReport {
                pending: pending.unwrap_or_default(),
                loaded_keys: self.loaded_keys,
                losses,
                server: self.server,
            }
        })
    }
}
