//! A simulated clerk: it watches the assignment and sends requests by it.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::caller::watch::{self, StreamId as Ask, WatchAction, WatchEvent, Watcher};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::time::Time;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::check::Observation;
use crate::cluster::environment::{Environment, ProcessEvent, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::key_counters;
use crate::cluster::messages::{Datagram, StreamMessage, machine_at};
use crate::cluster::network::SimulatedStreamId;

/// The clerk's side of a stream.
const CLERK_SIDE: usize = 0;
/// The side of the assigner that the clerk watches.
const SOURCE_SIDE: usize = 1;
/// The mean time between two requests of a clerk.
const REQUEST_EVERY: Duration = Duration::from_millis(500);
/// The silence before a ping and the timeout for its answer, as in the real connection.
const PING_TIMEOUT: Duration = watch::PING_AFTER.saturating_add(watch::PING_TIMEOUT);

/// A simulated clerk.
#[derive(Debug)]
pub(crate) struct SimulatedClerk {
    job: JobName,
    sources: usize,
    watcher: Watcher,
    stream: Option<(Ask, SimulatedStreamId)>,
    /// When the source of the stream last answered a ping.
    last_pong_at: Time,
}

impl SimulatedClerk {
    /// Makes a clerk that has never run, for this number of assigners.
    pub(crate) fn new(job: JobName, sources: usize) -> Self {
        let watcher = watcher(&job, sources, Time::ZERO, 0);
        Self { job, sources, watcher, stream: None, last_pong_at: Time::ZERO }
    }

    /// Starts the clerk without an assignment.
    pub(crate) fn start(&mut self, env: &mut Environment) {
        env.check(&Observation::Started(env.machine_id));
        let seed = env.prng.next_u64();
        self.watcher = watcher(&self.job, self.sources, env.clock(), seed);
        self.stream = None;
        env.schedule_in_process(REQUEST_EVERY, ProcessEvent::Request);
        self.settle(env, Vec::new());
    }

    /// Returns the assignment that it holds.
    pub(crate) fn known(&self) -> Option<&Arc<Assignment>> {
        self.watcher.known()
    }

    /// Handles an event, a datagram or a stream message.
    pub(crate) fn handle(&mut self, env: &mut Environment, input: ProcessInput) {
        let now = env.clock();
        let mut out = Vec::new();
        match input {
            ProcessInput::Message(id, message) => {
                if let Some(event) = self.event(id, message) {
                    self.watcher.handle(now, event, &mut out);
                }
            }
            ProcessInput::StreamClosed(id) => {
                if let Some((ask, _)) = self.stream.take_if(|(_, stream)| *stream == id) {
                    let why = "the stream broke".to_owned();
                    self.watcher.handle(now, WatchEvent::Failed(ask, why), &mut out);
                }
            }
            ProcessInput::Datagram(_, Datagram::Misdirected(generation)) => {
                self.watcher.handle(now, WatchEvent::Seen(generation), &mut out);
            }
            ProcessInput::Event(ProcessEvent::Request) => {
                let again = REQUEST_EVERY.mul_f64(0.5 + env.prng.random::<f64>());
                env.schedule_in_process(again, ProcessEvent::Request);
                self.request(env);
                self.ping(env, &mut out);
            }
            ProcessInput::Event(_) | ProcessInput::Datagram(..) => {}
        }
        self.settle(env, out);
    }

    fn event(&self, id: SimulatedStreamId, message: StreamMessage) -> Option<WatchEvent> {
        let (ask, _) = self.stream.filter(|(_, stream)| *stream == id)?;
        match message {
            StreamMessage::Leaderless => Some(WatchEvent::Leaderless(ask)),
            StreamMessage::Opened => Some(WatchEvent::Opened(ask)),
            StreamMessage::Full(assignment) => Some(WatchEvent::Full(ask, assignment)),
            StreamMessage::Delta(delta) => Some(WatchEvent::Delta(ask, (*delta).clone())),
            _ => None,
        }
    }

    /// Ticks the watcher and carries out its actions.
    fn settle(&mut self, env: &mut Environment, mut out: Vec<WatchAction>) {
        let now = env.clock();
        self.watcher.tick(now, &mut out);
        for action in out {
            match action {
                WatchAction::Ask { stream: ask, source, known } => {
                    self.hang_up(env);
                    let id = env.open(source);
                    self.stream = Some((ask, id));
                    self.last_pong_at = now;
                    env.send(id, CLERK_SIDE, StreamMessage::Watch(known));
                }
                WatchAction::Close => self.hang_up(env),
                WatchAction::Install { assignment, .. } => {
                    env.tally.count(CountedEvent::Installs);
                    env.check(&Observation::Holds {
                        process: env.machine_id,
                        assignment: &assignment,
                    });
                }
            }
        }
        if let Some(deadline) = self.watcher.deadline() {
            env.wake_at(deadline);
        }
    }

    /// Fails a stream whose source has not answered pings for a while.
    fn ping(&mut self, env: &Environment, out: &mut Vec<WatchAction>) {
        let Some((ask, id)) = self.stream else { return };
        let now = env.clock();
        if env.network.machine_id(id, SOURCE_SIDE).is_some_and(|source| env.connects(source)) {
            self.last_pong_at = now;
        } else if now.since(self.last_pong_at) >= PING_TIMEOUT {
            self.watcher.handle(now, WatchEvent::Failed(ask, "no ping was answered".into()), out);
        }
    }

    fn hang_up(&mut self, env: &mut Environment) {
        if let Some((_, id)) = self.stream.take() {
            env.close(id, CLERK_SIDE);
        }
    }

    fn request(&self, env: &mut Environment) {
        let Some(known) = self.known() else { return };
        let key = key_counters::key(&mut env.prng);
        let Some(replica) = known.get(key).1.replicas.as_slice().first() else { return };
        let address = &known.tasks[&replica.session].info.address;
        let to = machine_at(address);
        env.send_datagram(to, Datagram::Request(key));
    }
}

fn watcher(job: &JobName, sources: usize, now: Time, seed: u64) -> Watcher {
    Watcher::new(job.clone(), sources, 0, None, now, SplitMix64::seed_from_u64(seed))
}
