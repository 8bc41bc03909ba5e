//! A test bench for an exclusive job. Proposals wait until the test lets them succeed or fail.

use std::collections::VecDeque;

use super::*;
use crate::model::abilities::Abilities;
use crate::model::consent::OwnerAnswer;

pub(super) const LEASE: Duration = Duration::from_secs(5);

/// The leader of an exclusive job, its log, and its actions.
pub(super) struct Stage {
    pub(super) state: ClusterState,
    pub(super) leader: Leader,
    pub(super) now: Time,
    /// Whether proposals and confirmations succeed at once.
    pub(super) smooth: bool,
    pub(super) proposed: VecDeque<Command>,
    pub(super) confirms: usize,
    pub(super) granted: Vec<(SessionId, u64)>,
    pub(super) drained: Vec<SessionId>,
    pub(super) rounds: Vec<Round>,
    request: u64,
}

pub(super) fn spec() -> JobSpec {
    JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) }
}

impl Stage {
    /// Creates a job whose tasks `1..=tasks` share the keys, with all hand-offs complete.
    pub(super) fn new(tasks: u64) -> Self {
        let mut state = ClusterState::default();
        state.apply(Command::ApplyJob { spec: spec(), if_version: None }).unwrap();
        let mut stage = Self::of(state);
        for task in 1..=tasks {
            stage.register(task);
        }
        stage.hand_over_all();
        stage.granted.clear();
        stage.rounds.clear();
        stage.smooth = false;
        stage
    }

    pub(super) fn of(state: ClusterState) -> Self {
        let now = Time::from_millis(1_000);
        let leader = Leader::new(now, &state);
        Self {
            state,
            leader,
            now,
            smooth: true,
            proposed: VecDeque::new(),
            confirms: 0,
            granted: Vec::new(),
            drained: Vec::new(),
            rounds: Vec::new(),
            request: 0,
        }
    }

    /// Lets another leader take over.
    pub(super) fn change_leader(&mut self) {
        self.leader = Leader::new(self.now, &self.state);
        self.proposed.clear();
        self.confirms = 0;
    }

    pub(super) fn assignment(&self) -> Arc<Assignment> {
        Arc::clone(&self.state.jobs[&kv()].assignment)
    }

    pub(super) fn happen(&mut self, event: LeaderEvent) {
        let mut out = Vec::new();
        self.leader.handle(self.now, &self.state, event, &mut out);
        self.carry_out(out);
    }

    pub(super) fn tick(&mut self) {
        let mut out = Vec::new();
        self.leader.tick(self.now, &self.state, &mut out);
        self.carry_out(out);
    }

    fn carry_out(&mut self, actions: Vec<LeaderAction>) {
        for action in actions {
            match action {
                LeaderAction::Propose(command) if self.smooth => self.agree(command),
                LeaderAction::Propose(command) => self.proposed.push_back(command),
                LeaderAction::ConfirmLeadership if self.smooth => {
                    self.happen(LeaderEvent::LeadershipConfirmed(true));
                }
                LeaderAction::ConfirmLeadership => self.confirms += 1,
                LeaderAction::Grant { session, request, .. } => {
                    self.granted.push((session, request));
                }
                LeaderAction::Drained { session, .. } => self.drained.push(session),
                LeaderAction::Plan(round) => {
                    let plan = planner::plan(&round);
                    self.rounds.push(*round);
                    self.happen(LeaderEvent::Planned { job: kv(), plan });
                }
            }
        }
    }

    /// Applies a command, and tells the leader.
    pub(super) fn agree(&mut self, command: Command) {
        let happens = match self.state.apply(command.clone()) {
            Ok(_) => LeaderEvent::Applied { job: kv() },
            Err(_) => LeaderEvent::ProposalFailed(command),
        };
        self.happen(happens);
    }

    /// Applies the oldest proposal, and returns it.
    pub(super) fn agree_next(&mut self) -> Command {
        let command = self.proposed.pop_front().expect("something is proposed");
        self.agree(command.clone());
        command
    }

