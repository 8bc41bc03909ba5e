//! Follows paths of the consent model with the real code: `ClusterState`, `Leader` and A's
//! `TaskSession`.
//!
//! At each step both must agree on the assignment, the sealed keys and A's answers, and the leader
//! must propose what the model proposes. This file plays the application and the network. A gets no
//! grants here, so its lease ends only when the model says so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::{Command as CoreCommand, EndReason};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::consent::OwnerAnswer;
use mandoline_core::model::generation::Generation as CoreGeneration;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, HandOffStep};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec, LEASE_MAX, Ratio};
use mandoline_core::model::task::{Address, SessionId, TaskInfo};
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::Margin;
use mandoline_core::session::{
    AfterSession, LeaderMessage, SessionAction, SessionEvent, SessionSettings, StreamEvent,
    StreamId, TaskMessage, TaskSession, TaskSessionConfig,
};

use crate::agreed_state::Generation;
use crate::consent::assignment::{Command, Id, KEYS, Key, Phase, START, Step, Task};
use crate::consent::model::{Action, Cause, Consent, State};
use crate::consent::owner::Message;
use crate::consent::rule::Rules;

/// The limit of both tasks for `Finishing`, far more than the leases of any path.
const FINISH_LIMIT: Duration = Duration::from_secs(86_400);
/// Longer than the pause before the leader or a task tries again, and far shorter than a lease.
const RETRY: Duration = Duration::from_secs(2);
/// B registers first, and keeps its session.
const B: SessionId = SessionId(1);

/// The point in which the real code differs from the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    /// The state has other slices, owners, tokens or hand-offs.
    Assignment,
    /// The session has opened other keys.
    Seals,
    /// The session has sent other messages.
    Messages,
    /// The leader does not propose the step.
    Proposal,
}

/// The real code, in the same state as the model.
pub(super) struct RealReplay {
    rules: Rules,
    state: ClusterState,
    /// The assignment for each generation of the model.
    log: BTreeMap<Generation, Arc<Assignment>>,
    leader: Leader,
    now: Time,
    /// A's newest session.
    a: SessionId,
    owner: RealOwner,
}

struct RealOwner {
    session: TaskSession,
    now: Time,
    stream: StreamId,
    /// The application's view of each key: the hand-off that it finishes for, and its seal.
    finishing: [Option<CoreGeneration>; 2],
    is_sealed: [bool; 2],
    /// All its messages about hand-offs.
    sent: BTreeSet<(HandOffId, Message)>,
    /// Its answers in the current step.
    answers: Vec<(HandOffId, Message)>,
}

impl RealReplay {
    /// Starts in the first state of the model.
    pub(super) fn new(consent: Consent) -> Self {
        let mut state = ClusterState::default();
        let consistency = Consistency::Exclusive;
        let spec = JobSpec { consistency, lease: LEASE_MAX, ..JobSpec::new(job()) };
        for command in [
            CoreCommand::EnableFeature { feature: Feature::Resume },
            CoreCommand::EnableFeature { feature: Feature::Consent },
            CoreCommand::ApplyJob { spec, if_version: None },
            CoreCommand::Register { job: job(), info: info("b"), stopped: None },
            CoreCommand::Register { job: job(), info: info("a"), stopped: None },
        ] {
            state.apply(command).expect("a new cluster takes it");
        }
        let now = Time::from_millis(1_000_000);
        let a = SessionId(B.0 + 1);
        let leader = Leader::new(now, &state);
        let owner = RealOwner::new(now);
        let log = BTreeMap::new();
        let mut real = Self { rules: consent.rules, state, log, leader, now, a, owner };
        let mut edits = vec![moved(Slice::FULL, None, a)];
        if consent.token < START {
            real.apply(real.plan(std::mem::take(&mut edits)), consent.token);
        }
        edits.push(moved(Slice::FULL, Some(a), B));
        real.apply(real.plan(edits), START);
        real.owner.install(a, &real.log[&START]);
        real
    }

