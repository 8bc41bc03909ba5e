//! The environment of all processes: time, randomness, clocks, the network, the event queue and the
//! checks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::plan::Plan;
use mandoline_core::balance::planner::{self, Round};
use mandoline_core::log::command::Command;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::time::Time;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

use crate::check::{Checks, Observation, PropertyViolation};
use crate::cluster::clock::DriftingClock;
use crate::cluster::event_counts::{AssignmentTracker, CountedEvent, EventCounts};
use crate::cluster::fault_scenario::FaultKind;
use crate::cluster::flaw::Flaw;
use crate::cluster::load_profile::TUNING;
use crate::cluster::messages::{Datagram, StreamMessage};
use crate::cluster::network::{SimulatedNetwork, SimulatedStreamId, StreamItem, StreamSide};
use crate::cluster::trace::{Trace, TraceLine};

/// An event of the simulated cluster. A machine id is an index into `Environment::machines`.
#[derive(Debug)]
pub(crate) enum ClusterEvent {
    /// A datagram arrives.
    DatagramArrives { from: usize, to: usize, datagram: Datagram },
    /// A stream may have a message for this side.
    StreamReadable(SimulatedStreamId, StreamSide),
    /// This side notices that a stream is broken.
    StreamBreaks(SimulatedStreamId, StreamSide),
    /// An event within a process. It is dropped if this incarnation of the process has ended since.
    InProcess { machine_id: usize, incarnation: u32, process_event: ProcessEvent },
    /// A fault begins.
    Fault(FaultKind),
    /// A process pauses, if it runs.
    Pause { machine_id: usize, length: Duration },
    /// A process starts again, or goes on after a pause, unless this incarnation has ended since.
    Resume { machine_id: usize, incarnation: u32 },
    /// A fault ends.
    FaultEnds(FaultKind),
    /// The checks inspect all processes.
    Inspect,
    /// The checks inspect what clerks are owed, and what they get.
    InspectService,
}

/// An event within one process.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// The deadline of the process has come.
    Wake,
    /// The disk has written the log.
    DiskSynced,
    /// The plan that the leader asked for in this term is ready.
    PlanReady { term: u64, plan: Box<Plan> },
    /// The proposal of this term, at this index in the log, has taken too long.
    ProposalTimedOut { term: u64, index: usize },
    /// A proposal, decided in this term, has its turn and enters the log.
    Proposed { term: u64, command: Arc<Command> },
    /// The task is told to stop.
    Drain,
    /// The clerk sends its next request.
    Request,
    /// The request under the guard with this number is finished.
    GuardDone(u64),
}

/// Input for a process.
#[derive(Debug)]
pub(crate) enum ProcessInput {
    /// An event of the process itself.
    Event(ProcessEvent),
    /// A datagram, with the number of its sender.
    Datagram(usize, Datagram),
    /// A message on a stream.
    Message(SimulatedStreamId, StreamMessage),
    /// The end of a stream.
    StreamClosed(SimulatedStreamId),
}

/// The condition of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessHealth {
    /// It runs.
    Up,
    /// It is paused: its input waits.
    Paused,
    /// It does not run.
    Down,
}

/// A machine and its process.
#[derive(Debug)]
pub(crate) struct SimulatedMachine {
    /// Its name in traces.
    pub(crate) name: String,
    /// Its clock.
    pub(crate) clock: DriftingClock,
    /// Counts the processes that have run here.
    pub(crate) incarnation: u32,
    /// The longest write to its disk.
    pub(crate) disk: Duration,
    /// The condition of the process.
    pub(crate) health: ProcessHealth,
    /// Events that came during a pause.
    pub(crate) deferred: VecDeque<ClusterEvent>,
    /// The next deadline of the process, in true time.
    wake: Option<Time>,
}

