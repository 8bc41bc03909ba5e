//! The Raft of a node, which another Raft can replace.
//!
//! openraft reads its timeouts only when it begins. So a node that needs other timeouts replaces
//! its Raft by a new one, over the same log and state.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::node_id::NodeId;
use mandoline_plumbing::lock::lock;
use mandoline_proto::flags::millis;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config as OpenraftConfig, RaftMetrics, SnapshotPolicy};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, watch};

use crate::raft::adaptive_timings::AdaptiveTimings;
use crate::raft::config::{SnapshotSchedule, Timings};
use crate::raft::disk_writer::SLOW_DISK;
use crate::raft::log::RaftLog;
use crate::raft::network::PeerNetwork;
use crate::raft::peer::PeerDialer;
use crate::raft::peer_reports::PeerReports;
use crate::raft::stalls::Stalls;
use crate::raft::state_machine::{BorrowedStateMachine, StateMachineLender};
use crate::raft::types::Types;

pub(crate) type Raft = openraft::Raft<Types, BorrowedStateMachine>;

/// Runs openraft for a node, one Raft at a time.
pub(crate) struct RaftRunner {
    /// Raft, once the node has an identity. `None` also for a moment while another Raft replaces
    /// it.
    current: watch::Sender<Option<Raft>>,
    /// The last metrics of the previous Raft.
    last_metrics: Mutex<Option<RaftMetrics<Types>>>,
    timings: Mutex<AdaptiveTimings>,
    pub(crate) stalls: Arc<Stalls>,
    snapshots: SnapshotSchedule,
    log: RaftLog,
    dialer: Arc<PeerDialer>,
    peer_reports: Arc<PeerReports>,
    machine: AsyncMutex<StateMachineLender>,
}

/// A reason why Raft did not start or end.
#[derive(Debug, thiserror::Error)]
#[error("Raft failed to start: {0}")]
pub(crate) struct RunnerError(pub(crate) String);

impl RaftRunner {
    /// Creates the runner, without a Raft.
    pub(crate) fn new(
        timings: Timings,
        snapshots: SnapshotSchedule,
        log: RaftLog,
        dialer: Arc<PeerDialer>,
        peer_reports: Arc<PeerReports>,
        machine: StateMachineLender,
    ) -> Self {
        Self {
            current: watch::Sender::new(None),
            last_metrics: Mutex::new(None),
            timings: Mutex::new(AdaptiveTimings::new(timings)),
            stalls: Arc::default(),
            snapshots,
            log,
            dialer,
            peer_reports,
            machine: AsyncMutex::new(machine),
        }
    }

