//! The driver of a task's `KeyTable`, for the gate and for `Keyed<T>`. It is no stable API.
//!
//! The table decides what happens to each key. This module gives it the slicelet's events and the
//! time, and does the I/O that it asks for. A [`KeyEngine`] has up to three parts for that:
//!
//! * [`LoadedKeys`] has the table, and tells the [`Application`] to *evict* keys from its memory.
//!   That is all that an application needs if it saves its state by itself.
//! * A [`Carrier`] *carries* the state of a key to its next owner, before the key is evicted.
//! * A `Saver` *saves* each change in the job's database, the [`Store`]. It needs a carrier.
//!
//! The engine builds these parts, runs them, and admits requests. It also wakes the keys of an
//! application that has *alarms*, and deletes state that has *expired*.

mod wall_clock;
mod application;
#[cfg(feature = "drivers")]
mod job_store;
mod store_health;
mod store_backlogs;
mod heavy_keys;
mod unanswered_loads;
mod status;
mod alarms;
mod expiry_passes;
mod loaded_keys;
mod alarm_watch;
mod application_end;
mod saving;
mod state_budget;
mod saver;
mod store_watch;
mod ringing;
mod permit;
mod expiring;
mod carry;

use std::sync::Arc;

use futures_util::future::OptionFuture;
use mandoline_core::owner::key_table::StateHome;
use tokio::runtime::Handle;
use tracing::debug;

use crate::key_engine::alarms::Alarms;
use crate::key_engine::expiring::Expirer;
use crate::key_engine::expiry_passes::ExpiryPasses;
use crate::key_engine::loaded_keys::TableSettings;
use crate::key_engine::ringing::Ringer;
use crate::key_engine::saver::Saver;
use crate::slicelet::{Builder, NotOwner};

pub use mandoline_core::model::database_identity::DatabaseIdentity;
pub use mandoline_core::model::wall_time::WallTime;
pub use mandoline_core::owner::alarms::RingEnd;
pub use mandoline_core::owner::expiry::{Expiry, InvalidLifetime, Lifetime};
pub use mandoline_core::owner::key_table::{
    Conditions, CopyVoid, Export, KeyLimit, NamedKey, Pressure, ServerState, StateDigest,
    StateVersion, TableFull, Ticket, UnloadReason,
};
pub use mandoline_core::owner::stamp::Stamp;
pub use mandoline_core::owner::store::{
    ListedAlarm, ListedRow, OldRow, OldRows, Row, RowAlarm, RowExpiry, SMALL_STATE_MAX_BYTES,
    STATE_MAX_BYTES, STORE_TIMEOUT, STORED_KEY_MAX_BYTES, Store, StoreNews,
};

pub use crate::key_engine::alarm_watch::AlarmWatch;
pub use crate::key_engine::application::{
    Application, CALL_TIMEOUT, ExportError, HashedState, ImportError, Ownership,
};
pub use crate::key_engine::carry::{
    AnswerCall, CALL_MAX_BYTES, CallError, Carrier, CarryConfig, PeerGroup,
};
#[cfg(feature = "drivers")]
pub use crate::key_engine::job_store::open_job_store;
pub use crate::key_engine::loaded_keys::{KeyUse, LoadedKeys};
pub use crate::key_engine::permit::{ClosingSocket, LoadError, PauseEnd, Permit};
pub use crate::key_engine::saving::{Overloaded, SaveError, WorkingCopy};
pub use crate::key_engine::status::{KeyCounts, TaskStatus};
pub use crate::key_engine::wall_clock::WallClock;
#[cfg(feature = "keyed-without-drivers")]
pub(crate) use crate::key_engine::wall_clock::alarm_time;

/// The settings of an engine.
pub struct EngineConfig {
    /// The limit on the number of keys.
    pub limit: KeyLimit,
    /// The setting that raises the limit, for messages.
    pub limit_name: &'static str,
    /// Whether operators may read the texts of keys.
    pub has_public_keys: bool,
    /// How state moves to other tasks. `None` if the application saves it when it evicts a key.
    pub carry: Option<CarryConfig>,
    /// The kinds of key whose state expires. That needs `carry`.
    pub expiry: Expiry,
    /// The clock by which state expires.
    pub clock: WallClock,
}