    /// Follows a step of the model, or returns the reason for refusing it.
    pub(super) fn step(
        &mut self,
        before: &State,
        action: Action,
        after: &State,
    ) -> Result<(), Mismatch> {
        match action {
            Action::Work(..) | Action::Open(_) => {}
            Action::Seal(key) => {
                self.owner.is_sealed[key] = self.owner.finishing[key].is_some();
            }
            Action::ReportSeal(key) => {
                let began = before.owner.keys[key].report.expect("the model has a report");
                let began = self.log[&began].generation;
                self.owner.handle(SessionEvent::Sealed(began, vec![slice(key)]));
            }
            Action::Decline(key) => {
                let began = self.owner.finishing[key].ok_or(Mismatch::Seals)?;
                self.owner.handle(SessionEvent::Declined(began, slice(key)));
            }
            Action::Acknowledge(id) => self.owner.handle(SessionEvent::Released(self.id(id))),
            Action::Install(generation) => self.owner.install(self.a, &self.log[&generation]),
            Action::Expire => self.owner.handle(SessionEvent::LeaseFoundExpired),
            Action::LeasePasses => self.now += Margin::STANDARD.leader_lease(LEASE_MAX),
            Action::Propose(id, step, cause) => self.check_proposal(id, step, cause)?,
            Action::Commit(command) => self.commit(command, after.now.generation),
            Action::Elect { .. } => self.leader = Leader::new(self.now, &self.state),
        }
        self.compare_assignment(after)?;
        self.compare_owner(after)
    }

    fn commit(&mut self, command: Command, generation: Generation) {
        let job = job();
        let command = match command {
            Command::Move(first) => {
                let (slice, _) = self.newest().get(SliceKey(first as u64));
                self.plan(vec![moved(slice, Some(self.a), B)])
            }
            Command::Merge => self.plan(vec![Edit::Merge(Slice::FULL)]),
            Command::HandOff(id, step) => {
                CoreCommand::HandOff { job, steps: vec![(self.id(id), self.core_step(step))] }
            }
            Command::Resume => {
                let stopped = Some(self.a);
                self.a.0 += 1;
                CoreCommand::Register { job, info: info("a"), stopped }
            }
            Command::EndSession => {
                CoreCommand::EndSession { job, session: self.a, reason: EndReason::Lost }
            }
        };
        self.apply(command, generation);
    }

    /// Applies a command. If the state refuses it, the next comparison shows whether that is right.
    fn apply(&mut self, command: CoreCommand, generation: Generation) {
        if self.state.apply(command).is_err() {
            return;
        }
        let newest = Arc::clone(&self.state.jobs[&job()].assignment);
        self.log.entry(generation).or_insert(newest);
        let mut out = Vec::new();
        self.leader.handle(self.now, &self.state, LeaderEvent::Applied { job: job() }, &mut out);
        // The model chooses what is proposed, and an open proposal would hold back the next one.
        for command in out.into_iter().filter_map(proposal) {
            let failed = LeaderEvent::ProposalFailed(command);
            self.leader.handle(self.now, &self.state, failed, &mut Vec::new());
        }
    }

    /// Checks that a copy of the leader proposes a step for this cause.
    fn check_proposal(&self, id: Id, step: Step, cause: Cause) -> Result<(), Mismatch> {
        let mut now = self.now + RETRY;
        // B must be heard first: a slice never goes to a task that is away.
        let mut events = vec![LeaderEvent::Heartbeat { job: job(), session: B }];
        match cause {
            Cause::Message(named, message) => {
                let (job, session, id) = (job(), self.a, self.id(named));
                if !self.owner.sent.contains(&(id, message)) {
                    return Err(Mismatch::Messages);
                }
                events.push(match answer(message) {
                    Some(answer) => LeaderEvent::Answered { job, session, id, answer },
                    None => LeaderEvent::Acknowledged { job, session, id },
                });
            }
            Cause::Deadline => now += 2 * FINISH_LIMIT,
            Cause::Overdue => {}
            // B is not part of the replay, and an abort is always allowed.
            Cause::NoTaker => return Ok(()),
        }
        let mut leader = self.leader.clone();
        let mut out = Vec::new();
        for event in events {
            leader.handle(now, &self.state, event, &mut out);
        }
        leader.tick(now, &self.state, &mut out);
        let wanted = (self.id(id), self.core_step(step));
        let has_step = |command| match command {
            CoreCommand::HandOff { steps, .. } => steps.contains(&wanted),
            _ => false,
        };
        out.into_iter().filter_map(proposal).any(has_step).then_some(()).ok_or(Mismatch::Proposal)
    }