/// The environment of all processes.
#[derive(Debug)]
pub(crate) struct Environment {
    /// True time. No process can read it.
    pub(crate) now: Time,
    /// The only source of randomness.
    pub(crate) prng: SplitMix64,
    /// The machines. Their index names them everywhere. The last one is the storage of the tasks.
    pub(crate) machines: Vec<SimulatedMachine>,
    /// The machine of the process that runs at the moment.
    pub(crate) machine_id: usize,
    /// The network between them.
    pub(crate) network: SimulatedNetwork<StreamMessage>,
    /// The flaw of the protocol in this run.
    pub(crate) flaw: Option<Flaw>,
    /// The id of the cluster. A restored cluster has a new one.
    pub(crate) cluster: u64,
    /// Counts of events.
    pub(crate) tally: EventCounts,
    /// The trace, line by line.
    pub(crate) trace: Trace,
    /// The first violation of a property.
    pub(crate) violation: Option<PropertyViolation>,
    checks: Checks,
    assignments: AssignmentTracker,
    /// The scheduled events, by time. At the same time they are in order of insertion.
    queue: BTreeMap<(Time, u64), ClusterEvent>,
    /// The number of events that were ever scheduled.
    scheduled: u64,
}

impl Environment {
    /// Makes an environment in which nothing is scheduled.
    pub(crate) fn new(
        machines: Vec<SimulatedMachine>,
        network: SimulatedNetwork<StreamMessage>,
        prng: SplitMix64,
        trace: Trace,
        flaw: Option<Flaw>,
        checks: Checks,
    ) -> Self {
        Self {
            now: Time::ZERO,
            prng,
            machines,
            machine_id: 0,
            network,
            flaw,
            cluster: 1,
            tally: EventCounts::default(),
            trace,
            violation: None,
            checks,
            assignments: AssignmentTracker::default(),
            queue: BTreeMap::new(),
            scheduled: 0,
        }
    }

    /// Returns the reading of a machine's clock.
    pub(crate) fn local_time(&self, machine_id: usize) -> Time {
        self.machines[machine_id].clock.at(self.now)
    }

    /// Returns the reading of the running process's clock.
    pub(crate) fn clock(&self) -> Time {
        self.local_time(self.machine_id)
    }

    /// Schedules an event after a delay in true time.
    pub(crate) fn schedule(&mut self, delay: Duration, event: ClusterEvent) {
        self.schedule_at(self.now + delay, event);
    }

    fn schedule_at(&mut self, at: Time, event: ClusterEvent) {
        self.scheduled += 1;
        self.queue.insert((at, self.scheduled), event);
    }

    /// Starts a process again after a delay, or lets it go on after a pause.
    pub(crate) fn resume_after(&mut self, delay: Duration, machine_id: usize) {
        let incarnation = self.machines[machine_id].incarnation;
        self.schedule(delay, ClusterEvent::Resume { machine_id, incarnation });
    }

    /// Takes the next event and moves the time on to it.
    pub(crate) fn next_event(&mut self) -> Option<ClusterEvent> {
        let ((at, _), event) = self.queue.pop_first()?;
        self.now = at;
        self.tally.count(CountedEvent::Events);
        Some(event)
    }

    /// Schedules an event within the running process. It is dropped if the process ends first.
    pub(crate) fn schedule_in_process(&mut self, delay: Duration, process_event: ProcessEvent) {
        self.schedule(delay, self.in_process(self.machine_id, process_event));
    }

    /// Returns an event for the process that runs on a machine now.
    pub(crate) fn in_process(
        &self,
        machine_id: usize,
        process_event: ProcessEvent,
    ) -> ClusterEvent {
        ClusterEvent::InProcess {
            machine_id,
            incarnation: self.machines[machine_id].incarnation,
            process_event,
        }
    }

