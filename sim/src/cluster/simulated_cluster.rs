//! A simulated cluster from start to end: its processes, and the events that reach them.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::log::command::{ClusterId, Command};
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec, Ratio};
use mandoline_core::model::time::Time;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::check::{Checks, Inspection, Observation, PropertyViolation};
use crate::cluster::assigner::SimulatedAssigner;
use crate::cluster::clerk::SimulatedClerk;
use crate::cluster::clock::DriftingClock;
use crate::cluster::environment::{
    ClusterEvent, Environment, ProcessEvent, ProcessHealth, ProcessInput, SimulatedMachine,
};
use crate::cluster::event_counts::{CountedEvent, EventCounts};
use crate::cluster::fault_scenario::{ClusterSetup, FaultKind, FaultScenario, HOLD_OFF};
use crate::cluster::fault_schedule::FaultSchedule;
use crate::cluster::fenced_storage::FencedStorage;
use crate::cluster::flaw::Flaw;
use crate::cluster::load_profile::LoadProfile;
use crate::cluster::network::{NetworkConditions, SimulatedNetwork, StreamItem};
use crate::cluster::service_view::Processes;
use crate::cluster::task::{HEARTBEAT, REPORT_EVERY, SimulatedTask};
use crate::cluster::trace::Trace;

/// Clocks start some time after their origin.
const HOUR: Time = Time::from_millis(3_600_000);
/// The time between two inspections.
const INSPECT_EVERY: Duration = Duration::from_secs(1);
/// The time until a peer notices that no process listens.
const REFUSED: Duration = Duration::from_millis(2);
/// The time between two balancing rounds.
const BALANCE_EVERY: Duration = Duration::from_secs(5);

/// The result of one seed.
#[derive(Debug)]
pub struct SeedRun {
    /// The simulated time.
    pub lasted: Duration,
    /// Counts of events.
    pub tally: EventCounts,
    /// The first violation, if any.
    pub violation: Option<PropertyViolation>,
    /// The trace, if it was on.
    pub trace: Trace,
}

/// Runs a cluster, perhaps with a flaw in its protocol. The same seed gives the same run.
pub fn run(
    scenario: FaultScenario,
    seed: u64,
    length: Duration,
    trace: bool,
    flaw: Option<Flaw>,
) -> SeedRun {
    let mut prng = SplitMix64::seed_from_u64(seed);
    let mut setup = ClusterSetup::draw(scenario, length, &mut prng);
    // A release with consent finds no guards, so it would hide this flaw.
    if flaw == Some(Flaw::AcknowledgesEarly) {
        setup.finishing_tasks = 0;
    }
    let mut world = SimulatedCluster::new(scenario, setup, prng, Trace::new(trace), flaw);
    world.run();
    let Environment { now, tally, violation, trace, .. } = world.environment;
    let lasted = now.min(world.end).since(Time::ZERO);
    SeedRun { lasted, tally, violation, trace }
}

/// The processes of a cluster and their environment.
struct SimulatedCluster {
    environment: Environment,
    faults: FaultSchedule,
    load: LoadProfile,
    assigners: Vec<SimulatedAssigner>,
    tasks: Vec<SimulatedTask>,
    clerks: Vec<SimulatedClerk>,
    store: FencedStorage,
    /// An older state of the cluster, for a restore.
    backup: Option<ClusterState>,
    end: Time,
}

