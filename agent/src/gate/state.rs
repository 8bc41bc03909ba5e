//! What a gate knows of one server, besides its keys.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use mandoline::SliceKey;
use mandoline::key_engine::{KeyCounts, TaskStatus};
use mandoline_core::model::work_report::ServerFaults;
use mandoline_core::owner::canary::{Endpoint, RequestId, ResponseLog};
use mandoline_distributor::clock::TokioClock;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio_util::sync::CancellationToken;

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
    /// Set while a reload tries the server, so the other servers keep most keys and run on.
    pub(super) is_on_trial: AtomicBool,
    /// Cancelled once the trial has found that requests hang, so that they delay no key's return.
    pub(super) has_hung: CancellationToken,
    /// The bytes of its output that wait for the store.
    pub(super) held_bytes: Arc<AtomicUsize>,
    /// For the warnings about responses without the right mark, and about new keys that fail.
    pub(super) unproven_log: LogThrottle,
    pub(super) begin_log: LogThrottle,
    standing: Mutex<Standing>,
    responses: Mutex<ResponseLog>,
    /// The clock of that log. All servers of a gate share it.
    clock: TokioClock,
    faults: Mutex<ServerFaults>,
}

impl GateState {
    pub(super) fn new(counts: Arc<KeyCounts>, clock: TokioClock) -> Self {
        Self {
            task: Arc::new(TaskStatus::new(counts)),
            was_registered: AtomicBool::new(false),
            has_responded: AtomicBool::new(false),
            is_on_trial: AtomicBool::new(false),
            has_hung: CancellationToken::new(),
            held_bytes: Arc::default(),
            unproven_log: LogThrottle::default(),
            begin_log: LogThrottle::default(),
            standing: Mutex::default(),
            responses: Mutex::default(),
            clock,
            faults: Mutex::default(),
        }
    }

    pub(super) fn standing(&self) -> Standing {
        *lock(&self.standing)
    }

    pub(super) fn set_standing(&self, standing: Standing) {
        *lock(&self.standing) = standing;
    }

    /// Changes the server's faults, and lets the slicelet report them.
    pub(super) fn change_faults(&self, change: impl FnOnce(&mut ServerFaults)) {
        let mut faults = lock(&self.faults);
        change(&mut faults);
        if let Some(slicelet) = self.task.slicelet() {
            slicelet.report_server(*faults);
        }
    }

    /// Lets a new slicelet report the server's faults.
    pub(super) fn report_faults(&self) {
        self.change_faults(|_| ());
    }

    pub(super) fn responses(&self) -> MutexGuard<'_, ResponseLog> {
        lock(&self.responses)
    }

    /// Records the outcome of a request, for the trial of a reload.
    pub(super) fn note_outcome(&self, key: SliceKey, has_failed: bool) {
        self.responses().note(self.clock.now(), key, has_failed);
    }

    pub(super) fn note_response(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }
}

/// A request in the server's log, until this is dropped. The trial of a reload finds those that
/// hang.
pub(super) struct LoggedRequest {
    state: Arc<GateState>,
    id: RequestId,
}

impl LoggedRequest {
    pub(super) fn begin(state: &Arc<GateState>, endpoint: Endpoint) -> Self {
        let id = state.responses().waits.begin(state.clock.now(), endpoint);
        Self { state: Arc::clone(state), id }
    }

    pub(super) fn note_head(&self) {
        self.state.responses().waits.note_head(self.state.clock.now(), self.id);
    }
}

impl Drop for LoggedRequest {
    fn drop(&mut self) {
        self.state.responses().waits.end(self.state.clock.now(), self.id);
    }
}
