//! Attaches a session to the leader, and handles its end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use mandoline_core::command::NodeId;
use mandoline_core::dialer::{Attempt, PAUSE_MAX, RETURN_EVERY, RefusalCause, detour_after};
use mandoline_core::lease::LeaseEvent;
use mandoline_core::task::{Address, SessionId};
use mandoline_proto::pb;
use mandoline_proto::pb::session_request::Request;
use tokio::time::Instant;

use crate::owned_slices::load_report::FIRST_REPORT_EVERY;
use crate::owned_slices::pending_holdings::AfterSession;
use crate::session::cluster_check::ClusterCheck;
use crate::session::heartbeat::{FIRST_HEARTBEAT, Heartbeats};
use crate::session::installer::InstallTask;
use crate::session::leader_link::{
    AttachError, AttachResult, DIAL_TIMEOUT, Dialing, LeaderConnection, LeaderLink, LinkEvent, dial,
};
use crate::session::registration::Registration;
use crate::session::state::{REFUSES_TASK, SessionProblem, State};
use crate::session::{DrainState, Session};

impl Session {
    /// Takes the next step to find the leader.
    pub(super) fn dial(&mut self) {
        if self.heartbeat_timer.is_hung() {
            // An attempt to attach would claim that the task is alive.
            self.detach(SessionProblem::Hung);
            self.link = LeaderLink::wait(self.heartbeat_timer.interval);
            return;
        }
        if self.registration.session().is_none()
            && self.setup.assigners.len() > 1
            && self.clusters.is_due()
            && let Some(connector) = self.setup.transport.connector()
        {
            let check = self.clusters.clone().run(connector.clone(), self.setup.assigners.clone());
            self.link = LeaderLink::Dialing(Box::pin(check.map(LinkEvent::Checked)));
            return;
        }
        self.link = match self.dialer.next_attempt() {
            Err(pause) => {
                self.serve_for_predecessor();
                LeaderLink::wait(pause)
            }
            Ok(attempt) => LeaderLink::Dialing(self.begin_attempt(attempt)),
        };
    }

    pub(super) fn checked(&mut self, clusters: ClusterCheck) {
        if let Some((one, other)) =
            clusters.conflict().filter(|_| self.clusters.conflict().is_none())
        {
            tracing::warn!(
                %one, %other,
                "These assigners belong to different clusters: give all tasks and callers the addresses of one cluster"
            );
        }
        self.clusters = clusters;
        self.dial();
    }

    fn begin_attempt(&self, attempt: Attempt<Address>) -> Dialing {
        let known = self.feed.known.generation;
        let process = (&self.setup.info, &self.setup.secret);
        let mut first = self.registration.request(&self.setup.job, process, known);
        if let Request::Register(register) = &mut first {
            register.has_two_clusters = self.clusters.conflict().is_some();
        }
        // A new leader ends a session that does not come back within three heartbeats, and a node
        // that is just starting may accept the connection without an answer. So there must be time
        // to ask the next one.
        let patience = match self.registration.session() {
            // A TLS handshake takes its time, however short the heartbeats are.
            Some(_) => {
                (self.heartbeat_timer.interval * 3 / 2).clamp(ATTACH_TIMEOUT_MIN, DIAL_TIMEOUT)
            }
            None => DIAL_TIMEOUT,
        };
        dial(self.setup.transport.clone(), attempt, first, patience)
    }

    /// Gives the connection up, and goes on with the attempt beside it or with a new one.
    pub(super) fn redial(&mut self) {
        if let LeaderLink::Attached(connection) = &mut self.link
            && let Some(second) = connection.second.take()
        {
            self.link = LeaderLink::Dialing(second);
            return;
        }
        self.dial();
    }