/// The keys of one application. Clones share it.
///
/// Its owner takes it through these steps:
///
/// 1. [`Self::configure`] connects it to a slicelet, and [`TaskStatus::register`] lets requests in.
/// 2. [`Self::run`] works in the background, while each request asks [`Self::admit`] for a permit.
/// 3. [`LoadedKeys::evict_rest`] or [`Self::note_application_end`] accounts for the last keys.
#[derive(Clone)]
pub struct KeyEngine {
    keys: Arc<LoadedKeys>,
    carrier: Option<Carrier>,
    saver: Option<Arc<Saver>>,
    expiry_passes: Option<Arc<ExpiryPasses>>,
}

impl KeyEngine {
    /// Makes an engine with the parts that the settings ask for.
    pub fn new(
        application: Arc<dyn Application>,
        status: Arc<TaskStatus>,
        config: EngineConfig,
    ) -> Self {
        let EngineConfig { limit, limit_name, has_public_keys, carry, expiry, clock } = config;
        let home = match &carry {
            Some(CarryConfig { store: Some(_), .. }) => StateHome::Store,
            Some(_) => StateHome::Memory,
            None => StateHome::SelfSaved,
        };
        let expiry_passes = ExpiryPasses::new(expiry.clone(), clock.clone()).map(Arc::new);
        let settings = TableSettings { limit, home, limit_name, has_public_keys, expiry, clock };
        let keys = Arc::new(LoadedKeys::new(application, status, settings));
        let saver = carry.as_ref().and_then(|CarryConfig { store, job, .. }| {
            Some(Arc::new(Saver::new(Arc::clone(&keys), store.clone()?, job.clone())))
        });
        let carrier = carry.map(|config| Carrier::new(&keys, saver.clone(), config));
        Self { keys, carrier, saver, expiry_passes }
    }

    /// Returns the keys in the application's memory.
    pub fn keys(&self) -> &LoadedKeys {
        &self.keys
    }

    /// Returns the carrier, if state moves with its keys.
    pub const fn carrier(&self) -> Option<&Carrier> {
        self.carrier.as_ref()
    }

    /// Returns true if state moves with its keys.
    pub const fn carries(&self) -> bool {
        self.carrier.is_some()
    }

    /// Returns true if state is saved in a store.
    pub const fn has_store(&self) -> bool {
        self.saver.is_some()
    }

    /// Sets a slicelet's callbacks. They run on other threads, and wait there for `runtime`, which
    /// has to be the one that runs [`Self::run`].
    pub fn configure(&self, builder: Builder, runtime: Handle) -> Builder {
        let [finish_keys, release_keys, remove_keys] = [&self.keys; 3].map(Arc::clone);
        let [finish_runtime, release_runtime] = [&runtime; 2].map(Handle::clone);
        let builder = builder
            // State outlasts an outage of the assigners.
            .keep_memory()
            .on_finish(move |ranges| Ok(finish_runtime.block_on(finish_keys.evict(ranges))))
            .on_release(move |slice| release_runtime.block_on(release_keys.release(slice)))
            .on_removed(move |slices| remove_keys.remove(slices));
        match &self.carrier {
            Some(carrier) => carrier.configure(builder, runtime, Arc::clone(&self.keys)),
            None => builder,
        }
    }

    /// Does the engine's work. It never returns, so drop it when the application has ended.
    pub async fn run(&self) {
        tokio::join!(self.run_moves(), self.watch_lease());
    }

    /// The part of [`Self::run`] that calls the application, other tasks and the store.
    pub(crate) async fn run_moves(&self) {
        let carry = OptionFuture::from(self.carrier.as_ref().map(|it| Box::pin(it.run())));
        let save = OptionFuture::from(self.saver.as_ref().map(|it| Box::pin(it.run())));
        let watch = OptionFuture::from(self.saver.as_ref().map(|it| Box::pin(it.watch_store())));
        let expire = OptionFuture::from(self.expiry_passes.as_deref().map(|passes| {
            Box::pin(Expirer { keys: &self.keys, passes, saver: self.saver.as_deref() }.run())
        }));
        tokio::join!(self.keys.run(), carry, save, watch, expire);
    }

