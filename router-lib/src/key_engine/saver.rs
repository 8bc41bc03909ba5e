//! Runs the steps that the table asks for, between the application and the store.
//!
//! A chain waits for one thing at a time: a turn to call the application, memory for its state, or
//! the database. So a gate's read, which needs only an export, never stands behind chains that wait
//! for the database.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::store_report::StoreOrders;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::key_table::{NamedKey, StateDigest, StepResult, StoreLane, StoreStep};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::{Row, RowAlarm, Store};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::guard::Guard;
use crate::key_engine::application::{ExportError, HashedState, ImportError, Ownership, digest_of};
use crate::key_engine::loaded_keys::LoadedKeys;
use crate::key_engine::state_budget::{Reservation, StateBudget};
use crate::key_engine::store_backlogs::PendingStatement;
use crate::key_engine::unanswered_loads::UnansweredLoads;
use crate::startup_warning::warn_or_print;

/// Requests bound the number of first attempts, but a stop may flush all keys at once. Beyond this
/// number, keys wait in the table.
const FIRST_ATTEMPTS: LaneLimits = LaneLimits { chains: 16_384, calls: 32, failure_pause: None };
/// Each other lane has enough chains for large batches, and leaves most of the application's time
/// to requests. A database that refuses connections does so at once, so without the pause every key
/// would be exported again at each sweep.
const OTHER_CHAINS: LaneLimits =
    LaneLimits { chains: 128, calls: 8, failure_pause: Some(Duration::from_millis(250)) };
/// The calls for keys that have failed may hang again, so they have this many turns of their own.
const RETRY_CALLS_MAX: usize = 32;
/// The interval at which a statement that waits asks whether anybody still needs it.
const NEED_CHECK_EVERY: Duration = Duration::from_millis(250);

/// The link between a task's keys and its store.
pub(super) struct Saver {
    pub(super) keys: Arc<LoadedKeys>,
    pub(super) store: Arc<dyn Store>,
    pub(super) job: JobName,
    pub(super) loads: UnansweredLoads,
    pub(super) running_chains: AtomicUsize,
    budget: StateBudget,
    retry_calls: Arc<Semaphore>,
    reload_log: LogThrottle,
}

/// The limits of one kind of chain.
struct LaneLimits {
    chains: usize,
    /// The most calls of the application at once.
    calls: usize,
    /// How long a failed chain keeps its place.
    failure_pause: Option<Duration>,
}

/// What the steps of a chain share.
struct Chain<'a> {
    key: NamedKey,
    /// The turns for calls of the application.
    calls: Arc<Semaphore>,
    /// One of them, if the chain begins with an export.
    first_turn: Option<OwnedSemaphorePermit>,
    /// The chain's place in the backlog of saves, if it has had to wait for memory.
    waiting_save: Option<PendingStatement<'a>>,
    state: Bytes,
    /// The alarm of that state, if the application has alarms.
    alarm: Option<WallTime>,
    is_alarm_known: bool,
    reservation: Reservation,
    /// The token of the claim.
    token: Generation,
}

impl Saver {
    pub(super) fn new(keys: Arc<LoadedKeys>, store: Arc<dyn Store>, job: JobName) -> Self {
        let budget = StateBudget::new();
        let retry_calls = Arc::new(Semaphore::new(RETRY_CALLS_MAX));
        Self {
            keys,
            store,
            job,
            loads: UnansweredLoads::default(),
            running_chains: AtomicUsize::new(0),
            budget,
            retry_calls,
            reload_log: LogThrottle::default(),
        }
    }

    /// Runs for ever.
    pub(super) async fn run(self: &Arc<Self>) {
        tokio::join!(
            self.run_lane(StoreLane::FirstAttempts, FIRST_ATTEMPTS),
            self.run_lane(StoreLane::Retries, OTHER_CHAINS),
            self.run_lane(StoreLane::Background, OTHER_CHAINS)
        );
    }

    async fn run_lane(self: &Arc<Self>, lane: StoreLane, limits: LaneLimits) {
        let Self { keys, .. } = &**self;
        let chains_max = || {
            let window = (lane == StoreLane::Background).then(|| keys.backlogs.saves.window());
            window.flatten().map_or(limits.chains, |window| window.min(limits.chains))
        };
        let calls = Arc::new(Semaphore::new(limits.calls));
        let mut chains = JoinSet::new();
        loop {
            while chains.try_join_next().is_some() {}
            while chains.len() >= chains_max() {
                chains.join_next().await;
            }

            // The turn comes first. A request waits for its key's running chain, so a chain in the
            // background must not begin while other keys have all turns.
            let turn = Arc::clone(&calls).acquire_owned().await.expect("it never closes");
            let right = |key| keys.status.right_to(key);
            let Some((key, step)) = keys.with(|table, _| table.next_store_step(lane, right)) else {
                drop(turn);
                keys.has_store_steps[lane as usize].notified().await;
                continue;
            };
            chains.spawn(Arc::clone(self).run_chain(key, step, turn, limits.failure_pause));
        }
    }

