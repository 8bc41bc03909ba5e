//! One job on a virtual clock: the real leader and state, a log of one node, and tasks that count
//! their requests.
//!
//! All messages are instant and none is lost, so the results show the balancer alone. `sim cluster`
//! has the networks, disks and failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::balance;
use mandoline_core::command::Command;
use mandoline_core::generation::Generation;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::leader::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::load::Load;
use mandoline_core::name::JobName;
use mandoline_core::report::{HotKey, Report};
use mandoline_core::sketch::Sketch;
use mandoline_core::slice::Slice;
use mandoline_core::slice_map::SliceMap;
use mandoline_core::spec::JobSpec;
use mandoline_core::state::{Churn, ClusterState, CommandReply};
use mandoline_core::task::{SessionId, TaskInfo, TaskPhase};
use mandoline_core::time::Time;
use mandoline_sim::replay::LoadReplay;
use mandoline_sim::timed_request::TimedRequest;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::recorded_traces::trace;

/// The time between two checks of deadlines and reports.
const STEP: Duration = Duration::from_millis(50);
/// The size of a task's sketch: it finds each key with more than one part in this many, as a
/// slicelet's does.
const SKETCH: usize = 512;
/// A key is reported if its requests are more than chance, which takes this many,
const SAMPLES_MIN: u64 = 4;
/// and if it has more than this part of the task's load.
const PART: u64 = 256;

/// One job on a virtual clock.
pub(crate) struct SimulatedJob {
    spec: JobSpec,
    state: ClusterState,
    leader: Leader,
    now: Time,
    tasks: BTreeMap<SessionId, ReportWindow>,
}

/// The counters of a task since its last report.
struct ReportWindow {
    began: Time,
    generation: Generation,
    /// The load by slice of the current assignment, in thousandths of a unit.
    counted: BTreeMap<Slice, u64>,
    hot: Sketch,
    requests: u64,
    /// The load of the task since its start.
    total: f64,
}

impl ReportWindow {
    fn new(began: Time, generation: Generation) -> Self {
        let counted = BTreeMap::new();
        let hot = Sketch::new(SKETCH);
        Self { began, generation, counted, hot, requests: 0, total: 0.0 }
    }

    /// Returns the reported hot keys, sorted, with their load.
    fn hottest(&self) -> Vec<(SliceKey, u64)> {
        let total = self.hot.total();
        let by_chance = total.saturating_mul(SAMPLES_MIN) / self.requests.max(1);
        let top = self.hot.top((total / PART).max(by_chance).max(1));
        let mut found: Vec<(SliceKey, u64)> =
            top.iter().map(|heavy| (heavy.key, heavy.at_least())).collect();
        found.retain(|(_, carried)| *carried > 0);
        found.sort_unstable();
        found
    }

    /// Converts the counters to the slices of a new assignment. The load of a split slice goes with
    /// its hot keys, the rest by width.
    fn settle(&mut self, now: &Assignment) {
        let hot = self.hottest();
        for (slice, mut carried) in std::mem::take(&mut self.counted) {
            let mut add = |slice, part| *self.counted.entry(slice).or_default() += part;
            let first = now.slices.get(slice.first()).0;
            let last = now.slices.get(slice.last()).0;
            if first == last {
                add(first, carried);
                continue;
            }
            for (key, part) in hot.iter().filter(|(key, _)| slice.contains(*key)) {
                let part = (*part).min(carried);
                add(now.slices.get(*key).0, part);
                carried -= part;
            }
            let mut given = 0;
            let mut covered = 0;
            for (part, _) in now.slices.touching(slice) {
                covered += part.overlap(slice).map_or(0, Slice::width);
                let due = (u128::from(carried) * covered / slice.width()) as u64;
                add(part, due - given);
                given = due;
            }
        }
    }
}

impl SimulatedJob {
    /// Starts a job with its tasks.
    pub(crate) fn new(spec: JobSpec, tasks: usize) -> Self {
        let mut state = ClusterState::default();
        state
            .apply(Command::ApplyJob { spec: spec.clone(), if_version: None })
            .expect("the spec is checked");
        let leader = Leader::new(Time::ZERO, &state);
        let mut service = Self { spec, state, leader, now: Time::ZERO, tasks: BTreeMap::new() };
        for _ in 0..tasks {
            service.add_task();
        }
        service
    }

    /// Starts a job with its tasks and a given assignment, such as that of a real job when its load
    /// began. The session ids count from one. Tasks report `lag` after each balancing round.
    pub(crate) fn with_layout(
        spec: JobSpec,
        tasks: usize,
        layout: &SliceMap<SessionId>,
        lag: Duration,
    ) -> Self {
        let mut service = Self::new(spec, tasks);
        let job = service.state.jobs.get_mut(&service.spec.name).expect("the job was just made");
        let mut assignment = Assignment::clone(&job.assignment);
        let since = assignment.generation.next();
        assignment.generation = since;
        assignment.slices = layout.map(|_, session| SliceAssignment {
            replicas: [Replica { session: *session, since }].into_iter().collect(),
            ..SliceAssignment::default()
        });
        job.assignment = Arc::new(assignment);
        service.leader = Leader::new(service.now, &service.state);
        let sessions: Vec<SessionId> = service.tasks.keys().copied().collect();
        for session in sessions {
            let generation = service.assignment().generation;
            service.tasks.insert(session, ReportWindow::new(service.now + lag, generation));
            service.handle(LeaderEvent::Connected { job: service.job(), session });
        }
        service
    }