impl SimulatedCluster {
    fn new(
        scenario: FaultScenario,
        setup: ClusterSetup,
        mut prng: SplitMix64,
        trace: Trace,
        flaw: Option<Flaw>,
    ) -> Self {
        let job = setup.job();
        let ClusterSetup { assigners, tasks, twins, finishing_tasks, clerks, lease, .. } = setup;
        let names =
            [("assigner", assigners), ("task", tasks + twins), ("clerk", clerks), ("store", 1)];
        let names = names.iter().flat_map(|(name, count)| (0..*count).map(move |n| (*name, n)));
        let machines: Vec<SimulatedMachine> = names
            .map(|(name, n)| {
                let reading = HOUR + Duration::from_millis(prng.random_range(0..1_000_000_000));
                SimulatedMachine::new(format!("{name}-{n}"), DriftingClock::new(reading, 0))
            })
            .collect();
        // With broken links the job has to be served throughout, so no owner is awaited there. A
        // copy draws this, so that a seed has the same faults either way.
        let awaits_owners = scenario != FaultScenario::Links && prng.clone().random_ratio(1, 4);
        let network = SimulatedNetwork::new(machines.len(), NetworkConditions::FAIR);
        let checks = Checks::new(scenario == FaultScenario::Drift);
        let mut env = Environment::new(machines, network, prng, trace, flaw, checks);

        let end = Time::ZERO + setup.length;
        let until = Time::ZERO + (setup.length - setup.calm);
        let faults = FaultSchedule::new(setup, until, &mut env);
        for machine_id in 0..env.machines.len() {
            let drift = faults.drift(&mut env.prng);
            env.machines[machine_id].clock.set_drift(Time::ZERO, drift);
        }

        let founding_commands = founding_commands(&job, lease, awaits_owners, flaw);
        let node = |machine_id| {
            SimulatedAssigner::new(machine_id, assigners, job.clone(), &founding_commands)
        };
        let task = |n| {
            // A twin has the name of an earlier task.
            let name = format!("task-{}", n % tasks).parse().expect("it is short and plain");
            SimulatedTask::new(assigners + n, name, job.clone(), assigners, n < finishing_tasks)
        };
        let clerk = |_| SimulatedClerk::new(job.clone(), assigners);
        Self {
            load: LoadProfile::draw(&mut env.prng),
            assigners: (0..assigners).map(node).collect(),
            tasks: (0..tasks + twins).map(task).collect(),
            clerks: (0..clerks).map(clerk).collect(),
            store: FencedStorage::default(),
            backup: None,
            environment: env,
            faults,
            end,
        }
    }

    fn run(&mut self) {
        for machine_id in 0..self.environment.machines.len() {
            self.start(machine_id);
        }
        let calm = self.end.since(Time::ZERO) - self.faults.setup.calm;
        self.environment.schedule(calm, ClusterEvent::Inspect);
        self.environment.schedule(INSPECT_EVERY, ClusterEvent::InspectService);
        while self.environment.violation.is_none()
            && let Some(event) = self.environment.next_event()
            && self.environment.now < self.end
        {
            self.step(event);
        }
    }

    fn start(&mut self, machine_id: usize) {
        let tasks = self.first_task();
        let clerks = self.first_clerk();
        let env = &mut self.environment;
        env.machine_id = machine_id;
        match machine_id {
            _ if machine_id < tasks => self.assigners[machine_id].start(env),
            _ if machine_id < clerks => self.tasks[machine_id - tasks].start(env),
            _ if machine_id < env.store() => self.clerks[machine_id - clerks].start(env),
            // Storage never stops.
            _ => {}
        }
    }

    fn handle(&mut self, machine_id: usize, input: ProcessInput) {
        let tasks = self.first_task();
        let clerks = self.first_clerk();
        let env = &mut self.environment;
        env.machine_id = machine_id;
        match machine_id {
            _ if machine_id < tasks => self.assigners[machine_id].handle(env, input),
            _ if machine_id < clerks => {
                let task = &mut self.tasks[machine_id - tasks];
                task.handle(env, &self.load, input);
                let has_gained = task.take_gained();
                let is_gone = task.is_gone();
                if has_gained {
                    self.check_single_owner(machine_id);
                }
                if is_gone {
                    self.replace_task(machine_id);
                }
            }
            _ if machine_id < env.store() => self.clerks[machine_id - clerks].handle(env, input),
            _ => self.store.handle(env, input),
        }
    }

