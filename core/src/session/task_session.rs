//! The task's end of a session, from the registration to the end.
//!
//! The task finds the leader, registers once, and attaches the same session again after each broken
//! connection. While no assigner answers, it continues with its last assignment. It registers a new
//! session only after the leader has ended the old one or the lease has run out, and it drops all
//! its slices first.

use std::sync::Arc;
use std::time::Duration;

use crate::caller::dialer::RefusalCause;
use crate::model::assignment::Assignment;
use crate::model::delta::Delta;
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::task::{Address, SessionId, TaskInfo};
use crate::model::time::Time;
use crate::owner::lease::{LeaseAction, LeaseEvent, LeaseHolder, Margin};
use crate::session::departures::Departures;
use crate::session::leader_link::{LeaderLink, StreamRole};
use crate::session::messages::{LeaderMessage, Refusal, RefusalCode, SessionSettings, TaskMessage};
use crate::session::problem::SessionProblem;
use crate::session::registration::Registration;
use crate::session::retained_slices::AfterSession;
use crate::session::task_event::{NewStream, SessionAction, SessionEvent, StreamEvent};

/// The longest timeout of an attempt. A registration takes one commit, and at worst an election.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The shortest timeout of an attempt to come back to a session. A TLS handshake takes its time,
/// however short the heartbeats are.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(300);

type Actions = Vec<SessionAction>;

/// What a task knows when its process starts.
#[derive(Clone, Debug)]
pub struct TaskSessionConfig {
    /// The job.
    pub job: JobName,
    /// The task.
    pub info: TaskInfo,
    /// The assigners to ask for the leader.
    pub assigners: Vec<Address>,
    /// The last assignment of the process before this one.
    pub cached: Option<Arc<Assignment>>,
    /// What the application does with its slices when the lease expires.
    pub after_lapse: AfterSession,
    /// Whether only the application's memory has the state of its keys. Another cluster would give
    /// those keys new owners, so in an exclusive job such a task stays with its own.
    pub has_only_copy: bool,
    /// The margin for the drift of clocks.
    pub margin: Margin,
}

/// The task's end of a session.
#[derive(Clone, Debug)]
pub struct TaskSession {
    info: TaskInfo,
    after_lapse: AfterSession,
    has_only_copy: bool,
    /// See [`Opening::home_cluster`](crate::session::Opening::home_cluster).
    home_cluster: Option<u64>,
    link: LeaderLink,
    registration: Registration,
    holder: LeaseHolder,
    departures: Departures,
    /// The newest assignment. The application may still be installing an older one.
    known: Arc<Assignment>,
    /// Why the leader does not hear from the task.
    problem: Option<SessionProblem>,
    drain: DrainStage,
    is_hung: bool,
}

/// How far a task has come on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainStage {
    /// The task stays.
    Serving,
    /// The task has asked the leader to move its slices.
    Asked {
        /// Whether all slices should move at once.
        hurry: bool,
    },
    /// The task has no slices left in the assignment.
    Done,
    /// No other task can take the slices.
    NoTaker,
}

impl TaskSession {
    /// Creates the session of a new process. Its first tick is due at once.
    pub fn new(config: TaskSessionConfig) -> Self {
        let TaskSessionConfig { job, info, assigners, cached, after_lapse, has_only_copy, margin } =
            config;
        Self {
            link: LeaderLink::new(assigners, info.incarnation),
            registration: Registration::of_restarted(&info, cached),
            holder: LeaseHolder::new(margin),
            departures: Departures::default(),
            known: Arc::new(Assignment::new(job, Generation::ZERO)),
            problem: Some(SessionProblem::Starting),
            drain: DrainStage::Serving,
            is_hung: false,
            info,
            after_lapse,
            has_only_copy,
            home_cluster: None,
        }
    }