    fn job(&self) -> JobName {
        self.spec.name.clone()
    }

    fn assignment(&self) -> &Arc<Assignment> {
        &self.state.jobs[&self.spec.name].assignment
    }

    /// Returns the time.
    pub(crate) const fn now(&self) -> Time {
        self.now
    }

    /// Returns the number of slices.
    pub(crate) fn slices(&self) -> usize {
        self.assignment().slices.count()
    }

    /// Returns the churn of all plans together.
    pub(crate) fn churn(&self) -> Churn {
        self.state.jobs[&self.spec.name].churn
    }

    /// Returns the number of serving tasks, without draining ones.
    pub(crate) fn serving(&self) -> usize {
        self.assignment().tasks.values().filter(|task| task.phase == TaskPhase::Serving).count()
    }

    /// Adds a task.
    pub(crate) fn add_task(&mut self) -> SessionId {
        let id = self.state.last_session + 1;
        let name = format!("task-{id}").parse().expect("the name is short and plain");
        let address =
            format!("127.0.0.1:{}", 1 + id % 65_535).parse().expect("it is a host and a port");
        let info = TaskInfo::new(name, id, address);
        let register = Command::Register { job: self.job(), info, stopped: None };
        let Some(CommandReply::Session(session)) = self.propose(register) else {
            panic!("a new task is accepted")
        };
        let generation = self.assignment().generation;
        self.tasks.insert(session, ReportWindow::new(self.now, generation));
        self.handle(LeaderEvent::Connected { job: self.job(), session });
        session
    }

    /// Begins to drain a task.
    pub(crate) fn drain_task(&mut self, session: SessionId) {
        self.propose(Command::Drain { job: self.job(), session });
    }

    /// Sends a request to the task that owns its key.
    pub(crate) fn request(&mut self, key: SliceKey, units: f64) {
        let (slice, assigned) = self.assignment().get(key);
        let replicas = assigned.replicas.as_slice();
        let Some(session) = replicas.get(key.0 as usize % replicas.len().max(1)).map(|r| r.session)
        else {
            return;
        };
        let tally = self.tasks.get_mut(&session).expect("replicas are tasks");
        let thousandths = (units * 1_000.0).round() as u64;
        *tally.counted.entry(slice).or_default() += thousandths;
        tally.hot.add(key, thousandths);
        tally.requests += 1;
        tally.total += units;
    }

    /// Advances the clock.
    pub(crate) fn advance(&mut self, to: Time) {
        while self.now + STEP <= to {
            self.now += STEP;
            let due: Vec<SessionId> = self.tasks.keys().copied().collect();
            for session in due {
                self.handle(LeaderEvent::Heartbeat { job: self.job(), session });
                if self.now.since(self.tasks[&session].began) >= self.spec.report_every {
                    self.report(session);
                }
            }
            if self.leader.deadline().is_some_and(|deadline| deadline <= self.now) {
                let mut out = Vec::new();
                self.leader.tick(self.now, &self.state, &mut out);
                self.carry_out(out);
            }
        }
    }

    /// Returns the load of each task since its start.
    pub(crate) fn totals(&self) -> BTreeMap<SessionId, f64> {
        self.tasks.iter().map(|(session, tally)| (*session, tally.total)).collect()
    }

    fn report(&mut self, session: SessionId) {
        let assignment = Arc::clone(self.assignment());
        let tally = self.tasks.get_mut(&session).expect("the task was just found");
        let window = self.now.since(tally.began);
        let generation = std::mem::replace(&mut tally.generation, assignment.generation);
        tally.began = self.now;
        let per_second = |thousandths: u64| {
            Load::from_milli((thousandths as f64 / window.as_secs_f64()).round() as u64)
        };
        let hot = tally.hottest();
        let mut counted = std::mem::take(&mut tally.counted);
        tally.hot.clear();
        tally.requests = 0;
        // A task also reports the slices that it gave away meanwhile.
        for (slice, _) in assignment.of(session) {
            counted.entry(slice).or_default();
        }
        let slices =
            counted.iter().map(|(slice, carried)| (*slice, per_second(*carried))).collect();
        let mut report = Report::new(session, generation, window, slices);
        let named = hot.iter().map(|(key, carried)| HotKey::new(*key, per_second(*carried)));
        report.hot = named.filter(|hot| report.load_around(hot.slice()).is_some()).collect();
        // An assigner also refuses a window of more than an hour.
        if let Ok(report) = report.try_into() {
            self.handle(LeaderEvent::Reported { job: self.job(), report });
        }
    }