    /// Wakes the running process when its own clock reads `reading`, or earlier.
    pub(crate) fn wake_at(&mut self, reading: Time) {
        let machine_id = self.machine_id;
        let machine = &mut self.machines[machine_id];
        let at = machine.clock.true_time_at(reading).max(self.now);
        if machine.wake.is_none_or(|wake| at < wake) {
            machine.wake = Some(at);
            let incarnation = machine.incarnation;
            let process_event = ProcessEvent::Wake;
            self.schedule_at(
                at,
                ClusterEvent::InProcess { machine_id, incarnation, process_event },
            );
        }
    }

    /// Returns true if a process is due to wake, and clears the deadline.
    pub(crate) fn take_wake(&mut self, machine_id: usize) -> bool {
        self.machines[machine_id].wake.take_if(|wake| *wake <= self.now).is_some()
    }

    /// Sends a datagram.
    pub(crate) fn send_datagram(&mut self, to: usize, datagram: Datagram) {
        let from = self.machine_id;
        match self.network.datagram_delays(from, to, &mut self.prng) {
            [None, _] => self.tally.count(CountedEvent::DatagramsLost),
            [Some(delay), again] => {
                if let Some(again) = again {
                    self.tally.count(CountedEvent::DatagramsDuplicated);
                    self.schedule(
                        again,
                        ClusterEvent::DatagramArrives { from, to, datagram: datagram.clone() },
                    );
                }
                self.schedule(delay, ClusterEvent::DatagramArrives { from, to, datagram });
            }
        }
    }

    /// Returns true if the running process gets a connection to another one.
    pub(crate) fn connects(&self, to: usize) -> bool {
        self.network.are_linked(self.machine_id, to)
            && self.machines[to].health != ProcessHealth::Down
    }

    /// Opens a stream.
    pub(crate) fn open(&mut self, to: usize) -> SimulatedStreamId {
        self.network.open(self.machine_id, to, &mut self.prng)
    }

    /// Sends a message on a stream.
    pub(crate) fn send(&mut self, id: SimulatedStreamId, side: StreamSide, message: StreamMessage) {
        self.put(id, side, StreamItem::Message(message));
    }

    /// Closes a stream after the messages already sent on it.
    pub(crate) fn close(&mut self, id: SimulatedStreamId, side: StreamSide) {
        self.put(id, side, StreamItem::End);
    }

    fn put(&mut self, id: SimulatedStreamId, side: StreamSide, item: StreamItem<StreamMessage>) {
        if let Some(at) = self.network.send(self.now, id, side, item, &mut self.prng) {
            self.schedule_at(at, ClusterEvent::StreamReadable(id, 1 - side));
        }
    }

    /// Receives the next message of a stream, if this side can read.
    pub(crate) fn receive(
        &mut self,
        id: SimulatedStreamId,
        side: StreamSide,
    ) -> Option<StreamItem<StreamMessage>> {
        match self.network.receive(self.now, id, side, &mut self.prng) {
            Ok((item, next)) => {
                if let Some(at) = next {
                    self.schedule_at(at, ClusterEvent::StreamReadable(id, side));
                }
                item
            }
            Err(lingers) => {
                self.schedule_at(self.now, ClusterEvent::StreamBreaks(id, 1 - side));
                self.schedule_at(lingers, ClusterEvent::StreamBreaks(id, side));
                None
            }
        }
    }

    /// Ends the streams of a process that died: with a reset, or silently.
    pub(crate) fn reset_streams(&mut self, machine_id: usize, silently: bool) {
        for (id, side) in self.network.streams_of(machine_id) {
            if silently {
                self.network.drop_end(id, side);
                let lingers = Duration::from_millis(self.prng.random_range(0..LINGER_MILLIS));
                self.schedule(lingers, ClusterEvent::StreamBreaks(id, 1 - side));
            } else {
                self.close(id, side);
            }
        }
    }

    /// Records a line of the trace about the running process.
    pub(crate) fn record(&mut self, slice: Option<Slice>, text: impl FnOnce() -> String) {
        self.record_at(self.machine_id, slice, text);
    }

