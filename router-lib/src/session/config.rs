//! The configuration of a session, and the commands that it takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use mandoline_core::leader::health::Health;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, TaskInfo};
use mandoline_core::session::AfterSession;
use mandoline_distributor::hub::Hub;
use mandoline_proto::task_secret::TaskSecret;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::boot_clock::LeaseClock;
use crate::owned_slices::OwnedSlices;
use crate::port_guard::PortGuard;
use crate::session::hand_off_steps::HandOffCallbacks;
use crate::session::leader_link::LeaderTransport;
use crate::session::state::State;
use crate::session::transfer_driver::TransferDriver;

/// The state that the application's side of a task shares with its session.
#[derive(Debug, Default)]
pub(crate) struct TaskControl {
    /// Ends the session.
    pub(crate) stop: CancellationToken,
    /// Asks the session to move the slices away, and then to end.
    pub(crate) drain: Notify,
    /// True if the drain is to have no pace.
    pub(crate) is_hurried: AtomicBool,
    /// Tells the session that `is_hurried` was set.
    pub(crate) hurry: Notify,
    /// Cancelled when the slices have moved, or when no other task can take them.
    pub(crate) drained: CancellationToken,
    /// Cancelled when the task waits no longer for its drain.
    pub(crate) abandoned: CancellationToken,
    /// True if the session goes on after its drain, until `stop`.
    pub(crate) outlasts_drain: AtomicBool,
    /// The number of slices left behind because no other task could take them.
    pub(crate) unclaimed_slices: AtomicUsize,
    /// True while the task serves the slices of its predecessor, because no assigner has answered
    /// yet.
    pub(crate) serves_for_predecessor: AtomicBool,
    /// The result of the latest health check, and when that check began.
    pub(crate) health: watch::Sender<Option<(Health, Instant)>>,
    /// True if the session ends because the task's server has died.
    pub(crate) has_crashed: AtomicBool,
}

/// The configuration of a session.
pub(crate) struct SessionConfig {
    pub(crate) job: JobName,
    pub(crate) info: TaskInfo,
    /// Proves to assigners that the session is this process's. `info` has its digest.
    pub(crate) secret: TaskSecret,
    pub(crate) assigners: Vec<Address>,
    pub(crate) transport: LeaderTransport,
    /// The clock for leases and heartbeats.
    pub(crate) clock: LeaseClock,
    pub(crate) owned: Arc<OwnedSlices>,
    /// The application's runtime, if it is watched.
    pub(crate) probe: Option<Handle>,
    pub(crate) control: Arc<TaskControl>,
    pub(crate) state: watch::Sender<State>,
    /// Cancelled when the task is attached for the first time, or stopped before.
    pub(crate) started: CancellationToken,
    /// Receives every assignment, for other watchers.
    pub(crate) hub: Hub,
    /// Learns the callers of the job from the leader.
    pub(crate) port_guard: PortGuard,
    /// The application's callbacks for hand-offs.
    pub(crate) calls: HandOffCallbacks,
    pub(crate) transfers: Option<TransferDriver>,
    /// The last assignment of this task or its predecessor.
    pub(crate) cached: Option<Arc<Assignment>>,
    /// What the application does with its slices when the lease expires.
    pub(crate) after_lapse: AfterSession,
}

impl SessionConfig {
    /// Returns true if only the application's memory has the state of its keys: carried state
    /// without a store, browser sessions, or the state of `Builder::state`.
    pub(super) fn has_only_copy(&self) -> bool {
        self.info.abilities.state.is_only_copy() || self.transfers.is_some()
    }
}