    /// Looks for a better way to the leader, beside the connection: for a relay if a heartbeat is
    /// overdue, and now and then for the leader itself if a node relays.
    pub(super) fn look_for_other_way(&mut self, now: Instant) {
        let is_overdue = self.is_heartbeat_overdue(now);
        let LeaderLink::Attached(connection) = &mut self.link else { return };
        let was_doubted = std::mem::replace(&mut connection.is_doubted, is_overdue);
        if is_overdue && !was_doubted {
            self.dialer.silent(&connection.leader);
            let attempt = self.dialer.next_attempt().ok();
            self.dial_beside(attempt);
        } else if connection.second.is_none() && connection.return_at.is_some_and(|at| at <= now) {
            connection.return_at = Some(now + RETURN_EVERY);
            self.dial_beside(self.dialer.return_attempt());
        }
    }

    fn is_heartbeat_overdue(&self, now: Instant) -> bool {
        self.heartbeats.are_unanswered(now, detour_after(self.heartbeat_timer.interval))
    }

    fn dial_beside(&mut self, attempt: Option<Attempt<Address>>) {
        let second = attempt.map(|attempt| self.begin_attempt(attempt));
        if let LeaderLink::Attached(connection) = &mut self.link {
            connection.second = second;
        }
    }

    /// Handles the failure of an attempt beside the connection. A refusal does not count: the
    /// connection will tell.
    fn second_failed(&mut self, address: Address, error: AttachError) {
        match error {
            AttachError::NotLeader(redirect) => {
                self.follow_redirect(&redirect);
            }
            AttachError::Failed(_) => self.dialer.unreached(address),
            AttachError::Refused(_) | AttachError::Denied(_) => {}
        }
        if self.is_heartbeat_overdue(Instant::now()) {
            let attempt = self.dialer.next_attempt().ok();
            self.dial_beside(attempt);
        }
    }

    /// Serves the slices of the previous process while no assigner answers. The callers still have
    /// the last assignment, and send their requests here.
    fn serve_for_predecessor(&mut self) {
        let is_unreachable = matches!(
            &*self.setup.state.borrow(),
            State::Alone {
                why: SessionProblem::Unreachable { .. } | SessionProblem::NoLeader(_),
                ..
            }
        );
        if !is_unreachable {
            return;
        }
        let Some(assignment) = self.registration.stand_in() else { return };
        let job = &self.setup.job;
        let task = &self.setup.info.name;
        tracing::warn!(%job, %task, "No assigner answers: serving the slices from before the restart");
        self.setup.control.serves_for_predecessor.store(true, Ordering::Relaxed);
        self.take_assignment(assignment, None);
        self.feed.watch_others(&self.setup);
    }

    pub(super) fn dialed(&mut self, address: Address, attached: AttachResult) {
        let problem = match attached {
            Ok((connection, reply)) => return self.attached(connection, &reply),
            Err(error) if matches!(self.link, LeaderLink::Attached(_)) => {
                return self.second_failed(address, error);
            }
            Err(AttachError::NotLeader(redirect)) => return self.not_leader(address, &redirect),
            Err(AttachError::Refused(refused)) => return self.refused(address, refused),
            Err(AttachError::Denied(why)) => {
                self.warn_of_refusal(&address, &why);
                format!("{REFUSES_TASK}{why}")
            }
            Err(AttachError::Failed(problem)) => {
                tracing::debug!(%address, problem, "Could not attach to the assigner");
                self.dialer.unreached(address.clone());
                problem
            }
        };
        self.detach(SessionProblem::Unreachable { address, problem });
        self.dial();
    }

    /// Warns that an assigner refuses this process, now and then: the task tries again many times a
    /// minute. The reason says what to do.
    fn warn_of_refusal(&mut self, assigner: &Address, why: &str) {
        if self.refusal_warned_at.is_some_and(|at| at.elapsed() < REFUSAL_WARNING_EVERY) {
            return;
        }
        self.refusal_warned_at = Some(Instant::now());
        let job = &self.setup.job;
        let task = &self.setup.info.name;
        tracing::warn!(
            %job, %task, %assigner, why,
            "The assigner refuses this task's token, certificate or rights: the task tries again until it is admitted"
        );
    }