    /// Rejects the oldest proposal, and returns it.
    pub(super) fn fail_next(&mut self) -> Command {
        let command = self.proposed.pop_front().expect("something is proposed");
        self.happen(LeaderEvent::ProposalFailed(command.clone()));
        command
    }

    pub(super) fn register(&mut self, task: u64) -> SessionId {
        self.register_with(task, Abilities::default())
    }

    pub(super) fn register_with(&mut self, task: u64, abilities: Abilities) -> SessionId {
        let name = format!("t{task}");
        let address = format!("h:{task}");
        let info = TaskInfo::new(name.parse().unwrap(), task, address.parse().unwrap());
        let info = TaskInfo { abilities, ..info };
        self.agree(Command::Register { job: kv(), info, stopped: None });
        let session = SessionId(self.state.last_session);
        self.happen(LeaderEvent::Connected { job: kv(), session });
        session
    }

    pub(super) fn drain(&mut self, session: SessionId) {
        self.agree(Command::Drain { job: kv(), session });
    }

    /// Renews the lease of a session. Returns the number of the renewal.
    pub(super) fn renew(&mut self, session: SessionId) -> u64 {
        self.request += 1;
        let request = self.request;
        self.happen(LeaderEvent::RenewalRequested { job: kv(), session, request });
        request
    }

    pub(super) fn confirm(&mut self, leads: bool) {
        self.confirms -= 1;
        self.happen(LeaderEvent::LeadershipConfirmed(leads));
    }

    /// Lets time pass, with a `tick` at each deadline of the leader. Tasks renew their lease ten
    /// times a second, except the silent ones.
    pub(super) fn pass(&mut self, millis: u64, silent: &[SessionId]) {
        let end = self.now + Duration::from_millis(millis);
        let mut beat = self.now + Duration::from_millis(100);
        let mut ticks = 0;
        while self.now < end {
            let due = self.leader.deadline().unwrap_or(end).min(beat).min(end);
            self.now = self.now.max(due);
            if self.now >= beat {
                beat += Duration::from_millis(100);
                let tasks: Vec<_> = self.assignment().tasks.keys().copied().collect();
                for session in tasks.into_iter().filter(|session| !silent.contains(session)) {
                    self.renew(session);
                }
            }
            if self.leader.deadline().is_some_and(|deadline| deadline <= self.now) {
                self.tick();
                ticks += 1;
                assert!(ticks < 100 + millis / 10, "the leader spins at {}", self.now);
            }
        }
    }

    pub(super) fn transits(&self) -> Vec<Transit> {
        let assignment = self.assignment();
        assignment.slices.iter().filter_map(|(_, one)| one.transit.as_deref().copied()).collect()
    }

    /// Sends the message from a task that a hand-off waits for.
    pub(super) fn answer(&mut self, transit: Transit) {
        let job = kv();
        let id = transit.id;
        self.happen(match transit.step {
            HandOffPhase::Preparing => LeaderEvent::Ready { job, session: transit.to, id },
            HandOffPhase::Finishing => {
                let answer = OwnerAnswer::Clear;
                LeaderEvent::Answered { job, session: transit.from.unwrap(), id, answer }
            }
            HandOffPhase::Releasing => {
                LeaderEvent::Acknowledged { job, session: transit.from.unwrap(), id }
            }
        });
    }

    /// Completes all hand-offs: tasks send their messages, and every proposal is applied.
    pub(super) fn hand_over_all(&mut self) {
        for _ in 0..10_000 {
            while !self.proposed.is_empty() {
                self.agree_next();
            }
            let transits = self.transits();
            if transits.is_empty() {
                return;
            }
            transits.into_iter().for_each(|transit| self.answer(transit));
        }
        panic!("hand-offs do not end");
    }

    pub(super) fn slices_of(&self, session: SessionId) -> usize {
        self.assignment().of(session).count()
    }
}
