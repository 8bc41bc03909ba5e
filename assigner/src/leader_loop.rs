//! The leader's loop: it hands events to `core::leader` and carries out the leader's actions.
//!
//! The loop waits for nothing but its next event. Proposals and plans run beside it and come back
//! as events. While another node leads, the loop only listens.

mod changes;
mod job_stats;
mod handle;
mod term;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mandoline_core::leader::health::{Health, HealthReport};
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::name::JobName;
use mandoline_core::model::store_report::{StoreReach, StoreStatus};
use mandoline_core::model::time::Time;
use mandoline_distributor::clock::TokioClock;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::leader_loop::changes::ChangeSet;
pub use crate::leader_loop::changes::{UnseenChanges, apply_listener};
use crate::leader_loop::handle::LeaderRequest;
pub use crate::leader_loop::handle::{
    CallerReportResult, EventPermit, LeaderHandle, PauseReportResult, RestartResult,
    TaskMeasurement, TaskMeasurements,
};
use crate::leader_loop::job_stats::JobStats;
pub use crate::leader_loop::job_stats::{ActiveBrake, RoundStats};
use crate::leader_loop::term::LeadershipTerm;
use crate::raft::{Consensus, RaftRole};
use crate::sessions::{Grant, Sessions};
use crate::wall_clock::wall_time;
use crate::work_board::WorkBoard;

/// The most requests that the loop handles in one turn.
const REQUESTS_AT_ONCE: usize = 256;

/// The leader's loop.
pub struct LeaderLoop {
    consensus: Consensus,
    role: watch::Receiver<RaftRole>,
    sessions: Sessions,
    changes: UnseenChanges,
    requests: mpsc::Receiver<LeaderRequest>,
    clock: TokioClock,
    /// The version of each job's spec. Sessions are notified when it changes.
    versions: BTreeMap<JobName, u64>,
    stats: Arc<JobStats>,
    work: WorkBoard,
    /// `None` while this node does not lead.
    leading: Option<LeadershipTerm>,
}

