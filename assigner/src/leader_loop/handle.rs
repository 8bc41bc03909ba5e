//! The handle to the leader's loop, and the requests that it sends there.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::balance::hot_keys::HotRange;
use mandoline_core::balance::sizes::MetricValues;
use mandoline_core::leader::caller_reports::{
    CallerId, CallerLimitError, CallerTotals, CheckedCallerReport,
};
use mandoline_core::leader::hints::Hint;
use mandoline_core::leader::machine::{Leader, LeaderEvent, NextRound};
use mandoline_core::leader::pause_tracker::{PauseProgress, PauseReportError};
use mandoline_core::leader::performance::TaskPerformance;
use mandoline_core::leader::restart::RestartDenied;
use mandoline_core::log::state::CommandError;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::sockets::TaskSockets;
use mandoline_core::model::task::{SessionId, TaskInfo};
use mandoline_core::model::time::Time;
use mandoline_core::proxies::pause_flags::{PauseId, PauseReport};
use mandoline_distributor::clock::TokioClock;
use tokio::sync::{mpsc, oneshot};

use crate::leader_loop::LeaderLoop;
use crate::leader_loop::changes::UnseenChanges;
use crate::leader_loop::job_stats::{ActiveBrake, JobStats, RoundStats};
use crate::raft::Consensus;
use crate::sessions::Sessions;
use crate::work_board::WorkBoard;

/// The most requests in the queue of the loop. When the queue is full, sessions wait, and their
/// tasks with them. The heartbeats of ten thousand tasks are a tenth of a second's work.
const REQUESTS_MAX: usize = 1_024;

/// A request to the loop.
pub(super) enum LeaderRequest {
    Event(Box<LeaderEvent>),
    /// Runs a query between two events.
    Query(Box<dyn FnOnce(&mut LeaderLoop) + Send>),
    /// Runs like `Query`, but changes no deadline of the leader. Thousands of callers send these.
    CallerReport(Box<dyn FnOnce(&mut LeaderLoop) + Send>),
}

/// The leader's answer to a task that wants to restart. `None`: this node is not the leader. An
/// error: there is no such task.
pub type RestartResult = Option<Result<Result<(), RestartDenied>, CommandError>>;

/// The result of a caller's load report. `None`: this node is not the leader, or there is no such
/// job.
pub type CallerReportResult = Option<Result<(), CallerLimitError>>;

/// The result of a proxy's pause report. `None`: this node is not the leader.
pub type PauseReportResult = Option<Result<(), PauseReportError>>;

/// The leader's own data about the tasks of a job.
pub type TaskMeasurements = BTreeMap<SessionId, TaskMeasurement>;

/// The leader's own data about a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskMeasurement {
    /// Its load as of the last round.
    pub load: Load,
    /// Whether the task has an open connection.
    pub connected: bool,
    /// Whether it has lost its connection or fallen silent. A task that a new leader has yet to
    /// hear from is neither connected nor away.
    pub is_away: bool,
    /// Whether its server fails the health checks.
    pub is_unhealthy: bool,
    /// Whether the task reports far more load than its callers sent it.
    pub suspect: bool,
    /// The number of callers that avoid the task: their requests to it fail, though it sends
    /// heartbeats.
    pub avoided_by: usize,
    /// Whether its load rests on too few requests to tell it from chance.
    pub too_few_requests: bool,
    /// Its metrics as of the last round.
    pub metrics: MetricValues,
    /// Its open sockets as of the newest reports.
    pub sockets: TaskSockets,
    /// Its recent latency and failure rate.
    pub performance: TaskPerformance,
}

/// A handle to the leader's loop.
#[derive(Clone, Debug)]
pub struct LeaderHandle {
    requests: mpsc::Sender<LeaderRequest>,
    stats: Arc<JobStats>,
    /// The reports of the tasks' work. The loop does not read them.
    pub(crate) work: WorkBoard,
    pub(crate) sessions: Sessions,
}