    const fn first_task(&self) -> usize {
        self.assigners.len()
    }

    const fn first_clerk(&self) -> usize {
        self.first_task() + self.tasks.len()
    }

    /// Checks that no other task owns a key that this task believes to own.
    fn check_single_owner(&mut self, process: usize) {
        let first = self.first_task();
        if self.faults.setup.lease.is_none() {
            return;
        }
        let slices = |machine_id: usize| {
            self.tasks[machine_id - first].claimed_slices(self.environment.local_time(machine_id))
        };
        // A dead process owns nothing. A paused one owns its slices until its clock says otherwise.
        let is_alive = |machine_id: &usize| {
            self.environment.machines[*machine_id].health != ProcessHealth::Down
        };
        let others = (first..self.first_clerk())
            .filter(|machine_id| *machine_id != process)
            .filter(is_alive);
        let others: Vec<(usize, Vec<Slice>)> =
            others.map(|machine_id| (machine_id, slices(machine_id))).collect();
        let slices = slices(process);
        self.environment.check(&Observation::Claims { process, slices: &slices, others: &others });
    }

    fn step(&mut self, event: ClusterEvent) {
        let machine_id = match event {
            ClusterEvent::DatagramArrives { to, .. } => Some(to),
            ClusterEvent::StreamReadable(id, side) | ClusterEvent::StreamBreaks(id, side) => {
                self.environment.network.machine_id(id, side)
            }
            ClusterEvent::InProcess { machine_id, .. } => Some(machine_id),
            ClusterEvent::Fault(kind) => {
                if self.faults.admit_and_reschedule(kind, &mut self.environment) {
                    self.inject_fault(kind);
                }
                return;
            }
            ClusterEvent::FaultEnds(kind) => {
                self.environment.check(&Observation::Disturbed);
                return self.faults.end(kind, &mut self.environment);
            }
            ClusterEvent::InspectService => return self.inspect_service(),
            ClusterEvent::Pause { machine_id, length } => {
                return self.pause_process(machine_id, length);
            }
            ClusterEvent::Resume { machine_id, incarnation } => {
                return self.resume_process(machine_id, incarnation);
            }
            ClusterEvent::Inspect => return self.inspect(),
        };
        // The stream of the event may be gone.
        let Some(machine_id) = machine_id else { return };
        match self.environment.machines[machine_id].health {
            ProcessHealth::Up => self.handle_process_event(machine_id, event),
            ProcessHealth::Paused => {
                self.environment.machines[machine_id].deferred.push_back(event);
            }
            ProcessHealth::Down => {
                // No process listens here: a stream is refused, a datagram is lost.
                if let ClusterEvent::StreamReadable(id, side) = event
                    && self.environment.network.drop_end(id, side)
                {
                    self.environment.schedule(REFUSED, ClusterEvent::StreamBreaks(id, 1 - side));
                }
            }
        }
    }

    fn handle_process_event(&mut self, machine_id: usize, event: ClusterEvent) {
        match event {
            ClusterEvent::DatagramArrives { from, datagram, .. } => {
                self.handle(machine_id, ProcessInput::Datagram(from, datagram));
            }
            ClusterEvent::StreamReadable(id, side) => match self.environment.receive(id, side) {
                Some(StreamItem::Message(message)) => {
                    self.handle(machine_id, ProcessInput::Message(id, message));
                }
                Some(StreamItem::End) => self.handle(machine_id, ProcessInput::StreamClosed(id)),
                None => {}
            },
            ClusterEvent::StreamBreaks(id, side) => {
                let was_open = self.environment.network.drop_end(id, side);
                if was_open {
                    self.handle(machine_id, ProcessInput::StreamClosed(id));
                }
            }
            ClusterEvent::InProcess { incarnation, process_event, .. }
                if incarnation == self.environment.machines[machine_id].incarnation =>
            {
                let is_due = match process_event {
                    ProcessEvent::Wake => self.environment.take_wake(machine_id),
                    _ => true,
                };
                if is_due {
                    self.handle(machine_id, ProcessInput::Event(process_event));
                }
            }
            _ => {}
        }
    }

