//! Counts the statements that wait for the store, so that requests can ask whether it is behind.

use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::model::time::Time;
use mandoline_core::owner::store::SMALL_STATE_MAX_BYTES;
use mandoline_core::owner::store_backlog::Backlog;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// Claims and saves have batches of their own, so a flood of new keys refuses no write.
pub(super) struct StoreBacklogs {
    pub(super) claims: SharedBacklog,
    pub(super) saves: SharedBacklog,
}

pub(super) struct SharedBacklog {
    backlog: Mutex<Backlog>,
    /// The zero of its time.
    started: Instant,
}

/// A statement in a backlog, until this is dropped.
pub(super) struct PendingStatement<'a> {
    shared: &'a SharedBacklog,
    began: Time,
}

impl StoreBacklogs {
    pub(super) fn new() -> Self {
        let new = || SharedBacklog { backlog: Mutex::default(), started: Instant::now() };
        Self { claims: new(), saves: new() }
    }
}

impl SharedBacklog {
    pub(super) fn begin(&self) -> PendingStatement<'_> {
        lock(&self.backlog).begin();
        PendingStatement { shared: self, began: self.now() }
    }

    pub(super) fn is_full(&self) -> bool {
        let now = self.now();
        lock(&self.backlog).is_full(now)
    }

    /// Returns how many keys that nobody waits for may have work at once, if there is a limit.
    pub(super) fn window(&self) -> Option<usize> {
        let now = self.now();
        lock(&self.backlog).window(now)
    }

    fn now(&self) -> Time {
        Time::ZERO + self.started.elapsed()
    }
}

impl PendingStatement<'_> {
    /// Ends a statement that has committed, and returns how long it took. A large state has a queue
    /// of its own, so its wait says nothing about other keys.
    pub(super) fn commit(self, state_bytes: usize) -> Duration {
        let now = self.shared.now();
        let took = now.since(self.began);
        if state_bytes <= SMALL_STATE_MAX_BYTES {
            lock(&self.shared.backlog).note_commit(now, took);
        }
        took
    }
}

impl Drop for PendingStatement<'_> {
    fn drop(&mut self) {
        lock(&self.shared.backlog).end();
    }
}
