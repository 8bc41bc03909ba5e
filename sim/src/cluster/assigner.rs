//! An assigner node: its log, the state it has applied, the leader while it leads, and its
//! subscribers.
//!
//! The counterpart of `assigner/src/leader_loop.rs` and `assigner/src/api/task.rs` on the virtual
//! clock. A session has one connection, the newest. A follower redirects tasks to the leader, or
//! relays them. A node turns an unknown session away only after it has confirmed its leadership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::Assignment;
use mandoline_core::command::{Command, EndReason};
use mandoline_core::delta::Delta;
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::{HandOffId, HandOffPhase, HandOffStep};
use mandoline_core::leader::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::lease::Margin;
use mandoline_core::name::JobName;
use mandoline_core::state::{ApplyResult, ClusterState, CommandError, CommandReply};
use mandoline_core::task::{SessionId, TaskInfo, TaskPhase};
use mandoline_core::time::{Time, jitter};
use mandoline_core::watch::{LEADERLESS_AFTER, LEADERLESS_STAY};
use rand::RngExt;

use crate::check::Observation;
use crate::cluster::applied_state::AppliedState;
use crate::cluster::environment::{Environment, ProcessEvent, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::messages::{Datagram, SessionRefusal, StreamMessage};
use crate::cluster::network::{SimulatedStreamId, StreamSide};
use crate::cluster::relay::SimulatedRelay;
use crate::cluster::replicated_log::SimulatedLog;

/// The assigner's side of a stream.
const HERE: StreamSide = 1;
/// The longest ordinary wait before a proposal enters the log.
const TURN_MICROS: u64 = 5_000;
/// The longest wait when other proposals are queued before it.
const QUEUE_MICROS: u64 = 2_000_000;
/// The time after which the leader gives a proposal up and plans again, as in the real assigner.
const PROPOSAL_PATIENCE: Duration = Duration::from_secs(5);

/// A simulated assigner node.
#[derive(Debug)]
pub(crate) struct SimulatedAssigner {
    log: SimulatedLog<LeadershipQuestion>,
    /// True while the disk writes entries of the log.
    syncing: bool,
    applied: AppliedState,
    leading: Option<LeaderTerm>,
    streams: BTreeMap<SimulatedStreamId, Subscriber>,
    relay: SimulatedRelay,
    /// Proposals by their place in the log, each with its term.
    proposals: BTreeMap<usize, (u64, ProposalOrigin)>,
}

#[derive(Debug)]
struct LeaderTerm {
    term: u64,
    leader: Leader,
    /// The newest stream of each session.
    session_streams: BTreeMap<SessionId, SimulatedStreamId>,
}

/// A task or clerk with an open stream to this node.
#[derive(Debug, Default)]
struct Subscriber {
    session: Option<SessionId>,
    known: Option<Generation>,
    /// True once it receives assignments.
    listens: bool,
    /// True if another node relays it.
    is_relayed: bool,
    /// The end of a watch that began while this node heard no leader.
    ends_at: Option<Time>,
}

/// The origin of a proposal, which gets its result.
#[derive(Debug)]
enum ProposalOrigin {
    Leader(Arc<Command>),
    Register { stream: SimulatedStreamId, info: Box<TaskInfo> },
    Drain(SimulatedStreamId),
    Nobody,
}

/// A question that needs confirmed leadership before the answer.
#[derive(Debug)]
enum LeadershipQuestion {
    /// The leader asks before it grants renewals.
    Leader,
    /// A task is back with a session that this node does not know: has it ended?
    Ended {
        stream: SimulatedStreamId,
        session: SessionId,
        incarnation: u64,
        known: Option<Generation>,
    },
}

impl SimulatedAssigner {
    /// Makes a node that has never run.
    pub(crate) fn new(place: usize, nodes: usize, job: JobName, founding: &[Arc<Command>]) -> Self {
        Self {
            log: SimulatedLog::new(place, nodes, founding),
            syncing: false,
            applied: AppliedState::new(job, ClusterState::default()),
            leading: None,
            streams: BTreeMap::new(),
            relay: SimulatedRelay::default(),
            proposals: BTreeMap::new(),
        }
    }

    /// Makes a node of a restored cluster that has never run.
    pub(crate) fn restored(place: usize, nodes: usize, job: JobName, state: ClusterState) -> Self {
        let applied = AppliedState::new(job.clone(), state);
        Self { applied, ..Self::new(place, nodes, job, &[]) }
    }

    /// Starts the node, for the first time or again.
    pub(crate) fn start(&mut self, ground: &mut Environment) {
        let now = ground.clock();
        ground.check(&Observation::Started(ground.place));
        self.applied.restart();
        if ground.machines[ground.place].life > 0 {
            self.log.restart(now, self.applied.count, &mut ground.prng);
        }
        self.syncing = false;
        self.leading = None;
        self.streams.clear();
        self.relay = SimulatedRelay::default();
        self.proposals.clear();
        self.settle(ground);
    }

    /// Returns the applied state.
    pub(crate) const fn state(&self) -> &ClusterState {
        &self.applied.state
    }

    /// Returns the newest assignment that was applied here.
    pub(crate) fn assignment(&self) -> Option<&Arc<Assignment>> {
        self.applied.assignment()
    }

    /// Returns the log.
    pub(crate) const fn log(&self) -> &SimulatedLog<impl Sized> {
        &self.log
    }

    /// Returns the leader's own state, while this node leads.
    pub(crate) fn leader(&self) -> Option<&Leader> {
        self.leading.as_ref().map(|leading| &leading.leader)
    }

    fn job(&self) -> JobName {
        self.applied.job.clone()
    }

    /// Handles an event, a datagram or a stream message.
    pub(crate) fn handle(&mut self, ground: &mut Environment, heard: ProcessInput) {
        let now = ground.clock();
        match heard {
            ProcessInput::Datagram(from, Datagram::Log { cluster, packet })
                if cluster == ground.cluster =>
            {
                self.log.handle(now, from, packet, &mut ground.prng);
            }
            ProcessInput::Event(ProcessEvent::Wake) => self.log.tick(now, &mut ground.prng),
            ProcessInput::Event(ProcessEvent::DiskSynced) => {
                self.syncing = false;
                self.log.synced();
            }
            ProcessInput::Event(ProcessEvent::PlanReady { term, plan }) => {
                if self.leading.as_ref().is_some_and(|leading| leading.term == term) {
                    let job = self.job();
                    let plan = *plan;
                    self.tell_leader(ground, LeaderEvent::Planned { job, plan });
                }
            }
            ProcessInput::Event(ProcessEvent::Proposed { term, command }) => {
                self.proposed(ground, term, command);
            }
            ProcessInput::Event(ProcessEvent::ProposalTimedOut { term, at }) => {
                // The outcome is unknown: the proposal may still be committed.
                if let Some((_, ProposalOrigin::Leader(command))) =
                    self.proposals.remove(&at).filter(|(of, _)| *of == term)
                {
                    self.tell_leader(ground, LeaderEvent::ProposalFailed(Command::clone(&command)));
                }
            }
            ProcessInput::Message(stream, say) => {
                if let Some(say) = self.relay.pass(ground, stream, say) {
                    self.handle_message(ground, stream, say);
                }
            }
            ProcessInput::StreamClosed(stream) => {
                self.relay.stream_closed(ground, stream);
                let is_relayed = self.streams.get(&stream).is_some_and(|it| it.is_relayed);
                self.stream_closed(ground, stream, is_relayed);
            }
            ProcessInput::Datagram(..) | ProcessInput::Event(_) => {}
        }
        self.settle(ground);
    }

    /// Follows the log: takes on its role, applies committed commands, sends and writes.
    fn settle(&mut self, ground: &mut Environment) {
        self.follow_role(ground);
        self.apply_agreed(ground);
        self.confirmed(ground);
        self.relay.follow(ground, self.log.leader());
        self.send_watchers_away(ground);
        if self.leading.is_some() {
            self.lead(ground, |leader, now, state, out| leader.tick(now, state, out));
        }
        if self.log.is_dirty() && !self.syncing {
            self.syncing = true;
            let takes = jitter(&mut ground.prng, ground.machines[ground.place].disk);
            ground.schedule_in_process(takes, ProcessEvent::DiskSynced);
        }
        for (to, packet) in self.log.outgoing() {
            let cluster = ground.cluster;
            ground.send_datagram(to, Datagram::Log { cluster, packet });
        }
        let deadline = self.leading.as_ref().and_then(|leading| leading.leader.deadline());
        ground.wake_at(self.log.deadline());
        if let Some(deadline) = deadline {
            ground.wake_at(deadline);
        }
    }

    fn follow_role(&mut self, ground: &mut Environment) {
        let term = self.log.leading_term();
        if term == self.leading.as_ref().map(|leading| leading.term) {
            return;
        }
        if self.leading.take().is_some() {
            ground.record(None, || "stops leading".to_owned());
            self.proposals.clear();
            let leader = self.log.leader();
            let sessions: Vec<SimulatedStreamId> = self
                .streams
                .iter()
                .filter(|(_, stream)| stream.session.is_some() || !stream.listens)
                .map(|(id, _)| *id)
                .collect();
            for id in sessions {
                self.refuse(ground, id, StreamMessage::Redirect(leader));
            }
        }
        if let Some(term) = term {
            ground.tally.count(CountedEvent::LeaderChanges);
            ground.record(None, || format!("leads in term {term}"));
            let now = ground.clock();
            let leader = match ground.flaw {
                Some(Flaw::NoMargin) => Leader::with_margin(now, self.state(), Margin::NONE),
                Some(Flaw::LeaderDoesNotWait) => Leader::new(Time::ZERO, self.state()),
                _ => Leader::new(now, self.state()),
            };
            self.leading = Some(LeaderTerm { term, leader, session_streams: BTreeMap::new() });
        }
    }

    fn apply_agreed(&mut self, ground: &mut Environment) {
        while self.applied.count < self.log.agreed() {
            let at = self.applied.count;
            let entry = self.log.entry(at).clone();
            let waiter = self.proposals.remove(&at).filter(|(term, _)| *term == entry.term);
            let Some(command) = entry.command else {
                self.applied.count += 1;
                continue;
            };
            let before = self.assignment().map(|now| now.generation);
            let applied = self.applied.apply(ground.flaw, &command);
            if let Err(why) = &applied {
                ground.record(None, || format!("refuses {at}: {command}: {why}"));
            }
            if self.assignment().map(|now| now.generation) != before {
                let assignment = Arc::clone(self.assignment().expect("it has just changed"));
                ground.record(None, || {
                    format!("applies {at}: {command} -> {}", assignment.generation)
                });
                ground.check(&Observation::Holds { who: ground.place, assignment: &assignment });
                let delta = applied.as_ref().ok().and_then(|applied| applied.delta.clone());
                self.publish(ground, &assignment, delta);
            }
            if self.leading.is_some() {
                let job = self.job();
                self.tell_leader(ground, LeaderEvent::Applied { job });
            }
            if let Some((_, waiter)) = waiter {
                self.answer(ground, waiter, applied);
            }
        }
    }

    fn answer(
        &mut self,
        ground: &mut Environment,
        waiter: ProposalOrigin,
        applied: Result<ApplyResult, CommandError>,
    ) {
        match (waiter, applied) {
            (ProposalOrigin::Leader(command), Err(_)) => {
                self.tell_leader(ground, LeaderEvent::ProposalFailed(Command::clone(&command)));
            }
            (ProposalOrigin::Register { stream, info }, Ok(applied)) => {
                if let CommandReply::Session(session) = applied.reply {
                    ground.tally.count(CountedEvent::Sessions);
                    ground.record(None, || format!("{} is {session}", info.name));
                    self.attach(ground, stream, session, None);
                }
            }
            (ProposalOrigin::Register { stream, .. }, Err(why)) => {
                let refusal = match why {
                    CommandError::NameTaken { session, .. }
                    | CommandError::AddressTaken { session, .. } => {
                        let job = self.job();
                        self.tell_leader(ground, LeaderEvent::NameContested { job, session });
                        SessionRefusal::Taken
                    }
                    _ => SessionRefusal::Other,
                };
                self.refuse(ground, stream, StreamMessage::Refused(refusal));
            }
            (ProposalOrigin::Drain(stream), Ok(_)) => self.look_again(ground, stream),
            (ProposalOrigin::Leader(_), Ok(_))
            | (ProposalOrigin::Drain(_) | ProposalOrigin::Nobody, _) => {}
        }
    }

    fn confirmed(&mut self, ground: &mut Environment) {
        let alone = ground.flaw == Some(Flaw::ConfirmsAlone);
        for question in self.log.take_confirmed(self.applied.count, alone) {
            match question {
                LeadershipQuestion::Ended { stream, session, incarnation, known } => {
                    if self.lives(session, incarnation) {
                        self.attach(ground, stream, session, known);
                    } else {
                        self.refuse(ground, stream, StreamMessage::Refused(SessionRefusal::Ended));
                    }
                }
                LeadershipQuestion::Leader => {
                    self.tell_leader(ground, LeaderEvent::LeadershipConfirmed(true));
                }
            }
        }
    }

    // --- The leader.

    fn tell_leader(&mut self, ground: &mut Environment, event: LeaderEvent) {
        self.lead(ground, |leader, now, state, out| leader.handle(now, state, event, out));
    }

    fn lead(
        &mut self,
        ground: &mut Environment,
        ask: impl FnOnce(&mut Leader, Time, &ClusterState, &mut Vec<LeaderAction>),
    ) {
        let Some(leading) = &mut self.leading else { return };
        let now = ground.clock();
        let term = leading.term;
        let mut out = Vec::new();
        ask(&mut leading.leader, now, &self.applied.state, &mut out);
        for action in out {
            match action {
                LeaderAction::Propose(command) => {
                    // The proposal waits for its turn. Meanwhile this node may be deposed and
                    // elected again.
                    let most = if ground.prng.random_range(0..20_u64) == 0 {
                        QUEUE_MICROS
                    } else {
                        TURN_MICROS
                    };
                    let turn = Duration::from_micros(ground.prng.random_range(0..most));
                    let command = Arc::new(command);
                    ground.schedule_in_process(turn, ProcessEvent::Proposed { term, command });
                }
                LeaderAction::ConfirmLeadership => {
                    self.log.confirm_leadership(now, LeadershipQuestion::Leader);
                }
                LeaderAction::Grant { session, request, generation, .. } => {
                    if let Some(stream) = self.stream_of(session) {
                        ground.send(
                            stream,
                            HERE,
                            StreamMessage::Grant { session, request, generation },
                        );
                    }
                }
                LeaderAction::Plan(round) => ground.start_planning(term, &round),
                LeaderAction::Drained { session, .. } => {
                    if let Some(stream) = self.stream_of(session) {
                        self.look_again(ground, stream);
                    }
                }
            }
        }
    }

    fn stream_of(&self, session: SessionId) -> Option<SimulatedStreamId> {
        self.leading.as_ref()?.session_streams.get(&session).copied()
    }

    /// Writes a proposal of the leader to the log. The end of a lost session is written only in the
    /// term of its decision.
    fn proposed(&mut self, ground: &mut Environment, term: u64, command: Arc<Command>) {
        let lost = matches!(*command, Command::EndSession { reason: EndReason::Lost, .. });
        if self.log.leading_term().is_none_or(|now| lost && now != term) {
            return self.tell_leader(ground, LeaderEvent::ProposalFailed(Command::clone(&command)));
        }
        let waiter = ProposalOrigin::Leader(Arc::clone(&command));
        self.propose(ground, command, waiter);
    }

    fn propose(&mut self, ground: &mut Environment, command: Arc<Command>, waiter: ProposalOrigin) {
        let now = ground.clock();
        if let (Some(term), Some(at)) = (self.log.leading_term(), self.log.propose(now, command)) {
            if matches!(waiter, ProposalOrigin::Leader(_)) {
                ground.schedule_in_process(
                    PROPOSAL_PATIENCE,
                    ProcessEvent::ProposalTimedOut { term, at },
                );
            }
            self.proposals.insert(at, (term, waiter));
        }
    }

    // --- Subscribers.

    fn handle_message(
        &mut self,
        ground: &mut Environment,
        id: SimulatedStreamId,
        say: StreamMessage,
    ) {
        let known = self.streams.get(&id).and_then(|stream| stream.session);
        match (say, known) {
            (StreamMessage::Watch(known), None) => {
                let ends_at = self.is_leaderless(ground).then(|| ground.clock() + LEADERLESS_STAY);
                self.streams
                    .insert(id, Subscriber { known, listens: true, ends_at, ..<_>::default() });
                if ends_at.is_some() {
                    ground.send(id, HERE, StreamMessage::Leaderless);
                }
                ground.send(id, HERE, StreamMessage::Opened);
                self.catch_up(ground, id);
            }
            (StreamMessage::Unreached(leader, first), None) => {
                let relays = self.log.leader() == Some(leader) && leader != ground.place;
                if !relays || ground.flaw == Some(Flaw::NoRelay) {
                    self.handle_message(ground, id, *first);
                } else if self.log.hears_leader(ground.clock()) {
                    ground.tally.count(CountedEvent::Relays);
                    self.relay.open(ground, id, leader, first);
                } else {
                    self.refuse(ground, id, StreamMessage::Redirect(None));
                }
            }
            (StreamMessage::Relayed(first), None) => {
                self.streams.insert(id, Subscriber { is_relayed: true, ..Subscriber::default() });
                self.handle_message(ground, id, *first);
            }
            (StreamMessage::Disconnected, _) => {
                ground.close(id, HERE);
                self.stream_closed(ground, id, false);
            }
            (StreamMessage::Register { .. } | StreamMessage::Attach { .. }, None)
                if self.leading.is_none() =>
            {
                let leader = self.log.leader();
                self.refuse(ground, id, StreamMessage::Redirect(leader));
            }
            (StreamMessage::Register { info, stopped }, None) => {
                self.streams.entry(id).or_default();
                if ground.flaw == Some(Flaw::OwnershipByName)
                    && let Some(session) = self.named(&info)
                {
                    return self.attach(ground, id, session, None);
                }
                let job = self.job();
                let told = Box::clone(&info);
                let mut replaced = stopped;
                self.lead(ground, |leader, now, state, out| {
                    replaced = leader.replaced_session(now, state, &job, &told, stopped, out);
                });
                let stopped = replaced;
                let command = Command::Register { job, info: *told, stopped };
                let waiter = ProposalOrigin::Register { stream: id, info };
                self.propose(ground, Arc::new(command), waiter);
            }
            (StreamMessage::Attach { session, incarnation, known }, None) => {
                self.streams.entry(id).or_default();
                if self.lives(session, incarnation) {
                    self.attach(ground, id, session, known);
                } else {
                    // Another leader may have begun the session, so only a confirmed leader can say
                    // that it has ended.
                    let asked =
                        LeadershipQuestion::Ended { stream: id, session, incarnation, known };
                    self.log.confirm_leadership(ground.clock(), asked);
                }
            }
            (say, Some(session)) => self.handle_session_message(ground, id, session, say),
            // A message that comes too early, or makes no sense here.
            _ => {}
        }
    }

    fn handle_session_message(
        &mut self,
        ground: &mut Environment,
        id: SimulatedStreamId,
        session: SessionId,
        say: StreamMessage,
    ) {
        let job = self.job();
        match say {
            StreamMessage::Heartbeat(request) if self.lease(session).is_some() => {
                self.tell_leader(ground, LeaderEvent::RenewalRequested { job, session, request });
            }
            StreamMessage::Heartbeat(request) => {
                self.tell_leader(ground, LeaderEvent::Heartbeat { job, session });
                let generation = self.assignment().map(|now| now.generation).unwrap_or_default();
                ground.send(id, HERE, StreamMessage::Grant { session, request, generation });
            }
            StreamMessage::Ready(hand_off) => {
                self.tell_leader(ground, LeaderEvent::Ready { job, session, id: hand_off });
            }
            StreamMessage::Acknowledge(hand_off) => {
                let hand_off = self.believed(ground, session, hand_off);
                self.tell_leader(ground, LeaderEvent::Acknowledged { job, session, id: hand_off });
            }
            StreamMessage::Report(report) => {
                let report = (*report).try_into().expect("simulated tasks report in order");
                self.tell_leader(ground, LeaderEvent::Reported { job, report });
            }
            StreamMessage::Drain => {
                let command = Arc::new(Command::Drain { job, session });
                self.propose(ground, command, ProposalOrigin::Drain(id));
            }
            StreamMessage::Leave => {
                let command = Command::EndSession { job, session, reason: EndReason::Left };
                self.propose(ground, Arc::new(command), ProposalOrigin::Nobody);
                ground.close(id, HERE);
                self.stream_closed(ground, id, false);
            }
            StreamMessage::Resync => {
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.known = None;
                    self.catch_up(ground, id);
                }
            }
            _ => {}
        }
    }

    /// Returns the hand-off for which an acknowledgement counts. Only the flaw
    /// `StaleAcknowledgement` makes it another one.
    fn believed(
        &mut self,
        ground: &mut Environment,
        session: SessionId,
        id: HandOffId,
    ) -> HandOffId {
        let Some(now) = self.assignment() else { return id };
        let transit = now.get(id.first).1.transit.as_deref();
        match (ground.flaw, transit) {
            (Some(Flaw::StaleAcknowledgement), Some(other))
                if other.step == HandOffPhase::Releasing && other.from == Some(session) =>
            {
                other.id
            }
            (Some(Flaw::AcknowledgedAfterAbort), _) if self.applied.was_aborted(id) => {
                let steps = vec![(id, HandOffStep::Acknowledged { by: session })];
                let command = Command::HandOff { job: self.job(), steps };
                self.propose(ground, Arc::new(command), ProposalOrigin::Nobody);
                id
            }
            _ => id,
        }
    }

    fn lease(&self, session: SessionId) -> Option<Duration> {
        self.assignment()?.tasks.get(&session)?.lease
    }

    fn named(&self, info: &TaskInfo) -> Option<SessionId> {
        let mut tasks = self.assignment()?.tasks.values();
        tasks.find(|task| task.info.name == info.name).map(|task| task.session)
    }

    fn lives(&self, session: SessionId, incarnation: u64) -> bool {
        let task = self.assignment().and_then(|now| now.tasks.get(&session));
        task.is_some_and(|task| task.info.incarnation == incarnation)
    }

    fn attach(
        &mut self,
        ground: &mut Environment,
        id: SimulatedStreamId,
        session: SessionId,
        known: Option<Generation>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Some(leading) = &mut self.leading else { return };
        stream.session = Some(session);
        stream.known = known;
        stream.listens = true;
        let is_relayed = stream.is_relayed;
        if let Some(before) = leading.session_streams.insert(session, id) {
            self.streams.remove(&before);
            ground.close(before, HERE);
        }
        let lease = self.lease(session);
        ground.send(id, HERE, StreamMessage::Attached { session, lease, is_relayed });
        let job = self.job();
        self.tell_leader(ground, LeaderEvent::Connected { job, session });
        self.catch_up(ground, id);
        self.look_again(ground, id);
    }

    fn refuse(&mut self, ground: &mut Environment, id: SimulatedStreamId, why: StreamMessage) {
        ground.send(id, HERE, why);
        ground.close(id, HERE);
        self.streams.remove(&id);
    }

    fn stream_closed(&mut self, ground: &mut Environment, id: SimulatedStreamId, by_relay: bool) {
        let Some(Subscriber { session: Some(session), .. }) = self.streams.remove(&id) else {
            return;
        };
        let Some(leading) = &mut self.leading else { return };
        if leading.session_streams.get(&session) == Some(&id) {
            leading.session_streams.remove(&session);
            let job = self.job();
            let event = match by_relay {
                true => LeaderEvent::RelayLost { job, session },
                false => LeaderEvent::Disconnected { job, session },
            };
            self.tell_leader(ground, event);
        }
    }

    /// Tells a draining task when its last slice is gone.
    fn look_again(&self, ground: &mut Environment, id: SimulatedStreamId) {
        let session = self.streams.get(&id).and_then(|stream| stream.session);
        let (Some(session), Some(now)) = (session, self.assignment()) else { return };
        let leaves = now.tasks.get(&session).is_some_and(|task| task.phase == TaskPhase::Draining);
        if leaves && now.of(session).next().is_none() {
            ground.send(id, HERE, StreamMessage::Drained);
        }
    }

    // --- The hub.

    fn is_leaderless(&self, ground: &Environment) -> bool {
        ground.clock().since(self.log.leader_heard()) >= LEADERLESS_AFTER
            && ground.flaw != Some(Flaw::KeepsWatchers)
    }

    /// Ends the watches that have to look for a node with a leader.
    fn send_watchers_away(&mut self, ground: &mut Environment) {
        let now = ground.clock();
        let is_leaderless = self.is_leaderless(ground);
        let watches = self.streams.iter().filter(|(_, it)| it.listens && it.session.is_none());
        let due = watches.filter(|(_, it)| it.ends_at.map_or(is_leaderless, |at| at <= now));
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.refuse(ground, id, StreamMessage::Leaderless);
        }
    }

    fn publish(&mut self, ground: &mut Environment, now: &Arc<Assignment>, delta: Option<Delta>) {
        let delta = delta.map(Arc::new);
        // The flaw `DeltaOverGap`: leave a change out here, and make the next delta fit.
        if ground.flaw == Some(Flaw::DeltaOverGap) && now.generation.number % 50 == 20 {
            return;
        }
        let mut over = Vec::new();
        for (id, stream) in self.streams.iter_mut().filter(|(_, stream)| stream.listens) {
            let fits = delta.as_ref().filter(|delta| stream.known == Some(delta.from));
            let say = match (fits, &delta, stream.known) {
                (Some(delta), ..) => StreamMessage::Delta(Arc::clone(delta)),
                (None, Some(delta), Some(from)) if ground.flaw == Some(Flaw::DeltaOverGap) => {
                    StreamMessage::Delta(Arc::new(Delta { from, ..Delta::clone(delta) }))
                }
                _ => StreamMessage::Full(Arc::clone(now)),
            };
            stream.known = Some(now.generation);
            ground.send(*id, HERE, say);
            if stream.session.is_some_and(|session| !now.tasks.contains_key(&session)) {
                over.push(*id);
            }
        }
        for id in over {
            self.refuse(ground, id, StreamMessage::Refused(SessionRefusal::Ended));
        }
    }

    /// Sends a subscriber the full assignment, unless it has the newest.
    fn catch_up(&mut self, ground: &mut Environment, id: SimulatedStreamId) {
        let Some(now) = self.assignment().cloned() else { return };
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.known.replace(now.generation) != Some(now.generation) {
            ground.send(id, HERE, StreamMessage::Full(now));
        }
    }
}