    /// Handles an event.
    pub fn handle(&mut self, now: Time, event: SessionEvent, out: &mut Vec<SessionAction>) {
        // An expired lease closes all streams, so their last events do not count.
        self.drive_holder(|holder, out| holder.tick(now, out), out);
        match event {
            SessionEvent::Stream(stream, assigner, event) => {
                if let Some(role) = self.link.role_of(stream) {
                    self.handle_stream_event(now, role, assigner, event, out);
                }
            }
            SessionEvent::AssignedByOthers(next) => {
                if self.trusts_others() && self.link.assigner().is_none() {
                    self.take_assignment(now, next, None, out);
                }
            }
            SessionEvent::Prepared(id) => self.notify_holder(now, LeaseEvent::Prepared(id), out),
            SessionEvent::Sealed(began, keys) => {
                let answers = self.departures.seal(began, keys);
                self.send_all(answers, out);
            }
            SessionEvent::Declined(began, range) => {
                let answers = self.departures.decline(began, range);
                self.send_all(answers, out);
            }
            SessionEvent::Released(id) => self.notify_holder(now, LeaseEvent::Released(id), out),
            SessionEvent::LeaseFoundExpired => {
                if let Some(session) = self.holder.session() {
                    self.notify_holder(now, LeaseEvent::Ended, out);
                    self.on_lapsed(session, out);
                }
            }
            SessionEvent::Drain { hurry, has_slices } => self.drain(now, hurry, has_slices, out),
        }
        self.tick(now, out);
    }

    /// Does all work that is due.
    pub fn tick(&mut self, now: Time, out: &mut Vec<SessionAction>) {
        self.drive_holder(|holder, out| holder.tick(now, out), out);
        if self.link.take_due_heartbeat(now) {
            self.send_heartbeat(now, out);
        }
        // A new session would get slices, which a task that has drained must not take.
        let has_left = self.drain == DrainStage::Done && self.id().is_none();
        if self.link.may_dial(now) && !has_left {
            self.dial(now, out);
        }
    }

    /// Returns when to call `tick` next.
    pub fn deadline(&self) -> Time {
        let link = self.link.deadline();
        self.holder.deadline().map_or(link, |lease_end| lease_end.min(link))
    }

    /// Sets whether the application hangs. Meanwhile the task neither sends heartbeats nor
    /// attaches, because both would claim that it is alive.
    pub const fn set_hung(&mut self, is_hung: bool) {
        self.is_hung = is_hung;
    }

    /// Drops all slices, because the task stops. The shell sends [`TaskMessage::Leave`] once the
    /// application has let them go, and passes on no more events.
    pub fn stop(&mut self, out: &mut Vec<SessionAction>) {
        self.drop_slices(AfterSession::Release, out);
    }

    /// Returns this process's session.
    pub const fn id(&self) -> Option<SessionId> {
        self.registration.session()
    }

    /// Returns the newest assignment.
    pub const fn known(&self) -> &Arc<Assignment> {
        &self.known
    }

    /// Returns the lease holder, which knows the slices that the task may serve.
    pub const fn holder(&self) -> &LeaseHolder {
        &self.holder
    }

    /// Returns the time between heartbeats.
    pub const fn heartbeat(&self) -> Duration {
        self.link.heartbeat
    }

    /// Returns how far the task has come on its way out.
    pub const fn drain_stage(&self) -> DrainStage {
        self.drain
    }

    // --- Finding the leader.

    fn dial(&mut self, now: Time, out: &mut Actions) {
        if self.is_hung {
            if self.link.assigner().is_none() {
                self.note_hang(out);
            }
        } else if let Some((stream, attempt)) = self.link.dial(now) {
            let opening = self.registration.opening(&self.info, &self.known, self.home_cluster);
            let timeout = self.attempt_timeout();
            out.push(SessionAction::Open(NewStream { stream, attempt, opening, timeout }));
        } else if self.link.is_paused() {
            self.stand_in(now, out);
        }
    }

