//! A whole sharded service in one process with its own clock, for tests of applications with this
//! library.
//!
//! The leader, the planner, the leases and the sessions are the real ones. Only the network and the
//! other nodes of the log are missing. Time stands still until the test advances it
//! ([`TestService::advance`]). So a minute of leases and reports passes quickly, and nothing
//! happens unexpectedly. Needs the feature `testing`, and a tokio runtime, paused or not.
//!
//! Heartbeats, leases, grace, reports, balancing rounds, the backoff of sessions and `still_owned`
//! of a guard follow the service's clock, which moves in steps of 50 ms. Callbacks and clerks have
//! threads of their own and run in real time, so a slow callback ends some steps later. The timeout
//! of `Clerk::wait_for`, the ages in `Clerk::state` and the wait of `Guard::lost` do not use the
//! service's clock either. The alarms of a map do, and the clock waits for their handlers.
//!
//! A call with invalid arguments returns an error and changes nothing. The slicelet of a paused
//! task still answers, as the threads of a stalled process may when it continues.
//!
//! ```
//! use std::collections::HashMap;
//! use std::time::Duration;
//!
//! use mandoline::testing::TestService;
//!
//! # async fn test() -> Result<(), Box<dyn std::error::Error>> {
//! let service = TestService::builder("cache").tasks(2).start().await?;
//! let clerk = service.clerk()?;
//! // The application under test: here, a map for each task.
//! let mut caches = HashMap::from([("cache-0", HashMap::new()), ("cache-1", HashMap::new())]);
//!
//! let owner = clerk.route(b"user-42")?.name().to_string();
//! assert!(service.slicelet(&owner)?.owns(b"user-42"));
//! caches.get_mut(owner.as_str()).unwrap().insert("user-42", "Ada");
//!
//! service.kill(&owner).await?;
//! service.advance(Duration::from_secs(5)).await; // the leader finds it lost, and gives its keys to the other task
//!
//! let new_owner = clerk.route(b"user-42")?.name().to_string();
//! assert_ne!(new_owner, owner);
//! assert!(service.slicelet(&new_owner)?.owns(b"user-42"));
//! assert!(caches[new_owner.as_str()].is_empty(), "what was cached is lost: fetch it again");
//! # Ok(())
//! # }
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(test())?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod control_plane;
mod connection;
mod runtime;
#[cfg(feature = "keyed")]
mod store;
#[cfg(feature = "keyed-without-drivers")]
mod maps;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::log::command::Command;
use mandoline_core::log::state::CommandError;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, NameError, TaskName};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{Consistency, JobSpec, Ratio};
use mandoline_core::model::task::{SessionId, TaskPhase};
use mandoline_plumbing::lock::lock;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::boot_clock::LeaseClock;
use crate::clerk::{self, Clerk};
use crate::runtime_thread::RUNNING_CALLBACKS;
use crate::session::leader_link::{InProcessSession, LeaderTransport};
use crate::slicelet::{self, Slicelet, State};
use crate::testing::control_plane::ControlPlane;
use crate::testing::runtime::{PauseSwitch, TestRuntime};

/// The longest single step of the clock: shorter than nearly any heartbeat interval.
const STEP: Duration = Duration::from_millis(50);
/// The timeout of waits in the service's own time: longer than any lease.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The most sessions that wait for their first answer.
const CALLERS_MAX: usize = 64;

/// A sharded service in this process. Its clock stands still until the test advances it.
pub struct TestService {
    control_plane: Arc<ControlPlane>,
    runtime: TestRuntime,
    sessions: mpsc::Sender<InProcessSession>,
    tasks: Mutex<BTreeMap<String, TestTask>>,
    clerks: Mutex<Vec<Clerk>>,
    #[cfg(feature = "keyed-without-drivers")]
    maps: Mutex<BTreeMap<String, maps::TestMap>>,
    /// Lets the maps pass values to each other without a connection.
    #[cfg(feature = "keyed-without-drivers")]
    peers: crate::key_engine::PeerGroup,
    #[cfg(feature = "keyed-without-drivers")]
    wall_clock: crate::key_engine::WallClock,
    #[cfg(feature = "keyed")]
    store: Option<store::TestStore>,
}

struct TestTask {
    slicelet: Arc<Slicelet>,
    switch: Arc<PauseSwitch>,
    process: JoinHandle<()>,
    is_dead: bool,
}

