//! One job with a leader of its own, on a virtual clock.
//!
//! Commands and plans take virtual time, in proportion to the slices. So a large job falls behind
//! as a real one does.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::balance::planner;
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::state::{ClusterState, CommandReply, Job};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::report::Report;
use mandoline_core::model::spec::{JobSpec, ReplicaBounds};
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;

use crate::outage::key_load::KeyLoad;
use crate::outage::scenario::{OutagePhase, OutageScenario, PhaseCost};
use crate::outage::tasks::Processes;

/// Returns the bytes that a watcher receives: for a delta, or without one for the whole assignment.
pub type WireSize = fn(&Assignment, Option<&Delta>) -> usize;

/// Runs a scenario, and returns the cost of each of `OutagePhase::ALL`. Calls `progress` after each
/// second.
pub fn run(scenario: &OutageScenario, size: WireSize, progress: &dyn Fn()) -> [PhaseCost; 3] {
    let mut job = SimulatedJob::start(scenario, size);
    let mut costs = [PhaseCost::default(); OutagePhase::ALL.len()];
    (0..WARM_UP_SECONDS).for_each(|_| job.run_second(0, &mut PhaseCost::default()));
    for second in 0..scenario.seconds {
        if second == scenario.outage().start {
            job.processes.fail_region(scenario.outage().end);
        }
        for restart in scenario.restarts_until(second)..scenario.restarts_until(second + 1) {
            if let Some(session) = job.processes.deploy(restart) {
                job.propose(Command::Drain { job: job.name.clone(), session });
            }
        }
        job.run_second(second, &mut costs[scenario.phase(second) as usize]);
        progress();
    }
    costs
}

struct SimulatedJob {
    name: JobName,
    state: ClusterState,
    leader: Leader,
    processes: Processes,
    load: KeyLoad,
    /// The load of all keys, in thousandths of a unit.
    total_milli: f64,
    now: Time,
    /// The coming events, by time and number.
    events: BTreeMap<(Time, u64), JobEvent>,
    last_event: u64,
    /// When the log has applied all commands so far.
    log_idle_at: Time,
    /// Whether the leader is about to hear of applied commands.
    is_notified: bool,
    size: WireSize,
    /// The size of the whole assignment at the first restart. It changes little, and encoding it is
    /// slow.
    whole_bytes: Option<u64>,
}

enum JobEvent {
    Apply(Command),
    Leader(LeaderEvent),
}

impl SimulatedJob {
    /// Registers all tasks at once.
    fn start(scenario: &OutageScenario, size: WireSize) -> Self {
        let name: JobName = "sim".parse().expect("it is a name");
        let spec = JobSpec {
            replicas: ReplicaBounds { min: scenario.replicas, max: scenario.replicas },
            spread: (scenario.replicas > 1).then(|| "region".to_owned()),
            ..JobSpec::new(name.clone())
        };
        let mut state = ClusterState { incarnation: INCARNATION, ..ClusterState::default() };
        state.apply(Command::ApplyJob { spec, if_version: None }).expect("the spec is valid");
        let mut processes = Processes::new(scenario.tasks, scenario.regions);
        for info in processes.start_due(0) {
            let register =
                Command::Register { job: name.clone(), info: info.clone(), stopped: None };
            state.apply(register).expect("the job has room");
            processes.attach(&info, SessionId(state.last_session));
        }
        Self {
            name,
            leader: Leader::new(Time::ZERO, &state),
            state,
            processes,
            load: KeyLoad::new(scenario.tasks, scenario.seed),
            total_milli: f64::from(scenario.tasks) * TASK_LOAD_MILLI,
            now: Time::ZERO,
            events: BTreeMap::new(),
            last_event: 0,
            log_idle_at: Time::ZERO,
            is_notified: false,
            size,
            whole_bytes: None,
        }
    }

    fn job(&self) -> &Job {
        &self.state.jobs[&self.name]
    }

    fn run_second(&mut self, second: u64, cost: &mut PhaseCost) {
        let end = self.now + Duration::from_secs(1);
        let moved_before = self.job().churn.load;
        self.start_processes(second);
        self.send_heartbeats();
        if self.now.as_nanos().is_multiple_of(self.job().spec.report_every.as_nanos() as u64) {
            cost.imbalance = self.send_reports();
        }
        self.run_until(end, second, cost);
        self.now = end;
        let unserved = self.unserved_share();
        cost.seconds += 1;
        cost.unserved += unserved;
        cost.unserved_seconds += u64::from(unserved > 0.0);
        cost.moved += (self.job().churn.load - moved_before) as f64 / 1e6;
    }

