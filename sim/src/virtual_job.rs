//! One job with the real leader on a virtual clock, and the load reports of its tasks and callers.
//!
//! Nothing fails here and messages take no time. `cluster` has the faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::planner;
use mandoline_core::leader::caller_reports::key_counts::KeyCounts;
use mandoline_core::leader::caller_reports::{CallerId, CallerReport};
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{Churn, ClusterState};
use mandoline_core::model::answers::{Answer, CallerAnswers, TaskAnswers};
use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::model::consent::OwnerAnswer;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffPhase;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::report::Report;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::{SessionId, TaskInfo};
use mandoline_core::model::time::Time;

/// A tenth of the time between the reports of `mandoline dev`.
const SHORT_STEP: Duration = Duration::from_millis(50);

/// The processes that count requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporters {
    /// A proxy counts, in front of servers that an agent has registered.
    Callers,
    /// The tasks count, by the library.
    Tasks,
    /// The proxy and the tasks count.
    Both,
}

/// A job with its leader, its tasks and its callers.
#[derive(Debug)]
pub struct VirtualJob {
    name: JobName,
    state: ClusterState,
    leader: Leader,
    now: Time,
    reporters: Reporters,
    window: ReportWindow,
    /// The number of requests so far. The replicas of a slice take turns by it.
    requests: usize,
    /// The last number given to a process or to the renewal of a lease.
    serial: u64,
}

/// The counts since the last reports.
#[derive(Debug)]
struct ReportWindow {
    began: Time,
    generation: Generation,
    by_caller: Vec<ReporterCounts<CallerAnswers>>,
    by_task: BTreeMap<SessionId, ReporterCounts<TaskAnswers>>,
}

/// The requests and responses that one caller or task has counted.
#[derive(Clone, Debug, Default)]
struct ReporterCounts<A> {
    counts: KeyCounts,
    answers: A,
}

impl ReportWindow {
    fn new(began: Time, generation: Generation, callers: usize) -> Self {
        Self {
            began,
            generation,
            by_caller: vec![Default::default(); callers],
            by_task: BTreeMap::new(),
        }
    }
}

impl VirtualJob {
    /// Creates a job without tasks.
    pub fn new(spec: JobSpec, reporters: Reporters) -> Self {
        let state = ClusterState::default();
        // A report is rarely due just when a round is. So a window spans the moves of a round.
        let now = Time::ZERO + spec.report_every / 2;
        let mut job = Self {
            name: spec.name.clone(),
            leader: Leader::new(now, &state),
            state,
            now,
            reporters,
            window: ReportWindow::new(Time::ZERO, Generation::ZERO, 1),
            requests: 0,
            serial: 0,
        };
        for feature in Feature::ALL {
            job.propose(Command::EnableFeature { feature: *feature });
        }
        job.propose(Command::ApplyJob { spec, if_version: None });
        job
    }

    /// Sets the number of callers, at least one. They take turns at the requests.
    #[must_use]
    pub fn with_callers(mut self, callers: usize) -> Self {
        self.window.by_caller.resize_with(callers, Default::default);
        self
    }

    /// Replaces the owners of all slices, such as by those of a real job. A new leader takes over,
    /// and the tasks report `lag` after each of its rounds.
    #[must_use]
    pub fn with_layout(mut self, layout: &SliceMap<SessionId>, lag: Duration) -> Self {
        let job = self.state.jobs.get_mut(&self.name).expect("the job is never deleted");
        let assignment = Arc::make_mut(&mut job.assignment);
        let since = assignment.generation.next();
        assignment.generation = since;
        assignment.slices = layout.map(|_, session| SliceAssignment {
            replicas: [Replica { session: *session, since }].into_iter().collect(),
            ..SliceAssignment::default()
        });
        self.window = ReportWindow::new(self.now + lag, since, self.window.by_caller.len());
        self.leader = Leader::new(self.now, &self.state);
        for session in Arc::clone(self.assignment()).tasks.keys().copied() {
            self.handle(LeaderEvent::Connected { job: self.name.clone(), session });
        }
        self
    }

