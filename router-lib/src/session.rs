//! A task's session with the leader, from the registration to the end.
//!
//! The session has one loop on a thread of its own, so a busy application cannot end it. It finds
//! the leader, registers once, and attaches the same session again after each broken connection. It
//! sends heartbeats and reports, and receives assignments. While no assigner answers, the task
//! continues with its last assignment.
//!
//! The task registers a new session only after the leader has ended the old one or the lease has
//! run out. It drops all its slices first.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use mandoline_access::job_callers::job_callers;
use mandoline_core::assignment::Assignment;
use mandoline_core::delta::Delta;
use mandoline_core::dialer::{Dialer, hang_up_after};
use mandoline_core::health::HealthReport;
use mandoline_core::lease::{LeaseAction, LeaseEvent, LeaseHolder};
use mandoline_core::task::{Address, SessionId};
use mandoline_core::time::Time;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use tokio::time::{Instant, timeout};

use crate::owned_slices::load_report::ReportPeriod;
use crate::owned_slices::pending_holdings::AfterSession;
use crate::session::assignment_feed::AssignmentFeed;
use crate::session::cluster_check::ClusterCheck;
use crate::session::hand_off_steps::HandOffSteps;
use crate::session::heartbeat::{HeartbeatTimer, Heartbeats};
use crate::session::installer::{InstallTask, Installer};
use crate::session::leader_link::{HandOffNotice, LeaderConnection, LeaderLink, LinkEvent};
use crate::session::lease::Lease;
use crate::session::registration::Registration;

mod state;
pub(crate) mod heartbeat;
mod cluster_check;
pub(crate) mod leader_link;
mod lease;
mod registration;
pub(crate) mod transfer_driver;
pub(crate) mod installer;
pub(crate) mod hand_off_steps;
mod config;
mod fallback_watch;
mod assignment_feed;
mod attach;

pub(crate) use crate::session::config::{SessionConfig, TaskControl};
pub use crate::session::state::{SessionProblem, State};

/// The timeout for the last message.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// A task's session with the leader.
pub(crate) struct Session {
    setup: SessionConfig,
    dialer: Dialer<Address>,
    clusters: ClusterCheck,
    link: LeaderLink,
    registration: Registration,
    lease: Lease,
    feed: AssignmentFeed,
    steps: HandOffSteps,
    install: Installer,
    heartbeat_timer: HeartbeatTimer,
    /// The heartbeats of the current connection to the leader.
    heartbeats: Heartbeats,
    reports: ReportPeriod,
    drain: DrainState,
    /// The latest warning that an assigner refuses this process.
    refusal_warned_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainState {
    No,
    Asked,
    Done,
    /// No other task can take the slices.
    NoTaker,
}

impl Session {
    pub(crate) fn new(mut setup: SessionConfig) -> Self {
        let now = Instant::now();
        let steps = HandOffSteps::new(setup.calls.clone(), setup.transfers.clone());
        Self {
            dialer: Dialer::new(setup.assigners.clone(), setup.info.incarnation),
            clusters: ClusterCheck::default(),
            link: LeaderLink::wait(Duration::ZERO),
            registration: Registration::of_restarted(&setup.info, setup.cached.take()),
            lease: Lease::new(setup.clock.clone()),
            feed: AssignmentFeed::new(Arc::clone(&setup.start)),
            install: Installer::new(setup.transfers.clone()),
            steps,
            heartbeat_timer: HeartbeatTimer::new(setup.probe.clone(), now),
            heartbeats: Heartbeats::new(0, now),
            reports: ReportPeriod::begin(&setup.owned, now),
            drain: DrainState::No,
            refusal_warned_at: None,
            setup,
        }
    }

    /// Runs until it is stopped, or until it is drained and empty.
    pub(crate) async fn run(mut self) {
        let mut health = self.setup.control.health.subscribe();
        while !self.may_end() {
            tokio::select! {
                biased;
                () = self.setup.control.stop.cancelled() => break,
                Some(()) = self.lease.expired() => self.drive_lease(|holder, now, out| holder.tick(now, out)),
                () = self.setup.owned.drained.notified() => self.steps.release_drained(&self.setup.owned),
                done = self.steps.next() => self.handle(done),
                () = self.setup.control.drain.notified() => self.drain(),
                () = self.setup.control.hurry.notified(), if self.drain == DrainState::Asked => self.ask_to_drain(),
                Some(()) = self.install.done() => self.installed(),
                () = self.heartbeat_timer.due() => self.beat(),
                () = self.reports.ended() => self.report(),
                Ok(()) = health.changed() => self.report_health(),
                event = self.link.next() => match event {
                    LinkEvent::PauseOver => self.dial(),
                    LinkEvent::Checked(clusters) => self.checked(clusters),
                    LinkEvent::Dialed(assigner, attached) => self.dialed(assigner, attached),
                    LinkEvent::Reply(reply) => self.reply(reply),
                    LinkEvent::Broke(problem) => self.broke(problem),
                },
                Some(next) = self.feed.next_from_others() => self.take_assignment(next, None),
            }
        }
        self.leave().await;
    }

