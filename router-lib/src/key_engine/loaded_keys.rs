//! The table behind its lock, and the loop that tells the application to evict keys.
//!
//! In a planned move the slicelet closes the keys, waits for their requests, and calls
//! [`LoadedKeys::evict`]. Keys that the application keeps then stay. Two cases have no such time:
//!
//! * A release that this task was not asked for, as when the next task has no `finish_within`. It
//!   has one lease.
//! * Pressure on all keys.
//!
//! Then each key is evicted as soon as it has no users, with retries while the task has it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::key_hash::KeyText;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::time::Time;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::model::work_report::{LossCause, MovedKeys, StayReason, StayingKey};
use mandoline_core::owner::expiry::Expiry;
use mandoline_core::owner::key_table::{
    KeyLimit, KeyReport, KeyRight, KeyTable, NamedKey, SocketStep, StateDigest, StateHome,
    StoreLane, TableFull, UnloadCall, UnloadReason,
};
use mandoline_core::owner::stamp::Stamp;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::problem_log::ProblemLog;
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{debug, warn};

use crate::key_engine::alarms::Alarms;
use crate::key_engine::application::{Application, ImportError, Ownership, digest_of};
use crate::key_engine::heavy_keys::KeyRankings;
use crate::key_engine::status::TaskStatus;
use crate::key_engine::store_backlogs::StoreBacklogs;
use crate::key_engine::store_health::StoreHealth;
use crate::key_engine::wall_clock::WallClock;

/// The interval of the search for idle keys, and for keys whose call is due again.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// The pause after new calls, in which more keys gather. Sockets close one by one.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The most calls at once. Further keys wait for the next call.
const CALLS_MAX: usize = 64;
/// The requests that wait for the store are spread over this many signals by their keys. With one,
/// each save would wake them all.
const CHAIN_SIGNALS: usize = 256;

pub(super) type Table = KeyTable<ExportedState>;

/// The state of a key on its way to another task, or back to the application.
#[derive(Clone)]
pub(super) struct ExportedState {
    pub(super) bytes: Bytes,
    /// The version in which the store has these bytes. `None` if their task has no store.
    pub(super) version: Option<Stamp>,
    /// Whether their task could not ask the store, so that the version is only the last confirmed.
    pub(super) is_unflushed: bool,
    /// Their last change, if they expire and their task has no store.
    pub(super) changed_at: Option<WallTime>,
}

/// The part of an engine's settings that its table needs.
pub(super) struct TableSettings {
    pub(super) limit: KeyLimit,
    pub(super) home: StateHome,
    pub(super) limit_name: &'static str,
    pub(super) has_public_keys: bool,
    pub(super) expiry: Expiry,
    pub(super) clock: WallClock,
}

/// The keys in the application's memory.
pub struct LoadedKeys {
    pub(super) application: Arc<dyn Application>,
    pub(super) status: Arc<TaskStatus>,
    pub(super) limit_name: &'static str,
    has_public_keys: bool,
    home: StateHome,
    /// The application is never called under this lock, so it may take the lock under its own.
    table: Mutex<Table>,
    /// The zero of the table's time.
    started: Instant,
    problems: ProblemLog,
    /// Wakes the loop of `run`.
    has_work: Notify,
    /// Wakes those that wait for a change of the table.
    changed: Notify,
    /// Wakes the loop that takes snapshots. A change would wake all paused sockets too.
    pub(super) wants_snapshot: Notify,
    /// Wakes the loop that calls the store, for each lane.
    pub(super) has_store_steps: [Notify; StoreLane::ALL.len()],
    chain_ends: Box<[Notify]>,
    /// Wakes the long requests, when some key has to be loaded again or has an orphan.
    pub(super) interrupted: Notify,
    /// The next sweep signals that. A proxy's end would otherwise wake all sockets for each key.
    has_new_orphans: AtomicBool,
    pub(super) store_health: StoreHealth,
    pub(super) backlogs: StoreBacklogs,
    pub(super) rankings: KeyRankings,
    pub(super) alarms: SetOnce<Alarms>,
    pub(super) clock: WallClock,
    /// Whether some state expires, and the table has its age because no store does.
    has_ages: bool,
}

/// A user of a key. The key is not evicted until this is dropped.
pub struct KeyUse {
    pub(super) keys: Arc<LoadedKeys>,
    key: NamedKey,
    /// Whether the user is a socket that is paused or closing.
    is_paused: bool,
}