    async fn run_chain(
        self: Arc<Self>,
        key: NamedKey,
        first: StoreStep,
        turn: OwnedSemaphorePermit,
        failure_pause: Option<Duration>,
    ) {
        let is_retry = self.keys.with(|table, _| table.has_failed(&key));
        let mut chain = Chain {
            key,
            calls: Arc::clone(if is_retry { &self.retry_calls } else { turn.semaphore() }),
            first_turn: (!is_retry && matches!(first, StoreStep::Export(_))).then_some(turn),
            waiting_save: None,
            state: Bytes::new(),
            alarm: None,
            is_alarm_known: true,
            reservation: self.budget.empty_reservation(),
            token: Generation::ZERO,
        };
        self.running_chains.fetch_add(1, Ordering::Relaxed);
        let mut next = Some(first);
        let mut result = StepResult::Failed;
        while let Some(step) = next {
            result = self.run_step(step, &mut chain).await.unwrap_or(StepResult::Failed);
            next = self.keys.with(|table, now| table.end_store_step(now, &chain.key, result));
        }

        self.running_chains.fetch_sub(1, Ordering::Relaxed);
        self.keys.note_chain_end(&chain.key);
        drop(chain);
        if let Some(pause) = failure_pause.filter(|_| result == StepResult::Failed) {
            sleep(pause).await;
        }
    }