    fn propose(&mut self, command: Command) -> Option<CommandReply> {
        let before = self.state.jobs.get(&self.spec.name).map(|job| job.assignment.generation);
        let applied = self.state.apply(command.clone());
        let outcome = applied.as_ref().ok().map(|applied| applied.reply);
        let now = Arc::clone(self.assignment());
        if before != Some(now.generation) {
            self.tasks.values_mut().for_each(|tally| tally.settle(&now));
        }
        let job = self.job();
        self.handle(if outcome.is_some() {
            LeaderEvent::Applied { job }
        } else {
            LeaderEvent::ProposalFailed(command)
        });
        outcome
    }

    fn handle(&mut self, event: LeaderEvent) {
        let mut out = Vec::new();
        self.leader.handle(self.now, &self.state, event, &mut out);
        self.carry_out(out);
    }

    fn carry_out(&mut self, actions: Vec<LeaderAction>) {
        for action in actions {
            match action {
                LeaderAction::Propose(command) => drop(self.propose(command)),
                LeaderAction::Plan(round) => {
                    let plan = balance::plan(&round);
                    self.handle(LeaderEvent::Planned { job: self.job(), plan });
                }
                LeaderAction::ConfirmLeadership => {
                    self.handle(LeaderEvent::LeadershipConfirmed(true));
                }
                // The simulated job is not exclusive.
                LeaderAction::Drained { .. } | LeaderAction::Grant { .. } => {}
            }
        }
    }
}

/// Plays a trace in `seconds`. Returns the highest load over the mean for each window of 5 s after
/// the first 20 s.
fn imbalances(service: &mut SimulatedJob, events: &[TimedRequest], seconds: u32) -> Vec<f64> {
    let span = events.last().unwrap().at;
    let mut before = service.totals();
    let mut found = Vec::new();
    let mut next = Duration::from_secs(20);
    for event in events {
        let at = event.at.mul_f64(f64::from(seconds) / span.as_secs_f64());
        service.advance(Time::ZERO + at);
        if at >= next {
            let totals = service.totals();
            let loads: Vec<f64> = totals.iter().map(|(task, total)| total - before[task]).collect();
            let mean = loads.iter().sum::<f64>() / loads.len() as f64;
            found.extend(
                (next > Duration::from_secs(20))
                    .then(|| loads.iter().fold(0.0, |a: f64, b| a.max(*b)) / mean),
            );
            before = totals;
            next += Duration::from_secs(5);
        }
        service.request(SliceKey::of(event.key.as_bytes()), event.weight as f64);
    }
    found.sort_by(f64::total_cmp);
    found
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_load_stays_even_for_little_churn() {
    let path = trace("nasa_http_19950801.tsv.zst");
    let events: Vec<_> = LoadReplay::open(&path, None).unwrap().map(Result::unwrap).collect();
    let mut spec = JobSpec::new("kv".parse().unwrap());
    spec.report_every = Duration::from_millis(500);
    spec.balance_every = Duration::from_secs(1);
    for tasks in [4, 5] {
        let mut service = SimulatedJob::new(spec.clone(), tasks);
        let start = service.churn();
        let found = imbalances(&mut service, &events, 120);
        let median = found[found.len() / 2];
        let load = service.churn().load - start.load;
        println!(
            "{tasks} tasks: median {median:.3}, load churn {load} millionths, {} slices",
            service.slices()
        );
        assert!(median <= 1.25, "{tasks} tasks: {found:?}");
        // Twice the measured churn with 5 tasks.
        assert!(load <= 800_000, "{tasks} tasks: {load} millionths");
    }
}

#[test]
fn a_drained_task_gets_nothing_more() {
    let mut service = SimulatedJob::new(JobSpec::new("kv".parse().unwrap()), 3);
    let leaving = *service.totals().keys().next().unwrap();
    service.drain_task(leaving);
    (0..1_000_u64).for_each(|key| service.request(SliceKey::of(&key.to_le_bytes()), 1.0));
    assert_eq!(service.totals()[&leaving], 0.0);
    assert_eq!(service.totals().values().sum::<f64>(), 1_000.0);
}

/// The short rounds of `mandoline dev` on a busy machine: few requests, which arrive in bursts.
#[test]
fn noisy_load_leaves_most_keys_in_place_when_a_task_joins() {
    let spec = JobSpec {
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(1),
        ..JobSpec::new("kv".parse().unwrap())
    };
    for seed in 0..200 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut service = SimulatedJob::new(spec.clone(), 4);
        let before = service.churn().keys;
        for request in 0..300 {
            if prng.random_ratio(1, 30) {
                service.advance(Time::ZERO + Duration::from_millis(10 * request));
            }
            if request == 100 {
                service.add_task();
            }
            // About Zipf 1, over 100,000 keys.
            let key = 100_000_f64.powf(prng.random()) as u64;
            service.request(SliceKey::of(&key.to_le_bytes()), 1.0);
        }
        service.advance(Time::ZERO + Duration::from_secs(3));
        let moved = service.churn().keys - before;
        assert!((1..500_000).contains(&moved), "seed {seed}: {moved} millionths of the keys moved");
    }
}