impl LeaderHandle {
    /// Creates the loop and its handle. The caller runs the loop.
    pub fn new(
        consensus: Consensus,
        sessions: Sessions,
        changes: UnseenChanges,
    ) -> (Self, LeaderLoop) {
        let stats = Arc::<JobStats>::default();
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let work = WorkBoard::default();
        let leader_loop = LeaderLoop {
            role: consensus.role(),
            consensus,
            sessions: sessions.clone(),
            changes,
            requests: queue,
            clock: TokioClock::start(),
            versions: BTreeMap::new(),
            stats: Arc::clone(&stats),
            work: work.clone(),
            leading: None,
        };
        (Self { requests, stats, work, sessions }, leader_loop)
    }

    /// Sends an event to the loop, and waits while its queue is full.
    pub async fn send_event(&self, event: LeaderEvent) {
        // A loop that has ended leads nothing.
        drop(self.requests.send(LeaderRequest::Event(Box::new(event))).await);
    }

    /// Reserves queue capacity for one event. Returns `None` if the loop has ended.
    pub async fn reserve(&self) -> Option<EventPermit<'_>> {
        self.requests.reserve().await.ok().map(EventPermit)
    }

    /// Has the loop answer a query. Returns `None` if the loop has ended.
    async fn ask<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut LeaderLoop) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        // If the caller has gone, the result is dropped.
        let ask = Box::new(move |it: &mut LeaderLoop| drop(sender.send(query(it))));
        self.requests.send(LeaderRequest::Query(ask)).await.ok()?;
        receiver.await.ok()
    }

    /// Has the leader answer a query. Returns `None` if this node is not the leader.
    async fn ask_leader<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Leader, Time, &Consensus) -> T + Send + 'static,
    ) -> Option<T> {
        self.ask(|LeaderLoop { leading, clock, consensus, .. }| {
            Some(query(&mut leading.as_mut()?.leader, clock.now(), consensus))
        })
        .await?
    }

    /// Sends a caller's load report to the leader.
    pub async fn submit_caller_report(
        &self,
        job: JobName,
        report: CheckedCallerReport,
    ) -> CallerReportResult {
        let (sender, receiver) = oneshot::channel();
        let receive = move |LeaderLoop { leading, clock, .. }: &mut LeaderLoop| {
            if let Some(leading) = leading {
                // If the caller has gone, the answer is dropped.
                let _ =
                    sender.send(leading.leader.receive_caller_report(clock.now(), &job, report));
            }
        };
        self.requests.send(LeaderRequest::CallerReport(Box::new(receive))).await.ok()?;
        receiver.await.ok()?
    }

    /// Asks the leader whether a task may restart.
    pub async fn may_restart(&self, job: JobName, task: TaskName) -> RestartResult {
        self.ask_leader(move |leader, now, consensus| {
            leader.may_restart(now, &consensus.state(), &job, &task)
        })
        .await
    }

    /// Asks the leader for the session that a registration replaces. `stopped` is the session that
    /// the task names itself, and is the result if there is no leader.
    pub async fn replaced_session(
        &self,
        job: JobName,
        info: TaskInfo,
        stopped: Option<SessionId>,
    ) -> Option<SessionId> {
        let replaced = self.ask(move |it| {
            let mut replaced = stopped;
            it.with_leader(|leader, now, state, out| {
                replaced = leader.replaced_session(now, state, &job, &info, stopped, out);
            });
            replaced
        });
        replaced.await.unwrap_or(stopped)
    }

    /// Sends a proxy's pause report to the leader. `None` means that the proxy stops.
    pub async fn submit_pause_report(
        &self,
        proxy: CallerId,
        report: Option<PauseReport>,
    ) -> PauseReportResult {
        self.ask_leader(move |leader, now, _| leader.pauses.receive(now, proxy, report)).await
    }

    /// Asks the leader for the hottest ranges of a job and for the job's total load. Returns `None`
    /// if this node is not the leader.
    pub async fn hottest(&self, job: JobName, limit: usize) -> Option<(Vec<HotRange>, Load)> {
        self.ask_leader(move |leader, _, consensus| leader.hottest(&consensus.state(), &job, limit))
            .await
    }

    /// Asks the leader for the next balancing round of a job. Returns `None` if this node is not
    /// the leader.
    pub async fn next_round(&self, job: JobName) -> Option<Box<NextRound>> {
        self.ask_leader(move |leader, now, consensus| {
            leader.next_round(now, &consensus.state(), &job).map(Box::new)
        })
        .await?
    }

    /// Returns a copy of the leader's data about a job, with the time by its clock. Returns `None`
    /// if this node is not the leader.
    pub async fn copy_for(&self, job: JobName) -> Option<Box<(Time, Leader)>> {
        self.ask_leader(move |leader, now, _| Some(Box::new((now, leader.copy_for(&job)?)))).await?
    }

    /// Asks the leader for the progress of pauses. Returns an empty map if this node is not the
    /// leader.
    pub async fn progress(&self, pauses: Vec<PauseId>) -> BTreeMap<PauseId, PauseProgress> {
        let known = self.ask_leader(|leader, now, _| {
            let one = |id| Some((id, leader.pauses.progress(now, id)?));
            pauses.into_iter().filter_map(one).collect()
        });
        known.await.unwrap_or_default()
    }

    /// Asks the leader for its data about the tasks of all jobs. Returns an empty map if this node
    /// is not the leader.
    ///
    /// After each request, the loop looks at all jobs for its next deadline. So one request for all
    /// jobs is far cheaper than one for each.
    pub async fn all_measurements(&self) -> BTreeMap<JobName, TaskMeasurements> {
        let measurements = self.ask(|it| {
            let state = it.consensus.state();
            state.jobs.keys().map(|job| (job.clone(), it.measurements(job))).collect()
        });
        measurements.await.unwrap_or_default()
    }

    /// Asks the leader for its data about a job's tasks. Returns an empty map if this node is not
    /// the leader.
    pub async fn measurements(&self, job: JobName) -> TaskMeasurements {
        self.ask(move |it| it.measurements(&job)).await.unwrap_or_default()
    }

    /// Asks the leader for the hints of each job that has any. Returns an empty map if this node is
    /// not the leader.
    pub async fn hints(&self) -> BTreeMap<JobName, Vec<Hint>> {
        let hints = self.ask(|it| {
            let hints = it.leading.iter().flat_map(|term| term.leader.hints());
            hints.map(|(job, hints)| (job.clone(), hints.to_vec())).collect()
        });
        hints.await.unwrap_or_default()
    }

    /// Returns the unhealthy tasks of each job. Empty if this node is not the leader.
    pub async fn unhealthy_tasks(&self) -> BTreeMap<JobName, Vec<SessionId>> {
        self.ask_leader(|leader, _, _| leader.unhealthy_tasks()).await.unwrap_or_default()
    }

    /// Returns the total load that callers sent to each job, as of its last round. Empty if this
    /// node is not the leader.
    pub fn caller_totals(&self) -> BTreeMap<JobName, CallerTotals> {
        self.stats.caller_totals()
    }

    /// Returns the cost of each job's last round. Empty if this node is not the leader.
    pub fn rounds(&self) -> BTreeMap<JobName, RoundStats> {
        self.stats.rounds().clone()
    }

    /// Returns the brakes that hold, by job. Empty if this node is not the leader.
    pub fn brakes(&self) -> BTreeMap<JobName, ActiveBrake> {
        self.stats.brakes()
    }
}

/// Queue capacity for one event.
#[derive(Debug)]
pub struct EventPermit<'a>(mpsc::Permit<'a, LeaderRequest>);

impl EventPermit<'_> {
    /// Sends the event to the loop, without waiting.
    pub fn send_event(self, event: LeaderEvent) {
        self.0.send(LeaderRequest::Event(Box::new(event)));
    }
}
