//! Follows paths of the model with the real code: `ClusterState`, `Leader`, `LeaseTable` and
//! `LeaseHolder` of `core`.
//!
//! At each step both must agree on the owner, the beliefs, and the remaining ticks of each lease.
//! If the model leaves out a rule and goes on, the real code must refuse. This file does the work
//! of the shells: it writes a proposal only in the term in which it was made, and asks the true
//! leader for confirmations. Plans come from the model.
//!
//! Clocks go 1 % wrong here, and a lease is two ticks. The model has a fifth in place of 1 %. That
//! makes no difference: at whole ticks, `T - 1 %` on a slow clock and `T + 1 %` on a fast one both
//! end after two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::leader::machine::{self, Leader};
use mandoline_core::log::command::{ClusterId, Command as CoreCommand, EndReason};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ClusterState, CommandReply};
use mandoline_core::model::assignment::{Assignment, Replica};
use mandoline_core::model::generation::Generation as CoreGeneration;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, HandOffStep as CoreAct};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec, LEASE_MAX, Ratio};
use mandoline_core::model::task::{SessionId, TaskInfo};
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::{self, LeaseHolder, LeaseTable, Margin, Renewal};

use crate::agreed_state::{AgreedState, Command, Generation, Session, Transit};
use crate::model::{ModelAction, Protocol, SLOW};
use crate::model_state::{ModelState, RenewalStage};

/// The hold-off of a restored cluster, as in the model.
const LEASE: Duration = LEASE_MAX;
/// The first moment.
const ORIGIN: Time = Time::from_millis(1_000_000);

/// The reason why the real code refuses a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// The holder has no session for a renewal.
    NothingToAskFor,
    /// The leader does not accept the renewal, or does not know that it leads.
    NotGranted,
    /// The holder does not have the belief of the model's process.
    NotBelieved,
    /// The holder has not released the slice.
    NotReleased,
    /// The leader still waits.
    NotOver,
    /// The decision belongs to another term.
    AnotherTerm,
    /// The leader has nothing to propose: its input is stale, or it waits.
    NotProposed,
    /// The state refuses the command.
    NotApplied,
    /// The holder has had the slice since another generation than its retained state.
    NotRemembered,
    /// The state differs from the model's.
    NotAgreed,
}

/// The real code, in the same state as the model.
pub(crate) struct RealReplay {
    job: JobName,
    one_name: bool,
    ticks: u32,
    /// How far the clocks of processes and leaders advance in a tick.
    paces: [Duration; 2],
    state: ClusterState,
    written: Option<CoreCommand>,
    leaders: [Option<RealLeader>; 2],
    processes: [RealProcess; 2],
    let_go: BTreeSet<HandOffId>,
    agreed: BTreeMap<Generation, Arc<Assignment>>,
    sessions: BTreeMap<Session, SessionId>,
}

/// A task's process, which may own the slice.
struct RealProcess {
    holder: LeaseHolder,
    /// The number of its crashes.
    life: u64,
    /// The number of the renewal on its way in the model, and the grant for it.
    renewal_request: u64,
    granted: Option<CoreGeneration>,
}

impl RealProcess {
    const fn new() -> Self {
        Self {
            holder: LeaseHolder::new(Margin::STANDARD),
            life: 0,
            renewal_request: 0,
            granted: None,
        }
    }
}

struct RealLeader {
    leader: Leader,
    ledger: LeaseTable,
    state: ClusterState,
    /// The sessions that it has decided to end in this term.
    ending: BTreeSet<SessionId>,
}

impl RealLeader {
    fn new(now: Time, state: &ClusterState, job: &JobName) -> Self {
        let leader = Leader::new(now, state);
        let ledger = LeaseTable::new(Margin::STANDARD);
        let mut lead = Self { leader, ledger, state: state.clone(), ending: BTreeSet::new() };
        lead.admit(now, job);
        lead
    }