    /// Handles the events and the leader's ticks before `end`, in order of time.
    fn run_until(&mut self, end: Time, second: u64, cost: &mut PhaseCost) {
        let mut earliest_tick = self.now;
        loop {
            let tick = self.leader.deadline().map_or(end, |at| at.max(earliest_tick).max(self.now));
            if let Some(next) = self.events.first_entry().filter(|it| it.key().0 < tick.min(end)) {
                let ((at, _), event) = next.remove_entry();
                self.now = at;
                match event {
                    JobEvent::Apply(command) => self.apply(command, cost),
                    JobEvent::Leader(event) => self.handle(event, second),
                }
            } else if tick < end {
                self.now = tick;
                earliest_tick = tick + TICKS_APART;
                let mut out = Vec::new();
                self.leader.tick(self.now, &self.state, &mut out);
                self.act(out, second);
            } else {
                return;
            }
        }
    }

    fn start_processes(&mut self, second: u64) {
        for info in self.processes.start_due(second) {
            let mut out = Vec::new();
            let now = self.now;
            let state = &self.state;
            let stopped =
                self.leader.replaced_session(now, state, &self.name, &info, None, &mut out);
            self.act(out, second);
            self.propose(Command::Register { job: self.name.clone(), info, stopped });
        }
    }

    fn send_heartbeats(&mut self) {
        for &session in self.processes.living.keys() {
            let heartbeat = LeaderEvent::Heartbeat { job: self.name.clone(), session };
            self.leader.handle(self.now, &self.state, heartbeat, &mut Vec::new());
        }
    }

    /// Reports the load of each living task. Returns the busiest one's load over the mean.
    fn send_reports(&mut self) -> f64 {
        let Job { assignment, spec, .. } = self.job();
        let is_living = self.living_sessions();
        let mut slices = vec![Vec::new(); is_living.len()];
        for (slice, assigned) in assignment.slices.iter() {
            let replicas = assigned.replicas.as_slice().iter();
            let living = replicas.map(|it| it.session.0 as usize).filter(|it| is_living[*it]);
            let each = self.load.share(slice) * self.total_milli / living.clone().count() as f64;
            living.for_each(|it| slices[it].push((slice, Load::from_milli(each as u64))));
        }
        let generation = assignment.generation;
        let window = spec.report_every;
        let mut max_load = Load::ZERO;
        for (session, slices) in (0..).zip(slices).filter(|(_, slices)| !slices.is_empty()) {
            max_load = max_load.max(slices.iter().map(|(_, load)| *load).sum());
            let report = Report::new(SessionId(session), generation, window, slices);
            let report = report.try_into().expect("the slices are in order");
            let reported = LeaderEvent::Reported { job: self.name.clone(), report };
            self.leader.handle(self.now, &self.state, reported, &mut Vec::new());
        }
        max_load.milli() as f64 * self.processes.living.len() as f64 / self.total_milli
    }

    fn unserved_share(&self) -> f64 {
        let is_living = self.living_sessions();
        let unserved = self.job().assignment.slices.iter().filter(|(_, assigned)| {
            !assigned.replicas.as_slice().iter().any(|it| is_living[it.session.0 as usize])
        });
        unserved.map(|(slice, _)| self.load.share(slice)).sum()
    }

    /// Returns for each session so far whether it answers.
    fn living_sessions(&self) -> Vec<bool> {
        let mut is_living = vec![false; self.state.last_session as usize + 1];
        self.processes.living.keys().for_each(|session| is_living[session.0 as usize] = true);
        is_living
    }

    fn handle(&mut self, event: LeaderEvent, second: u64) {
        if matches!(event, LeaderEvent::Applied { .. }) {
            self.is_notified = false;
        }
        let mut out = Vec::new();
        self.leader.handle(self.now, &self.state, event, &mut out);
        self.act(out, second);
    }

    fn act(&mut self, actions: Vec<LeaderAction>, second: u64) {
        for action in actions {
            match action {
                LeaderAction::Propose(command) => self.propose(command),
                LeaderAction::Plan(round) => {
                    let planned = LeaderEvent::Planned {
                        job: self.name.clone(),
                        plan: planner::plan(&round),
                    };
                    self.schedule(self.now + self.cost(PLAN_EACH), JobEvent::Leader(planned));
                }
                LeaderAction::Drained { job, session } => {
                    if self.processes.stop(session, second + RESTART_SECONDS) {
                        self.propose(Command::EndSession { job, session, reason: EndReason::Left });
                    }
                }
                LeaderAction::ConfirmLeadership | LeaderAction::Grant { .. } => {
                    unreachable!("only the tasks of exclusive jobs have leases")
                }
            }
        }
    }

