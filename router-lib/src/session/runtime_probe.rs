//! The check that the application's runtime still runs tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

/// A check that the application's runtime still runs tasks. Each heartbeat spawns a task there. It
/// must run before the next heartbeat.
pub(super) struct RuntimeProbe {
    runtime: Handle,
    spawned_at: Instant,
    /// True if the last spawned task has run.
    has_run: Arc<AtomicBool>,
}

impl RuntimeProbe {
    /// Starts to watch a runtime.
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, spawned_at: Instant::now(), has_run: Arc::new(AtomicBool::new(true)) }
    }

    /// Returns true if the last task was spawned this long ago and has not run. With less time the
    /// runtime may just be busy: without this limit, a dial right after a heartbeat would find
    /// every runtime hung.
    pub(super) fn is_hung(&self, timeout: Duration) -> bool {
        !self.has_run.load(Ordering::Relaxed) && self.spawned_at.elapsed() >= timeout
    }

    /// Spawns the next task.
    pub(super) fn send(&mut self) {
        // One at a time, so that a runtime does not find thousands of them after a long hang.
        if !self.has_run.swap(false, Ordering::Relaxed) {
            return;
        }
        self.spawned_at = Instant::now();
        let has_run = Arc::clone(&self.has_run);
        // Nothing waits for the task: its only store shows that it has run.
        drop(self.runtime.spawn(async move { has_run.store(true, Ordering::Relaxed) }));
    }
}
