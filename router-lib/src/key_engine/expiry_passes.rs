//! When a task next looks for expired state. That follows the date, so a test's clock drives it.

use std::time::Duration;

use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::expiry::Expiry;
use tokio::sync::{Notify, watch};

use crate::key_engine::wall_clock::WallClock;

/// The first pass comes soon, because a task may not live for long.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(60);
/// The pause after a failure, and while the task has no lease.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The schedule of a task in which some state expires.
pub(super) struct ExpiryPasses {
    pub(super) expiry: Expiry,
    pub(super) clock: WallClock,
    /// Wakes the loop that makes the passes.
    pub(super) is_awaited: Notify,
    pause: Duration,
    next: watch::Sender<WallTime>,
}

impl ExpiryPasses {
    /// Returns `None` if nothing expires.
    pub(super) fn new(expiry: Expiry, clock: WallClock) -> Option<Self> {
        let pause = expiry.pass_every()?;
        let next = watch::Sender::new(clock.now() + pause.min(FIRST_PASS_AFTER));
        Some(Self { expiry, clock, is_awaited: Notify::new(), pause, next })
    }

    pub(super) fn is_due(&self) -> bool {
        let (now, next) = (self.clock.now(), *self.next.borrow());
        // The clock may have been set back.
        next <= now || next.since(now) > self.pause
    }

    /// Schedules the pass after the one that `began` then.
    pub(super) fn end(&self, began: WallTime, is_whole: bool) {
        let retry = || self.clock.now() + self.pause.min(RETRY_AFTER);
        self.next.send_replace(if is_whole { began + self.pause } else { retry() });
    }

    /// Waits until no pass is due.
    pub(super) async fn until_idle(&self) {
        let mut next = self.next.subscribe();
        while self.is_due() {
            self.is_awaited.notify_one();
            drop(next.changed().await);
        }
    }
}
