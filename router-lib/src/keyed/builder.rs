//! The configuration of a map, and its start.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use mandoline_core::model::name::JobName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clerk::{self, Clerk};
use crate::env::{EnvError, Environment};
use crate::key_engine::{
    CarryConfig, EngineConfig, KeyEngine, KeyLimit, PeerGroup, Store, TaskStatus, WallClock,
};
use crate::keyed::default_store::open_default_store;
use crate::keyed::entry::Entry;
use crate::keyed::error::{Error, StartError};
use crate::keyed::hold::NewHolds;
use crate::keyed::kind::{AnyKind, Kind};
use crate::keyed::kinds::Kinds;
use crate::keyed::map::Keyed;
use crate::keyed::running::TaskIdentity;
use crate::keyed::shared::SharedMap;
use crate::keyed::task::{DrainSteps, MapTask};
use crate::keyed::values::{MapSettings, UpdateCheck, Value};
use crate::runtime_thread::{CALLBACKS_MAX, spawn_thread};
use crate::slicelet::{self, Slicelet};

/// So many small values take a few hundred MB, which a small server has.
const DEFAULT_MAX_KEYS: usize = 1_000_000;
/// With a store, memory is only a cache. The engine looks at all its keys four times a second.
const DEFAULT_MAX_STORED_KEYS: usize = 100_000;
/// With a store, a key leaves memory after this time without a request, as behind a gate.
const IDLE_AFTER: Duration = Duration::from_secs(300);
/// A little more than the bench `keyed` needs to drain a small value, because it has no network.
const MOVE_TIME_PER_KEY: Duration = Duration::from_micros(20);

/// The configuration of a map.
#[must_use = "nothing happens before `start`"]
pub struct Builder<T> {
    unnamed: Kind<T>,
    named: Vec<Arc<dyn AnyKind>>,
    pub(crate) task: TaskSettings,
}

/// The settings that all kinds of key share.
pub(crate) struct TaskSettings {
    slicelet: slicelet::Builder,
    /// The environment may give another one than the advertised address.
    listen_address: Option<String>,
    max_keys: Option<usize>,
    store: Option<Arc<dyn Store>>,
    /// Whether the program has chosen a store or none, so that the environment does not.
    has_chosen_store: bool,
    checks_updates: bool,
    pub(crate) clock: WallClock,
}

impl<T: Value> Keyed<T> {
    /// Configures a task of `job` from the variables of [`crate::env`], which
    /// `mandoline dev --linked` sets. Fails if a variable is missing or invalid.
    pub fn from_env(job: &str) -> Result<Builder<T>, EnvError> {
        let environment = Environment::read_for(job)?;
        let mut builder = Self::builder(environment.slicelet());
        builder.task.listen_address = Some(environment.listen_address().to_owned());
        Ok(builder)
    }

    /// Configures a task from a slicelet's builder. Unless the task's address is on loopback, the
    /// builder needs a [`watch_address`](slicelet::Builder::watch_address).
    ///
    /// The map replaces the callbacks `on_added`, `on_finish`, `on_release` and `on_removed`.
    pub fn builder(slicelet: slicelet::Builder) -> Builder<T> {
        let task = TaskSettings {
            slicelet,
            listen_address: None,
            max_keys: None,
            store: None,
            has_chosen_store: false,
            checks_updates: true,
            clock: WallClock::default(),
        };
        Builder { unnamed: Kind::unnamed(), named: Vec::new(), task }
    }
}

impl<T: Value> Builder<T> {
    /// Sets the most keys with a value in this task, of all kinds. The default is a million.
    ///
    /// A full task evicts nothing. It rejects new keys, also those of a task that drains, so leave
    /// room for these.
    ///
    /// With a store, this limits only the keys in memory, and the default is 100,000. The task
    /// evicts the least recently used ones, and loads them again on demand.
    pub const fn max_keys(mut self, max_keys: usize) -> Self {
        self.task.max_keys = Some(max_keys);
        self
    }

