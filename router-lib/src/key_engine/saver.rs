//! Runs the steps that the table asks for, between the application and the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::owner::key_table::{NamedKey, StateDigest, StepResult, StoreStep};
use mandoline_core::owner::store::{Row, Store};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::guard::Guard;
use crate::key_engine::application::{ExportError, HashedState, ImportError, Ownership, digest_of};
use crate::key_engine::loaded_keys::LoadedKeys;
use crate::startup_warning::warn_or_print;

/// The most chains at once. That keeps a pool of connections busy, and bounds the states in flight.
const CHAINS_MAX: usize = 32;
/// If all these chains are in use and none has succeeded for this long, the bypass opens.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// The time between two looks for keys that could take it.
const BYPASS_EVERY: Duration = Duration::from_millis(20);
/// How long a failed chain keeps its place. A database that refuses connections does so at once,
/// and would otherwise get an attempt for every key at each sweep.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The time between two questions whether the database has failed over or has a request of an
/// operator, and between two reports. A heartbeat takes a report along about as often.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The time between two deletions of old empty rows. A task begins soon, because it may not live
/// for long.
const CLEAN_FIRST_AFTER: Duration = Duration::from_secs(60);
const CLEAN_EVERY: Duration = Duration::from_secs(3_600);

/// The link between a task's keys and its store.
pub(super) struct Saver {
    keys: Arc<LoadedKeys>,
    pub(super) store: Arc<dyn Store>,
    job: JobName,
    reload_log: LogThrottle,
}

/// Where a chain runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Main,
    /// Beside chains that hang. A gate's read needs only an export, and must not wait for them. A
    /// key that needs the database fails here at once, and so joins their queue.
    Bypass,
}

/// What the steps of a chain pass on to the next.
#[derive(Default)]
struct ChainData {
    state: Bytes,
    /// The token of the claim.
    token: Generation,
}

impl Saver {
    pub(super) fn new(keys: Arc<LoadedKeys>, store: Arc<dyn Store>, job: JobName) -> Self {
        Self { keys, store, job, reload_log: LogThrottle::default() }
    }

    /// Runs for ever.
    pub(super) async fn run(self: &Arc<Self>) {
        tokio::join!(
            self.run_chains(),
            self.watch_epoch(),
            self.serve_deletions(),
            self.delete_empty_rows(),
            self.report_health()
        );
    }

    async fn run_chains(self: &Arc<Self>) {
        let Self { keys, .. } = &**self;
        let right = |key| keys.status.right_to(key);
        let mut chains = JoinSet::new();
        let mut bypasses = JoinSet::new();
        let mut progress_at = Instant::now();
        loop {
            if chains.len() < CHAINS_MAX / 2 {
                progress_at = Instant::now();
            }
            while chains.len() < CHAINS_MAX
                && let Some((key, step)) = keys.with(|table, _| table.next_store_step(right))
            {
                chains.spawn(Arc::clone(self).run_chain(key, step, Lane::Main));
            }

            let is_full = chains.len() == CHAINS_MAX;
            let is_stalled = is_full && progress_at.elapsed() >= STALLED_AFTER;
            while is_stalled
                && bypasses.len() < CHAINS_MAX
                && let Some((key, step)) = keys.with(|table, _| table.next_first_attempt(right))
            {
                bypasses.spawn(Arc::clone(self).run_chain(key, step, Lane::Bypass));
            }

            tokio::select! {
                Some(result) = chains.join_next() => {
                    if result.is_ok_and(|it| it != StepResult::Failed) {
                        progress_at = Instant::now();
                    }
                }
                Some(_) = bypasses.join_next() => {}
                // Each use of a table with queued keys signals, also the one above.
                () = keys.has_store_steps.notified(), if !is_full => {}
                () = sleep(BYPASS_EVERY), if is_full => {}
            }
        }
    }

    /// Returns the result of the chain's last step.
    async fn run_chain(self: Arc<Self>, key: NamedKey, first: StoreStep, lane: Lane) -> StepResult {
        let mut data = ChainData::default();
        let mut next = Some(first);
        let mut result = StepResult::Failed;
        while let Some(step) = next {
            result = if lane == Lane::Bypass && !matches!(step, StoreStep::Export(_)) {
                StepResult::Failed
            } else {
                self.run_step(&key, step, &mut data).await.unwrap_or_else(|why| {
                    self.note_failure(&why);
                    StepResult::Failed
                })
            };
            next = self.keys.with(|table, now| table.end_store_step(now, &key, result));
        }

        self.keys.note_chain_end(&key);
        if result == StepResult::Failed && lane == Lane::Main {
            sleep(FAILURE_PAUSE).await;
        }
        result
    }

