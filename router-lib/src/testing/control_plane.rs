//! The control plane of a test service: core's state and leader, and a log on a single node.
//!
//! Every call runs to its end under one lock. Commands are applied and plans are made at once. So
//! all consequences are decided when a call returns, and only time and tasks cause new events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_core::balance::planner;
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply, Job};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::report::CheckedReport;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;
use mandoline_core::session::AttachedSession;
use mandoline_distributor::hub::Hub;
use mandoline_plumbing::lock::lock;
use tokio::sync::mpsc;

/// The time at the start. Leases reserve the lowest numbers.
const START_NANOS: u64 = 1_000_000_000;

/// The control plane of one job.
pub(super) struct ControlPlane {
    pub(super) job: JobName,
    pub(super) hub: Hub,
    /// The service's own time.
    pub(super) nanos: Arc<AtomicU64>,
    inner: Mutex<LeaderState>,
}

struct LeaderState {
    state: ClusterState,
    leader: Leader,
    /// The last report of each session.
    reports: BTreeMap<SessionId, CheckedReport>,
    /// The newest connection of each session. Its queue holds no more than the answers to the
    /// session's own requests.
    connections: BTreeMap<SessionId, mpsc::UnboundedSender<LeaderNotice>>,
}

/// What the leader tells the connection of a session.
pub(super) enum LeaderNotice {
    /// The renewal with this number is granted.
    Grant(u64, Generation),
    /// The session's drain may be over.
    Refresh,
}

impl ControlPlane {
    /// Creates the job and starts to lead.
    pub(super) fn new(spec: JobSpec) -> Result<Self, CommandError> {
        let job = spec.name.clone();
        let hub = Hub::new();
        let mut state = ClusterState::default();
        // `finish_within` and `keep_memory` need these, which a real cluster turns on by itself.
        state.features.insert(Feature::Consent);
        state.features.insert(Feature::Resume);
        state.apply(Command::ApplyJob { spec, if_version: None })?;
        hub.publish(Arc::clone(&state.job(&job)?.assignment), None);
        let leader = Leader::new(Time::from_nanos(START_NANOS), &state);
        let reports = BTreeMap::new();
        let connections = BTreeMap::new();
        let inner = Mutex::new(LeaderState { state, leader, reports, connections });
        Ok(Self { job, hub, nanos: Arc::new(AtomicU64::new(START_NANOS)), inner })
    }

    pub(super) fn assignment(&self) -> Arc<Assignment> {
        self.read(|job| Arc::clone(&job.assignment))
    }

    /// Reads the job's state.
    pub(super) fn read<R>(&self, read: impl FnOnce(&Job) -> R) -> R {
        self.read_state(|state| read(state.job(&self.job).expect("the job exists from the start")))
    }