    /// Saves the values in this database, and not in the one that `MANDOLINE_STORE` names. The
    /// crate `mandoline-store` opens one. All tasks of a job need the same.
    pub fn store(mut self, store: impl Store) -> Self {
        self.task.store = Some(Arc::new(store));
        self.task.has_chosen_store = true;
        self
    }

    /// Keeps the values only in memory, as `MANDOLINE_STORE=memory` does. They move with their
    /// keys, but a crash loses those of its task, and a stop of all tasks loses all.
    pub fn memory_only(mut self) -> Self {
        self.task.store = None;
        self.task.has_chosen_store = true;
        self
    }

    /// Gives each key an alarm. `time_of` says when a value wants to be woken, if ever, and must
    /// depend on the value alone. At that time the key's owner calls `handle`, with no request.
    ///
    /// The time is saved in the same commit as the value, and moves with the key. So an alarm
    /// outlasts whatever the value outlasts, and its key need not be in memory.
    ///
    /// ```no_run
    /// # use std::time::SystemTime;
    /// # use mandoline::keyed::{Entry, Error, Keyed};
    /// #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// struct Auction { ends: Option<SystemTime>, is_closed: bool }
    ///
    /// async fn close(auction: Entry<Auction>) -> Result<(), Error> {
    ///     let now = auction.now();
    ///     // A last bid may have extended the auction since the alarm began.
    ///     auction.update(|it| it.is_closed |= it.ends.take_if(|ends| *ends <= now).is_some()).await
    /// }
    ///
    /// # async fn start() -> Result<(), Box<dyn std::error::Error>> {
    /// let auctions = Keyed::<Auction>::from_env("auctions")?.alarm(|it| it.ends, close).start()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The handler has to change the value so that it names another time, or none. If it does all
    /// its work in that one update, the work takes effect exactly once. Anything that it does
    /// before, such as a call of another service, happens at least once.
    ///
    /// An alarm fails if its handler returns an error, panics, takes over 30 s, or leaves the time
    /// as it was. The task logs that, and retries after 1 s, 2 s and so on up to a minute, for
    /// ever. Up to 128 handlers run at once, on the runtime that has called [`Self::start`].
    pub fn alarm<F, E>(
        mut self,
        time_of: fn(&T) -> Option<SystemTime>,
        handle: impl Fn(Entry<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.unnamed = self.unnamed.alarm(time_of, handle);
        self
    }

    /// Answers calls from the job's tasks, as [`Kind::on_call`] does.
    pub fn on_call<M, R, F>(
        mut self,
        handle: impl Fn(Entry<T>, M) -> F + Send + Sync + 'static,
    ) -> Self
    where
        M: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
        F: Future<Output = Result<R, Error>> + Send + 'static,
    {
        self.unnamed = self.unnamed.on_call(handle);
        self
    }

    /// Lets [`Entry::once`] recognise repeated requests, as [`Kind::remember_requests`] does.
    pub fn remember_requests(mut self, duration: Duration) -> Self {
        self.unnamed = self.unnamed.remember_requests(duration);
        self
    }

    /// Deletes values that have not changed for this long, as [`Kind::expire_after`] does.
    pub fn expire_after(mut self, duration: Duration) -> Self {
        self.unnamed = self.unnamed.expire_after(duration);
        self
    }

    /// Adds a kind of key with another type of value. The kinds share the task, the job and the
    /// store, but have separate values: the auction `42` is not the wallet `42`.
    ///
    /// [`Keyed::kind`] returns a kind's handle, whose layer gives its routes their entries.
    pub fn kind<U: Value>(mut self, kind: Kind<U>) -> Self {
        self.named.push(Arc::new(kind));
        self
    }

    /// Lets this version read a value even if that drops fields which it does not know, for good.
    /// By default it refuses such a value. The outermost struct keeps its unknown fields anyway.
    pub const fn allow_dropped_fields(mut self) -> Self {
        self.unnamed.codec.may_drop_fields = true;
        self
    }

    /// Makes updates of large values faster in a map without a store, at the cost of safety.
    ///
    /// By default, each update serialises its value, reads it back, and keeps the bytes. Without
    /// that, a value that cannot be read back shows only when its key has to move, and a stop then
    /// loses it. And a panic in an update cannot be undone: see [`super::Error::ValueLost`].
    pub const fn unchecked_updates(mut self) -> Self {
        self.task.checks_updates = false;
        self
    }

    /// Changes the settings of the slicelet, such as its `grace`, `finish_within` or labels.
    pub fn slicelet(mut self, change: impl FnOnce(slicelet::Builder) -> slicelet::Builder) -> Self {
        self.task.slicelet = change(self.task.slicelet);
        self
    }

    /// Opens the store, starts the task on threads of its own, and returns.
    ///
    /// The task begins to take over other tasks' values, and loses them if the program exits
    /// without a drain. So call this after all set-up that is slow or may fail, and call
    /// [`Keyed::drained_on_signal`] right after it.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, if `MANDOLINE_STORE` is missing, if the store, a port or a
    /// thread cannot be opened, or if another map of this process runs as the same task. An
    /// unreachable assigner is no error, because the task retries.
    pub fn start(self) -> Result<Keyed<T>, StartError> {
        let (task, kinds) = self.into_parts()?;
        task.start(&kinds)
    }

    pub(crate) fn into_parts(self) -> Result<(TaskSettings, Kinds), StartError> {
        let kinds = [vec![Arc::new(self.unnamed) as _], self.named].concat();
        Ok((self.task, Kinds::new(kinds)?))
    }
}

impl TaskSettings {
    /// Uses a test service's store, unless the test has chosen another one or none.
    #[cfg(all(feature = "testing", feature = "keyed"))]
    pub(crate) fn offer_store(&mut self, store: impl Store) {
        if !self.has_chosen_store {
            self.store = Some(Arc::new(store));
        }
    }

