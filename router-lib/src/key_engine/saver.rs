//! Runs the steps that the table asks for, between the application and the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::key_table::{Export, NamedKey, StepResult, StoreStep};
use mandoline_core::name::JobName;
use mandoline_distributor::log_throttle::LogThrottle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::key_engine::application::Ownership;
use crate::key_engine::loaded_keys::{LoadedKeys, digest_of};
use crate::key_engine::store::{Row, Store};
use crate::startup_warning::warn_or_print;

/// The most chains at once. That keeps a pool of connections busy, and bounds the states in flight.
const CHAINS_MAX: usize = 32;
/// How long a failed chain keeps its place. A database that refuses connections does so at once,
/// and would otherwise get an attempt for every key at each sweep.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The time between two questions whether the database has restarted or failed over.
const EPOCH_EVERY: Duration = Duration::from_secs(1);
/// The time between two deletions of old empty rows. A task begins soon, because it may not live
/// for long.
const CLEAN_FIRST_AFTER: Duration = Duration::from_secs(60);
const CLEAN_EVERY: Duration = Duration::from_secs(3_600);

/// The link between a task's keys and its store.
pub(super) struct Saver {
    keys: Arc<LoadedKeys>,
    pub(super) store: Arc<dyn Store>,
    job: JobName,
    failures: LogThrottle,
    refusals: LogThrottle,
}

/// What the steps of a chain pass on to the next.
#[derive(Default)]
struct ChainData {
    state: Bytes,
    ownership: Option<Ownership>,
}

impl Saver {
    pub(super) fn new(keys: Arc<LoadedKeys>, store: Arc<dyn Store>, job: JobName) -> Self {
        Self {
            keys,
            store,
            job,
            failures: LogThrottle::default(),
            refusals: LogThrottle::default(),
        }
    }

    /// Runs for ever.
    pub(super) async fn run(self: &Arc<Self>) {
        tokio::join!(self.run_chains(), self.watch_epoch(), self.delete_empty_rows());
    }

    async fn run_chains(self: &Arc<Self>) {
        let Self { keys, .. } = &**self;
        let mut chains = JoinSet::new();
        loop {
            while chains.len() < CHAINS_MAX
                && let Some((key, step)) =
                    keys.with(|table, _| table.next_store_step(|key| keys.status.right_to(key)))
            {
                chains.spawn(Arc::clone(self).run_chain(key, step));
            }
            tokio::select! {
                Some(_) = chains.join_next() => {}
                () = keys.has_store_steps.notified() => {}
            }
        }
    }

    async fn run_chain(self: Arc<Self>, key: NamedKey, first: StoreStep) {
        let mut data = ChainData::default();
        let mut next = Some(first);
        let mut result = StepResult::Failed;
        while let Some(step) = next {
            result = self.run_step(&key, step, &mut data).await.unwrap_or_else(|why| {
                self.note_failure(&why);
                StepResult::Failed
            });
            next = self.keys.with(|table, now| table.end_store_step(now, &key, result));
        }

        self.keys.note_chain_end(&key);
        if result == StepResult::Failed {
            sleep(FAILURE_PAUSE).await;
        }
    }

    async fn run_step(
        &self,
        key: &NamedKey,
        step: StoreStep,
        data: &mut ChainData,
    ) -> Result<StepResult, String> {
        let Self { keys, store, job, .. } = self;
        Ok(match step {
            StoreStep::Claim(stamp) => match store.claim(job, &key.text, stamp).await? {
                Some(Row { version, state }) => {
                    data.ownership = Some(Ownership { since: stamp.token, token: stamp.token });
                    data.state = state;
                    StepResult::Claimed(version, digest_of(&data.state))
                }
                None => self.refused(key, "another task has claimed it, so this one has lost it"),
            },
            StoreStep::Import => {
                let ownership = data.ownership.expect("an import follows a claim");
                match keys.application.import(key, data.state.clone(), ownership).await {
                    Ok(()) => StepResult::Imported,
                    Err(why) => self.refused(key, &why.to_string()),
                }
            }
            StoreStep::Export => {
                data.state = match keys.application.export(key).await {
                    Ok(Export::State(state)) => state,
                    Ok(Export::Empty) => Bytes::new(),
                    Ok(Export::Busy) => return Ok(StepResult::Failed),
                    Err(why) => return Ok(self.refused(key, &why)),
                };
                StepResult::Exported(digest_of(&data.state))
            }
            StoreStep::Save(version) => {
                let row = Row { version, state: data.state.clone() };
                match store.save(job, &key.text, row).await? {
                    true => StepResult::Saved,
                    false => StepResult::Refused,
                }
            }
            StoreStep::Check => StepResult::Checked(store.version(job, &key.text).await?),
        })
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
            sleep(EPOCH_EVERY).await;
        }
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

    fn note_failure(&self, why: &str) {
        if self.failures.is_due(Instant::now()) {
            warn_or_print(&format!("the store of job {} fails, and is retried: {why}", self.job));
        }
    }

    fn refused(&self, key: &NamedKey, why: &str) -> StepResult {
        if self.refusals.is_due(Instant::now()) {
            // The key's text may be a secret, such as a session's cookie.
            let hash = key.hash;
            warn_or_print(&format!(
                "requests for key {hash} fail, and its row stays as it is: {why}"
            ));
        }
        StepResult::Refused
    }
}