    fn inject_fault(&mut self, kind: FaultKind) {
        let assigners = 0..self.assigners.len();
        let tasks = assigners.end..assigners.end + self.tasks.len();
        if !matches!(kind, FaultKind::Drain | FaultKind::Shift) {
            self.environment.check(&Observation::Disturbed);
        }
        let leader = self.processes().leader().map_or(0, |(leader, _)| leader);
        let Self { environment: env, faults, .. } = self;
        match kind {
            FaultKind::Links => faults.change_links(leader, env),
            FaultKind::TaskCrash | FaultKind::AssignerCrash => {
                let machine_ids = if kind == FaultKind::TaskCrash { tasks } else { assigners };
                if let Some(machine_id) = faults.pick(machine_ids, env) {
                    self.crash(machine_id);
                }
            }
            FaultKind::Pause => {
                if let Some(machine_id) = faults.pick(0..env.machines.len(), env) {
                    let length = faults.draw_pause(env);
                    self.pause_process(machine_id, length);
                }
            }
            FaultKind::ShortStalls => faults.stall_assigners(env),
            FaultKind::Break => break_random_stream(env),
            FaultKind::Rate => {
                let machine_id = env.prng.random_range(0..env.machines.len() as u64) as usize;
                let drift = faults.drift(&mut env.prng);
                let now = env.now;
                env.machines[machine_id].clock.set_drift(now, drift);
            }
            FaultKind::Drain => {
                if let Some(machine_id) = faults.pick(tasks, env) {
                    env.record_at(machine_id, None, || "begins to drain".to_owned());
                    self.step(self.environment.in_process(machine_id, ProcessEvent::Drain));
                }
            }
            FaultKind::Shift => self.load.shift(&mut env.prng),
            FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Loss
            | FaultKind::Slow
            | FaultKind::Stall => {
                faults.begin(kind, env);
            }
            FaultKind::Restore => self.restore(),
        }
    }

    /// Replaces all assigners by a new cluster, restored from the backup.
    fn restore(&mut self) {
        let known = self
            .assigners
            .iter()
            .map(SimulatedAssigner::state)
            .max_by_key(|state| state.last_session);
        let next_backup = known.cloned();
        let Some(backup) = std::mem::replace(&mut self.backup, next_backup) else { return };
        let env = &mut self.environment;
        env.cluster += 1;
        let id = ClusterId(u128::from(env.cluster));
        // Milliseconds of a wall clock, as in the real assigner.
        let wall = 1_000_000 * env.cluster + (env.now.as_nanos() / 1_000_000);
        let mut state = backup.restored(id, wall);
        env.record_at(0, None, || {
            format!("the cluster is lost and restored as incarnation {wall}")
        });
        if env.flaw == Some(Flaw::NoHoldOff) {
            state.hold_off = false;
        }

        let nodes = self.assigners.len();
        for machine_id in 0..nodes {
            self.environment.reset_streams(machine_id, false);
            self.environment.machines[machine_id].kill();
            self.environment.machines[machine_id].health = ProcessHealth::Up;
            let job = self.faults.setup.job();
            self.assigners[machine_id] =
                SimulatedAssigner::restored(machine_id, nodes, job, state.clone());
            self.start(machine_id);
        }
    }

    /// Ends a process and starts another one in its place after a while.
    fn crash(&mut self, machine_id: usize) {
        let Self { environment: env, faults, .. } = self;
        let silently = env.prng.random_range(0..3_u64) == 0;
        env.record_at(machine_id, None, || {
            if silently { "vanishes with its machine" } else { "crashes" }.to_owned()
        });
        env.reset_streams(machine_id, silently);
        env.machines[machine_id].kill();
        let later = faults.draw_length(faults.setup.downtime, env);
        env.resume_after(later, machine_id);
    }