    fn start<T: Value>(mut self, kinds: &Kinds) -> Result<Keyed<T>, StartError> {
        if self.slicelet.movable.is_some() {
            return Err(StartError::OwnState);
        }
        if kinds.has_handlers() && Handle::try_current().is_err() {
            return Err(StartError::NoRuntime);
        }
        self.check_store(kinds)?;
        if !self.slicelet.ensure_peer_port() {
            return Err(StartError::NoPeerPort);
        }
        self.slicelet.job_and_assigners()?;
        if !self.has_chosen_store {
            self.store = open_default_store(&self.slicelet)?;
            self.check_store(kinds)?;
        }
        TaskIdentity::of(&self.slicelet).start_once(|| self.start_threads(kinds))
    }

    fn check_store(&self, kinds: &Kinds) -> Result<(), StartError> {
        let Some(store) = &self.store else { return Ok(()) };
        if store.is_local() && self.slicelet.loopback_ip().is_none() {
            return Err(StartError::LocalStore);
        }
        if kinds.need_newest_store() && !store.takes_alarms() {
            return Err(StartError::OldStore);
        }
        Ok(())
    }

    fn start_threads<T: Value>(self, kinds: &Kinds) -> Result<Keyed<T>, StartError> {
        let clerk = self.clerk().start()?;
        let group = PeerGroup::default();
        let start = |builder: slicelet::Builder| builder.peer_routes(group.routes()).start();
        let map = self.assemble(kinds, group.clone(), clerk, |it| start(it).map(Arc::new))?;
        // The thread ends when this does.
        drop(map.shared.task.runtime.spawn(Arc::clone(&map.shared.task).run()));
        Ok(map)
    }

