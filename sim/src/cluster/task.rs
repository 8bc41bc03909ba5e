//! A simulated task: its session with the leader, and the lease holder that decides which slices it
//! may serve.
//!
//! The counterpart of `router-lib/src/session.rs` on the virtual clock. The task finds the leader
//! and registers once. It attaches the same session again over each new stream, sends heartbeats
//! and reports, and drains before it stops. `slice_worker.rs` does the work on its slices.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::Assignment;
use mandoline_core::dialer::RefusalCause;
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::HandOffId;
use mandoline_core::lease::{LeaseAction, LeaseEvent, LeaseHolder, Margin};
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::report::Report;
use mandoline_core::slice::Slice;
use mandoline_core::task::{SessionId, TaskInfo};
use mandoline_core::time::Time;
use rand::{Rng, RngExt};

use crate::check::Observation;
use crate::cluster::environment::{Environment, ProcessEvent, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::leader_link::{HERE, LeaderLink};
use crate::cluster::load_profile::LoadProfile;
use crate::cluster::messages::{Datagram, SessionRefusal, StreamMessage};
use crate::cluster::network::SimulatedStreamId;
use crate::cluster::slice_worker::SliceWorker;

/// The time between two heartbeats, unless a short lease needs more.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(1);
/// The time between two reports.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(5);

/// The number of old acknowledgements that a task may send again.
const OLD_WORDS: usize = 8;

/// A simulated task.
#[derive(Debug)]
pub(crate) struct SimulatedTask {
    job: JobName,
    info: TaskInfo,
    assigners: usize,
    link: LeaderLink,
    holder: LeaseHolder,
    work: SliceWorker,
    /// A session whose lease ended, until the next one begins.
    stopped: Option<SessionId>,
    /// True if the task may own more than at the last check.
    gained: bool,
    /// The newest assignment from the stream of the session.
    known: Arc<Assignment>,
    next_report: Time,
    leaving: DrainStage,
    /// The newest acknowledged hand-offs.
    acknowledged: BTreeSet<HandOffId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainStage {
    No,
    Asked,
    Done,
}

impl SimulatedTask {
    /// Makes a task that has never run.
    pub(crate) fn new(place: usize, name: TaskName, job: JobName, assigners: usize) -> Self {
        let address = format!("task:{place}").parse().expect("it is a host and a port");
        let known = Assignment::new(job.clone(), Generation::ZERO);
        Self {
            job,
            info: TaskInfo::new(name, 0, address),
            assigners,
            link: LeaderLink::new(assigners, 0),
            holder: LeaseHolder::new(Margin::STANDARD),
            work: SliceWorker::default(),
            stopped: None,
            gained: false,
            known: Arc::new(known),
            next_report: Time::ZERO,
            leaving: DrainStage::No,
            acknowledged: BTreeSet::new(),
        }
    }

    /// Starts a new process, without any state of the one before.
    pub(crate) fn start(&mut self, ground: &mut Environment) {
        let now = ground.clock();
        let link = LeaderLink::new(self.assigners, ground.prng.next_u64());
        let name = self.info.name.clone();
        let job = self.job.clone();
        *self = Self { link, ..Self::new(ground.place, name, job, self.assigners) };
        if ground.flaw == Some(Flaw::NoMargin) {
            self.holder = LeaseHolder::new(Margin::NONE);
        }
        self.info.incarnation = ground.prng.next_u64();
        self.info.prepares = true;
        self.next_report = now + REPORT_EVERY;
        ground.check(&Observation::Started(ground.place));
        self.wake(ground);
    }

    /// Returns the assignment that it holds.
    pub(crate) const fn known(&self) -> &Arc<Assignment> {
        &self.known
    }

    /// Returns true if the task drained and stopped.
    pub(crate) fn is_gone(&self) -> bool {
        self.link.has_ended()
    }

    /// Returns the name under which the task registers.
    pub(crate) const fn name(&self) -> &TaskName {
        &self.info.name
    }

    /// Returns true if the task wants to stop, and takes no new slices.
    pub(crate) fn is_draining(&self) -> bool {
        self.leaving != DrainStage::No
    }

    /// Returns true if it has a session.
    pub(crate) const fn has_session(&self) -> bool {
        self.holder.session().is_some()
    }

    /// Returns true if the task may own more than at the last call.
    pub(crate) const fn take_gained(&mut self) -> bool {
        std::mem::replace(&mut self.gained, false)
    }

    /// Returns the keys that the task believes to own, by its own clock: its slices, and the keys
    /// of valid guards.
    pub(crate) fn believed_slices(&self, now: Time) -> Vec<Slice> {
        let held = self.work.held.iter().map(|held| held.slice);
        let held = held.filter(|slice| self.holder.believes_it_owns(now, slice.first()));
        let guarded = self.work.guards.valid_keys(&self.holder, now);
        held.chain(guarded.map(|key| Slice::new(key, key).expect("a key is a slice"))).collect()
    }

    /// Returns the slices for which it accepts new requests.
    pub(crate) fn served_slices(&self, now: Time) -> impl Iterator<Item = Slice> {
        let held = self.work.held.iter().map(|held| held.slice);
        held.filter(move |slice| self.holder.accepts(now, slice.first()))
    }

    /// Begins to drain.
    pub(crate) fn drain(&mut self, ground: &mut Environment) {
        if self.leaving == DrainStage::No {
            self.leaving = DrainStage::Asked;
            self.link.say(ground, StreamMessage::Drain);
        }
    }

    /// Handles an event, a datagram or a stream message.
    pub(crate) fn handle(
        &mut self,
        ground: &mut Environment,
        field: &LoadProfile,
        heard: ProcessInput,
    ) {
        let now = ground.clock();
        // First notice a lease that has ended, before any input is handled.
        self.tell(ground, |holder, out| holder.tick(now, out));
        match heard {
            ProcessInput::Message(stream, say) if self.link.is_open(stream) => {
                self.handle_message(ground, stream, say);
            }
            ProcessInput::Message(stream, ..) => ground.close(stream, HERE),
            ProcessInput::StreamClosed(stream) => self.link.broke(ground, stream),
            ProcessInput::Datagram(from, Datagram::Request(key)) => {
                ground.tally.count(CountedEvent::Requests);
                if !self.work.request(ground, &self.holder, key) {
                    let generation = self.known.generation;
                    ground.send_datagram(from, Datagram::Misdirected(generation));
                }
                self.gained |= ground.flaw == Some(Flaw::GrantGivesBack);
            }
            ProcessInput::Datagram(from, letter) => {
                self.work.handle_datagram(ground, self.holder.session(), from, letter);
            }
            ProcessInput::Event(ProcessEvent::GuardDone(guard)) => {
                self.work.done(ground, &self.holder, guard);
            }
            ProcessInput::Event(ProcessEvent::Wake) => self.tick(ground, field),
            _ => {}
        }
        for event in self.work.tick(ground) {
            self.tell_event(ground, event);
        }
        if self.leaving == DrainStage::Done && self.work.held.is_empty() {
            self.leave(ground);
        }
        self.search(ground);
        self.wake(ground);
    }

    fn tell_event(&mut self, ground: &mut Environment, event: LeaseEvent) {
        let now = ground.clock();
        self.tell(ground, |holder, out| holder.handle(now, event, out));
    }

    /// Passes input to the lease holder and carries out its actions.
    fn tell(
        &mut self,
        ground: &mut Environment,
        say: impl FnOnce(&mut LeaseHolder, &mut Vec<LeaseAction>),
    ) {
        let mut out = Vec::new();
        say(&mut self.holder, &mut out);
        for action in out {
            match action {
                LeaseAction::Renew(request) => self.link.say_heartbeat(ground, request),
                LeaseAction::Extend(_) => self.gained = true,
                LeaseAction::Hold(held) => {
                    self.gained = true;
                    // Without a session, the next action says what happens to the slices.
                    if self.holder.session().is_some() {
                        self.work.hold(ground, held);
                    }
                }
                LeaseAction::Prepare(coming) => {
                    let from = coming.from.and_then(|from| self.place_of(from));
                    self.work.imports.begin(ground.clock(), coming, from);
                }
                LeaseAction::Release(going) => {
                    ground.record(Some(going.slice), || format!("begins to release {}", going.id));
                    let to = self.place_of(going.to).unwrap_or(ground.place);
                    if let Some(by) = self.holder.session() {
                        self.work.release(going, to, by);
                    }
                }
                LeaseAction::Resume(id) => self.work.resume(ground, id),
                // The old owner sends its state unasked.
                LeaseAction::Fetch(_) => {}
                LeaseAction::Arrived(id) => self.work.imports.arrive(id),
                LeaseAction::Discard(id) => self.work.imports.discard(id, ground.flaw),
                LeaseAction::Ready(id) => self.link.say(ground, StreamMessage::Ready(id)),
                LeaseAction::Acknowledge(id) => {
                    self.acknowledged.insert(id);
                    ground.record(None, || format!("has released {id}"));
                    self.link.say(ground, StreamMessage::Acknowledge(id));
                }
                LeaseAction::LeaseExpired(session) => self.lapsed(ground, session),
            }
        }
        let now = ground.clock();
        if self.holder.deadline().is_some_and(|until| now < until) {
            self.work.serve(ground);
        }
    }

    fn lapsed(&mut self, ground: &mut Environment, session: SessionId) {
        ground.record(None, || format!("sees that its lease for {session} has ended"));
        ground.tally.count(CountedEvent::Expiries);
        self.work.lapse(ground);
        self.stopped = Some(session);
        if self.leaving != DrainStage::No {
            self.leaving = DrainStage::Done;
        }
        self.link.hang_up(ground);
    }

    fn place_of(&self, session: SessionId) -> Option<usize> {
        let task = self.known.tasks.get(&session)?;
        place(task.info.address.as_str())
    }

    fn wake(&self, ground: &mut Environment) {
        let Some(due) = self.link.deadline(self.next_report) else { return };
        let work = [self.work.deadline(), self.holder.deadline()];
        let due = work.into_iter().flatten().fold(due, Time::min);
        ground.wake_at(due);
    }

    fn tick(&mut self, ground: &mut Environment, field: &LoadProfile) {
        let now = ground.clock();
        if self.link.take_heartbeat(ground) {
            self.tell(ground, |holder, out| holder.heartbeat(now, out));
            self.resend_old_message(ground);
        }
        if self.link.is_attached() && self.next_report <= now {
            self.next_report = now + REPORT_EVERY;
            self.report(ground, field);
        }
    }

    /// Sends an old acknowledgement again, as a very late datagram would arrive. The leader must
    /// ignore it.
    fn resend_old_message(&mut self, ground: &mut Environment) {
        if self.acknowledged.len() > OLD_WORDS {
            self.acknowledged.pop_first();
        }
        if ground.prng.random_range(0..4_u64) == 0
            && let Some(id) = self.acknowledged.last().copied()
        {
            self.link.say(ground, StreamMessage::Ready(id));
            self.link.say(ground, StreamMessage::Acknowledge(id));
        }
    }

    fn report(&self, ground: &mut Environment, field: &LoadProfile) {
        let Some(session) = self.holder.session() else { return };
        let held = self.work.held.iter();
        let loads: Vec<_> = held.map(|held| (held.slice, field.of(held.slice))).collect();
        let report = Report::new(session, self.known.generation, REPORT_EVERY, loads);
        self.link.say(ground, StreamMessage::Report(Box::new(report)));
    }

    /// Looks for the leader if need be, with the session if there is one.
    fn search(&mut self, ground: &mut Environment) {
        let info = &self.info;
        let stopped = self.stopped;
        let session = self.holder.session();
        let known = Some(self.known.generation);
        self.link.search(ground, || match session {
            Some(session) => {
                StreamMessage::Attach { session, incarnation: info.incarnation, known }
            }
            None => StreamMessage::Register { info: Box::new(info.clone()), stopped },
        });
    }

    fn handle_message(
        &mut self,
        ground: &mut Environment,
        stream: SimulatedStreamId,
        say: StreamMessage,
    ) {
        let now = ground.clock();
        match say {
            StreamMessage::Attached { session, lease, is_relayed } => {
                self.link.attached(ground, is_relayed);
                self.stopped = None;
                self.tell_event(ground, LeaseEvent::Connected { session, lease });
                if self.leaving == DrainStage::Asked {
                    self.link.say(ground, StreamMessage::Drain);
                }
            }
            StreamMessage::Redirect(leader) => self.link.redirected(ground, stream, leader),
            // The connection will tell.
            StreamMessage::Refused(_) if self.link.is_second(stream) => {
                self.link.redirected(ground, stream, None);
            }
            StreamMessage::Refused(SessionRefusal::Ended) if self.holder.session().is_some() => {
                ground.record(None, || "learns that its session has ended".to_owned());
                self.tell_event(ground, LeaseEvent::Ended);
                self.work.end(ground);
                if self.leaving != DrainStage::No {
                    self.leaving = DrainStage::Done;
                }
                self.link.session_ended(ground, stream);
            }
            StreamMessage::Refused(SessionRefusal::Taken) => {
                self.link.refused(ground, stream, RefusalCause::NameTaken);
            }
            StreamMessage::Refused(_) => self.link.refused(ground, stream, RefusalCause::Other),
            StreamMessage::Grant { session, request, generation } => {
                self.link.answered(now, request == self.holder.last_request());
                self.work.granted(ground);
                self.tell_event(ground, LeaseEvent::Granted { session, request, generation });
            }
            StreamMessage::Full(assignment) => self.install(ground, assignment),
            StreamMessage::Delta(delta) => match delta.apply_to(&self.known) {
                Ok(next) => self.install(ground, Arc::new(next)),
                Err(_) => self.link.say(ground, StreamMessage::Resync),
            },
            StreamMessage::Drained if self.leaving == DrainStage::Asked => {
                self.leaving = DrainStage::Done;
            }
            _ => {}
        }
    }

    fn install(&mut self, ground: &mut Environment, next: Arc<Assignment>) {
        // An assignment never goes back: this leader has not caught up yet.
        if next.generation <= self.known.generation {
            return;
        }
        self.known = Arc::clone(&next);
        ground.tally.count(CountedEvent::Installs);
        ground.check(&Observation::Holds { who: ground.place, assignment: &next });
        self.tell_event(ground, LeaseEvent::Assigned(next));
    }

    fn leave(&mut self, ground: &mut Environment) {
        ground.record(None, || "leaves".to_owned());
        self.tell_event(ground, LeaseEvent::Ended);
        self.work.end(ground);
        self.link.say(ground, StreamMessage::Leave);
        self.link.end(ground);
    }
}

/// Returns the machine behind an address: its port is the number of the machine.
pub(crate) fn place(address: &str) -> Option<usize> {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok())
}
