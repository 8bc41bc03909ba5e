//! What a gate knows of one server, besides its keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use mandoline::key_engine::{KeyCounts, TaskStatus};
use mandoline_core::work_report::ServerFaults;

/// What reloads have made of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    #[default]
    Current,
    /// Its reload has failed. It counts as unhealthy, so the leader passes its keys back.
    Rejected,
    /// Another server has its keys, and it stops.
    Replaced,
}

/// The state of one server.
pub(super) struct GateState {
    pub(super) task: Arc<TaskStatus>,
    pub(super) was_registered: AtomicBool,
    /// Set by each byte of the server, and taken by the watch for its silence.
    pub(super) has_responded: AtomicBool,
    standing: Mutex<Standing>,
    faults: Mutex<ServerFaults>,
}

impl GateState {
    pub(super) fn new(counts: Arc<KeyCounts>) -> Self {
        Self {
            task: Arc::new(TaskStatus::new(counts)),
            was_registered: AtomicBool::new(false),
            has_responded: AtomicBool::new(false),
            standing: Mutex::default(),
            faults: Mutex::default(),
        }
    }

    pub(super) fn standing(&self) -> Standing {
        *self.standing.lock().expect("no holder of this lock panics")
    }

    pub(super) fn set_standing(&self, standing: Standing) {
        *self.standing.lock().expect("no holder of this lock panics") = standing;
    }

    /// Changes the server's faults, and lets the slicelet report them.
    pub(super) fn change_faults(&self, change: impl FnOnce(&mut ServerFaults)) {
        let mut faults = self.faults.lock().expect("no holder of this lock panics");
        change(&mut faults);
        if let Some(slicelet) = self.task.slicelet() {
            slicelet.report_server(*faults);
        }
    }

    /// Lets a new slicelet report the server's faults.
    pub(super) fn report_faults(&self) {
        self.change_faults(|_| ());
    }

    pub(super) fn note_response(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }
}
