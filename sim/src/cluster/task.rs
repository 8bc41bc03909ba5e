//! A simulated task: the shell of `core`'s [`TaskSession`] on the virtual clock.
//!
//! `slice_worker.rs` is the application, which works on the slices.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::consent::{OwnerAnswer, consent_within};
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::report::Report;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{SessionId, TaskInfo};
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::{LeaseAction, Margin};
use mandoline_core::session::{
    AfterSession, DrainStage, LeaderMessage, SessionAction, SessionEvent, SessionProblem,
    StreamEvent, TaskMessage, TaskSession, TaskSessionConfig,
};
use rand::{Rng, RngExt};

use crate::check::Observation;
use crate::cluster::environment::{Environment, ProcessEvent, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::finishing_slices::FINISH_LIMIT;
use crate::cluster::flaw::Flaw;
use crate::cluster::load_profile::LoadProfile;
use crate::cluster::messages::{Datagram, address_of, machine_at};
use crate::cluster::slice_worker::SliceWorker;
use crate::cluster::task_streams::TaskStreams;

/// The time between two heartbeats, unless a short lease needs more.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(1);
/// The time between two reports.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(5);

/// The number of old acknowledgements that a task may send again.
const OLD_ACKNOWLEDGEMENTS_MAX: usize = 8;

/// A simulated task.
#[derive(Debug)]
pub(crate) struct SimulatedTask {
    config: TaskSessionConfig,
    session: TaskSession,
    streams: TaskStreams,
    work: SliceWorker,
    /// True if the task may own more than at the last check.
    has_gained: bool,
    next_report: Time,
    has_left: bool,
    /// The newest acknowledged hand-offs.
    acknowledged: BTreeSet<HandOffId>,
}

impl SimulatedTask {
    /// Makes a task that has never run. If it `finishes`, its slices move only with its consent.
    pub(crate) fn new(
        machine_id: usize,
        name: TaskName,
        job: JobName,
        assigners: usize,
        finishes: bool,
    ) -> Self {
        let mut info =
            TaskInfo { prepares: true, ..TaskInfo::new(name, 0, address_of(machine_id)) };
        if finishes {
            info.abilities.finish_within = Some(FINISH_LIMIT);
        }
        Self::with_config(TaskSessionConfig {
            job,
            info,
            assigners: (0..assigners).map(address_of).collect(),
            cached: None,
            after_lapse: AfterSession::Retain,
            has_only_copy: false,
            margin: Margin::STANDARD,
        })
    }

    fn with_config(config: TaskSessionConfig) -> Self {
        Self {
            session: TaskSession::new(config.clone()),
            config,
            streams: TaskStreams::default(),
            work: SliceWorker::default(),
            has_gained: false,
            next_report: Time::ZERO,
            has_left: false,
            acknowledged: BTreeSet::new(),
        }
    }

    /// Starts a new process, without any state of the one before.
    pub(crate) fn start(&mut self, env: &mut Environment) {
        let mut config = self.config.clone();
        config.info.incarnation = env.prng.next_u64();
        if env.flaw == Some(Flaw::NoMargin) {
            config.margin = Margin::NONE;
        }
        *self = Self { next_report: env.clock() + REPORT_EVERY, ..Self::with_config(config) };
        env.check(&Observation::Started(env.machine_id));
        self.wake(env);
    }

    /// Returns the assignment that it holds.
    pub(crate) const fn known(&self) -> &Arc<Assignment> {
        self.session.known()
    }

    /// Returns true if the task drained and stopped.
    pub(crate) const fn is_gone(&self) -> bool {
        self.has_left
    }

    /// Returns the name under which the task registers.
    pub(crate) const fn name(&self) -> &TaskName {
        &self.config.info.name
    }

    /// Returns true if the task wants to stop, and takes no new slices.
    pub(crate) fn is_draining(&self) -> bool {
        self.session.drain_stage() != DrainStage::Serving
    }

    /// Returns true if it has a session.
    pub(crate) const fn has_session(&self) -> bool {
        self.session.id().is_some()
    }

    /// Returns true if the task may own more than at the last call.
    pub(crate) const fn take_gained(&mut self) -> bool {
        std::mem::replace(&mut self.has_gained, false)
    }

    /// Returns the keys that the task believes to own, by its own clock: its slices, and the keys
    /// of valid guards.
    pub(crate) fn claimed_slices(&self, now: Time) -> Vec<Slice> {
        let holder = self.session.holder();
        let held = self.work.held.iter().map(|held| held.slice);
        let held = held.filter(|slice| holder.believes_it_owns(now, slice.first()));
        let guarded = self.work.guards.valid_keys(holder, now);
        held.chain(guarded.map(|key| Slice::new(key, key).expect("a key is a slice"))).collect()
    }

    /// Returns the slices for which it accepts new requests.
    pub(crate) fn served_slices(&self, now: Time) -> impl Iterator<Item = Slice> {
        let held = self.work.held.iter().map(|held| held.slice);
        let accepted = held.filter(move |slice| self.session.holder().accepts(now, slice.first()));
        accepted.flat_map(|slice| self.work.finishing.unsealed(slice))
    }

    /// Handles an event, a datagram or a stream message.
    pub(crate) fn handle(
        &mut self,
        env: &mut Environment,
        profile: &LoadProfile,
        input: ProcessInput,
    ) {
        // First notice a lease that has ended, before the application does any work.
        self.drive(env, TaskSession::tick);
        let event = match input {
            ProcessInput::Message(stream, message) => self.streams.receive(stream, Some(message)),
            ProcessInput::StreamClosed(stream) => self.streams.receive(stream, None),
            ProcessInput::Event(ProcessEvent::Drain) => {
                Some(SessionEvent::Drain { hurry: false, has_slices: !self.work.held.is_empty() })
            }
            ProcessInput::Event(ProcessEvent::Wake) => {
                self.report(env, profile);
                self.streams.timed_out(env.clock())
            }
            ProcessInput::Event(ProcessEvent::GuardDone(guard)) => {
                self.work.finish_request(env, self.session.holder(), guard);
                None
            }
            ProcessInput::Datagram(from, datagram) => {
                self.handle_datagram(env, from, datagram);
                None
            }
            ProcessInput::Event(_) => None,
        };
        if let Some(event) = event {
            self.notify_session(env, event);
        }

        for event in self.work.tick(env, self.is_draining()) {
            self.notify_session(env, event);
        }
        match self.session.drain_stage() {
            DrainStage::Done if self.work.held.is_empty() => self.leave(env),
            DrainStage::NoTaker => self.leave(env),
            _ => self.wake(env),
        }
    }

    fn handle_datagram(&mut self, env: &mut Environment, from: usize, datagram: Datagram) {
        let Datagram::Request(key) = datagram else {
            return self.work.handle_datagram(env, self.session.id(), from, datagram);
        };
        env.tally.count(CountedEvent::Requests);
        if !self.work.request(env, self.session.holder(), key) {
            env.send_datagram(from, Datagram::Misdirected(self.known().generation));
        }
        self.has_gained |= env.flaw == Some(Flaw::GrantGivesBack);
    }

    fn notify_session(&mut self, env: &mut Environment, event: SessionEvent) {
        if let SessionEvent::Stream(_, _, StreamEvent::Message(LeaderMessage::Grant { .. })) = event
        {
            self.work.record_grant(env);
        }
        self.drive(env, |session, now, out| session.handle(now, event, out));
    }

    /// Calls the session, and carries out its actions.
    fn drive(
        &mut self,
        env: &mut Environment,
        call: impl FnOnce(&mut TaskSession, Time, &mut Vec<SessionAction>),
    ) {
        let now = env.clock();
        let mut actions = Vec::new();
        call(&mut self.session, now, &mut actions);
        actions.into_iter().for_each(|action| self.perform(env, action));
        if self.session.holder().deadline().is_some_and(|until| now < until) {
            self.work.serve(env);
        }
    }

    fn perform(&mut self, env: &mut Environment, action: SessionAction) {
        match action {
            SessionAction::Open(new) => self.streams.open(env, new),
            SessionAction::Send(message) => self.send(env, message),
            SessionAction::Close(stream) => self.streams.close(env, |open| open == stream),
            SessionAction::Attached(_, settings) => {
                env.record(None, || format!("is attached as {}", settings.session));
                self.streams.attached();
            }
            SessionAction::Detached(SessionProblem::Lapsed(session)) => {
                env.record(None, || format!("sees that its lease for {session} has ended"));
                env.tally.count(CountedEvent::Expiries);
            }
            SessionAction::Detached(SessionProblem::Ended(_)) => {
                env.record(None, || "learns that its session has ended".to_owned());
            }
            SessionAction::Publish(assignment, _) => {
                env.tally.count(CountedEvent::Installs);
                env.check(&Observation::Holds { process: env.machine_id, assignment: &assignment });
            }
            SessionAction::Lease(action) => self.perform_on_slices(env, action),
            SessionAction::Finish(began, slice) => {
                env.record(Some(slice), || format!("begins to finish {slice}"));
                self.work.finishing.begin(env.clock(), began, slice);
            }
            SessionAction::Unseal(keys) => self.work.finishing.unseal(keys),
            SessionAction::DropSlices(_, after) => self.work.end(env, after),
            // The application never hangs, and takes its slices from `Hold` in both kinds of job.
            // The task has no cache, and watches only the leader.
            SessionAction::ProbeApplication
            | SessionAction::SettingsChanged(_)
            | SessionAction::Detached(_)
            | SessionAction::Recovered(..)
            | SessionAction::StandIn
            | SessionAction::WatchOthers
            | SessionAction::BeginLease(_)
            | SessionAction::Install(..) => {}
        }
    }

    fn perform_on_slices(&mut self, env: &mut Environment, action: LeaseAction) {
        match (action, self.session.id()) {
            (LeaseAction::Extend(_), _) => self.has_gained = true,
            (LeaseAction::Hold(held), Some(session)) => {
                self.has_gained = true;
                self.work.hold(env, session, self.session.known(), held);
            }
            (LeaseAction::Prepare(incoming), _) => {
                let from = incoming.from.and_then(|from| self.machine_of(from));
                self.work.imports.begin(env.clock(), incoming, from);
            }
            (LeaseAction::Release(departing), Some(session)) => {
                env.record(Some(departing.slice), || format!("begins to release {}", departing.id));
                self.check_consent(env, departing.slice);
                let to = self.machine_of(departing.to).unwrap_or(env.machine_id);
                self.work.release(departing, to, session);
            }
            (LeaseAction::Resume(id), _) => self.work.resume(env, id),
            (LeaseAction::Arrived(id), _) => self.work.imports.arrive(id),
            (LeaseAction::Discard(id), _) => self.work.imports.discard(id, env.flaw),
            // The old owner sends its state unasked, so `Fetch` needs no work.
            _ => {}
        }
    }

    /// Shows the checks a release, if it needed this task's consent.
    fn check_consent(&self, env: &mut Environment, slice: Slice) {
        let transit = self.known().get(slice.first()).1.transit.as_deref();
        if transit.is_some_and(|transit| consent_within(self.known(), transit).is_some()) {
            env.tally.count(CountedEvent::Consents);
            let is_busy = self.work.guards.any_in(slice);
            env.check(&Observation::ReleasesByConsent { process: env.machine_id, slice, is_busy });
        }
    }

    fn send(&mut self, env: &mut Environment, mut message: TaskMessage) {
        if let TaskMessage::Answer(_, answer) = &mut message
            && env.flaw == Some(Flaw::ClearsBusyKeys)
        {
            *answer = OwnerAnswer::Clear;
        }
        let is_heartbeat = matches!(message, TaskMessage::Heartbeat(_));
        if let TaskMessage::Acknowledge(id) = message
            && self.acknowledged.insert(id)
        {
            env.record(None, || format!("has released {id}"));
        }
        self.streams.send(env, message);
        if is_heartbeat {
            self.resend_old_message(env);
        }
    }

    /// Sends an old acknowledgement again, as a very late datagram would arrive. The leader must
    /// ignore it.
    fn resend_old_message(&mut self, env: &mut Environment) {
        if self.acknowledged.len() > OLD_ACKNOWLEDGEMENTS_MAX {
            self.acknowledged.pop_first();
        }
        if env.prng.random_range(0..4_u64) == 0
            && let Some(id) = self.acknowledged.last().copied()
        {
            self.streams.send(env, TaskMessage::Ready(id));
            self.streams.send(env, TaskMessage::Acknowledge(id));
        }
    }

    /// Sends a load report, if one is due.
    fn report(&mut self, env: &mut Environment, profile: &LoadProfile) {
        if env.clock() < self.next_report {
            return;
        }
        self.next_report = env.clock() + REPORT_EVERY;
        let Some(session) = self.session.id() else { return };
        let held = self.work.held.iter();
        let loads: Vec<_> = held.map(|held| (held.slice, profile.of(held.slice))).collect();
        let report = Report::new(session, self.known().generation, REPORT_EVERY, loads);
        let report = report.try_into().expect("the slices are in order");
        self.streams.send(env, TaskMessage::Report(Box::new(report)));
    }

    fn leave(&mut self, env: &mut Environment) {
        env.record(None, || "leaves".to_owned());
        self.drive(env, |session, _, out| session.stop(out));
        self.streams.send(env, TaskMessage::Leave { crashed: false });
        self.streams.close(env, |_| true);
        self.has_left = true;
    }

    fn wake(&self, env: &mut Environment) {
        let others = [self.streams.deadline(), self.work.deadline(), Some(self.next_report)];
        env.wake_at(others.into_iter().flatten().fold(self.session.deadline(), Time::min));
    }

    fn machine_of(&self, session: SessionId) -> Option<usize> {
        self.known().tasks.get(&session).map(|task| machine_at(&task.info.address))
    }
}