    /// Reads the cluster's state.
    pub(super) fn read_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        read(&lock(&self.inner).state)
    }

    /// Applies commands in turn, up to the first refused one. The leader hears of them afterwards.
    pub(super) fn propose(
        &self,
        commands: impl IntoIterator<Item = Command>,
    ) -> Result<CommandReply, CommandError> {
        let inner = &mut *lock(&self.inner);
        let mut commands = commands.into_iter();
        let outcome = commands.try_fold(CommandReply::Done, |_, next| self.apply(inner, next));
        self.handle(inner, LeaderEvent::Applied { job: self.job.clone() });
        outcome
    }

    /// Passes an event to the leader.
    pub(super) fn notify_leader(&self, event: LeaderEvent) {
        let inner = &mut *lock(&self.inner);
        if let LeaderEvent::Reported { report, .. } = &event {
            inner.reports.insert(report.session, report.clone());
        }
        self.handle(inner, event);
    }

    /// Lets the leader check its timers.
    pub(super) fn tick(&self) {
        let inner = &mut *lock(&self.inner);
        let mut out = Vec::new();
        inner.leader.tick(self.now(), &inner.state, &mut out);
        let events = out.into_iter().filter_map(|action| self.act(inner, action)).collect();
        self.settle(inner, events);
    }

    /// Starts a balancing round now.
    pub(super) fn rebalance(&self) {
        lock(&self.inner).leader.balance_now(self.now(), &self.job);
        self.tick();
    }

    /// Adds up the load that living tasks last reported for keys in `slice`.
    pub(super) fn attributed(&self, slice: Slice) -> Load {
        let inner = lock(&self.inner);
        let job = inner.state.job(&self.job).expect("the job exists from the start");
        let living = inner.reports.values();
        let living = living.filter(|report| job.assignment.tasks.contains_key(&report.session));
        living
            .flat_map(|report| {
                let parts = report.slices.iter().filter_map(move |(part, _)| part.overlap(slice));
                parts.filter_map(report.load_cursor())
            })
            .sum()
    }

    /// Connects a session, and ends its former connection.
    pub(super) fn connect(&self, session: SessionId) -> mpsc::UnboundedReceiver<LeaderNotice> {
        let (sender, notices) = mpsc::unbounded_channel();
        lock(&self.inner).connections.insert(session, sender);
        notices
    }

    /// Ends a connection, unless a newer one has taken the session over.
    pub(super) fn disconnect(
        &self,
        session: &AttachedSession,
        mut notices: mpsc::UnboundedReceiver<LeaderNotice>,
    ) {
        let mut inner = lock(&self.inner);
        notices.close();
        if inner.connections.get(&session.id()).is_some_and(mpsc::UnboundedSender::is_closed) {
            inner.connections.remove(&session.id());
            self.handle(&mut inner, session.ended(false));
        }
    }

    pub(super) fn notify_session(&self, session: SessionId, notice: LeaderNotice) {
        lock(&self.inner).notify(session, notice);
    }

    pub(super) fn now(&self) -> Time {
        Time::from_nanos(self.nanos.load(Ordering::SeqCst))
    }

    fn handle(&self, inner: &mut LeaderState, event: LeaderEvent) {
        self.settle(inner, VecDeque::from([event]));
    }

    /// Passes events to the leader, with all events they cause.
    fn settle(&self, inner: &mut LeaderState, mut events: VecDeque<LeaderEvent>) {
        let mut out = Vec::new();
        while let Some(event) = events.pop_front() {
            inner.leader.handle(self.now(), &inner.state, event, &mut out);
            for action in out.drain(..) {
                events.extend(self.act(inner, action));
            }
        }
    }

    /// Carries out an action of the leader, and returns the resulting event.
    fn act(&self, inner: &mut LeaderState, action: LeaderAction) -> Option<LeaderEvent> {
        match action {
            LeaderAction::Propose(command) => Some(match self.apply(inner, command.clone()) {
                Ok(_) => LeaderEvent::Applied { job: self.job.clone() },
                Err(_) => LeaderEvent::ProposalFailed(command),
            }),
            // A single node always leads.
            LeaderAction::ConfirmLeadership => Some(LeaderEvent::LeadershipConfirmed(true)),
            LeaderAction::Plan(round) => {
                Some(LeaderEvent::Planned { job: self.job.clone(), plan: planner::plan(&round) })
            }
            LeaderAction::Grant { session, request, generation, .. } => {
                inner.notify(session, LeaderNotice::Grant(request, generation));
                None
            }
            LeaderAction::Drained { session, .. } => {
                inner.notify(session, LeaderNotice::Refresh);
                None
            }
        }
    }

    fn apply(
        &self,
        inner: &mut LeaderState,
        command: Command,
    ) -> Result<CommandReply, CommandError> {
        let applied = inner.state.apply(command)?;
        if let Some(delta) = &applied.delta {
            let assignment = Arc::clone(&inner.state.job(&self.job)?.assignment);
            self.hub.publish(assignment, Some(delta));
        }
        Ok(applied.reply)
    }
}

impl LeaderState {
    fn notify(&self, session: SessionId, notice: LeaderNotice) {
        if let Some(connection) = self.connections.get(&session) {
            // The connection may have ended.
            let _gone = connection.send(notice);
        }
    }
}