    fn attached(&mut self, connection: Box<LeaderConnection>, attached: &pb::Attached) {
        let session = SessionId(attached.session);
        let leader = connection.leader.clone();
        let job = &self.setup.job;
        let task = &self.setup.info.name;
        if attached.relay == 0 {
            tracing::info!(%job, %task, %session, %leader, "Attached");
            let node = (attached.leader != 0).then_some(NodeId(attached.leader));
            self.dialer.reached(node, leader.clone());
        } else {
            let relay = &leader;
            let leader = NodeId(attached.leader);
            tracing::warn!(%job, %task, %session, %leader, %relay, "Attached through another node, because the leader is out of reach");
        }
        let before = std::mem::replace(&mut self.registration, Registration::Registered(session));
        self.feed.attach();
        self.keep_pace(attached);
        self.heartbeats = Heartbeats::new(self.lease.holder.last_request(), Instant::now());
        self.link = LeaderLink::Attached(connection);
        self.setup.started.cancel();
        self.setup.state.send_replace(State::Attached { session, leader });
        self.setup.control.serves_for_predecessor.store(false, Ordering::Relaxed);
        if before.stands_in() {
            // Drop the assignment from other sources: the leader may belong to another cluster.
            self.feed.reset();
        }
        let lease = (attached.lease_ms > 0).then(|| Duration::from_millis(attached.lease_ms));
        if before.session() != Some(session)
            && let Some(end) = self.lease.begin(session, lease.is_some())
        {
            self.setup.owned.begin(end, Arc::clone(&self.feed.known));
        }
        self.handle(LeaseEvent::Connected { session, lease });
        if lease.is_some() {
            // The task serves nothing before the first grant.
            self.heartbeat_timer.hurry(Instant::now());
        }
        self.setup.control.leader_ignores_health.store(!attached.takes_health, Ordering::Relaxed);
        self.report_health();
        if self.drain == DrainState::Asked {
            self.ask_to_drain();
        }
    }

    /// Takes the intervals from the job's spec.
    pub(super) fn keep_pace(&mut self, attached: &pb::Attached) {
        let now = Instant::now();
        let heartbeat = interval(attached.heartbeat_ms, FIRST_HEARTBEAT);
        self.heartbeat_timer.set_interval(heartbeat, now);
        self.dialer.attached(heartbeat);
        self.reports.set_interval(interval(attached.report_every_ms, FIRST_REPORT_EVERY), now);
    }

    pub(super) fn not_leader(&mut self, asked: Address, redirect: &pb::Redirect) {
        if self.follow_redirect(redirect).is_none() {
            self.detach(SessionProblem::NoLeader(asked));
        }
        self.dial();
    }

    /// Tells the dialer of the leader in a redirect, and returns it. Returns `None` if the redirect
    /// names none.
    fn follow_redirect(&mut self, redirect: &pb::Redirect) -> Option<NodeId> {
        let leader = NodeId(redirect.node);
        self.dialer.redirected(leader, redirect.address.parse().ok()?);
        Some(leader)
    }

    pub(super) fn refused(&mut self, by: Address, refused: pb::Refused) {
        let code = refused.code();
        let pb::Refused { message, .. } = refused;
        let why = match (code, self.registration.session()) {
            (pb::RefusedCode::NoSuchSession, Some(session)) => return self.ended(session, by),
            (pb::RefusedCode::NoSuchJob, _) => SessionProblem::NoSuchJob(message),
            (pb::RefusedCode::NameTaken, _) => SessionProblem::NameTaken(message),
            (pb::RefusedCode::AddressTaken, _) => SessionProblem::AddressTaken(message),
            _ => SessionProblem::Refused(message),
        };
        if self.setup.started.is_cancelled() {
            tracing::warn!(assigner = %by, %why, "The leader refused the task");
        }
        self.detach(why);
        let is_name_taken = code == pb::RefusedCode::NameTaken;
        let cause = if is_name_taken { RefusalCause::NameTaken } else { RefusalCause::Other };
        self.dialer.refused(&by, cause);
        self.dial();
    }