    /// A new leader ends a session that does not come back within three heartbeats, and a node that
    /// is just starting may accept a connection without an answer. So there must be time to ask the
    /// next one.
    fn attempt_timeout(&self) -> Duration {
        match self.id() {
            Some(_) => {
                (self.link.heartbeat * 3 / 2).clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX)
            }
            None => ATTEMPT_TIMEOUT_MAX,
        }
    }

    /// Serves the slices of the previous process if no assigner answers. The callers still have the
    /// last assignment, and send their requests here.
    fn stand_in(&mut self, now: Time, out: &mut Actions) {
        if let Some(SessionProblem::Unreachable { .. } | SessionProblem::NoLeader(_)) = self.problem
            && let Some(assignment) = self.registration.stand_in()
        {
            out.push(SessionAction::StandIn);
            self.take_assignment(now, assignment, None, out);
            out.push(SessionAction::WatchOthers);
        }
    }

    fn handle_stream_event(
        &mut self,
        now: Time,
        role: StreamRole,
        assigner: Address,
        event: StreamEvent,
        out: &mut Actions,
    ) {
        match (role, event) {
            (_, StreamEvent::Broke(problem)) => {
                self.link.broke(role, assigner.clone(), out);
                if role != StreamRole::Detour {
                    self.detach(SessionProblem::Unreachable { address: assigner, problem }, out);
                }
            }
            (
                StreamRole::Attempt | StreamRole::Detour,
                StreamEvent::Message(LeaderMessage::Attached(settings)),
            ) => self.on_attached(now, assigner, settings, out),
            (StreamRole::Detour, event) => {
                // Ignore a refusal here, because the connection will get it too.
                if let StreamEvent::Message(LeaderMessage::Redirect(leader)) = event {
                    self.link.redirected(leader);
                }
                self.link.close_attempt(out);
            }
            (_, StreamEvent::Denied(why)) => {
                self.link.hang_up(out);
                self.detach(SessionProblem::denied(assigner, &why), out);
            }
            (_, StreamEvent::Message(LeaderMessage::Redirect(leader))) => {
                self.link.hang_up(out);
                if role == StreamRole::Connection || leader.is_none() {
                    self.detach(SessionProblem::NoLeader(assigner), out);
                }
                self.link.redirected(leader);
            }
            (_, StreamEvent::Message(LeaderMessage::Refused(refusal))) => {
                self.on_refused(now, assigner, refusal, out);
            }
            (StreamRole::Attempt, _) => {
                let broke = StreamEvent::Broke("its first reply was unexpected".to_owned());
                self.handle_stream_event(now, role, assigner, broke, out);
            }
            (StreamRole::Connection, StreamEvent::Message(message)) => {
                self.handle_message(now, &message, out);
            }
            (StreamRole::Connection, StreamEvent::Full(next)) => {
                self.take_assignment(now, next, None, out);
            }
            (StreamRole::Connection, StreamEvent::Delta(delta)) => {
                match delta.apply_to(&self.known) {
                    Ok(next) => self.take_assignment(now, Arc::new(next), Some(delta), out),
                    Err(_) => self.send(TaskMessage::Resync, out),
                }
            }
        }
    }

    fn on_attached(
        &mut self,
        now: Time,
        assigner: Address,
        settings: SessionSettings,
        out: &mut Actions,
    ) {
        let SessionSettings { session, lease, .. } = settings;
        self.link.attached(now, assigner.clone(), &settings, self.holder.last_request(), out);
        let before = std::mem::replace(&mut self.registration, Registration::Registered(session));
        if before.stands_in() {
            // The leader may belong to another cluster than the sources of that assignment.
            self.forget_assignment();
        }
        self.problem = None;
        out.push(SessionAction::Attached(assigner, settings));
        if lease.is_some() && before.session() != Some(session) {
            out.push(SessionAction::BeginLease(session));
        }
        self.notify_holder(now, LeaseEvent::Connected { session, lease }, out);
        if let DrainStage::Asked { hurry } = self.drain {
            self.send(TaskMessage::Drain { hurry }, out);
        }
    }

    fn on_refused(&mut self, now: Time, by: Address, refusal: Refusal, out: &mut Actions) {
        self.link.hang_up(out);
        let cause = match (refusal.code, self.id()) {
            (RefusalCode::NoSuchSession, Some(session)) => {
                self.link.ask_next(by);
                self.notify_holder(now, LeaseEvent::Ended, out);
                return self.end(SessionProblem::Ended(session), AfterSession::Release, out);
            }
            (RefusalCode::NameTaken, _) => RefusalCause::NameTaken,
            _ => RefusalCause::Other,
        };
        self.link.refused(&by, cause);
        self.detach(refusal.into(), out);
    }

    /// Returns true if the task serves without a lease. Then any source's assignment is good
    /// enough, because two tasks may serve a slice for a moment. The ownership of exclusive slices
    /// comes only from the session's own stream.
    const fn trusts_others(&self) -> bool {
        self.registration.served_session().is_some() && !self.holder.has_lease()
    }

    fn detach(&mut self, problem: SessionProblem, out: &mut Actions) {
        if self.trusts_others() && problem != SessionProblem::Hung {
            out.push(SessionAction::WatchOthers);
        }
        self.problem = Some(problem.clone());
        out.push(SessionAction::Detached(problem));
    }

    fn note_hang(&mut self, out: &mut Actions) {
        if self.problem != Some(SessionProblem::Hung) {
            self.detach(SessionProblem::Hung, out);
        }
    }

    // --- While attached.

    /// Without a connection the message is dropped. Each message that matters is repeated after the
    /// next attach.
    fn send(&self, message: TaskMessage, out: &mut Actions) {
        if self.link.assigner().is_some() {
            out.push(SessionAction::Send(message));
        }
    }

    fn send_all(&self, messages: Vec<TaskMessage>, out: &mut Actions) {
        messages.into_iter().for_each(|message| self.send(message, out));
    }

    fn send_heartbeat(&mut self, now: Time, out: &mut Actions) {
        out.push(SessionAction::ProbeApplication);
        let (Some(assigner), Some(session)) = (self.link.assigner().cloned(), self.id()) else {
            return;
        };
        if self.is_hung {
            self.link.pause_heartbeats();
            return self.note_hang(out);
        }
        if self.link.close_if_silent(now, out) {
            return self.detach(SessionProblem::Silent(assigner), out);
        }
        if self.problem.take().is_some() {
            out.push(SessionAction::Recovered(assigner, session));
        }
        self.link.note_heartbeat(now);
        self.drive_holder(|holder, out| holder.heartbeat(now, out), out);
        self.send_all(self.departures.answers(), out);
    }

    fn handle_message(&mut self, now: Time, message: &LeaderMessage, out: &mut Actions) {
        match *message {
            LeaderMessage::Grant { request, generation } => {
                self.link.granted(now, request);
                if let (Some(session), Some(generation)) = (self.id(), generation) {
                    let granted = LeaseEvent::Granted { session, request, generation };
                    self.notify_holder(now, granted, out);
                }
            }
            LeaderMessage::Drained { alone } if matches!(self.drain, DrainStage::Asked { .. }) => {
                self.drain = if alone { DrainStage::NoTaker } else { DrainStage::Done };
            }
            LeaderMessage::Attached(settings) if Some(settings.session) == self.id() => {
                self.link.set_heartbeat(now, settings.heartbeat);
                out.push(SessionAction::SettingsChanged(settings));
            }
            // An operator's drain, or a message that makes no sense here.
            _ => {}
        }
    }

    /// Takes an assignment, unless it is older: then the leader will soon catch up.
    fn take_assignment(
        &mut self,
        now: Time,
        next: Arc<Assignment>,
        delta: Option<Arc<Delta>>,
        out: &mut Actions,
    ) {
        if next.job != self.known.job || next.generation < self.known.generation {
            return;
        }
        self.known = Arc::clone(&next);
        if self.has_only_copy && self.holder.has_lease() {
            self.home_cluster = Some(next.generation.incarnation);
        }
        out.push(SessionAction::Publish(Arc::clone(&next), delta));
        self.notify_holder(now, LeaseEvent::Assigned(Arc::clone(&next)), out);
        if !self.holder.has_lease() {
            out.push(SessionAction::Install(self.registration.served_session(), next));
        } else if let Some(me) = self.id()
            && self.info.abilities.finish_within.is_some()
        {
            // After the holder's actions, so that a key that has moved does not open here.
            let answers = self.departures.follow(me, &next, out);
            self.send_all(answers, out);
        }
    }

    fn notify_holder(&mut self, now: Time, event: LeaseEvent, out: &mut Actions) {
        self.drive_holder(|holder, out| holder.handle(now, event, out), out);
    }

    /// Calls the lease holder. Sends its messages, and passes its other actions on.
    fn drive_holder(
        &mut self,
        call: impl FnOnce(&mut LeaseHolder, &mut Vec<LeaseAction>),
        out: &mut Actions,
    ) {
        let mut actions = Vec::new();
        call(&mut self.holder, &mut actions);
        for action in actions {
            match action {
                LeaseAction::Renew(request) => self.send(TaskMessage::Heartbeat(request), out),
                LeaseAction::Ready(id) => self.send(TaskMessage::Ready(id), out),
                LeaseAction::Acknowledge(id) => self.send(TaskMessage::Acknowledge(id), out),
                LeaseAction::LeaseExpired(session) => self.on_lapsed(session, out),
                // `DropSlices` follows, and says what becomes of the slices.
                LeaseAction::Hold(_) if self.holder.session().is_none() => {}
                action => out.push(SessionAction::Lease(action)),
            }
        }
    }

    // --- The end of a session.

    fn drain(&mut self, now: Time, hurry: bool, has_slices: bool, out: &mut Actions) {
        let is_new_request = match self.drain {
            DrainStage::Serving => true,
            DrainStage::Asked { hurry: was_hurried } => hurry && !was_hurried,
            DrainStage::Done | DrainStage::NoTaker => false,
        };
        if is_new_request {
            self.drain = DrainStage::Asked { hurry };
            self.send(TaskMessage::Drain { hurry }, out);
        }

        // A task without slices can leave silently. If it is registered, the leader will find it
        // lost. But a task that has retained state may get its slices back.
        if self.link.assigner().is_none() && !has_slices && !self.resumes_drain() {
            self.drain = DrainStage::Done;
            self.link.hang_up(out);
            self.notify_holder(now, LeaseEvent::Ended, out);
            if self.registration.served_session().is_some() {
                self.drop_slices(AfterSession::Release, out);
            }
        }
    }

    /// Handles the end of the lease. No other task owns the slices before the leader ends this
    /// session too, so this task may get them back.
    fn on_lapsed(&mut self, session: SessionId, out: &mut Actions) {
        self.link.hang_up(out);
        self.registration = Registration::Lapsed(session);
        let stays = self.drain == DrainStage::Serving || self.resumes_drain();
        let after = if stays { self.after_lapse } else { AfterSession::Release };
        self.end(SessionProblem::Lapsed(session), after, out);
    }

    /// Returns true if the task's drain goes on in a new session after the lease has expired. Only
    /// a move can save state that is carried. A gate gains nothing by that, because it has let its
    /// server evict all keys before the lease's end.
    fn resumes_drain(&self) -> bool {
        matches!(self.drain, DrainStage::Asked { .. }) && self.info.abilities.is_keyed()
    }

    /// Drops the slices of an ended session. The next attempt registers a new one, but a draining
    /// task that has released its slices is done.
    fn end(&mut self, why: SessionProblem, after: AfterSession, out: &mut Actions) {
        self.drop_slices(after, out);
        self.detach(why, out);
        if self.drain != DrainStage::Serving && after == AfterSession::Release {
            self.drain = DrainStage::Done;
        }
    }

    fn drop_slices(&mut self, after: AfterSession, out: &mut Actions) {
        self.registration.end();
        self.departures = Departures::default();
        if after == AfterSession::Release {
            self.home_cluster = None;
        }
        // If the leader does not know the session, it may belong to a new cluster with lower
        // generations. So its next assignment counts, whatever was known before.
        out.push(SessionAction::DropSlices(self.forget_assignment(), after));
    }

    /// Returns the newest assignment, and goes on without any.
    fn forget_assignment(&mut self) -> Arc<Assignment> {
        let none = Assignment::new(self.known.job.clone(), Generation::ZERO);
        std::mem::replace(&mut self.known, Arc::new(none))
    }
}