    /// Records a line of the trace about a process.
    pub(crate) fn record_at(
        &mut self,
        machine_id: usize,
        slice: Option<Slice>,
        text: impl FnOnce() -> String,
    ) {
        let at = self.now;
        let machine = &self.machines[machine_id];
        self.trace.record(|| TraceLine { at, process: machine.name.clone(), slice, text: text() });
    }

    /// Shows an observation to the checks, until one of them finds a violation.
    pub(crate) fn check(&mut self, observation: &Observation<'_>) {
        if let Observation::Holds { assignment, .. } = observation {
            self.assignments.observe(assignment, &mut self.tally);
        }
        if self.violation.is_none() {
            let before = self.checks.double_owners;
            self.violation = self.checks.observe(self.now, observation);
            if self.checks.double_owners > before {
                self.tally.count(CountedEvent::DoubleOwners);
            }
        }
    }

    /// Sends a datagram to storage. It may come very late, as a write that waits in a queue.
    pub(crate) fn send_write(&mut self, datagram: Datagram) {
        let from = self.machine_id;
        let to = self.store();
        if self.prng.random_range(0..25_u64) == 0 {
            let late = Duration::from_millis(self.prng.random_range(0..LATE_MILLIS));
            self.schedule(late, ClusterEvent::DatagramArrives { from, to, datagram });
        } else {
            self.send_datagram(to, datagram);
        }
    }

    /// Returns the machine of the storage.
    pub(crate) const fn store(&self) -> usize {
        self.machines.len() - 1
    }

    /// Makes a plan, and delivers it after a realistic delay.
    pub(crate) fn start_planning(&mut self, term: u64, round: &Round) {
        let plan = Box::new(planner::plan_with(round, &TUNING));
        let duration = Duration::from_millis(1 + self.prng.random_range(0..PLAN_MILLIS));
        self.schedule_in_process(duration, ProcessEvent::PlanReady { term, plan });
    }
}

impl SimulatedMachine {
    /// Makes a machine with a running process.
    pub(crate) fn new(name: String, clock: DriftingClock) -> Self {
        let health = ProcessHealth::Up;
        let waiting = VecDeque::new();
        Self { name, clock, incarnation: 0, disk: DISK, health, deferred: waiting, wake: None }
    }

    /// Ends the process and drops its scheduled events.
    pub(crate) fn kill(&mut self) {
        self.incarnation += 1;
        self.health = ProcessHealth::Down;
        self.deferred.clear();
        self.wake = None;
    }
}

/// The longest write to a healthy disk.
pub(crate) const DISK: Duration = Duration::from_millis(3);
/// The longest delay of a late write.
const LATE_MILLIS: u64 = 30_000;
/// The longest time for a plan.
const PLAN_MILLIS: u64 = 150;
/// The longest time until a peer notices that a machine has vanished.
const LINGER_MILLIS: u64 = 20_000;

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::cluster::network::NetworkConditions;

    #[test]
    fn what_happens_at_one_time_happens_in_the_order_in_which_it_was_put_in() {
        let network = SimulatedNetwork::new(0, NetworkConditions::FAIR);
        let prng = SplitMix64::seed_from_u64(1);
        let mut env =
            Environment::new(vec![], network, prng, Trace::new(false), None, Checks::default());
        for (millis, machine_id) in [(2, 3), (1, 1), (2, 4), (1, 2), (0, 0)] {
            env.schedule(
                Duration::from_millis(millis),
                ClusterEvent::Resume { machine_id, incarnation: 0 },
            );
        }
        let events = std::iter::from_fn(|| env.next_event());
        let machine_ids: Vec<usize> = events
            .filter_map(|event| match event {
                ClusterEvent::Resume { machine_id, .. } => Some(machine_id),
                _ => None,
            })
            .collect();
        assert_eq!(machine_ids, [0, 1, 2, 3, 4]);
    }
}