    /// Returns `None` if a statement has failed.
    async fn run_step<'a>(&'a self, step: StoreStep, chain: &mut Chain<'a>) -> Option<StepResult> {
        match step {
            StoreStep::Claim(stamp) => self.claim(chain, stamp).await,
            StoreStep::Import => Some(self.import(chain).await),
            StoreStep::Export(saved) => Some(self.export(chain, saved).await),
            StoreStep::Save(version) => self.save(chain, version).await,
            StoreStep::Check => {
                let row_key = chain.key.row_key();
                let check = self.store.version(&self.job, &row_key);
                self.while_needed(&chain.key, check).await.map(StepResult::Checked)
            }
        }
    }

    /// Runs a key's statement, and gives it up once nobody needs it.
    async fn while_needed<T>(
        &self,
        key: &NamedKey,
        statement: impl Future<Output = Result<T, String>>,
    ) -> Option<T> {
        let mut statement = pin!(self.ask_store(statement));
        loop {
            match timeout(NEED_CHECK_EVERY, &mut statement).await {
                Ok(result) => return result.ok(),
                Err(_) if self.keys.with(|table, _| table.is_statement_needless(key)) => {
                    return None;
                }
                Err(_) => {}
            }
        }
    }

    /// Runs any statement, and records how it has ended.
    pub(super) async fn ask_store<T>(
        &self,
        statement: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let result = statement.await;
        self.keys.store_health.note_statement(began, result.is_ok());
        if let Err(why) = &result {
            self.keys.status.counts().store_failures.fetch_add(1, Ordering::Relaxed);
            self.keys.store_health.note_failure(why);
        }
        result
    }

    /// Tells the store which database the job has recorded, and returns all of the leader's orders.
    /// They come before the first assignment, and so before the first claim.
    pub(super) fn follow_orders(&self) -> StoreOrders {
        let orders = self.keys.status.slicelet().map(|it| it.store_orders()).unwrap_or_default();
        if let Some(recorded) = orders.database {
            self.store.expect_database(recorded);
        }
        orders
    }

    async fn claim(&self, chain: &mut Chain<'_>, stamp: Stamp) -> Option<StepResult> {
        self.follow_orders();
        loop {
            let statement = self.keys.backlogs.claims.begin();
            let row_key = chain.key.row_key();
            let claim = self.store.claim(&self.job, &row_key, stamp);
            let row = self.while_needed(&chain.key, claim).await?;
            let Some(Row { version, state, alarm, .. }) = row else {
                return Some(self.note_reload(&chain.key, "another task has claimed it"));
            };
            statement.commit(state.len());

            if let Err(no_room) = chain.reservation.try_cover(state.len()) {
                drop(state);
                chain.reservation.until_covered(no_room).await;
                continue;
            }
            chain.state = state;
            chain.alarm = alarm.time().filter(|_| self.keys.alarms.initialized());
            chain.token = stamp.token;
            self.keys.rankings.note_size(&chain.key, chain.state.len());
            return Some(StepResult::Claimed(version, digest_of(&chain.state, chain.alarm)));
        }
    }

    async fn import(&self, chain: &Chain<'_>) -> StepResult {
        let Chain { key, token, .. } = chain;
        let _turn = chain.calls.acquire().await;
        let since = self.guard(key).map_or(*token, |guard| guard.since());
        let ownership = Ownership { since, token: *token };
        // An empty row is no cause of a crash.
        if !chain.state.is_empty() {
            self.loads.begin(key.hash);
        }
        let imported = self.keys.application.import(key, chain.state.clone(), ownership).await;
        if !matches!(imported, Err(ImportError::Unanswered(_))) {
            self.loads.note_answer(key.hash);
        }
        match imported {
            Ok(()) => {
                // An earlier version may have saved the row without its alarm. A ring mends that.
                if let Some(alarms) = self.keys.alarms.get()
                    && self.keys.application.imported_alarm(key) != chain.alarm
                {
                    alarms.schedule().hint(key, WallTime::ZERO);
                }
                StepResult::Imported
            }
            Err(ImportError::Refused(why)) => self.note_refusal(key, &why),
            Err(ImportError::Unanswered(why)) => {
                self.keys.store_health.note_failure(&why);
                StepResult::Failed
            }
        }
    }

    /// A changed state that finds no memory is dropped, and exported again once there is some.
    async fn export<'a>(&'a self, chain: &mut Chain<'a>, saved: Option<StateDigest>) -> StepResult {
        loop {
            let turn = match chain.first_turn.take() {
                Some(turn) => Ok(turn),
                None => Arc::clone(&chain.calls).acquire_owned().await,
            };
            let exported = self.fetch_state(&chain.key, saved).await;
            drop(turn);
            let HashedState { bytes, alarm, is_alarm_known, digest } = match exported {
                Ok(Some(state)) if Some(state.digest) != saved => state,
                Ok(_) => {
                    return StepResult::Exported(saved.expect("only a saved state is unchanged"));
                }
                Err(error) => return self.note_export_error(&chain.key, error),
            };

            let Err(no_room) = chain.reservation.try_cover(bytes.len()) else {
                chain.state = bytes;
                chain.alarm = alarm;
                chain.is_alarm_known = is_alarm_known;
                return StepResult::Exported(digest);
            };
            drop(bytes);
            chain.waiting_save.get_or_insert_with(|| self.keys.backlogs.saves.begin());
            chain.reservation.until_covered(no_room).await;
        }
    }

    /// Takes the state that a response has brought, or else asks the application.
    async fn fetch_state(
        &self,
        key: &NamedKey,
        saved: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        let application = &self.keys.application;
        if !application.has_hidden_changes() {
            return application.export_if_changed(key, saved).await;
        }
        let wanted = self.keys.with(|table, _| table.version_for_round(key));
        let (state, version) = match wanted.and_then(|it| application.take_offer(key, it)) {
            Some(offer) => (Some(offer), wanted),
            None => (
                application.export_if_changed(key, saved).await?,
                application.exported_version(key),
            ),
        };
        self.keys.with(|table, _| table.note_export(key, version));
        Ok(state)
    }

    async fn save(&self, chain: &mut Chain<'_>, version: Stamp) -> Option<StepResult> {
        let statement =
            chain.waiting_save.take().unwrap_or_else(|| self.keys.backlogs.saves.begin());
        let Chain { key, state, alarm, .. } = &*chain;
        let alarms = self.keys.alarms.get().filter(|_| chain.is_alarm_known);
        let knows_alarm = alarms.is_some() || state.is_empty();
        let row_alarm = if knows_alarm { (*alarm).into() } else { RowAlarm::Kept };
        let saved_at = Some(self.keys.clock.now());
        let row = Row { version, state: state.clone(), alarm: row_alarm, saved_at };
        self.keys.rankings.note_size(key, state.len());
        match self.while_needed(key, self.store.save(&self.job, &key.row_key(), row)).await {
            Some(true) => alarms.inspect(|alarms| alarms.set(key, *alarm)),
            Some(false) => return Some(StepResult::Refused),
            None => {
                alarms.inspect(|alarms| alarms.expect_late_saves());
                return None;
            }
        };
        self.keys.store_health.note_save(statement.commit(chain.state.len()));
        self.keys.status.counts().store_saves.fetch_add(1, Ordering::Relaxed);
        Some(StepResult::Saved)
    }

    /// Returns a guard, if the key is owned and open.
    pub(super) fn guard(&self, key: &NamedKey) -> Option<Guard> {
        self.keys.status.slicelet()?.acquire_at(key.hash, 0.0).ok()
    }

    fn note_export_error(&self, key: &NamedKey, error: ExportError) -> StepResult {
        match error {
            ExportError::InvalidState(why) => self.note_refusal(key, &why),
            ExportError::Forgotten(why) => self.note_reload(key, &why),
            ExportError::Failed(why) => {
                self.keys.store_health.note_failure(&why);
                StepResult::Failed
            }
        }
    }

    /// Names a key by its hash, because its text may be a secret, such as a session's cookie.
    fn note_refusal(&self, key: &NamedKey, why: &str) -> StepResult {
        let hash = key.hash;
        let why = format!("requests for key {hash} fail, and its row stays as it is: {why}");
        self.keys.store_health.note_refusal(why);
        StepResult::Refused
    }

    /// Logs an event that loses nothing, and so raises no alarm.
    fn note_reload(&self, key: &NamedKey, why: &str) -> StepResult {
        if self.reload_log.is_due(Instant::now()) {
            let hash = key.hash;
            warn_or_print(&format!("key {hash} returns to its saved state, because {why}"));
        }
        StepResult::Refused
    }
}