    fn admit(&mut self, now: Time, job: &JobName) {
        let tasks = &self.state.jobs[job].assignment.tasks;
        for task in tasks.values() {
            self.ledger.admit(now, task.session, task.lease.expect("the job is exclusive"));
        }
    }

    fn applied(&mut self, now: Time, state: &ClusterState, job: &JobName) {
        let before = std::mem::replace(&mut self.state, state.clone());
        let tasks = &state.jobs[job].assignment.tasks;
        for session in before.jobs[job].assignment.tasks.keys() {
            if !tasks.contains_key(session) {
                self.ledger.forget(*session);
            }
        }
        self.admit(now, job);
        let event = machine::LeaderEvent::Applied { job: job.clone() };
        self.leader.handle(now, state, event, &mut Vec::new());
    }

    /// Returns its proposals if it received this event and ticked now.
    fn proposals(&self, now: Time, event: Option<machine::LeaderEvent>) -> Vec<CoreCommand> {
        let mut leader = self.leader.clone();
        let mut out = Vec::new();
        if let Some(event) = event {
            leader.handle(now, &self.state, event, &mut out);
        }
        leader.tick(now, &self.state, &mut out);
        let proposed = out.into_iter().filter_map(|action| match action {
            machine::LeaderAction::Propose(command) => Some(command),
            _ => None,
        });
        proposed.collect()
    }
}

impl RealReplay {
    /// Starts in the first state of the model.
    pub(crate) fn new(protocol: &Protocol, world: &ModelState) -> Self {
        assert_eq!(protocol.lease, 2, "clocks here are made for leases of two ticks");
        let job: JobName = "kv".parse().expect("it is a name");
        let wrong = |goes: u8| LEASE / 2 / 100 * if goes == SLOW { 99 } else { 101 };
        let mut replay = Self {
            job: job.clone(),
            one_name: protocol.rules.one_name,
            ticks: 0,
            paces: [wrong(world.clocks.processes), wrong(world.clocks.leaders)],
            state: ClusterState::default(),
            written: None,
            leaders: [None, None],
            processes: [RealProcess::new(), RealProcess::new()],
            let_go: BTreeSet::new(),
            agreed: BTreeMap::new(),
            sessions: BTreeMap::new(),
        };
        if protocol.rules.resumes {
            let resume = CoreCommand::EnableFeature { feature: Feature::Resume };
            replay.state.apply(resume).expect("it can be turned on");
        }
        let consistency = Consistency::Exclusive;
        let spec = JobSpec { consistency, lease: LEASE, ..JobSpec::new(job) };
        replay
            .state
            .apply(CoreCommand::ApplyJob { spec, if_version: None })
            .expect("the spec is good");
        for (process, living) in world.now().live.iter().enumerate() {
            if living.session != 0 {
                let register = replay.register(process, None);
                replay.apply(register, living.session).expect("the name is free");
            }
        }
        let first = replay.change(None, Some(1));
        replay.apply(first, 0).expect("the slice is free");
        replay.agreed.insert(1, replay.newest());
        replay.elect(0);
        for process in 0..2 {
            if world.processes[process].session != 0 {
                replay.join(process, world);
                if world.processes[process].lease > 0 {
                    replay.send(process).expect("it has a session");
                    replay.processes[process].granted = Some(replay.newest().generation);
                    replay.take(process);
                }
            }
        }
        replay
    }