impl KeyUse {
    /// Takes over a user that the table has added.
    pub(super) fn new(keys: &Arc<LoadedKeys>, key: &NamedKey) -> Self {
        Self { keys: Arc::clone(keys), key: key.clone(), is_paused: false }
    }

    /// Returns the key.
    pub const fn key(&self) -> &NamedKey {
        &self.key
    }

    /// Asks for room, before the key gets its first state. Call this and [`Self::clear_state`]
    /// under the lock of that state, so that the table sees the changes in their order.
    pub fn create_state(&self) -> Result<(), TableFull> {
        self.keys.with(|table, _| table.create_state(&self.key))
    }

    /// Records that the key's state is deleted.
    pub fn clear_state(&self) {
        self.keys.with(|table, _| table.clear_state(&self.key));
    }

    /// Lets the lifetime of the key's state begin anew. With a store, its saves do that instead.
    pub fn renew(&self) {
        if self.keys.has_ages {
            self.keys.with(|table, _| table.renew(self.keys.clock.now(), &self.key));
        }
    }

    /// Records a change that counts, and the key's alarm after it. Call this under that lock too.
    pub fn note_alarm(&self, time: Option<WallTime>) {
        self.renew();
        self.keys.note_alarm_in_memory(&self.key, time);
    }

    /// Records that nobody waits for the request's handler any more, although it may still run.
    pub fn abandon(&self) {
        self.keys.with(|table, now| table.abandon(now, &self.key));
    }

    /// Waits until a socket has to pause although the task owns its key.
    pub async fn until_interrupted(&self) {
        loop {
            let interrupted = self.keys.interrupted.notified();
            if self.keys.with(|table, _| table.is_void(&self.key) || table.has_orphan(&self.key)) {
                return;
            }
            interrupted.await;
        }
    }

    pub(super) fn pause(&mut self, is_orphan: bool) {
        let is_first_orphan = self.keys.with(|table, now| {
            table.pause_socket(&self.key);
            let is_first = is_orphan && !table.has_orphan(&self.key);
            if is_first {
                table.note_orphan(now, &self.key);
            }
            is_first
        });
        self.is_paused = true;
        if is_first_orphan {
            self.keys.has_new_orphans.store(true, Ordering::Relaxed);
        }
    }

    /// Asks how the pause goes on.
    pub(super) fn next_socket_step(&mut self, right: KeyRight) -> SocketStep {
        let conditions = self.keys.status.conditions();
        let (step, wants_snapshot) = self.keys.with(|table, now| {
            let step = table.next_socket_step(now, &self.key, right, conditions);
            (step, table.has_snapshots_to_take())
        });
        if wants_snapshot {
            self.keys.wants_snapshot.notify_one();
        }
        self.is_paused = step != SocketStep::Resume;
        step
    }

    pub(super) async fn import(
        &self,
        state: ExportedState,
        ownership: Ownership,
    ) -> Result<(), String> {
        let Self { keys, key, .. } = self;
        let result = keys.application.import(key, state.bytes.clone(), ownership).await;
        match result {
            Ok(()) if keys.has_store() => {
                let digest = digest_of(&state.bytes, keys.application.imported_alarm(key));
                keys.with(|table, _| {
                    table.note_carried(key, ownership.token, state.version, digest);
                    if state.is_unflushed {
                        table.check_row(key);
                    }
                });
                keys.rankings.note_size(key, state.bytes.len());
            }
            Err(ImportError::Unanswered(_)) => self.abandon(),
            Ok(()) => {
                keys.note_alarm_in_memory(key, keys.application.imported_alarm(key));
                let changed_at = state.changed_at.unwrap_or_else(|| keys.clock.now());
                let digest = keys.age_digest(&state.bytes);
                keys.with(|table, _| table.note_age(key, changed_at, digest));
            }
            Err(ImportError::Refused(_)) => {}
        }
        result.map_err(|error| error.to_string())
    }
}

impl Drop for KeyUse {
    fn drop(&mut self) {
        let is_awaited = self.keys.with(|table, now| {
            if self.is_paused {
                table.end_pause(&self.key);
            }
            table.leave(now, &self.key)
        });
        if is_awaited {
            self.keys.has_work.notify_one();
        }
    }
}

