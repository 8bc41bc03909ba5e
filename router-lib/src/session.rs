//! A task's session with the leader: the loop around [`TaskSession`], which makes all decisions.
//!
//! The loop has a thread of its own, so a busy application cannot end the session.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use mandoline_access::job_callers::job_callers;
use mandoline_core::leader::health::HealthReport;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::Address;
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::{LeaseAction, Margin};
use mandoline_core::session::{
    DrainStage, LeaderMessage, NewStream, OpeningRequest, SessionAction, SessionEvent,
    SessionSettings, StreamEvent, TaskMessage, TaskSession, TaskSessionConfig,
};
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use mandoline_proto::session::{leader_message, opening_message};
use mandoline_proto::work_report::report_place;
use tokio::time::{Instant, sleep};

use crate::owned_slices::OwnedSlices;
use crate::owned_slices::load_report::ReportPeriod;
use crate::session::cluster_check::ClusterCheck;
use crate::session::fallback_watch::FallbackWatch;
use crate::session::finish_driver::FinishDriver;
use crate::session::leader_link::{LeaderStreams, LinkEvent, dial};
use crate::session::ownership::Ownership;
use crate::session::runtime_probe::RuntimeProbe;
use crate::session::session_log::SessionLog;
use crate::session::transfer_driver::TransferDriver;

mod state;
mod runtime_probe;
mod cluster_check;
pub(crate) mod leader_link;
pub(crate) mod transfer_driver;
pub(crate) mod installer;
pub(crate) mod finish_driver;
pub(crate) mod hand_off_steps;
mod config;
mod fallback_watch;
mod ownership;
mod session_log;

pub use mandoline_core::session::SessionProblem;

pub(crate) use crate::session::config::{SessionConfig, TaskControl};
pub use crate::session::state::State;
pub(crate) use crate::session::state::{is_refusal, next_step};

/// A task's session with the leader.
pub(crate) struct Session {
    config: SessionConfig,
    protocol: TaskSession,
    link: LeaderStreams,
    clusters: ClusterCheck,
    /// The watch of other sources, while the leader sends no updates.
    fallback: Option<FallbackWatch>,
    ownership: Ownership,
    finisher: FinishDriver,
    probe: Option<RuntimeProbe>,
    reports: ReportPeriod,
    log: SessionLog,
    /// As in the latest [`SessionSettings`].
    waits_for_state: bool,
}

impl Session {
    pub(crate) fn new(mut config: SessionConfig) -> Self {
        let protocol = TaskSession::new(TaskSessionConfig {
            job: config.job.clone(),
            info: config.info.clone(),
            assigners: config.assigners.clone(),
            cached: config.cached.take(),
            after_lapse: config.after_lapse,
            has_only_copy: config.has_only_copy(),
            margin: Margin::STANDARD,
        });
        Self {
            protocol,
            link: LeaderStreams::default(),
            clusters: ClusterCheck::default(),
            fallback: None,
            ownership: Ownership::new(&config),
            finisher: FinishDriver::new(
                Arc::clone(&config.owned),
                config.calls.finish.clone(),
                config.transfers.clone(),
            ),
            probe: config.probe.clone().map(RuntimeProbe::new),
            reports: ReportPeriod::begin(&config.owned, Instant::now()),
            log: SessionLog::new(config.job.clone(), config.info.name.clone()),
            waits_for_state: false,
            config,
        }
    }