    /// Follows a step of the model, or returns the reason for refusing it.
    pub(crate) fn step(
        &mut self,
        before: &ModelState,
        act: ModelAction,
        after: &ModelState,
    ) -> Result<(), Mismatch> {
        let index = usize::from;
        match act {
            ModelAction::Tick => {
                self.ticks += 1;
                let now = self.process_time();
                self.processes.iter_mut().for_each(|it| it.holder.tick(now, &mut Vec::new()));
                // A guard that has lost its slice ends.
                for process in 0..2 {
                    if before.processes[process].guard && !after.processes[process].guard {
                        self.let_go(process);
                    }
                }
            }
            ModelAction::Send { process } => self.send(index(process))?,
            ModelAction::Arrive { process, leader, .. } => {
                self.arrive(index(process), index(leader))?;
            }
            ModelAction::Grant { process, .. } => self.grant(before, index(process))?,
            // Only a `LeaseTable` makes grants, and only the leader has one.
            ModelAction::RelayAnswers { .. } => return Err(Mismatch::NotGranted),
            // A real grant keeps the number of its renewal.
            ModelAction::RelayMerges { process, .. } => {
                let now = self.process_time();
                self.processes[index(process)].holder.heartbeat(now, &mut Vec::new());
            }
            ModelAction::Take { process, .. } => self.take(index(process)),
            ModelAction::Install { process, generation, .. } => {
                self.install(index(process), generation, after);
            }
            ModelAction::Finish { process } => self.let_go(index(process)),
            ModelAction::Acknowledge { process } => {
                let it = &before.processes[index(process)];
                let transit = before.as_of(it.installed).transit.expect("the model releases");
                self.let_go
                    .contains(&self.id(transit.id))
                    .then_some(())
                    .ok_or(Mismatch::NotReleased)?;
            }
            ModelAction::Join { process } => self.join(index(process), after),
            ModelAction::Dismiss { process } => {
                let now = self.process_time();
                self.processes[index(process)].holder.handle(
                    now,
                    lease::LeaseEvent::Ended,
                    &mut Vec::new(),
                );
            }
            ModelAction::Crash { process } => {
                let it = &mut self.processes[index(process)];
                it.holder = LeaseHolder::new(Margin::STANDARD);
                it.life += 1;
            }
            ModelAction::Decide { leader, process } => {
                self.decide(after, index(leader), index(process))?;
            }
            ModelAction::Write(command) => self.written = Some(self.write(before, command)?),
            ModelAction::Commit => self.commit(before, after)?,
            ModelAction::Elect { keeps_pending } => {
                self.written.take_if(|_| !keeps_pending);
                self.elect(index(after.leading));
            }
            ModelAction::Notice { leader } => self.leaders[index(leader)] = None,
            ModelAction::Restore => {
                let incarnation = self.state.incarnation + 1;
                self.state = self.state.restored(ClusterId(incarnation.into()), incarnation);
                self.agreed.insert(after.newest, self.newest());
                self.written = None;
                self.leaders = [None, None];
                self.elect(0);
            }
        }
        self.compare(after)
    }

    fn process_time(&self) -> Time {
        ORIGIN + self.paces[0] * self.ticks
    }

    fn leader_time(&self) -> Time {
        ORIGIN + self.paces[1] * self.ticks
    }

    fn newest(&self) -> Arc<Assignment> {
        Arc::clone(&self.state.jobs[&self.job].assignment)
    }

    fn id(&self, began: Generation) -> HandOffId {
        HandOffId { began: self.agreed[&began].generation, first: SliceKey::MIN }
    }

    // --- Processes.

    fn send(&mut self, process: usize) -> Result<(), Mismatch> {
        let now = self.process_time();
        let mut out = Vec::new();
        self.processes[process].holder.heartbeat(now, &mut out);
        let number = out.iter().find_map(|action| match action {
            lease::LeaseAction::Renew(number) => Some(*number),
            _ => None,
        });
        self.processes[process].renewal_request = number.ok_or(Mismatch::NothingToAskFor)?;
        self.processes[process].granted = None;
        Ok(())
    }

    fn take(&mut self, process: usize) {
        let Some(session) = self.processes[process].holder.session() else { return };
        let generation = self.processes[process].granted.take().expect("the model has a grant");
        let event = lease::LeaseEvent::Granted {
            session,
            request: self.processes[process].renewal_request,
            generation,
        };
        let now = self.process_time();
        self.processes[process].holder.handle(now, event, &mut Vec::new());
    }

    /// Installs an assignment, and releases at once if the model has no guard out.
    fn install(&mut self, process: usize, generation: Generation, after: &ModelState) {
        let now = self.process_time();
        let event = lease::LeaseEvent::Assigned(Arc::clone(&self.agreed[&generation]));
        self.processes[process].holder.handle(now, event, &mut Vec::new());
        let it = &after.processes[process];
        if after.as_of(generation).releases(it.session).is_some() && !it.guard {
            self.let_go(process);
        }
    }