impl LoadedKeys {
    pub(super) fn new(
        application: Arc<dyn Application>,
        status: Arc<TaskStatus>,
        settings: TableSettings,
    ) -> Self {
        let TableSettings { limit, home, limit_name, has_public_keys, expiry, clock } = settings;
        let has_ages = home == StateHome::Memory && expiry.pass_every().is_some();
        let mut table = KeyTable::new(limit, home);
        table.set_expiry(expiry);
        if application.has_hidden_changes() {
            table.expect_hidden_changes();
        }
        Self {
            alarms: SetOnce::new(),
            clock,
            has_ages,
            application,
            status,
            limit_name,
            has_public_keys,
            home,
            table: Mutex::new(table),
            started: Instant::now(),
            problems: ProblemLog::default(),
            has_work: Notify::new(),
            changed: Notify::new(),
            wants_snapshot: Notify::new(),
            has_store_steps: Default::default(),
            chain_ends: (0..CHAIN_SIGNALS).map(|_| Notify::new()).collect(),
            interrupted: Notify::new(),
            has_new_orphans: AtomicBool::new(false),
            store_health: StoreHealth::default(),
            backlogs: StoreBacklogs::new(),
            rankings: KeyRankings::default(),
        }
    }

    pub(super) fn has_store(&self) -> bool {
        self.home == StateHome::Store
    }

    /// Returns the digest by which the table notices a hidden change of a state that can expire.
    pub(super) fn age_digest(&self, state: &[u8]) -> Option<StateDigest> {
        (self.has_ages && self.application.has_hidden_changes()).then(|| digest_of(state, None))
    }

    /// With a store, the schedule follows the commits instead, and outlasts evictions.
    fn note_alarm_in_memory(&self, key: &NamedKey, time: Option<WallTime>) {
        if let Some(alarms) = self.alarms.get().filter(|_| !self.has_store()) {
            alarms.set(key, time);
        }
    }

    /// Gives the table an event, and then acts on the losses and calls that result.
    pub(super) fn with<R>(&self, event: impl FnOnce(&mut Table, Time) -> R) -> R {
        let now = Time::ZERO + self.started.elapsed();
        let mut table = lock(&self.table);
        let due_before = table.due_keys();
        let result = event(&mut table, now);

        if table.due_keys() > due_before {
            self.has_work.notify_one();
        }
        for lane in StoreLane::ALL.into_iter().filter(|lane| table.has_store_steps(*lane)) {
            self.has_store_steps[lane as usize].notify_one();
        }
        // Under the lock, so that a stop cannot find the table empty before its losses are counted.
        self.report(&table.take_report());
        result
    }

    /// Does the same for an event that requests or moves may be waiting for.
    pub(super) fn change<R>(&self, event: impl FnOnce(&mut Table, Time) -> R) -> R {
        let result = self.with(event);
        self.changed.notify_waiters();
        result
    }

    /// Waits until the table may have changed, and for a quarter of a second at most.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Returns the signal for the end of a key's chain of steps. Other keys share it.
    pub(super) fn chain_ends(&self, key: &NamedKey) -> &Notify {
        &self.chain_ends[key.hash.0 as usize % CHAIN_SIGNALS]
    }

    /// Wakes the requests of a key, and an eviction that the chain may have delayed.
    pub(super) fn note_chain_end(&self, key: &NamedKey) {
        self.chain_ends(key).notify_waiters();
        if lock(&self.table).is_due(key) {
            self.has_work.notify_one();
        }
    }

    pub(super) async fn until(&self, is_met: impl Fn(&Table) -> bool) {
        loop {
            let changed = self.changed();
            if is_met(&lock(&self.table)) {
                return;
            }
            changed.await;
        }
    }

    /// Tells the application once to evict closed ranges, and returns the keys that it has kept.
    pub(super) async fn evict(&self, ranges: &[Slice]) -> Vec<StayingKey> {
        let Some(first) = ranges.first() else { return Vec::new() };
        self.unload(ranges, UnloadReason::Moved);
        self.until(|table| {
            !ranges.iter().any(|range| table.is_evicting(*range))
                || self.status.right_to(first.first()) == KeyRight::Gone
                || self.is_given_up()
        })
        .await;
        if self.is_given_up() {
            self.unload(ranges, UnloadReason::Lost);
        }

        let table = lock(&self.table);
        let kept = ranges.iter().flat_map(|range| table.unevicted(*range));
        kept.map(|(key, reason)| self.staying(key, reason)).collect()
    }

    /// Describes a key that cannot move, for operators.
    pub(super) fn staying(&self, key: &NamedKey, reason: StayReason) -> StayingKey {
        StayingKey { key: key.hash, text: self.public_text(key), reason }
    }

    /// Returns a key's text, if operators may read it.
    pub(super) fn public_text(&self, key: &NamedKey) -> Option<KeyText> {
        KeyText::unless_drawn(key.text.as_bytes()).filter(|_| self.has_public_keys)
    }