    fn compare_assignment(&self, state: &State) -> Result<(), Mismatch> {
        let newest = self.newest();
        let generation = |generation| self.log.get(&generation).map(|it| it.generation);
        let agrees = |key: Key| {
            let model = state.now.keys[key];
            let (_, real) = newest.get(SliceKey(key as u64));
            let owner = model.owner.map(|task| if task == Task::A { self.a } else { B });
            let first = state.now.slice(key).start;
            let transit =
                model.transit.map(|(began, it)| (self.id(Id { began, first }), phase(it)));
            real.replicas.as_slice().first().map(|it| it.session) == owner
                && Some(real.token) == generation(model.token)
                && real.transit.as_deref().map(|it| (it.id, it.step)) == transit
        };
        let is_same = Some(newest.generation) == generation(state.now.generation)
            && newest.slices.count() == state.now.firsts().len()
            && KEYS.into_iter().all(agrees);
        is_same.then_some(()).ok_or(Mismatch::Assignment)
    }

    fn compare_owner(&mut self, state: &State) -> Result<(), Mismatch> {
        if self.owner.is_sealed != state.owner.keys.map(|key| key.is_sealed) {
            return Err(Mismatch::Seals);
        }
        let model: Vec<_> =
            state.owner.answers(self.rules).map(|(id, answer)| (self.id(id), answer)).collect();
        let is_same = self.owner.answers.drain(..).all(|answer| model.contains(&answer))
            && model.iter().all(|answer| self.owner.sent.contains(answer));
        is_same.then_some(()).ok_or(Mismatch::Messages)
    }

    fn newest(&self) -> &Assignment {
        &self.state.jobs[&job()].assignment
    }

    fn id(&self, id: Id) -> HandOffId {
        HandOffId { began: self.log[&id.began].generation, first: SliceKey(id.first as u64) }
    }

    const fn core_step(&self, step: Step) -> HandOffStep {
        match step {
            Step::AskConsent => HandOffStep::AskConsent,
            Step::Divide => HandOffStep::Divide { at: SliceKey(1) },
            Step::Release => HandOffStep::Release,
            Step::Acknowledged => HandOffStep::Acknowledged { by: self.a },
            Step::Lapsed => HandOffStep::Lapsed,
            Step::Abort => HandOffStep::Abort,
        }
    }

    fn plan(&self, edits: Vec<Edit>) -> CoreCommand {
        let even = Ratio::percent(100);
        let base = self.newest().generation;
        let plan = Plan { base, edits, imbalance: (even, even), total: Load::ZERO, patience: 0 };
        CoreCommand::ApplyPlan { job: job(), plan }
    }
}

impl RealOwner {
    fn new(now: Time) -> Self {
        let session = TaskSession::new(TaskSessionConfig {
            job: job(),
            info: info("a"),
            assigners: vec![address("assigner")],
            cached: None,
            after_lapse: AfterSession::Retain,
            has_only_copy: false,
            margin: Margin::STANDARD,
        });
        Self {
            session,
            now,
            stream: StreamId(0),
            finishing: [None; 2],
            is_sealed: [false; 2],
            sent: BTreeSet::new(),
            answers: Vec::new(),
        }
    }