    fn let_go(&mut self, process: usize) {
        let now = self.process_time();
        let mut out = Vec::new();
        let held = self.processes[process].holder.held(now, SliceKey::MIN);
        let installed = held.and_then(|held| held.release).map(|(id, _)| id);
        // A holder without a lease has nothing to release, but reports the release all the same.
        let known = installed.or_else(|| self.newest_release(process));
        if let Some(id) = known {
            self.processes[process].holder.handle(now, lease::LeaseEvent::Released(id), &mut out);
        }
        self.let_go.extend(out.into_iter().filter_map(|action| match action {
            lease::LeaseAction::Acknowledge(id) => Some(id),
            _ => None,
        }));
    }

    fn newest_release(&self, process: usize) -> Option<HandOffId> {
        let session = self.processes[process].holder.session();
        let transits = self.agreed.values().rev().filter_map(|agreed| {
            agreed
                .get(SliceKey::MIN)
                .1
                .transit
                .clone()
                .filter(|it| it.step == HandOffPhase::Releasing)
        });
        transits.into_iter().find(|transit| transit.from == session).map(|transit| transit.id)
    }

    fn join(&mut self, process: usize, world: &ModelState) {
        let it = &world.processes[process];
        let session = self.sessions[&it.session];
        let now = self.process_time();
        let event = lease::LeaseEvent::Connected { session, lease: Some(LEASE) };
        self.processes[process].holder.handle(now, event, &mut Vec::new());
        self.install(process, it.installed, world);
    }

    // --- Leaders.

    fn elect(&mut self, leader: usize) {
        self.leaders[leader] = Some(RealLeader::new(self.leader_time(), &self.state, &self.job));
    }

    fn lead(&self, leader: usize) -> &RealLeader {
        self.leaders[leader].as_ref().expect("the model's leader believes that it leads")
    }

    fn arrive(&mut self, process: usize, leader: usize) -> Result<(), Mismatch> {
        let now = self.leader_time();
        let job = self.job.clone();
        let session = self.processes[process].holder.session().ok_or(Mismatch::NothingToAskFor)?;
        let renewal = Renewal { job, session, request: self.processes[process].renewal_request };
        let lead =
            self.leaders[leader].as_mut().expect("the model's leader believes that it leads");
        let known = lead.ledger.over_at(session).is_some() && !lead.ending.contains(&session);
        // The confirmation may depend on other renewals. A later grant shows that this one was
        // accepted.
        lead.ledger.request(now, renewal);
        known.then_some(()).ok_or(Mismatch::NotGranted)
    }

    /// Confirms leadership until the grant comes. Earlier renewals may need a first confirmation,
    /// so it takes two at most.
    fn grant(&mut self, before: &ModelState, process: usize) -> Result<(), Mismatch> {
        let RenewalStage::Waits { leader } = before.processes[process].mail[0].stage else {
            unreachable!("the model grants what waits");
        };
        let leader = usize::from(leader);
        let leads = usize::from(before.leading) == leader
            && before.written.is_none_or(|written| !written.inherited);
        let generation = self.lead(leader).state.jobs[&self.job].assignment.generation;
        for _ in 0..2 {
            let lead = self.leaders[leader].as_mut().expect("it was just looked at");
            let (granted, _) = lead.ledger.confirmed(leads);
            for Renewal { session, request, .. } in granted {
                let asks = |it: usize| {
                    self.processes[it].holder.session() == Some(session)
                        && self.processes[it].renewal_request == request
                };
                if let Some(process) = (0..2).find(|it| asks(*it)) {
                    self.processes[process].granted.get_or_insert(generation);
                }
            }
        }
        self.processes[process].granted.map(drop).ok_or(Mismatch::NotGranted)
    }