    /// Locks the runner: while the caller holds the state machine's lender, nobody else starts or
    /// replaces Raft.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, StateMachineLender> {
        self.machine.lock().await
    }

    /// Starts Raft, with timeouts for the farthest known peer and the known disks.
    pub(crate) async fn start(
        &self,
        id: NodeId,
        machine: &mut StateMachineLender,
    ) -> Result<(), RunnerError> {
        let timings = {
            let mut timings = lock(&self.timings);
            *timings = timings.adapted_to(self.majority_reply_time()).unwrap_or(*timings);
            timings.timings()
        };
        let config = Arc::new(openraft_config(timings, self.snapshots).map_err(RunnerError)?);
        let machine = machine.lend().await;
        let machine = machine.ok_or_else(|| RunnerError("it has not ended".to_owned()))?;
        let network = PeerNetwork::new(
            id,
            self.dialer.clone(),
            self.peer_reports.clone(),
            self.stalls.clone(),
        );
        let raft = Raft::new(id.0, config, network, self.log.clone(), machine).await;
        let raft = raft.map_err(|fatal| RunnerError(fatal.to_string()))?;
        self.current.send_replace(Some(raft));
        Ok(())
    }

    /// Ends Raft, so that another one can replace it.
    pub(crate) async fn end(&self) -> Result<(), RunnerError> {
        let metrics = self.metrics();
        *lock(&self.last_metrics) = metrics;
        // Subscribers lose sight of this Raft first, so its end does not count as the end of the
        // node.
        let Some(raft) = self.current.send_replace(None) else { return Ok(()) };
        raft.shutdown().await.map_err(|error| RunnerError(error.to_string()))
    }

    /// Returns Raft, if it runs.
    pub(crate) fn current(&self) -> Option<Raft> {
        self.current.borrow().clone()
    }

    /// Returns what Raft knows. While another replaces it, or has not named the members yet,
    /// returns what it knew last.
    pub(crate) fn metrics(&self) -> Option<RaftMetrics<Types>> {
        let current = self.current().map(|raft| raft.metrics().borrow_watched().clone());
        if current.as_ref().is_some_and(|it| it.membership_config.nodes().next().is_some()) {
            return current;
        }
        lock(&self.last_metrics).clone().or(current)
    }

    /// Waits until Raft runs.
    pub(crate) async fn running(&self) -> Raft {
        let mut raft = self.subscribe();
        let running = raft.wait_for(Option::is_some).await.expect("the runner has the sender");
        running.clone().expect("`wait_for` found a value")
    }

    /// Returns a channel with the current Raft.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Raft>> {
        self.current.subscribe()
    }

    /// Returns the current timings.
    pub(crate) fn timings(&self) -> Timings {
        lock(&self.timings).timings()
    }

    /// Returns the time after which a majority usually has answered: the round trip to the farthest
    /// peer, and a slow disk.
    fn majority_reply_time(&self) -> Duration {
        let own = self.log.writer().write_time();
        let write = self.peer_reports.majority(own, |disk| disk.shortest);
        self.dialer.round_trips().farthest() + if_slow(write)
    }

    /// Returns the longest usual time between two contacts of a leader and its majority.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.silence_limit(1)
    }

    /// Returns the time of this many missed contacts. The tolerance covers several stalls already,
    /// so it counts only once.
    pub(crate) fn silence_limit(&self, timeouts: u32) -> Duration {
        let steady = self.timings().for_round_trip(self.slow_write_time()).election_max;
        (timeouts * steady).max(self.stalls.tolerance())
    }

    /// Returns the time without answers from a majority after which a leader does not lead any
    /// more. Before that its tasks would find no other leader, so it keeps their sessions.
    pub(crate) fn step_down_timeout(&self) -> Duration {
        self.quorum_timeout() + self.timings().election_max
    }

    /// Returns how long a majority may need for a write at the moment, or zero if its disks are
    /// fast.
    pub(crate) fn slow_write_time(&self) -> Duration {
        let own = self.log.writer().longest_write();
        if_slow(self.peer_reports.majority(own, |disk| disk.longest))
    }

    /// Returns true if the peers answer so much faster or slower that this node needs other
    /// timeouts.
    pub(crate) fn needs_other_timings(&self) -> bool {
        let timings = *lock(&self.timings);
        let raft = self.current();
        if raft.is_some_and(|raft| raft.metrics().borrow_watched().current_leader.is_some()) {
            let round_trip = self.dialer.round_trips().farthest();
            return timings.must_change_under_leader(round_trip, self.slow_write_time());
        }
        timings.adapted_to(self.majority_reply_time()).is_some()
    }
}

/// Returns the time of a write if it is worth other timeouts, else zero.
fn if_slow(write: Duration) -> Duration {
    if write < SLOW_DISK { Duration::ZERO } else { write }
}

/// Returns the configuration of openraft.
pub(crate) fn openraft_config(
    timings: Timings,
    snapshots: SnapshotSchedule,
) -> Result<OpenraftConfig, String> {
    let config = OpenraftConfig {
        cluster_name: "mandoline".to_owned(),
        heartbeat_interval: millis(timings.heartbeat),
        election_timeout_min: millis(timings.election_min),
        election_timeout_max: millis(timings.election_max),
        // openraft would silence a leader as soon as slow disks delay answers: `role` does it after
        // a longer timeout.
        quorum_loss_probe_interval: None,
        // For a snapshot of a hundred megabytes over a slow line. The connection itself detects a
        // lost peer.
        install_snapshot_timeout: 60_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshots.every),
        max_in_snapshot_log_to_keep: snapshots.keep,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again: the argument for leases relies on it.
        enable_leader_restore: Some(false),
        // A node that has lost its log must not return under its old id.
        allow_log_reversion: Some(false),
        ..OpenraftConfig::default()
    };
    config.validate().map_err(|error| error.to_string())
}
