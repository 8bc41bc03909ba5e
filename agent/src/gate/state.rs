//! What a gate knows of one server: its slicelet, the pressure to let all keys go, and its losses.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mandoline::{SliceKey, Slicelet};
use mandoline_core::work_report::ServerFaults;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tracing::warn;

use crate::gate::key_table::KeyRight;

/// What the gate does with all keys at once, whether or not they move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    #[default]
    None,
    /// It admits no request, ends sockets and polls, and stores each key when its responses end.
    Close,
    /// It also cuts the responses.
    Cut,
}

/// The causes of pressure. Each has one writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Conditions {
    /// Whether the agent stops this server.
    pub(super) is_stopping: bool,
    /// The pressure of the last release, after the drain.
    pub(super) last_release: Pressure,
    /// The pressure of a lease that is running out.
    pub(super) lease: Pressure,
    pub(super) server: ServerState,
    /// Whether the server's process has ended. One that was only given up may still work.
    pub(super) has_server_ended: bool,
    pub(super) standing: Standing,
}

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

/// Whether the server answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ServerState {
    #[default]
    Responsive,
    /// A check got no response.
    Late,
    /// It has been late for too long, or has ended. Its keys move without being stored.
    GivenUp,
}

impl Conditions {
    pub(super) fn pressure(&self) -> Pressure {
        match self.server {
            ServerState::GivenUp => Pressure::Cut,
            ServerState::Responsive | ServerState::Late => self.last_release.max(self.lease),
        }
    }
}

/// The state of one server.
#[derive(Default)]
pub(super) struct GateState {
    /// There is none before the server is healthy, and after its drain.
    pub(super) slicelet: watch::Sender<Option<Arc<Slicelet>>>,
    pub(super) was_registered: AtomicBool,
    conditions: watch::Sender<Conditions>,
    /// The admitted requests. In an affinity job they may outlive their slicelet.
    pub(super) requests: TaskTracker,
    /// Set by each byte of the server, and taken by the watch for its silence.
    pub(super) has_responded: AtomicBool,
    faults: Mutex<ServerFaults>,
    /// When and why the server has last failed to take a key's memory.
    pub(super) last_refusal: watch::Sender<Option<(Instant, String)>>,
    pub(super) counts: Arc<GateCounts>,
    /// This server's part of `GateCounts::loaded_keys`.
    loaded_keys: AtomicU64,
    /// The lost keys and cut responses since the agent began to stop the server.
    pub(super) losses_in_stop: AtomicU64,
}

/// The gate's metrics, over all its servers.
#[derive(Debug, Default)]
pub(crate) struct GateCounts {
    pub(crate) loaded_keys: AtomicU64,
    pub(crate) lost_keys: AtomicU64,
    pub(crate) carried_keys: AtomicU64,
    pub(crate) cut_responses: AtomicU64,
    pub(crate) failed_hook_calls: AtomicU64,
}

impl GateState {
    pub(super) fn new(counts: Arc<GateCounts>) -> Self {
        let state = Self { counts, ..Self::default() };
        // So `wait` returns whenever no request is under way.
        state.requests.close();
        state
    }

    pub(super) fn slicelet(&self) -> Option<Arc<Slicelet>> {
        self.slicelet.borrow().clone()
    }

    pub(super) fn conditions(&self) -> Conditions {
        *self.conditions.borrow()
    }

    /// Changes the conditions. Every request waits for them, so only a real change wakes anybody.
    pub(super) fn change(&self, change: impl FnOnce(&mut Conditions)) {
        self.conditions.send_if_modified(|conditions| {
            let before = *conditions;
            change(conditions);
            before != *conditions
        });
    }

    /// Changes the server's faults, and lets the slicelet report them.
    pub(super) fn change_faults(&self, change: impl FnOnce(&mut ServerFaults)) {
        let mut faults = self.faults.lock().expect("no holder of this lock panics");
        change(&mut faults);
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_server(*faults);
        }
    }

    /// Lets a new slicelet report the server's faults.
    pub(super) fn report_faults(&self) {
        self.change_faults(|_| ());
    }

    /// Waits until the conditions pass a test.
    pub(super) async fn until(&self, is_met: impl FnMut(&Conditions) -> bool) {
        drop(self.conditions.subscribe().wait_for(is_met).await);
    }

    /// Returns the task's right to a key.
    pub(super) fn right_to(&self, key: SliceKey) -> KeyRight {
        let Some(slicelet) = self.slicelet() else { return KeyRight::Gone };
        // A release may begin or be aborted between two reads, so `Gone` needs three reads.
        let is_releasing = || slicelet.is_releasing_at(key);
        let was_releasing = is_releasing();
        match slicelet.owns_at(key) {
            true if self.conditions().pressure() == Pressure::None => KeyRight::Owned,
            is_owned if is_owned || was_releasing || is_releasing() => KeyRight::Releasing,
            _ => KeyRight::Gone,
        }
    }

    pub(super) fn note_response(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_loaded_keys(&self, count: u64) {
        let before = self.loaded_keys.swap(count, Ordering::Relaxed);
        self.counts.loaded_keys.fetch_add(count.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Records keys that the server had, and has not stored.
    pub(super) fn note_lost_keys(&self, keys: &[SliceKey]) {
        if keys.is_empty() {
            return;
        }
        warn!(keys = keys.len(), "Server lost keys without storing them");
        self.count_losses(&self.counts.lost_keys, keys.len() as u64);
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_lost_keys(keys);
        }
    }

    /// Records a response that its caller did not get whole.
    pub(super) fn note_cut_response(&self, key: SliceKey) {
        // Thousands may be cut at once.
        let count = self.count_losses(&self.counts.cut_responses, 1);
        if count.is_power_of_two() {
            warn!(%key, so_far = count, "Answer was cut, because its key had to leave");
        }
        if let Some(slicelet) = self.slicelet() {
            slicelet.report_cut_answers(1, &[key]);
        }
    }

    /// Adds to a count, and returns the sum.
    fn count_losses(&self, count: &AtomicU64, more: u64) -> u64 {
        if self.conditions().is_stopping {
            self.losses_in_stop.fetch_add(more, Ordering::Relaxed);
        }
        count.fetch_add(more, Ordering::Relaxed) + more
    }
}