    fn decide(
        &mut self,
        after: &ModelState,
        leader: usize,
        process: usize,
    ) -> Result<(), Mismatch> {
        let session = self.sessions[&after.leaders[leader].ending[process]];
        let now = self.leader_time();
        let lead =
            self.leaders[leader].as_mut().expect("the model's leader believes that it leads");
        if !lead.ledger.is_over(now, session) {
            return Err(Mismatch::NotOver);
        }
        lead.ledger.deny(session);
        lead.ending.insert(session);
        Ok(())
    }

    /// Returns a command of the model for the real code, if the leader would propose it now.
    fn write(&self, before: &ModelState, command: Command) -> Result<CoreCommand, Mismatch> {
        let now = self.leader_time();
        let job = self.job.clone();
        let lead = self.lead(before.leading.into());
        let steps =
            |id, act| CoreCommand::HandOff { job: self.job.clone(), steps: vec![(id, act)] };
        let stale = matches!(command, Command::Acknowledged { .. });
        let (command, event) = match command {
            Command::Register { process, stopped, .. } => {
                return Ok(self.register(usize::from(process), Some(stopped)));
            }
            Command::End { session } => {
                let session = self.sessions[&session];
                let decided = lead.ending.contains(&session);
                let end = CoreCommand::EndSession { job, session, reason: EndReason::Lost };
                return decided.then_some(end).ok_or(Mismatch::AnotherTerm);
            }
            Command::Assign { to } => return Ok(self.change(None, Some(to))),
            Command::Unassign => return Ok(self.change(Some(before.now().owner), None)),
            Command::Prepare { to } => return Ok(self.change(Some(before.now().owner), Some(to))),
            Command::Abort { id } => return Ok(steps(self.id(id), CoreAct::Abort)),
            Command::Settle => {
                (CoreCommand::EndHoldOff { incarnation: self.state.incarnation }, None)
            }
            Command::Lapsed { id } => {
                // The next owner must be heard first: a slice never goes to a task that is away.
                let to = before.now().transit.expect("the model has a hand-off").to;
                let heartbeat =
                    machine::LeaderEvent::Heartbeat { job, session: self.sessions[&to] };
                (steps(self.id(id), CoreAct::Lapsed), Some(heartbeat))
            }
            Command::Release { id } => {
                let to = before.now().transit.expect("the model has a hand-off").to;
                let id = self.id(id);
                let session = self.sessions[&to];
                let event = machine::LeaderEvent::Ready { job, session, id };
                (steps(id, CoreAct::Release), Some(event))
            }
            Command::Acknowledged { id, by } => {
                let id = self.id(id);
                let session = self.sessions[&by];
                let event = machine::LeaderEvent::Acknowledged { job, session, id };
                (steps(id, CoreAct::Acknowledged { by: session }), Some(event))
            }
        };
        if lead.proposals(now, event).contains(&command) {
            return Ok(command);
        }
        // The state must refuse an acknowledgement, too, if the leader ignores it.
        assert!(
            !stale || self.state.clone().apply(command).is_err(),
            "it counts though it is stale"
        );
        Err(Mismatch::NotProposed)
    }

    // --- Committed commands.

    fn register(&self, process: usize, stopped: Option<Session>) -> CoreCommand {
        let name = if process == 0 || self.one_name { "a" } else { "b" };
        let drawn = 100 * (process as u64 + 1) + self.processes[process].life;
        let address = format!("h{process}-{}:1", self.processes[process].life);
        let name = name.parse().expect("it is a name");
        let info = TaskInfo::new(name, drawn, address.parse().expect("it is an address"));
        let stopped = stopped.and_then(|stopped| self.sessions.get(&stopped).copied());
        CoreCommand::Register { job: self.job.clone(), info, stopped }
    }