    /// Runs until it is stopped, or until it is drained and empty.
    pub(crate) async fn run(mut self) {
        let control = Arc::clone(&self.config.control);
        let owned = Arc::clone(&self.config.owned);
        let mut health = control.health.subscribe();
        self.drive(TaskSession::tick);
        while !self.may_end() {
            // The session's clock counts suspend and timers do not, so no check of the lease relies
            // on this timer.
            let until_due = self.protocol.deadline().since(self.config.clock.now());
            let is_draining = matches!(self.protocol.drain_stage(), DrainStage::Asked { .. });
            let from_others = OptionFuture::from(self.fallback.as_mut().map(FallbackWatch::next));
            tokio::select! {
                biased;
                () = control.stop.cancelled() => break,
                () = sleep(until_due) => self.drive(TaskSession::tick),
                () = owned.drained.notified() => self.guards_ended(),
                done = self.ownership.steps.next() => self.handle(done),
                () = control.drain.notified() => self.drain(),
                () = control.hurry.notified(), if is_draining => self.drain(),
                Some(()) = self.ownership.installer.done() => self.installed(),
                () = self.reports.ended() => self.report_load(),
                Ok(()) = health.changed() => self.report_health(),
                event = self.link.next() => self.handle_link_event(event),
                () = self.finisher.due() => self.finish_work(),
                Some(Some(next)) = from_others => self.handle(SessionEvent::AssignedByOthers(next)),
            }
        }
        self.leave().await;
    }

    fn may_end(&self) -> bool {
        let SessionConfig { control, owned, .. } = &self.config;
        let is_drained = match self.protocol.drain_stage() {
            DrainStage::Serving | DrainStage::Asked { .. } => false,
            DrainStage::Done => self.ownership.installer.is_idle() && owned.view().owned() == 0,
            DrainStage::NoTaker => true,
        };
        if is_drained {
            control.drained.cancel();
        }
        is_drained && !control.outlasts_drain.load(Ordering::Relaxed)
    }

    async fn leave(mut self) {
        let control = Arc::clone(&self.config.control);
        if self.protocol.drain_stage() == DrainStage::NoTaker {
            control.unclaimed_slices.store(self.config.owned.view().owned(), Ordering::Relaxed);
        }
        // Drop the slices first, so that no other task serves them at the same time.
        self.drive(|protocol, _, out| protocol.stop(out));
        self.ownership.finish().await;
        if let Some(connection) = self.link.connection {
            let crashed = control.has_crashed.load(Ordering::Relaxed);
            connection.leave(with_work(TaskMessage::Leave { crashed }, &self.config.owned)).await;
        }
        self.config.state.send_replace(State::Stopped);
    }

    // --- Events.

    fn handle(&mut self, event: SessionEvent) {
        self.drive(|protocol, now, out| protocol.handle(now, event, out));
    }

    fn guards_ended(&mut self) {
        self.ownership.steps.release_drained(&self.config.owned);
        self.finisher.wake();
    }

    fn finish_work(&mut self) {
        for event in self.finisher.tick(&self.protocol, self.insists_on_transfers()) {
            self.handle(event);
        }
    }

    fn drain(&mut self) {
        let hurry = self.config.control.is_hurried.load(Ordering::Relaxed);
        let has_slices = self.config.owned.view().owned() > 0;
        self.handle(SessionEvent::Drain { hurry, has_slices });
    }

    fn installed(&mut self) {
        self.ownership.installer.next(&self.config.owned);
        self.ownership.update_outgoing(self.protocol.known());
        self.wake_waiters();
    }

    fn report_load(&mut self) {
        // Close the period even if no leader receives the report. A period that spans an outage
        // would blur the next figures.
        let report = self.reports.close(&self.config.owned, Instant::now());
        if let Some(report) = report.filter(|report| Some(report.session) == self.protocol.id()) {
            let request = pb::SessionRequest { request: Some(Request::Report((&report).into())) };
            self.link.send_request(request);
        }
    }

    fn report_health(&mut self) {
        let Some((health, began)) = *self.config.control.health.borrow() else { return };
        self.link.send(TaskMessage::Health(HealthReport { health, age: began.elapsed() }));
    }

    /// Returns true if the task's moves should wait for slow transfers, and be cancelled after
    /// failed ones.
    ///
    /// That may use up the grace period of a shutdown. If the application can store its state in a
    /// callback, it is safer to let the moves go on, so that this callback runs in time.
    fn insists_on_transfers(&self) -> bool {
        let can_store = self.config.calls.finish.is_some() || self.config.calls.release.is_some();
        let is_stopping = self.protocol.drain_stage() != DrainStage::Serving;
        self.waits_for_state && !(is_stopping && can_store)
    }