    /// Handles the end of the session. The task owns nothing until a new session gets slices.
    fn ended(&mut self, session: SessionId, by: Address) {
        self.handle(LeaseEvent::Ended);
        self.drop_slices(AfterSession::Release);
        self.detach(SessionProblem::Ended(session));
        if self.drain == DrainState::No {
            tracing::warn!(job = %self.setup.job, %session, "The session has ended; registering a new one");
            self.dialer.broken(by);
        }
        self.register_again();
    }

    /// Registers a new session, unless the task was leaving anyway.
    fn register_again(&mut self) {
        if self.drain == DrainState::No {
            return self.dial();
        }
        self.drain = DrainState::Done;
        self.link = LeaderLink::wait(PAUSE_MAX);
    }

    /// Handles the end of the lease. The task serves nothing, and must register a new session.
    pub(super) fn lapsed(&mut self, session: SessionId) {
        tracing::warn!(job = %self.setup.job, %session, "The lease has expired; registering a new session");
        self.registration = Registration::Lapsed(session);
        // No other task owns the slices before the leader ends this session too. Until then this
        // task may get them back.
        let stays = self.setup.retains_slices && self.drain == DrainState::No;
        self.drop_slices(if stays { AfterSession::Retain } else { AfterSession::Release });
        self.detach(SessionProblem::Lapsed(session));
        self.register_again();
    }

    /// Drops all slices.
    pub(super) fn drop_slices(&mut self, memory: AfterSession) {
        self.registration.end();
        self.feed.fallback = None;
        self.steps.forget_releases();
        // If the leader does not know the session, it may belong to a new cluster with lower
        // generations. So accept its next assignment, whatever was known before.
        let known = self.feed.reset();
        // Stop the exports before the application releases the state that others may be reading.
        self.steps.update_outgoing(&self.setup.owned, &self.feed.known);
        if self.lease.end() {
            self.setup.owned.end_lease(known, memory);
            self.install.begin(&self.setup.owned, InstallTask::Announce);
        } else {
            let task = InstallTask::Install(self.registration.served_session(), known);
            self.install.begin(&self.setup.owned, task);
        }
    }

    pub(super) fn broke(&mut self, problem: String) {
        let LeaderLink::Attached(connection) = &self.link else { return };
        let address = connection.leader.clone();
        tracing::info!(%address, problem, "The session's connection broke");
        self.dialer.broken(address.clone());
        self.detach(SessionProblem::Unreachable { address, problem });
        self.redial();
    }

    /// Records a problem and keeps the start of the outage. In an affinity job, starts to watch
    /// other sources.
    pub(super) fn detach(&mut self, why: SessionProblem) {
        let is_registered = self.registration.session().is_some();
        if is_registered && !self.lease.exists() && why != SessionProblem::Hung {
            self.feed.watch_others(&self.setup);
        }
        self.setup.state.send_modify(|state| {
            let since = match state {
                State::Alone { since, .. } => *since,
                State::Attached { .. } | State::Stopped => Instant::now(),
            };
            *state = State::Alone { since, why };
        });
    }
}

/// The shortest timeout of an attempt to come back to a session.
const ATTACH_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// The shortest time between two warnings that an assigner refuses this process.
const REFUSAL_WARNING_EVERY: Duration = Duration::from_secs(30);

/// Returns an interval of a job's spec. An invalid one from an assigner must not make the loop
/// spin.
fn interval(millis: u64, otherwise: Duration) -> Duration {
    if (10..=3_600_000).contains(&millis) { Duration::from_millis(millis) } else { otherwise }
}