    fn change(&self, from: Option<Session>, to: Option<Session>) -> CoreCommand {
        let [from, to] = [from, to].map(|it| it.map(|it| self.sessions[&it]));
        let zero = Load::ZERO;
        let step = Move {
            slice: Slice::FULL,
            from,
            to,
            reason: Reason::Load,
            load: zero,
            before: zero,
            after: zero,
        };
        let even = Ratio::percent(100);
        let base = self.newest().generation;
        let edits = vec![Edit::Move(step)];
        let plan = Plan { base, edits, imbalance: (even, even), total: zero, patience: 0 };
        CoreCommand::ApplyPlan { job: self.job.clone(), plan }
    }

    /// Applies a command. A new session has the number `minted` in the model.
    fn apply(&mut self, command: CoreCommand, minted: Session) -> Result<(), Mismatch> {
        let applied = self.state.apply(command).map_err(|_| Mismatch::NotApplied)?;
        if let CommandReply::Session(session) = applied.reply {
            self.sessions.insert(minted, session);
        }
        Ok(())
    }

    fn commit(&mut self, before: &ModelState, after: &ModelState) -> Result<(), Mismatch> {
        let Some(command) = self.written.take() else { return Ok(()) };
        if after.newest == before.newest {
            // The state must refuse every command that the model refuses.
            assert!(self.state.clone().apply(command).is_err(), "the model refuses this");
            return Ok(());
        }
        self.apply(command, after.minted)?;
        self.agreed.insert(after.newest, self.newest());
        let now = self.leader_time();
        let leading = usize::from(after.leading);
        let lead = self.leaders[leading].as_mut().expect("someone leads");
        lead.applied(now, &self.state, &self.job);
        Ok(())
    }

    // --- Comparison with the model.

    fn compare(&self, world: &ModelState) -> Result<(), Mismatch> {
        if self.seen(world.now()) != Some(()) {
            return Err(Mismatch::NotAgreed);
        }
        let now = self.process_time();
        for (process, RealProcess { holder, .. }) in self.processes.iter().enumerate() {
            let it = &world.processes[process];
            let model = (world.believes(process), it.lease.div_ceil(world.clocks.processes));
            let left = holder.deadline().map_or(Duration::ZERO, |until| until.since(now));
            let left = left.as_nanos().div_ceil(self.paces[0].as_nanos());
            let real = (holder.believes_it_owns(now, SliceKey::MIN), left as u8);
            let dares = (real.0 && !model.0) || real.1 > model.1;
            assert!(!dares, "process {process} believes {real:?}, in the model {model:?}");
            if real != model {
                return Err(Mismatch::NotBelieved);
            }
            let had = self.agreed.get(&it.memory).filter(|_| real.0).map(|had| had.generation);
            let has = holder.held(now, SliceKey::MIN).map(|held| held.since);
            if had.is_some() && had != has {
                return Err(Mismatch::NotRemembered);
            }
        }
        let both = self.processes.iter().all(|it| it.holder.believes_it_owns(now, SliceKey::MIN));
        assert!(!both, "two real holders believe");
        Ok(())
    }

    /// Checks that the state and the model agree on the slice.
    fn seen(&self, agreed: &AgreedState) -> Option<()> {
        let newest = self.newest();
        let assigned = newest.get(SliceKey::MIN).1;
        let real = |session: &Session| self.sessions.get(session).copied();
        let owner = assigned.replicas.as_slice().first().map(|Replica { session, .. }| *session);
        (owner == real(&agreed.owner)).then_some(())?;
        let token = self.agreed.get(&agreed.token).map(|known| known.generation);
        (owner.is_none() || token.is_none() || token == Some(assigned.token)).then_some(())?;
        let transit = assigned.transit.as_deref();
        let same = |Transit { id, to, releasing }: Transit| {
            transit.is_some_and(|it| {
                let step =
                    if releasing { HandOffPhase::Releasing } else { HandOffPhase::Preparing };
                (it.id, Some(it.to), it.step) == (self.id(id), real(&to), step)
            })
        };
        agreed.transit.map_or_else(|| transit.is_none(), same).then_some(())?;
        let living = agreed.live.iter().filter_map(|living| real(&living.session));
        (living.collect::<BTreeSet<_>>() == newest.tasks.keys().copied().collect()).then_some(())
    }
}