    /// Asks the leader for more time if the task's exports have advanced.
    fn report_progress(&mut self) {
        let transfers = self.config.transfers.as_ref();
        if self.insists_on_transfers() && transfers.is_some_and(TransferDriver::take_progress) {
            self.link.send(TaskMessage::ExportProgress);
        }
    }

    fn handle_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Checked(clusters, new) => {
                clusters.warn_of_new_conflict(&self.clusters);
                self.clusters = clusters;
                self.open(new);
            }
            LinkEvent::Opened(connection, first) => {
                let stream = connection.stream;
                let assigner = connection.assigner.clone();
                let event = match first.and_then(leader_message) {
                    Some(message) => StreamEvent::Message(message),
                    None => StreamEvent::Broke("its first reply was unexpected".to_owned()),
                };
                if matches!(event, StreamEvent::Message(LeaderMessage::Attached(_))) {
                    self.link.connection = Some(*connection);
                }
                self.handle(SessionEvent::Stream(stream, assigner, event));
            }
            LinkEvent::Reply(stream, assigner, reply) => {
                if let Some(event) = reply.and_then(|reply| self.read_reply(reply)) {
                    self.handle(SessionEvent::Stream(stream, assigner, event));
                }
            }
            LinkEvent::Failed(stream, assigner, event) => {
                if let (StreamEvent::Denied(why), None) = (&event, &self.link.connection) {
                    self.log.denied(&assigner, why);
                }
                self.handle(SessionEvent::Stream(stream, assigner, event));
            }
        }
    }

    /// Returns the event in a reply, or handles a reply that is of no concern to the protocol.
    fn read_reply(&mut self, reply: Reply) -> Option<StreamEvent> {
        match reply {
            Reply::Update(part) => return self.link.read_update(&part),
            Reply::Warning(warning) => tracing::warn!(warning, "The leader refused a message"),
            Reply::Callers(callers) => {
                self.config.port_guard.set_callers(job_callers(callers, &self.config.job));
            }
            Reply::StoreOrders(orders) => match orders.try_into() {
                Ok(orders) => lock(&self.config.owned.ledger).store_orders = orders,
                Err(error) => {
                    tracing::warn!(%error, "Cannot read the leader's orders for the store");
                }
            },
            reply => return leader_message(reply).map(StreamEvent::Message),
        }
        None
    }

    // --- Actions.

    /// Calls the protocol, and carries out its actions.
    fn drive(&mut self, call: impl FnOnce(&mut TaskSession, Time, &mut Vec<SessionAction>)) {
        let timeout = self.protocol.heartbeat() / 2;
        self.protocol.set_hung(self.probe.as_ref().is_some_and(|probe| probe.is_hung(timeout)));
        let mut actions = Vec::new();
        call(&mut self.protocol, self.config.clock.now(), &mut actions);
        for action in actions {
            self.perform(action);
        }
        if self.ownership.take_failed_extension() {
            self.handle(SessionEvent::LeaseFoundExpired);
        }
        self.ownership.steps.release_drained(&self.config.owned);
    }

    fn perform(&mut self, action: SessionAction) {
        let known = self.protocol.known();
        match action {
            SessionAction::Open(new) => self.open(new),
            SessionAction::Send(beat @ TaskMessage::Heartbeat(_)) => {
                self.link.send_request(with_work(beat, &self.config.owned));
                self.report_progress();
            }
            SessionAction::Send(message) => self.link.send(message),
            SessionAction::Close(stream) => self.link.close(stream),
            SessionAction::ProbeApplication => {
                if let Some(probe) = &mut self.probe {
                    probe.send();
                }
            }
            SessionAction::Attached(assigner, settings) => self.attached(assigner, &settings),
            SessionAction::SettingsChanged(settings) => {
                self.waits_for_state = settings.waits_for_state;
                self.reports.set_interval(settings.report_every, Instant::now());
            }
            SessionAction::Detached(why) => self.detached(why),
            SessionAction::Recovered(leader, session) => {
                self.config.state.send_replace(State::Attached { session, leader });
            }
            SessionAction::StandIn => {
                self.log.stands_in();
                self.config.control.serves_for_predecessor.store(true, Ordering::Relaxed);
            }
            SessionAction::WatchOthers => {
                if self.fallback.is_none() {
                    self.fallback = FallbackWatch::begin(&self.config, known);
                }
            }
            SessionAction::BeginLease(session) => {
                self.ownership.begin_lease(session, self.config.clock.clone(), known);
            }
            SessionAction::Publish(next, delta) => {
                self.config.hub.publish(next, delta.as_deref());
                // Removes ended hand-offs before the application releases their state.
                self.ownership.update_outgoing(known);
            }
            SessionAction::Install(session, next) => self.ownership.install(session, next),
            SessionAction::Lease(action) => {
                let changes_view = matches!(action, LeaseAction::Hold(_));
                self.ownership.perform(action, &self.protocol);
                if changes_view {
                    self.wake_waiters();
                }
            }
            SessionAction::Finish(began, slice) => self.finisher.finish(began, slice),
            SessionAction::Unseal(keys) => self.finisher.unseal(keys),
            SessionAction::DropSlices(last, after) => {
                self.finisher.unseal(Slice::FULL);
                self.fallback = None;
                self.ownership.drop_slices(last, known, after);
            }
        }
    }

    /// Opens a stream. Before a registration, asks the assigners for their clusters.
    fn open(&mut self, mut new: NewStream) {
        let SessionConfig { transport, assigners, secret, .. } = &self.config;
        let stream = new.stream;
        if let OpeningRequest::Register { has_two_clusters, .. } = &mut new.opening.request {
            if assigners.len() > 1
                && self.clusters.is_due()
                && let Some(connector) = transport.connector()
            {
                let check = self.clusters.clone().run(connector.clone(), assigners.clone());
                let checked = check.map(|clusters| LinkEvent::Checked(clusters, new));
                self.link.attempt = Some((stream, Box::pin(checked)));
                return;
            }
            *has_two_clusters = self.clusters.conflict().is_some();
        }
        let first = opening_message(&new.opening, secret);
        self.link.attempt = Some((stream, dial(transport.clone(), new, first)));
    }

    fn attached(&mut self, leader: Address, settings: &SessionSettings) {
        let SessionConfig { control, started, state, .. } = &self.config;
        self.log.attached(&leader, settings);
        self.fallback = None;
        self.reports.set_interval(settings.report_every, Instant::now());
        self.waits_for_state = settings.waits_for_state;
        // Only a leader that sends orders can wake the task, and one of 0.1.1 sends none.
        lock(&self.config.owned.ledger).store_orders.may_sleep = false;
        started.cancel();
        state.send_replace(State::Attached { session: settings.session, leader });
        control.serves_for_predecessor.store(false, Ordering::Relaxed);
        self.report_health();
    }

    /// Shows a problem to the application, with the start of the outage.
    fn detached(&self, why: SessionProblem) {
        self.log.detached(&why, self.protocol.drain_stage() != DrainStage::Done);
        self.config.state.send_modify(|state| {
            let since = match state {
                State::Alone { since, .. } => *since,
                State::Attached { .. } | State::Stopped => Instant::now(),
            };
            *state = State::Alone { since, why };
        });
    }

    /// Wakes the callers of `ready`, because the task serves other slices.
    fn wake_waiters(&self) {
        self.config.state.send_modify(|_| ());
    }
}

/// Adds the task's report of its work to a message that has a field for it.
fn with_work(message: TaskMessage, owned: &OwnedSlices) -> pb::SessionRequest {
    let mut request = message.into();
    if let Some(field) = report_place(&mut request) {
        *field = owned.work_report().as_ref().map(Into::into);
    }
    request
}