    /// The part that has to follow the lease's clock, which is virtual in a test service.
    pub(crate) async fn watch_lease(&self) {
        self.keys.status.watch_lease(self.carries()).await;
    }

    /// Records that the application has alarms. Call this before it gets any key. Its exports for a
    /// save then have their alarm. Without a store it needs [`KeyUse::note_alarm`] or an
    /// [`AlarmWatch`].
    pub fn enable_alarms(&self, clock: WallClock) {
        drop(self.keys.alarms.set(Alarms::new(clock, self.has_store())));
    }

    /// Runs a call of the application that no request has caused. If the application crashes before
    /// the call has succeeded, the leader suspects the key, as for a row that was being loaded.
    pub async fn with_suspect<T, E>(
        &self,
        key: &NamedKey,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let loads = self.saver.as_ref().map(|saver| &saver.loads);
        loads.inspect(|loads| loads.begin(key.hash));
        let answer = call.await?;
        loads.inspect(|loads| loads.note_answer(key.hash));
        Ok(answer)
    }

    /// Calls `ring` for each key whose alarm may be due, for ever. Run this beside [`Self::run`].
    pub async fn run_alarms<F>(&self, ring: impl Fn(NamedKey) -> F)
    where
        F: Future<Output = Result<RingEnd, String>>,
    {
        let ringer = Ringer::new(&self.keys, self.saver.as_deref()).await;
        tokio::join!(ringer.run(ring), ringer.report());
    }

    /// Waits until the alarms that are due now have rung, or have to wait. Does the same for the
    /// search for expired state.
    pub async fn until_alarms_have_rung(&self) {
        if let Some(alarms) = self.keys.alarms.get() {
            alarms.until_idle().await;
        }
        if let Some(passes) = &self.expiry_passes {
            passes.until_idle().await;
        }
    }

    /// Fails if a key would have to be loaded while the store is behind. Call this before
    /// [`Self::admit`], so that a refused key takes no room from the loaded ones.
    pub fn admit_load(&self, key: &NamedKey) -> Result<(), Overloaded> {
        self.keys.admit_load(key)
    }

    /// Admits a request for a key, or returns `None` if it would have to wait. Counts no load.
    pub fn try_admit(&self, key: &NamedKey) -> Result<Option<Permit>, NotOwner> {
        Ok(Permit::try_acquire(&self.keys.status, key.hash)?
            .and_then(|it| it.enter(&self.keys, key)))
    }

    /// Admits a request for a key. It waits while the key is closed for a move, is being evicted or
    /// restored, or finds no room, so the caller needs a timeout. Counts no load.
    pub async fn admit(&self, key: &NamedKey) -> Result<Permit, NotOwner> {
        if let Some(permit) = self.try_admit(key)? {
            return Ok(permit);
        }

        let _waiting = self.carrier.as_ref().map(|carrier| carrier.note_waiting(key.hash));
        loop {
            // Listen before the attempt, so that no change can come between it and the wait.
            let changed = self.keys.changed();
            let permit = Permit::acquire(&self.keys.status, key.hash).await?;
            if let Some(permit) = permit.enter(&self.keys, key) {
                return Ok(permit);
            }
            debug!(key = %key.hash, "Request waits until the server has unloaded its key");
            changed.await;
        }
    }

    /// Waits until a new key has to be refused, because all keys of the full table have their only
    /// copy in memory. Race this against [`Self::admit`].
    pub async fn until_no_room_for(&self, key: &NamedKey) {
        let before = self.keys.with(|table, _| table.failed_searches());
        self.keys.until(|table| table.has_no_room_for(key, before)).await;
    }

    /// Counts the keys of an application that has ended as lost, and those on their way to it.
    pub fn note_application_end(&self) {
        if let Some(saver) = &self.saver {
            saver.report();
        }
        if let Some(carrier) = &self.carrier {
            carrier.lose_staged();
        }
        self.keys.change(|table, _| table.lose_all());
    }
}