    fn may_end(&self) -> bool {
        if !self.is_drained() {
            return false;
        }
        self.setup.control.drained.cancel();
        !self.setup.control.outlasts_drain.load(Ordering::Relaxed)
    }

    fn is_drained(&self) -> bool {
        match self.drain {
            DrainState::No | DrainState::Asked => false,
            DrainState::Done => self.install.is_idle() && self.setup.owned.view().owned() == 0,
            DrainState::NoTaker => true,
        }
    }

    // --- While attached.

    fn send(&mut self, request: Request) {
        let LeaderLink::Attached(connection) = &self.link else { return };
        let request = pb::SessionRequest { request: Some(request) };
        if let Err(error) = connection.requests.try_send(request) {
            self.broke(format!("a message could not be sent: {error}"));
        }
    }

    /// Without a connection the notice is dropped. The lease holder repeats it after the next
    /// attach.
    fn notify(&mut self, notice: HandOffNotice) {
        if let LeaderLink::Attached(connection) = &mut self.link {
            connection.notify(notice);
        }
    }

    fn beat(&mut self) {
        let now = Instant::now();
        let is_hung = self.heartbeat_timer.restart(now);
        let LeaderLink::Attached(connection) = &self.link else { return };
        if is_hung {
            if self.heartbeats.pause(now) {
                tracing::error!("The application's runtime hangs: no heartbeats until it recovers");
            }
            self.detach(SessionProblem::Hung);
            return;
        }
        let leader = connection.leader.clone();
        if self.heartbeats.are_unanswered(now, hang_up_after(self.heartbeat_timer.interval)) {
            tracing::warn!(%leader, "The leader does not answer heartbeats; asking another assigner");
            self.dialer.silent(&leader);
            self.detach(SessionProblem::Silent(leader));
            return self.redial();
        }
        self.look_for_other_way(now);
        self.heartbeats.next(now);
        if let Some(session) = self.registration.session() {
            // The runtime works again.
            self.setup.state.send_if_modified(|state| {
                let back = matches!(state, State::Alone { why: SessionProblem::Hung, .. });
                if back {
                    *state = State::Attached { session, leader };
                }
                back
            });
        }
        self.drive_lease(|holder, now, out| holder.heartbeat(now, out));
    }

    fn report(&mut self) {
        // Close the period even if no leader hears the report. A period that spans an outage would
        // blur the next figures.
        let report = self.reports.close(&self.setup.owned, Instant::now());
        let own = self.registration.session();
        if let Some(report) = report.filter(|report| Some(report.session) == own) {
            self.send(Request::Report((&report).into()));
        }
    }

    fn report_health(&mut self) {
        let control = &self.setup.control;
        let Some((health, began)) = *control.health.borrow() else { return };
        if !control.leader_ignores_health.load(Ordering::Relaxed) {
            let report = HealthReport { health, age: began.elapsed() };
            self.send(Request::Health((&report).into()));
        }
    }

    fn reply(&mut self, reply: Option<Reply>) {
        let LeaderLink::Attached(connection) = &self.link else { return };
        let own = self.registration.session();
        match reply {
            Some(Reply::Grant(grant)) => {
                self.heartbeats.granted(grant.request, Instant::now());
                if let (Some(session), Some(generation)) = (own, grant.generation) {
                    let request = grant.request;
                    let generation = generation.into();
                    self.handle(LeaseEvent::Granted { session, request, generation });
                }
            }
            Some(Reply::Update(bytes)) => self.update(&bytes),
            Some(Reply::Redirect(redirect)) => {
                let asked = connection.leader.clone();
                self.detach(SessionProblem::NoLeader(asked.clone()));
                self.not_leader(asked, &redirect);
            }
            Some(Reply::Refused(refused)) => self.refused(connection.leader.clone(), refused),
            Some(Reply::Drained(pb::Drained { alone })) if self.drain == DrainState::Asked => {
                self.drain = if alone { DrainState::NoTaker } else { DrainState::Done };
            }
            Some(Reply::Warning(warning)) => {
                tracing::warn!(warning, "The leader refused a message");
            }
            Some(Reply::Callers(callers)) => {
                self.setup.port_guard.set_callers(job_callers(callers, &self.setup.job));
            }
            Some(Reply::Attached(attached)) if Some(SessionId(attached.session)) == own => {
                self.keep_pace(&attached);
            }
            Some(Reply::Drained(_) | Reply::Attached(_)) | None => {
                tracing::debug!("Unexpected reply from the leader");
            }
        }
    }

    // --- Leases and holdings.

    fn handle(&mut self, event: LeaseEvent) {
        self.drive_lease(|holder, now, out| holder.handle(now, event, out));
    }