    /// Delivers an assignment. If the task has no session, it first gets this one.
    fn install(&mut self, session: SessionId, assignment: &Arc<Assignment>) {
        if self.session.id().is_none() {
            self.now += RETRY;
            let mut out = Vec::new();
            self.session.tick(self.now, &mut out);
            self.perform(out);
            self.receive(StreamEvent::Message(LeaderMessage::Attached(SessionSettings {
                session,
                heartbeat: RETRY,
                report_every: RETRY,
                lease: Some(LEASE_MAX),
                leader: None,
                relay: None,
                waits_for_state: false,
            })));
            assert_eq!(self.session.id(), Some(session), "the task has opened a stream");
        }
        self.receive(StreamEvent::Full(Arc::clone(assignment)));
    }

    fn receive(&mut self, event: StreamEvent) {
        self.handle(SessionEvent::Stream(self.stream, address("assigner"), event));
    }

    fn handle(&mut self, event: SessionEvent) {
        let mut out = Vec::new();
        self.session.handle(self.now, event, &mut out);
        self.perform(out);
    }

    fn perform(&mut self, actions: Vec<SessionAction>) {
        for action in actions {
            match action {
                SessionAction::Open(new) => self.stream = new.stream,
                SessionAction::Finish(began, range) => self.set_finishing(range, Some(began)),
                SessionAction::Unseal(range) => self.set_finishing(range, None),
                SessionAction::DropSlices(..) => self.set_finishing(Slice::FULL, None),
                SessionAction::Send(TaskMessage::Acknowledge(id)) => {
                    self.sent.insert((id, Message::Acknowledge));
                }
                SessionAction::Send(TaskMessage::Answer(id, sent)) => {
                    let message = [Message::Clear, Message::Divide, Message::Decline]
                        .into_iter()
                        .find(|message| answer(*message).as_ref() == Some(&sent));
                    let message = message.expect("two keys have only one cut");
                    self.sent.insert((id, message));
                    self.answers.push((id, message));
                }
                _ => {}
            }
        }
    }

    /// Begins to finish the keys of a range for a hand-off, or opens them if there is none.
    fn set_finishing(&mut self, range: Slice, began: Option<CoreGeneration>) {
        for key in KEYS.into_iter().filter(|key| range.contains(SliceKey(*key as u64))) {
            self.finishing[key] = began;
            self.is_sealed[key] &= began.is_some();
        }
    }
}

fn job() -> JobName {
    "kv".parse().expect("it is a name")
}

fn address(host: &str) -> Address {
    format!("{host}:1").parse().expect("it is an address")
}

fn info(name: &str) -> TaskInfo {
    let mut info = TaskInfo::new(name.parse().expect("it is a name"), 1, address(name));
    info.abilities.finish_within = Some(FINISH_LIMIT);
    info
}

/// Returns the range that a key of the model stands for. Together they are the whole key space.
fn slice(key: Key) -> Slice {
    let (first, rest) = Slice::FULL.split_at(SliceKey(1)).expect("there is more than one key");
    [first, rest][key]
}

const fn moved(slice: Slice, from: Option<SessionId>, to: SessionId) -> Edit {
    let zero = Load::ZERO;
    let reason = Reason::Load;
    Edit::Move(Move { slice, from, to: Some(to), reason, load: zero, before: zero, after: zero })
}

const fn phase(phase: Phase) -> HandOffPhase {
    match phase {
        Phase::Preparing => HandOffPhase::Preparing,
        Phase::Finishing => HandOffPhase::Finishing,
        Phase::Releasing => HandOffPhase::Releasing,
    }
}

fn answer(message: Message) -> Option<OwnerAnswer> {
    match message {
        Message::Clear => Some(OwnerAnswer::Clear),
        Message::Divide => Some(OwnerAnswer::Divide(vec![SliceKey(1)])),
        Message::Decline => Some(OwnerAnswer::Decline),
        Message::Acknowledge => None,
    }
}

fn proposal(action: LeaderAction) -> Option<CoreCommand> {
    match action {
        LeaderAction::Propose(command) => Some(command),
        _ => None,
    }
}