    /// Returns the time on the virtual clock.
    pub const fn now(&self) -> Time {
        self.now
    }

    /// Returns the job's spec.
    pub fn spec(&self) -> &JobSpec {
        &self.state.jobs[&self.name].spec
    }

    /// Returns the newest assignment.
    pub fn assignment(&self) -> &Arc<Assignment> {
        &self.state.jobs[&self.name].assignment
    }

    /// Returns the churn of all plans together.
    pub fn churn(&self) -> Churn {
        self.state.jobs[&self.name].churn
    }

    /// Returns the evidence on which the leader has acted, in the words of `mandoline explain`.
    pub fn findings(&mut self) -> Vec<String> {
        let next = self.leader.next_round(self.now, &self.state, &self.name);
        let tasks = &self.assignment().tasks;
        let name =
            |session| tasks.get(&session).map_or_else(String::new, |it| it.info.name.to_string());
        next.expect("the job is never deleted").findings(name)
    }

    /// Registers a new process of the task with this number.
    pub fn join(&mut self, task: u32) -> SessionId {
        self.serial += 1;
        let name = format!("t{task}").parse().expect("it is a name");
        let address = format!("t{task}:1").parse().expect("it is an address");
        let info = TaskInfo::new(name, self.serial, address);
        self.propose(Command::Register { job: self.name.clone(), info, stopped: None });
        let session = SessionId(self.state.last_session);
        self.handle(LeaderEvent::Connected { job: self.name.clone(), session });
        session
    }

    /// Begins to move all slices off a task.
    pub fn drain(&mut self, session: SessionId) {
        self.propose(Command::Drain { job: self.name.clone(), session });
    }

    /// Ends the session of a task.
    pub fn end(&mut self, session: SessionId, reason: EndReason) {
        self.propose(Command::EndSession { job: self.name.clone(), session, reason });
    }

    /// Sends a request, and returns its task. There is none if the key is unserved.
    pub fn request(&mut self, key: SliceKey, cost: Load) -> Option<SessionId> {
        let assignment = &self.state.jobs[&self.name].assignment;
        if self.reporters != Reporters::Tasks {
            let caller = self.requests % self.window.by_caller.len();
            self.window.by_caller[caller].counts.add(assignment, key, cost);
        }
        self.requests += 1;
        let replicas = assignment.get(key).1.replicas.as_slice();
        if replicas.is_empty() {
            return None;
        }
        let session = replicas[self.requests % replicas.len()].session;
        if self.reporters != Reporters::Callers {
            self.window.by_task.entry(session).or_default().counts.add(assignment, key, cost);
        }
        Some(session)
    }

    /// Records an answer. It reaches the caller with this number after a further `delay`.
    pub fn answer(&mut self, answer: Answer, caller: usize, delay: Duration) {
        if self.reporters != Reporters::Tasks {
            let took = answer.took + delay;
            self.window.by_caller[caller].answers.add(Answer { took, ..answer }, 1);
        }
        if self.reporters != Reporters::Callers {
            self.window.by_task.entry(answer.task).or_default().answers.add(answer, 1);
        }
    }

    /// Lets time pass, at most that between two heartbeats. Each phase of a hand-off takes one
    /// step.
    pub fn step(&mut self, length: Duration) {
        self.now += length;
        let assignment = Arc::clone(self.assignment());
        self.answer_hand_offs(&assignment);
        for session in assignment.tasks.keys().copied() {
            self.serial += 1;
            let job = self.name.clone();
            let request = self.serial;
            self.handle(if assignment.is_exclusive() {
                LeaderEvent::RenewalRequested { job, session, request }
            } else {
                LeaderEvent::Heartbeat { job, session }
            });
        }
        if self.now.since(self.window.began) >= self.spec().report_every {
            self.report();
        }
        if self.leader.deadline().is_some_and(|deadline| deadline <= self.now) {
            let mut actions = Vec::new();
            self.leader.tick(self.now, &self.state, &mut actions);
            self.carry_out(actions);
        }
    }