    /// Fails if the database does.
    async fn run_step(
        &self,
        key: &NamedKey,
        step: StoreStep,
        data: &mut ChainData,
    ) -> Result<StepResult, String> {
        let Self { store, job, .. } = self;
        Ok(match step {
            StoreStep::Claim(stamp) => match store.claim(job, &key.text, stamp).await? {
                Some(Row { version, state }) => {
                    *data = ChainData { state, token: stamp.token };
                    StepResult::Claimed(version, digest_of(&data.state))
                }
                None => self.note_reload(key, "another task has claimed it"),
            },
            StoreStep::Import => self.import(key, data).await,
            StoreStep::Export(saved) => self.export(key, saved, data).await,
            StoreStep::Save(version) => {
                self.save(key, Row { version, state: data.state.clone() }).await?
            }
            StoreStep::Check => StepResult::Checked(store.version(job, &key.text).await?),
        })
    }

    async fn import(&self, key: &NamedKey, data: &ChainData) -> StepResult {
        let token = data.token;
        let since = self.guard(key).map_or(token, |guard| guard.since());
        match self
            .keys
            .application
            .import(key, data.state.clone(), Ownership { since, token })
            .await
        {
            Ok(()) => StepResult::Imported,
            Err(ImportError::Refused(why)) => self.note_refusal(key, &why),
            Err(ImportError::Unanswered(why)) => {
                self.keys.store_health.note_failure(&why);
                StepResult::Failed
            }
        }
    }

    async fn export(
        &self,
        key: &NamedKey,
        saved: Option<StateDigest>,
        data: &mut ChainData,
    ) -> StepResult {
        match self.keys.application.export_if_changed(key, saved).await {
            Ok(Some(HashedState { bytes, digest })) => {
                data.state = bytes;
                StepResult::Exported(digest)
            }
            Ok(None) => StepResult::Exported(saved.expect("only a saved state can be unchanged")),
            Err(ExportError::InvalidState(why)) => self.note_refusal(key, &why),
            Err(ExportError::Forgotten(why)) => self.note_reload(key, &why),
            Err(ExportError::Failed(why)) => {
                self.keys.store_health.note_failure(&why);
                StepResult::Failed
            }
        }
    }

    async fn save(&self, key: &NamedKey, row: Row) -> Result<StepResult, String> {
        let began = Instant::now();
        if !self.store.save(&self.job, &key.text, row).await? {
            return Ok(StepResult::Refused);
        }
        self.keys.store_health.note_save(began.elapsed());
        self.keys.status.counts().store_saves.fetch_add(1, Ordering::Relaxed);
        Ok(StepResult::Saved)
    }

    /// Checks all rows after the database may have lost commits. A key that gets no further write
    /// would otherwise have its only copy in memory, and nobody would know.
    async fn watch_epoch(&self) {
        let mut known = None;
        loop {
            match self.store.epoch().await {
                Ok(epoch) if known.replace(epoch) != Some(epoch) => {
                    self.keys.with(|table, _| table.check_all_rows());
                }
                Ok(_) => {}
                Err(why) => self.note_failure(&why),
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Carries out `mandoline store delete`. Its request comes through the database, because
    /// anybody who can write there may delete state, and a task has no port for operators.
    async fn serve_deletions(&self) {
        loop {
            sleep(POLL_EVERY).await;
            if let Err(why) = self.delete_requested_keys().await {
                self.note_failure(&why);
            }
        }
    }

    async fn delete_requested_keys(&self) -> Result<(), String> {
        for text in self.store.requested_deletions(&self.job).await? {
            let key = NamedKey { hash: SliceKey::of(text.as_bytes()), text: text.into() };
            // The guard keeps the key from moving meanwhile.
            let Some(guard) = self.guard(&key) else { continue };
            let token = guard.fencing_token();
            if let Some(stamp) = self.keys.change(|table, _| table.begin_deletion(&key, token)) {
                self.store.delete(&self.job, &key.text, stamp).await?;
            }
        }
        Ok(())
    }

    /// Each claim leaves a row, also for a key that a crawler has made up.
    async fn delete_empty_rows(&self) {
        sleep(CLEAN_FIRST_AFTER).await;
        loop {
            let has_more = self.store.delete_empty_rows(&self.job).await;
            if !has_more.inspect_err(|why| self.note_failure(why)).unwrap_or(false) {
                sleep(CLEAN_EVERY).await;
            }
        }
    }

    async fn report_health(&self) {
        let LoadedKeys { status, store_health, .. } = &*self.keys;
        status.until_registered().await;
        loop {
            let report = store_health.report();
            status.counts().store_latency_micros.store(report.latency_micros, Ordering::Relaxed);
            if let Some(slicelet) = status.slicelet() {
                slicelet.report_store(report);
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns a guard, if the key is owned and open.
    fn guard(&self, key: &NamedKey) -> Option<Guard> {
        self.keys.status.slicelet()?.acquire_at(key.hash, 0.0).ok()
    }

    fn note_failure(&self, why: &str) {
        self.keys.status.counts().store_failures.fetch_add(1, Ordering::Relaxed);
        self.keys.store_health.note_failure(why);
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