    /// Waits until the application has evicted the keys of a slice, or until its release is over.
    pub(super) async fn release(&self, slice: Slice) {
        self.with(|table, _| table.note_released(slice));
        self.has_work.notify_one();
        self.until(|table| {
            table.unevicted(slice).next().is_none()
                || self.status.right_to(slice.first()) != KeyRight::Releasing
                || self.is_given_up()
        })
        .await;
    }

    /// Unloads the slices that the task no longer has.
    pub(super) fn remove(&self, slices: &[Slice]) {
        let is_exclusive = self.status.slicelet().is_none_or(|it| it.assignment().is_exclusive());
        self.change(|table, _| slices.iter().for_each(|slice| table.remove(*slice, is_exclusive)));
    }

    /// Makes the calls that are due, for ever.
    pub(super) async fn run(self: &Arc<Self>) {
        let mut calls = JoinSet::new();
        let mut sweep = interval(SWEEP_EVERY);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pressure = self.status.conditions().pressure();
        loop {
            tokio::select! {
                () = self.has_work.notified() => {}
                () = self.status.until(|conditions| conditions.pressure() != pressure) => {}
                _ = sweep.tick() => self.sweep(),
                Some(_) = calls.join_next() => {}
            }
            while calls.try_join_next().is_some() {}

            pressure = self.status.conditions().pressure();
            self.unload_released();
            while calls.len() < CALLS_MAX
                && let Some(call) = self.next_call()
            {
                calls.spawn(Arc::clone(self).make_call(call));
            }
            self.changed.notify_waiters();
            sleep(BATCH_DELAY).await;
        }
    }

    fn sweep(&self) {
        if self.has_new_orphans.swap(false, Ordering::Relaxed) {
            self.interrupted.notify_waiters();
        }
        let (loaded, at_risk) = self.with(|table, now| {
            table.unload_idle(now);
            (table.loaded_keys(), table.keys_at_risk())
        });
        self.status.note_loaded_keys(loaded as u64);
        if let Some(slicelet) = self.status.slicelet() {
            slicelet.report_loaded_keys(at_risk);
        }
    }

    fn unload(&self, slices: &[Slice], reason: UnloadReason) {
        self.with(|table, _| slices.iter().for_each(|slice| table.unload(*slice, reason)));
    }

    fn unload_released(&self) {
        let Some(slicelet) = self.status.slicelet() else { return };
        // Not by `with`, which would wake the loop that calls this. No key is lost here.
        lock(&self.table).relieve(self.status.conditions());
        for (slice, assigned) in slicelet.assignment().slices.iter() {
            if assigned.is_releasing() && slicelet.is_releasing_at(slice.first()) {
                lock(&self.table).unload(slice, UnloadReason::Moved);
            }
        }
    }

    fn next_call(&self) -> Option<UnloadCall> {
        self.with(|table, now| table.next_call(now, |key| self.status.right_to(key)))
    }

    async fn make_call(self: Arc<Self>, call: UnloadCall) {
        let UnloadCall { reason, keys } = &call;
        debug!(?reason, keys = keys.len(), "Calling the hook");
        let busy = self.application.evict(*reason, keys).await;
        match &busy {
            Ok(busy) => {
                self.problems.clear();
                let evicted = keys.iter().filter(|key| !busy.contains(key));
                evicted.for_each(|key| self.note_alarm_in_memory(key, None));
            }
            Err(why) if self.problems.is_new(why) => {
                warn!(?reason, keys = keys.len(), why, "Hook failed");
            }
            Err(_) => {}
        }
        self.change(|table, now| table.end_call(now, &call, busy.as_deref().ok()));
    }

    fn report(&self, KeyReport { lost, forgotten, arrived, moved, voided, rewritten }: &KeyReport) {
        if !lost.is_empty() {
            self.status.note_lost_keys(lost, self.status.conditions().cause_of_loss());
        }
        self.status.note_lost_keys(forgotten, LossCause::WorkerReplaced);
        if *arrived > 0 {
            self.status.counts().carried_keys.fetch_add(*arrived, Ordering::Relaxed);
        }
        if *moved != MovedKeys::default() {
            self.status.note_moved_keys(*moved);
        }
        if *voided > 0 {
            self.status.counts().reloaded_keys.fetch_add(*voided, Ordering::Relaxed);
            self.interrupted.notify_waiters();
        }
        if *rewritten > 0 {
            self.store_health.note_lost_saves();
        }
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.status.conditions().is_given_up()
    }
}