impl LeaderLoop {
    /// Runs until `stop`, or until the last handle is dropped.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut requests = Vec::with_capacity(REQUESTS_AT_ONCE);
        loop {
            self.follow_role();
            let deadline = self.leading.as_mut().and_then(LeadershipTerm::deadline);
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = self.role.changed() => if changed.is_err() { break },
                changes = self.changes.next() => self.handle_changes(changes),
                completion = LeadershipTerm::next_completion(&mut self.leading) => self.handle_completion(completion),
                count = self.requests.recv_many(&mut requests, REQUESTS_AT_ONCE) => match count {
                    0 => break,
                    _ => self.handle_requests(requests.drain(..)),
                },
                () = self.clock.sleep_until(deadline) => self.tick(),
            }
        }
    }

    /// Starts or ends a leadership, after Raft's role. A new term starts from nothing, even on the
    /// same node.
    fn follow_role(&mut self) {
        let term = self.role.borrow_and_update().leader_term();
        if term == self.leading.as_ref().map(|leading| leading.term) {
            return;
        }
        if term.is_none() {
            self.stats.clear();
        }
        self.leading = term.map(|term| {
            tracing::info!(term, "This node is the leader");
            let state = self.consensus.state();
            let mut leader = Leader::new(self.clock.now(), &state);
            leader.pauses.subtract_ages(&state.pause_ages(wall_time()));
            LeadershipTerm::new(term, leader)
        });
    }

    fn handle_requests(&mut self, requests: impl Iterator<Item = LeaderRequest>) {
        let mut events = Vec::new();
        for request in requests {
            match request {
                LeaderRequest::Event(event) => events.push(*event),
                LeaderRequest::Query(query) => {
                    query(self);
                    self.forget_deadline();
                }
                LeaderRequest::CallerReport(receive) => receive(self),
            }
        }
        self.handle_events(events);
    }

    fn measurements(&self, job: &JobName) -> TaskMeasurements {
        let state = self.consensus.state();
        let (Some(LeadershipTerm { leader, .. }), Ok(known)) = (&self.leading, state.job(job))
        else {
            return BTreeMap::new();
        };
        let sockets = leader.sockets(self.clock.now(), job);
        let unhealthy: BTreeSet<_> = leader.unhealthy_in(job).collect();
        let measure = |session| {
            let load = leader.load_of(job, session);
            let connected = leader.is_connected(job, session);
            let totals = leader.caller_totals(job);
            let suspect = totals.is_some_and(|all| all.suspects.contains(&session));
            let avoided_by =
                totals.and_then(|all| all.outliers.get(&session)).copied().unwrap_or_default();
            let too_few_requests = leader.has_too_few_requests(job, session);
            let metrics = leader.metrics_of(job, session);
            let sockets = sockets.get(&session).copied().unwrap_or_default();
            let measurement = TaskMeasurement {
                load,
                connected,
                is_away: leader.is_away(job, session),
                is_unhealthy: unhealthy.contains(&session),
                suspect,
                avoided_by,
                too_few_requests,
                metrics,
                sockets,
                performance: leader.performance_of(job, session),
            };
            (session, measurement)
        };
        known.assignment.tasks.keys().copied().map(measure).collect()
    }

    fn handle_changes(&mut self, changes: ChangeSet) {
        let ChangeSet { jobs, flags } = changes;
        for job in &jobs {
            let version = self.consensus.state().job(job).map(|job| job.version).ok();
            let known = match version {
                Some(version) => self.versions.insert(job.clone(), version),
                None => {
                    self.stats.rounds().remove(job);
                    self.versions.remove(job)
                }
            };
            if known != version {
                self.sessions.refresh_job(job);
            }
        }
        let jobs = jobs.into_iter().map(|job| LeaderEvent::Applied { job });
        self.handle_events(jobs.chain(flags.then_some(LeaderEvent::FlagsChanged)));
    }

    fn handle_completion(&mut self, event: Option<LeaderEvent>) {
        self.handle_events(event);
        if let Some(leading) = &mut self.leading {
            leading.start_proposals(&self.consensus);
        }
    }

    /// Hands events to the leader together: after each read of the state, Raft may have to copy it
    /// for the next command.
    fn handle_events(&mut self, events: impl IntoIterator<Item = LeaderEvent>) {
        // An event may arrive before the notification that this node leads.
        self.follow_role();
        let events: Vec<LeaderEvent> = events.into_iter().collect();
        for event in &events {
            if let LeaderEvent::Reported { job, report } = event {
                self.stats.note_report(job, report.slices.len());
            }
            if may_advance_deadline(event) {
                self.forget_deadline();
            }
        }
        if !events.is_empty() {
            self.with_leader(|leader, now, state, out| {
                events.into_iter().for_each(|event| leader.handle(now, state, event, out));
            });
        }
    }

    fn forget_deadline(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.forget_deadline();
        }
    }

    fn tick(&mut self) {
        self.forget_deadline();
        self.with_leader(|leader, now, state, out| leader.tick(now, state, out));
        if let Some(LeadershipTerm { leader, .. }) = &self.leading {
            self.stats.publish_caller_totals(leader);
            self.stats.publish_brakes(leader, self.clock.now());
        }
    }

    /// Runs `ask` on the leader, if this node leads, and carries out its actions.
    fn with_leader(
        &mut self,
        ask: impl FnOnce(&mut Leader, Time, &ClusterState, &mut Vec<LeaderAction>),
    ) {
        let Some(leading) = &mut self.leading else { return };
        let mut out = std::mem::take(&mut leading.actions);
        let began = Instant::now();
        ask(&mut leading.leader, self.clock.now(), &self.consensus.state(), &mut out);
        for action in out.drain(..) {
            match action {
                LeaderAction::Propose(command) => {
                    let report = self.work.last_report_for(&command);
                    for command in report.into_iter().chain([command]) {
                        leading.propose(&self.consensus, command);
                    }
                }
                LeaderAction::Plan(round) => leading.plan(round, began.elapsed(), &self.stats),
                LeaderAction::ConfirmLeadership => leading.confirm(&self.consensus),
                LeaderAction::Grant { job, session, request, generation } => {
                    self.sessions.grant(&job, session, Grant { request, generation });
                }
                // The session reads the state and finds no slice left.
                LeaderAction::Drained { job, session } => {
                    self.sessions.refresh_session(&job, session);
                }
            }
        }
        leading.actions = out;
        leading.start_proposals(&self.consensus);
    }
}

/// Returns false for the frequent events, which can only postpone the leader's next `tick`. A
/// heartbeat also gives a missing task a deadline again. But then the brake holds, and its next
/// `tick` comes earlier. A task that passes its check again waits for the next `tick` to get its
/// slices back, which is a few heartbeats at most. A report's review has a deadline of its own.
const fn may_advance_deadline(event: &LeaderEvent) -> bool {
    !matches!(
        event,
        LeaderEvent::Connected { .. }
            | LeaderEvent::Heartbeat { .. }
            | LeaderEvent::RenewalRequested { .. }
            | LeaderEvent::LeadershipConfirmed(_)
            | LeaderEvent::Reported { .. }
            | LeaderEvent::ExportProgressed { .. }
            | LeaderEvent::StoreReported {
                status: StoreStatus { reach: StoreReach::Reached | StoreReach::Unknown, .. },
                ..
            }
            | LeaderEvent::HealthChecked {
                report: HealthReport { health: Health::Passing, .. },
                ..
            }
    )
}