/// The reason why a test service could not do something.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The name of the job is invalid.
    #[error("job {0:?}")]
    Job(String, #[source] NameError),
    /// The leader refused a spec, a task or a range.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// The task did not start.
    #[error("task {0} did not start")]
    Task(String, #[source] slicelet::StartError),
    /// The settings of a task's map are invalid.
    #[cfg(feature = "keyed-without-drivers")]
    #[error("the map of task {0} did not start")]
    Map(String, #[source] crate::keyed::StartError),
    /// The service's store cannot be made.
    #[error("the service's store cannot be made: {0}")]
    Store(String),
    /// The clerk did not start.
    #[error(transparent)]
    Clerk(#[from] clerk::StartError),
    /// The system could not start a thread.
    #[error("the service's thread did not start")]
    Thread(#[source] io::Error),
    /// A task with this name is running.
    #[error("there is a task {0} already: kill or drain it first, or take another name")]
    Taken(String),
    /// No task has this name.
    #[error("there is no task {task}; the tasks are {known}")]
    UnknownTask {
        /// The requested name.
        task: String,
        /// The names of all tasks, past and present.
        known: String,
    },
    /// The task was killed or drained, or is draining.
    #[error("task {0} was killed or drained, and serves nothing")]
    Dead(String),
    /// Two ranges of an assignment overlap.
    #[error("the ranges overlap at {0}: give each key to one task")]
    Overlap(Slice),
    /// The ranges of an assignment leave a gap.
    #[error("the ranges leave out {0}: give every key to a task")]
    Gap(Slice),
    /// The timeout has passed on the service's clock.
    #[error("{what} did not happen within {TIMEOUT:?} of the service's own time")]
    TimedOut {
        /// The missing condition.
        what: String,
    },
}

/// The configuration of a test service.
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    job: String,
    tasks: usize,
    exclusive: bool,
    #[cfg(feature = "keyed")]
    has_store: bool,
    spec: Option<JobSpec>,
}

impl Builder {
    /// Starts this number of tasks, named after the job: `kv-0`, `kv-1`.
    pub const fn tasks(mut self, tasks: usize) -> Self {
        self.tasks = tasks;
        self
    }

    /// Gives each key at most one owner, under a lease.
    pub const fn exclusive(mut self) -> Self {
        self.exclusive = true;
        self
    }

    /// Gives all maps one store, so that their values outlast [`TestService::kill`]. It is a
    /// temporary SQLite file. This makes the service exclusive too.
    #[cfg(feature = "keyed")]
    pub const fn store(mut self) -> Self {
        self.has_store = true;
        self.exclusive()
    }

    /// Uses this spec, with the service's own name. The default spec has no brake on missing tasks,
    /// so that a test may kill one of two.
    pub fn spec(mut self, spec: JobSpec) -> Self {
        self.spec = Some(spec);
        self
    }

    /// Starts the service, and waits until its tasks serve every key.
    pub async fn start(self) -> Result<TestService, Error> {
        let name = JobName::new(&self.job).map_err(|error| Error::Job(self.job.clone(), error))?;
        let plain = || JobSpec { brake: Ratio::percent(100), ..JobSpec::new(name.clone()) };
        let mut spec = JobSpec { name: name.clone(), ..self.spec.unwrap_or_else(plain) };
        if self.exclusive {
            spec.consistency = Consistency::Exclusive;
        }
        let control_plane = Arc::new(ControlPlane::new(spec)?);
        let runtime = TestRuntime::start(Arc::clone(&control_plane)).map_err(Error::Thread)?;
        let (sessions, callers) = mpsc::channel(CALLERS_MAX);
        drop(runtime.run(connection::listen(Arc::clone(&control_plane), callers)));
        let tasks = Mutex::default();
        let clerks = Mutex::default();
        let service = TestService {
            #[cfg(feature = "keyed")]
            store: match self.has_store {
                true => {
                    let incarnation = control_plane.assignment().generation.incarnation;
                    Some(store::TestStore::create(&name, incarnation).await.map_err(Error::Store)?)
                }
                false => None,
            },
            #[cfg(feature = "keyed-without-drivers")]
            wall_clock: crate::key_engine::WallClock::following(LeaseClock::manual(Arc::clone(
                &control_plane.nanos,
            ))),
            control_plane,
            runtime,
            sessions,
            tasks,
            clerks,
            #[cfg(feature = "keyed-without-drivers")]
            maps: Mutex::default(),
            #[cfg(feature = "keyed-without-drivers")]
            peers: crate::key_engine::PeerGroup::default(),
        };
        for number in 0..self.tasks {
            service.add_task(&format!("{}-{number}", self.job)).await?;
        }
        Ok(service)
    }
}

impl TestService {
    /// Starts the configuration of a service with the name of its job.
    pub fn builder(job: &str) -> Builder {
        Builder {
            job: job.to_owned(),
            tasks: 0,
            exclusive: false,
            #[cfg(feature = "keyed")]
            has_store: false,
            spec: None,
        }
    }

    /// Adds a task with a fictitious address, and waits until it serves its slices.
    pub async fn add_task(&self, name: &str) -> Result<Arc<Slicelet>, Error> {
        self.add(name, |builder| builder).await
    }

    /// Adds a task with its own configuration: labels, capacity, callbacks. A name can be used
    /// again after its task was killed or drained; this then waits until the old task is found
    /// lost.
    pub async fn add(
        &self,
        name: &str,
        describe: impl FnOnce(slicelet::Builder) -> slicelet::Builder,
    ) -> Result<Arc<Slicelet>, Error> {
        // The test may block these callbacks on purpose, so the clock does not wait for them.
        let started = self.start_task(name, describe(self.task_builder(name)?), TaskTracker::new());
        let slicelet = started.map_err(|why| Error::Task(name.to_owned(), why))?;
        self.advance_until(&format!("task {name} is attached and every key is served"), || {
            matches!(slicelet.state(), State::Attached { .. }) && self.is_settled()
        })
        .await?;
        Ok(slicelet)
    }

    /// Returns a living task.
    pub fn slicelet(&self, name: &str) -> Result<Arc<Slicelet>, Error> {
        self.living(name, |member| Arc::clone(&member.slicelet))
    }

    /// Makes a clerk for the service. [`TestService::advance`] returns once it is up to date.
    pub fn clerk(&self) -> Result<Clerk, Error> {
        let clerk = Clerk::follow_hub(&self.control_plane.hub, self.control_plane.job.clone())?;
        lock(&self.clerks).push(clerk.clone());
        Ok(clerk)
    }

    /// Kills a task, as `kill -9` does: it stops serving, and its connection breaks. The leader
    /// finds it lost as time advances: after a heartbeat, or after its lease in an exclusive job.
    pub async fn kill(&self, name: &str) -> Result<(), Error> {
        let slicelet = self.living(name, |member| {
            member.is_dead = true;
            member.process.abort();
            Arc::clone(&member.slicelet)
        })?;
        self.runtime.step(Duration::ZERO).await;
        #[cfg(feature = "keyed-without-drivers")]
        lock(&self.maps).remove(name);
        slicelet.die();
        self.sync_clerks().await;
        Ok(())
    }

    /// Stops a task, as `SIGSTOP` does: it keeps its connection and sends nothing. Its lease
    /// continues to run.
    pub fn pause(&self, name: &str) -> Result<(), Error> {
        self.living(name, |member| member.switch.pause())
    }

    /// Resumes a paused task.
    pub async fn resume(&self, name: &str) -> Result<(), Error> {
        self.living(name, |member| member.switch.resume())?;
        self.advance(Duration::ZERO).await;
        Ok(())
    }

    /// Drains a task, as [`Slicelet::shutdown`] does. Waits until it is gone and other tasks serve
    /// its slices. For a task with a map, `Keyed::drain` then tells whether values were lost.
    pub async fn drain(&self, name: &str) -> Result<(), Error> {
        let slicelet = self.slicelet(name)?;
        #[cfg(feature = "keyed-without-drivers")]
        self.drain_map(name).await?;
        slicelet.ask_to_drain();
        self.advance_until(&format!("task {name} has left"), || slicelet.state() == State::Stopped)
            .await?;
        self.living(name, |member| member.is_dead = true)?;
        // No task takes over the keys of the last one.
        let is_empty = || self.control_plane.assignment().tasks.is_empty();
        self.advance_until("other tasks serve its slices", || is_empty() || self.is_settled()).await
    }

    /// Assigns ranges to tasks by name, and freezes them until [`TestService::unfreeze`]. Waits
    /// until the tasks serve them. If such a task dies later, others take over its ranges.
    pub async fn set_and_freeze<'a>(
        &self,
        ranges: impl IntoIterator<Item = (Slice, &'a str)>,
    ) -> Result<Generation, Error> {
        let mut ranges: Vec<(Slice, &str)> = ranges.into_iter().collect();
        ranges.sort_unstable();
        check_ranges(&ranges)?;
        let sessions = ranges.iter().map(|(slice, name)| Ok((*slice, self.session(name)?)));
        let wanted: Vec<(Slice, SessionId)> = sessions.collect::<Result<_, Error>>()?;
        let job = self.control_plane.job.clone();
        let mut commands = self.unpins();
        commands.push(Command::Freeze { job: job.clone() });
        for (slice, name) in &ranges {
            let task = TaskName::new(name).expect("a task has this name");
            commands.push(Command::Pin { job: job.clone(), slice: *slice, task });
        }
        self.control_plane.propose(commands)?;
        self.control_plane.rebalance();
        self.advance_until("the tasks serve their ranges", || {
            let assignment = self.control_plane.assignment();
            let is_there = |(slice, session): &(Slice, SessionId)| {
                let mut parts = assignment.slices.touching(*slice);
                parts.all(|(_, assigned)| {
                    let replicas = assigned.replicas.as_slice();
                    replicas.len() == 1 && replicas[0].session == *session
                })
            };
            wanted.iter().all(is_there) && self.is_settled()
        })
        .await?;
        Ok(self.generation())
    }

    /// Lets the balancer move slices again.
    pub async fn unfreeze(&self) -> Result<(), Error> {
        let mut commands = self.unpins();
        commands.push(Command::Unfreeze { job: self.control_plane.job.clone() });
        self.control_plane.propose(commands)?;
        self.advance(Duration::ZERO).await;
        Ok(())
    }

    /// Starts a balancing round with the reports so far, and waits until all its moves are done.
    pub async fn rebalance(&self) -> Result<Generation, Error> {
        self.control_plane.rebalance();
        self.advance_until("the moved slices are served", || self.is_settled()).await?;
        Ok(self.generation())
    }

    /// Adds up the load that living tasks last reported to the leader for keys in a range. Tasks
    /// report every five seconds of the service's time, unless the spec has another interval.
    pub fn attributed_load(&self, range: Slice) -> Load {
        self.control_plane.attributed(range)
    }

    /// Returns the newest generation.
    pub fn generation(&self) -> Generation {
        self.control_plane.assignment().generation
    }

    /// Returns the newest assignment.
    pub fn assignment(&self) -> Arc<Assignment> {
        self.control_plane.assignment()
    }

    /// Advances the time until all clerks and all running tasks know a generation or a later one.
    pub async fn wait_for(&self, wanted: Generation) -> Result<(), Error> {
        self.advance_until(&format!("generation {wanted}"), || {
            self.generation() >= wanted && self.all_know(wanted)
        })
        .await
    }

    /// Advances the clock of the leader, the leases, the heartbeats and the reports, without
    /// sleeping. When this returns, everything due has happened, and every clerk knows the result.
    pub async fn advance(&self, by: Duration) {
        let mut left = by;
        loop {
            let step = left.min(STEP);
            self.runtime.step(step).await;
            #[cfg(feature = "keyed-without-drivers")]
            self.ring_alarms().await;
            left -= step;
            if left.is_zero() {
                break;
            }
        }
        self.sync_clerks().await;
    }

    /// Starts the configuration of a task, unless its name is taken.
    fn task_builder(&self, name: &str) -> Result<slicelet::Builder, Error> {
        if lock(&self.tasks).get(name).is_some_and(|member| !member.is_dead) {
            return Err(Error::Taken(name.to_owned()));
        }
        Ok(Slicelet::builder(self.control_plane.job.as_str(), name, &format!("{name}.test:7000")))
    }

    /// Starts a task's session, and counts its running callbacks in `callbacks`.
    fn start_task(
        &self,
        name: &str,
        builder: slicelet::Builder,
        callbacks: TaskTracker,
    ) -> Result<Arc<Slicelet>, slicelet::StartError> {
        let transport = LeaderTransport::InProcess(self.sessions.clone());
        let clock = LeaseClock::manual(Arc::clone(&self.control_plane.nanos));
        let builder = builder.assigners(["leader.test:7400"]);
        let (slicelet, session) = builder.start_by(transport, clock)?;
        let slicelet = Arc::new(slicelet);
        let switch = Arc::<PauseSwitch>::default();
        let session = RUNNING_CALLBACKS.scope(callbacks, Box::pin(session));
        let process = self.runtime.run(Arc::clone(&switch).run(session));
        let member = TestTask { slicelet: Arc::clone(&slicelet), switch, process, is_dead: false };
        lock(&self.tasks).insert(name.to_owned(), member);
        Ok(slicelet)
    }

    /// Waits until all clerks know the newest assignment. They have threads of their own.
    async fn sync_clerks(&self) {
        let newest = self.generation();
        let clerks = lock(&self.clerks).clone();
        for clerk in clerks {
            let mut changes = clerk.changes();
            let knows = |known: &Option<Arc<Assignment>>| {
                known.as_ref().is_some_and(|known| known.generation >= newest)
            };
            // An error means that the clerk's thread has ended.
            drop(changes.wait_for(knows).await);
        }
    }

    /// Advances the time until a condition holds.
    async fn advance_until(&self, what: &str, condition: impl Fn() -> bool) -> Result<(), Error> {
        let mut waited = Duration::ZERO;
        self.advance(Duration::ZERO).await;
        while !condition() {
            if waited >= TIMEOUT {
                return Err(Error::TimedOut { what: what.to_owned() });
            }
            self.advance(STEP).await;
            waited += STEP;
        }
        Ok(())
    }

    /// Returns true if every key is served, no slice is moving, and every running task knows so.
    fn is_settled(&self) -> bool {
        let assignment = self.control_plane.assignment();
        let is_served = assignment.slices.iter().all(|(_, assigned)| {
            let has_task = !assigned.replicas.as_slice().is_empty();
            has_task && assigned.transit.is_none()
        });
        is_served && self.all_know(assignment.generation)
    }

    fn all_know(&self, wanted: Generation) -> bool {
        let assignment = self.control_plane.assignment();
        let tasks = lock(&self.tasks);
        let mut running =
            tasks.values().filter(|member| !member.is_dead && !member.switch.is_paused());
        running.all(|member| {
            let slicelet = &member.slicelet;
            let State::Attached { session, .. } = slicelet.state() else { return false };
            let serves =
                || assignment.of(session).all(|(slice, _)| slicelet.owns_at(slice.first()));
            slicelet.generation() >= wanted
                && (slicelet.generation() != assignment.generation || serves())
        })
    }

    fn unpins(&self) -> Vec<Command> {
        let job = &self.control_plane.job;
        let unpin = |slice| Command::Unpin { job: job.clone(), slice };
        self.control_plane.read(|job| job.pins.iter().map(|pin| unpin(pin.slice)).collect())
    }

    /// Returns the session of a living task, unless it is draining.
    fn session(&self, name: &str) -> Result<SessionId, Error> {
        self.living(name, |_| ())?;
        let assignment = self.control_plane.assignment();
        let mut serving = assignment.tasks.values().filter(|task| task.phase == TaskPhase::Serving);
        let task = serving.find(|task| task.info.name.as_str() == name);
        Ok(task.ok_or_else(|| Error::Dead(name.to_owned()))?.session)
    }

    fn living<R>(&self, name: &str, act: impl FnOnce(&mut TestTask) -> R) -> Result<R, Error> {
        let mut tasks = lock(&self.tasks);
        match tasks.get_mut(name) {
            Some(member) if member.is_dead => Err(Error::Dead(name.to_owned())),
            Some(member) => Ok(act(member)),
            None => {
                let known: Vec<&str> = tasks.keys().map(String::as_str).collect();
                Err(Error::UnknownTask { task: name.to_owned(), known: known.join(", ") })
            }
        }
    }
}

impl fmt::Debug for TestService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestService")
            .field("job", &self.control_plane.job)
            .field("generation", &self.generation())
            .finish_non_exhaustive()
    }
}

/// Checks that sorted ranges contain each key once.
fn check_ranges(ranges: &[(Slice, &str)]) -> Result<(), Error> {
    let mut next = Some(SliceKey::MIN);
    for (slice, _) in ranges {
        let Some(expected) = next.filter(|expected| *expected <= slice.first()) else {
            return Err(Error::Overlap(*slice));
        };
        if let Some(gap) = slice.first().previous().and_then(|last| Slice::new(expected, last)) {
            return Err(Error::Gap(gap));
        }
        next = slice.last().next();
    }
    match next {
        Some(first) => Err(Error::Gap(Slice::new(first, SliceKey::MAX).expect("it is the last"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