    /// Calls the lease holder, and carries out its actions.
    fn drive_lease(&mut self, ask: impl FnOnce(&mut LeaseHolder, Time, &mut Vec<LeaseAction>)) {
        for action in self.lease.decide(ask) {
            match action {
                LeaseAction::Renew(request) => {
                    self.send(Request::Heartbeat(pb::Heartbeat { request }));
                }
                LeaseAction::Extend(until) => {
                    if !self.lease.extend(until)
                        && let Some(session) = self.registration.session()
                    {
                        self.handle(LeaseEvent::Ended);
                        return self.lapsed(session);
                    }
                }
                LeaseAction::Hold(held) => {
                    if self.lease.may_hold() {
                        self.setup.owned.hold(Arc::clone(&self.feed.known), held);
                        self.install.announce(&self.setup.owned);
                        self.view_changed();
                    }
                }
                LeaseAction::Prepare(coming) => {
                    if let Some(me) = self.registration.session() {
                        self.steps.prepare(me, coming, &self.feed.known);
                    }
                }
                LeaseAction::Fetch(id) => self.steps.transfer(|state| state.start_last_pass(id)),
                LeaseAction::Discard(id) => self.steps.transfer(|state| state.discard(id)),
                LeaseAction::Arrived(id) => {
                    self.steps.transfer(|state| state.arrived(id));
                    self.setup.owned.arrived(id, &self.feed.known);
                }
                LeaseAction::Release(going) => self.steps.release_when_drained(going),
                LeaseAction::Resume(id) => {
                    let (slice, _) = self.feed.known.get(id.first);
                    self.steps.resume(id, slice);
                }
                LeaseAction::Ready(id) => self.notify(HandOffNotice::Ready(id)),
                LeaseAction::Acknowledge(id) => self.notify(HandOffNotice::Acknowledge(id)),
                LeaseAction::LeaseExpired(session) => return self.lapsed(session),
            }
        }
        self.steps.release_drained(&self.setup.owned);
    }

    // --- Assignments.

    fn update(&mut self, message: &Bytes) {
        match self.feed.read(message) {
            Ok(Some((next, delta))) => self.take_assignment(next, delta.as_ref()),
            Ok(None) => {}
            Err(error) => {
                let known = self.feed.known.generation;
                tracing::info!(%error, %known, "Asking for the full assignment");
                self.send(Request::Resync(pb::Resync {}));
            }
        }
    }

    /// Takes a new assignment, with the delta that led to it, if any.
    fn take_assignment(&mut self, next: Arc<Assignment>, delta: Option<&Delta>) {
        if !self.feed.advance(&next) {
            return;
        }
        self.setup.hub.publish(Arc::clone(&next), delta);
        // Removes ended hand-offs before the application releases their state. `view_changed` adds
        // the new ones.
        self.steps.update_outgoing(&self.setup.owned, &next);
        self.handle(LeaseEvent::Assigned(Arc::clone(&next)));
        if !self.lease.exists() {
            let task = InstallTask::Install(self.registration.served_session(), next);
            self.install.begin(&self.setup.owned, task);
        }
    }

    fn installed(&mut self) {
        self.install.next(&self.setup.owned);
        self.view_changed();
    }

    /// Offers the state of outgoing slices to their next owners.
    fn view_changed(&self) {
        self.steps.update_outgoing(&self.setup.owned, &self.feed.known);
        // Wakes the callers of `ready`.
        self.setup.state.send_modify(|_| ());
    }

    // --- Leaving.

    fn drain(&mut self) {
        if self.drain == DrainState::No {
            self.drain = DrainState::Asked;
            self.ask_to_drain();
        }
        // A task without slices can leave silently. If it is registered, the leader will find it
        // lost.
        if !matches!(self.link, LeaderLink::Attached(_)) && self.setup.owned.view().owned() == 0 {
            self.drain = DrainState::Done;
        }
    }

    fn ask_to_drain(&mut self) {
        let hurry = self.setup.control.is_hurried.load(Ordering::Relaxed);
        self.send(Request::Drain(pb::Drain { hurry }));
    }

    async fn leave(mut self) {
        if self.drain == DrainState::NoTaker {
            let unclaimed = self.setup.owned.view().owned();
            self.setup.control.unclaimed_slices.store(unclaimed, Ordering::Relaxed);
        }
        // Drop the slices first, so that no other task serves them at the same time.
        self.drop_slices(AfterSession::Release);
        if self.setup.owned.release_retained() {
            self.install.begin(&self.setup.owned, InstallTask::Announce);
        }
        while self.install.done().await.is_some() {
            self.install.next(&self.setup.owned);
        }
        if let LeaderLink::Attached(connection) = self.link {
            let LeaderConnection { requests, mut replies, .. } = *connection;
            let crashed = self.setup.control.has_crashed.load(Ordering::Relaxed);
            let goodbye =
                pb::SessionRequest { request: Some(Request::Leave(pb::Leave { crashed })) };
            let _ = timeout(LEAVE_TIMEOUT, async {
                if requests.send(goodbye).await.is_ok() {
                    drop(requests);
                    while let Some(Ok(_)) = replies.next().await {}
                }
            })
            .await;
        }
        self.setup.state.send_replace(State::Stopped);
    }
}