    /// Starts the engine on a thread, and the slicelet by `start`. The caller runs the map's task.
    pub(crate) fn assemble<T: Value>(
        self,
        kinds: &Kinds,
        group: PeerGroup,
        clerk: Clerk,
        start: impl FnOnce(slicelet::Builder) -> Result<Arc<Slicelet>, slicelet::StartError>,
    ) -> Result<Keyed<T>, slicelet::StartError> {
        let values = Arc::new(kinds.new_values(&self.map_settings()));
        let status = Arc::new(TaskStatus::new(Arc::default()));
        let config = self.engine_config(kinds, group)?;
        let engine = KeyEngine::new(Arc::clone(&values) as _, Arc::clone(&status), config);
        if kinds.has_alarms() {
            engine.enable_alarms(self.clock);
        }

        // With a thread of its own, a busy application delays no move.
        let steps = DrainSteps::new();
        let ends_on_error = steps.ended.clone().drop_guard();
        let moves = run_moves(engine.clone(), steps.ended.clone());
        let runtime = spawn_thread("mandoline-keyed", CALLBACKS_MAX, moves)
            .map_err(slicelet::StartError::Thread)?;

        let name = self.slicelet.task.clone();
        let listen_address = self.listen_address.unwrap_or_else(|| self.slicelet.address.clone());
        let slicelet = start(engine.configure(self.slicelet, runtime.clone()))?;
        status.register(Arc::clone(&slicelet));
        ends_on_error.disarm();

        let task = Arc::new(MapTask {
            name,
            slicelet,
            engine,
            runtime,
            status,
            holds: NewHolds::default(),
            forwarded: TaskTracker::new(),
            steps,
            outcome: OnceLock::new(),
        });
        let map = Arc::new(SharedMap { values, task, store: self.store, clerk, listen_address });
        if kinds.has_handlers() {
            kinds.start_handlers(&map, &Handle::current());
        }
        Ok(Keyed::of_kind(map).expect("the unnamed kind has this type"))
    }

    /// Configures the clerk from the slicelet's settings, which may override the environment. A key
    /// has one owner, so the clerk needs no zone.
    fn clerk(&self) -> clerk::Builder {
        let slicelet::Builder { job, task, assigners, connector, .. } = &self.slicelet;
        Clerk::builder(job).sources(assigners).named(task).connector(connector.clone().unshared())
    }

    fn map_settings(&self) -> MapSettings {
        let update_check = match self.store {
            Some(_) => UpdateCheck::Store,
            None if self.checks_updates => UpdateCheck::Backup,
            None => UpdateCheck::None,
        };
        MapSettings { max_keys: self.key_count_max(), update_check, clock: self.clock.clone() }
    }

    fn key_count_max(&self) -> usize {
        let default = if self.store.is_some() { DEFAULT_MAX_STORED_KEYS } else { DEFAULT_MAX_KEYS };
        self.max_keys.unwrap_or(default)
    }

    fn engine_config(
        &self,
        kinds: &Kinds,
        group: PeerGroup,
    ) -> Result<EngineConfig, slicelet::StartError> {
        let slicelet::Builder { job, peer_tls, .. } = &self.slicelet;
        let carry = CarryConfig {
            job: JobName::new(job)
                .map_err(|error| slicelet::StartError::Job(job.clone(), error))?,
            connector: self.slicelet.peer_connector().unshared(),
            has_tls: peer_tls.is_some(),
            group,
            time_per_key: MOVE_TIME_PER_KEY,
            store: self.store.clone(),
        };
        let max_keys = self.key_count_max();
        Ok(EngineConfig {
            limit: match self.store {
                Some(_) => KeyLimit::Evict { max_keys, idle_after: IDLE_AFTER },
                None => KeyLimit::Reject { max_keys },
            },
            limit_name: "max_keys",
            // Any part of a request may be the key, also one that holds a secret.
            has_public_keys: false,
            carry: Some(carry),
            expiry: kinds.expiry(),
            clock: self.clock.clone(),
        })
    }
}

async fn run_moves(engine: KeyEngine, ended: CancellationToken) {
    ended.run_until_cancelled(Box::pin(engine.run_moves())).await;
}