    /// Starts the successor of a task that drained and stopped.
    fn replace_task(&mut self, machine_id: usize) {
        let env = &mut self.environment;
        env.machines[machine_id].kill();
        let later = Duration::from_millis(100 + env.prng.random_range(0..3_000));
        env.resume_after(later, machine_id);
    }

    fn pause_process(&mut self, machine_id: usize, length: Duration) {
        let env = &mut self.environment;
        if env.machines[machine_id].health == ProcessHealth::Up {
            env.record_at(machine_id, None, || format!("pauses for {length:?}"));
            env.machines[machine_id].health = ProcessHealth::Paused;
            env.resume_after(length, machine_id);
        }
    }

    fn resume_process(&mut self, machine_id: usize, incarnation: u32) {
        let machine = &mut self.environment.machines[machine_id];
        if machine.incarnation != incarnation {
            return;
        }
        match std::mem::replace(&mut machine.health, ProcessHealth::Up) {
            ProcessHealth::Paused => {
                self.environment.record_at(machine_id, None, || "resumes".to_owned());
                for event in std::mem::take(&mut self.environment.machines[machine_id].deferred) {
                    self.environment.schedule(Duration::ZERO, event);
                }
            }
            ProcessHealth::Down => {
                self.environment.tally.count(CountedEvent::Restarts);
                if machine_id < self.first_task() {
                    self.environment.check(&Observation::Disturbed);
                }
                self.environment.record_at(machine_id, None, || "starts".to_owned());
                self.start(machine_id);
            }
            ProcessHealth::Up => {}
        }
    }

    fn processes(&self) -> Processes<'_> {
        let Self { environment: env, assigners, tasks, clerks, .. } = self;
        Processes { job: self.faults.setup.job(), env, assigners, tasks, clerks }
    }

    /// Shows the checks what clerks are owed and get, unless a fault is in progress that is no
    /// broken link.
    fn inspect_service(&mut self) {
        self.environment.schedule(INSPECT_EVERY, ClusterEvent::InspectService);
        self.faults.flap(&mut self.environment);
        let machines = &self.environment.machines;
        if self.faults.is_unsteady() || machines.iter().any(|it| it.health == ProcessHealth::Paused)
        {
            return self.environment.check(&Observation::Disturbed);
        }
        let view = self.processes().view();
        if self.faults.has_broken_links() && !view.clerks.is_empty() {
            self.environment.tally.count(CountedEvent::SecondsOwed);
        }
        self.environment.check(&Observation::Service(&view));
    }

    /// Shows the checks the state of all processes.
    fn inspect(&mut self) {
        if self.environment.now + INSPECT_EVERY < self.end {
            self.environment.schedule(INSPECT_EVERY, ClusterEvent::Inspect);
        }
        if self.end.since(self.environment.now) == self.faults.setup.calm {
            self.environment.record_at(0, None, || "the calm period begins".to_owned());
            let holds_off = self.assigners.iter().any(|node| node.state().hold_off);
            let held_off = if holds_off { HOLD_OFF } else { Duration::ZERO };
            self.environment.check(&Observation::Calm(held_off));
        }

        let inspection = self.inspection();
        self.environment.check(&Observation::Inspected(&inspection));
    }

    /// Collects the assignments and the served slices of the running processes.
    fn inspection(&self) -> Inspection {
        let first_task = self.first_task();
        let mut inspection = Inspection::default();
        let is_up =
            |machine_id: usize| self.environment.machines[machine_id].health == ProcessHealth::Up;
        let nodes = self.assigners.iter().map(|node| node.assignment().cloned());
        let tasks = self.tasks.iter().map(|task| Some(Arc::clone(task.known())));
        let clerks = self.clerks.iter().map(|clerk| clerk.known().cloned());
        let all = nodes.chain(tasks).chain(clerks).enumerate();
        inspection.holds = all.filter(|(machine_id, _)| is_up(*machine_id)).collect();

        // A twin gets no session while the task with its name lives, so it holds no assignment.
        let twins = self.faults.setup.twins;
        inspection.holds.retain(|(machine_id, _)| {
            let Some(n) = machine_id.checked_sub(first_task).filter(|n| *n < self.tasks.len())
            else {
                return true;
            };
            let task = &self.tasks[n];
            let is_twin = twins > 0 && (n == 0 || n + 1 == self.tasks.len());
            !task.is_gone() && (task.has_session() || !is_twin)
        });

        let tasks = (first_task..).zip(&self.tasks).filter(|(machine_id, _)| is_up(*machine_id));
        let served = tasks.flat_map(|(machine_id, task)| {
            task.served_slices(self.environment.local_time(machine_id))
        });
        inspection.served = served.collect();
        inspection.served.sort_unstable();
        inspection
    }
}