    fn propose(&mut self, command: Command) {
        self.log_idle_at = self.log_idle_at.max(self.now + COMMIT) + self.cost(APPLY_EACH);
        self.schedule(self.log_idle_at, JobEvent::Apply(command));
    }

    fn apply(&mut self, command: Command, cost: &mut PhaseCost) {
        let Ok(applied) = self.state.apply(command.clone()) else {
            return self.schedule(self.now, JobEvent::Leader(LeaderEvent::ProposalFailed(command)));
        };
        if let Some(delta) = &applied.delta {
            let bytes = (self.size)(&self.job().assignment, Some(delta)) as u64;
            cost.updates += 1;
            cost.watcher_bytes += bytes;
            cost.task_bytes += bytes * self.processes.living.len() as u64;
        }
        if let (Command::Register { info, .. }, CommandReply::Session(session)) =
            (&command, applied.reply)
            && self.processes.attach(info, session)
        {
            let bytes = self
                .whole_bytes
                .unwrap_or_else(|| (self.size)(&self.job().assignment, None) as u64);
            self.whole_bytes = Some(bytes);
            cost.task_bytes += bytes;
        }
        // The leader's loop takes all commands together that were applied while it was busy.
        if !self.is_notified {
            self.is_notified = true;
            let applied = LeaderEvent::Applied { job: self.name.clone() };
            self.schedule(self.now + self.cost(NOTICE_EACH), JobEvent::Leader(applied));
        }
    }

    fn cost(&self, each_slice: Duration) -> Duration {
        each_slice * self.job().assignment.slices.count() as u32
    }

    fn schedule(&mut self, at: Time, event: JobEvent) {
        self.last_event += 1;
        self.events.insert((at, self.last_event), event);
    }
}

/// A time in milliseconds, as in a real cluster. Each slice on the wire has it twice.
const INCARNATION: u64 = 1_800_000_000_000;
/// The first rounds even the load out.
const WARM_UP_SECONDS: u64 = 60;
/// From the end of a process until the next one registers.
const RESTART_SECONDS: u64 = 10;
/// 10,000 requests a second: the forecast trusts such counts.
const TASK_LOAD_MILLI: f64 = 1e7;
/// Lets time pass even if a deadline stays due.
const TICKS_APART: Duration = Duration::from_millis(10);
/// A round trip to the nearest other region, and a sync.
const COMMIT: Duration = Duration::from_millis(30);
// CPU time for each slice of the job, from `cargo bench -p mandoline-lab --bench plan`: to
// apply a command, for the leader to take note of it, and for a plan.
const APPLY_EACH: Duration = Duration::from_nanos(35);
const NOTICE_EACH: Duration = Duration::from_nanos(45);
const PLAN_EACH: Duration = Duration::from_nanos(100);

#[cfg(test)]
mod tests {
    use super::*;

    fn costs(regions: u32, replicas: u32) -> [PhaseCost; 3] {
        let scenario = OutageScenario { tasks: 30, regions, replicas, seconds: 800, seed: 1 };
        run(&scenario, |_, delta| delta.map_or(1_000, |_| 1), &|| ())
    }

    #[test]
    fn a_deploy_leaves_no_key_unserved_and_a_lost_region_its_keys_for_seconds() {
        let [deploys, down, back] = costs(3, 1);
        assert_eq!((deploys.unserved_seconds, back.unserved_seconds), (0, 0));
        assert!((0.05..0.15).contains(&deploys.moved), "two of 30 tasks restart: {deploys:?}");
        assert!((2..=6).contains(&down.unserved_seconds), "{down:?}");
        assert!((0.3..0.5).contains(&down.moved), "{down:?}");
        assert!(back.imbalance < 1.2, "the region has its part again: {back:?}");
        assert!(back.task_bytes > 10 * 1_000, "ten tasks get the whole assignment: {back:?}");
    }

    #[test]
    fn replicas_in_two_regions_serve_throughout() {
        assert_eq!(costs(3, 2).map(|cost| cost.unserved_seconds), [0; 3]);
    }
}