    /// Takes short steps up to a time.
    pub fn advance(&mut self, to: Time) {
        while self.now + SHORT_STEP <= to {
            self.step(SHORT_STEP);
        }
    }

    fn answer_hand_offs(&mut self, assignment: &Assignment) {
        for transit in assignment.slices.values().filter_map(|slice| slice.transit.as_deref()) {
            let job = self.name.clone();
            let id = transit.id;
            self.handle(match transit.step {
                HandOffPhase::Preparing => LeaderEvent::Ready { job, session: transit.to, id },
                HandOffPhase::Finishing => {
                    let session = transit.from.expect("only an owner is asked");
                    LeaderEvent::Answered { job, session, id, answer: OwnerAnswer::Clear }
                }
                HandOffPhase::Releasing => {
                    let session = transit.from.expect("only an owner releases a slice");
                    LeaderEvent::Acknowledged { job, session, id }
                }
            });
        }
    }

    /// Ends the window. Each task reports all its slices, also if it counts nothing.
    fn report(&mut self) {
        let assignment = Arc::clone(self.assignment());
        let next = ReportWindow::new(self.now, assignment.generation, self.window.by_caller.len());
        let ReportWindow { began, generation, by_caller, mut by_task } =
            std::mem::replace(&mut self.window, next);
        let window = self.now.since(began);

        if self.reporters != Reporters::Tasks {
            for (caller, ReporterCounts { counts, answers }) in (1..).map(CallerId).zip(by_caller) {
                let report = CallerReport { answers, ..counts.report(caller, window, &assignment) };
                let report = report.try_into().expect("the report is well made");
                self.leader.receive_caller_report(self.now, &self.name, report);
            }
        }

        for (session, mut loads) in idle_slices(&assignment) {
            let ReporterCounts { counts, answers } = by_task.remove(&session).unwrap_or_default();
            let counted = counts.report(CallerId(session.0), window, &assignment);
            loads.extend(counted.slices.iter().map(|part| (part.slice, part.load)));
            let mut report = Report::new(session, generation, window, loads.into_iter().collect());
            report.hot = counted.hot;
            report.answers = answers;
            let report = report.try_into().expect("the report is well made");
            self.handle(LeaderEvent::Reported { job: self.name.clone(), report });
        }
    }

    fn propose(&mut self, command: Command) {
        let event = match self.state.apply(command.clone()) {
            Ok(_) => LeaderEvent::Applied { job: self.name.clone() },
            Err(_) => LeaderEvent::ProposalFailed(command),
        };
        self.handle(event);
    }

    fn handle(&mut self, event: LeaderEvent) {
        let mut actions = Vec::new();
        self.leader.handle(self.now, &self.state, event, &mut actions);
        self.carry_out(actions);
    }

    fn carry_out(&mut self, actions: Vec<LeaderAction>) {
        for action in actions {
            match action {
                LeaderAction::Propose(command) => self.propose(command),
                LeaderAction::Plan(round) => {
                    let plan = planner::plan(&round);
                    self.handle(LeaderEvent::Planned { job: self.name.clone(), plan });
                }
                LeaderAction::ConfirmLeadership => {
                    self.handle(LeaderEvent::LeadershipConfirmed(true));
                }
                LeaderAction::Drained { .. } | LeaderAction::Grant { .. } => {}
            }
        }
    }
}

/// Returns the slices of each task, without load.
fn idle_slices(assignment: &Assignment) -> BTreeMap<SessionId, BTreeMap<Slice, Load>> {
    let mut tasks: BTreeMap<SessionId, BTreeMap<Slice, Load>> =
        assignment.tasks.keys().map(|session| (*session, BTreeMap::new())).collect();
    for (slice, assigned) in assignment.slices.iter() {
        for replica in assigned.replicas.as_slice() {
            tasks.entry(replica.session).or_default().insert(slice, Load::ZERO);
        }
    }
    tasks
}

#[cfg(test)]
mod tests;