/// Breaks a stream of a random machine. The other side notices later.
fn break_random_stream(env: &mut Environment) {
    let machine_id = env.prng.random_range(0..env.machines.len() as u64) as usize;
    let streams = env.network.streams_of(machine_id);
    if !streams.is_empty() {
        let (id, side) = streams[env.prng.random_range(0..streams.len() as u64) as usize];
        env.schedule(Duration::ZERO, ClusterEvent::StreamBreaks(id, side));
        let later = Duration::from_millis(env.prng.random_range(0..5_000));
        env.schedule(later, ClusterEvent::StreamBreaks(id, 1 - side));
    }
}

/// Returns the first commands of every log: the cluster and its job.
fn founding_commands(
    job: &JobName,
    lease: Option<Duration>,
    awaits_owners: bool,
    flaw: Option<Flaw>,
) -> Vec<Arc<Command>> {
    let mut spec = JobSpec {
        report_every: REPORT_EVERY,
        balance_every: BALANCE_EVERY,
        ..JobSpec::new(job.clone())
    };
    if let Some(lease) = lease {
        spec.consistency = Consistency::Exclusive;
        spec.lease = lease;
        // Two heartbeats in a row may be lost before a lease ends.
        spec.heartbeat = HEARTBEAT.min(lease / 3);
        spec.resume_within = awaits_owners.then(|| lease * 3);
    }
    if flaw == Some(Flaw::EndsLastTasks) {
        spec.brake = Ratio::percent(100);
    }
    spec.check().expect("the spec of a simulated job is good");

    let mut commands = vec![Command::FoundCluster { id: ClusterId(1), nodes: 3, incarnation: 1 }];
    let resume_within = spec.resume_within.map(|_| Feature::ResumeWithin);
    let features = [Feature::Resume, Feature::Consent].into_iter().chain(resume_within);
    commands.extend(features.map(|feature| Command::EnableFeature { feature }));
    commands.push(Command::ApplyJob { spec, if_version: None });
    commands.into_iter().map(Arc::new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTES: Duration = Duration::from_secs(200);

    #[test]
    fn a_seed_gives_the_same_to_the_byte() {
        let play = || {
            let ran = run(FaultScenario::Mixed, 7, MINUTES, true, None);
            let lines: Vec<String> = ran.trace.lines().iter().map(ToString::to_string).collect();
            (lines.join("\n"), ran.tally)
        };
        assert_eq!(play(), play());
    }

    #[test]
    fn nothing_breaks_in_any_scenario() {
        for scenario in FaultScenario::ALL {
            for seed in 0..2 {
                let ran = run(scenario, seed, MINUTES, false, None);
                assert_eq!(ran.violation, None, "{scenario} seed {seed}");
                assert!(
                    ran.tally.of(CountedEvent::Changes) > 10,
                    "{scenario} seed {seed}: {:?}",
                    ran.tally
                );
            }
        }
    }
}
