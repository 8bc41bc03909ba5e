//! The passes that look for expired state: through the job's rows, or through the keys in memory.

use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use mandoline_core::owner::key_table::{Export, NamedKey, Pressure};
use mandoline_core::owner::store::{OldRow, OldRows, RowExpiry};
use tokio::time::{Instant, sleep, timeout};

use crate::key_engine::alarms::LOOK_EVERY;
use crate::key_engine::application::ExportError;
use crate::key_engine::expiry_passes::ExpiryPasses;
use crate::key_engine::loaded_keys::LoadedKeys;
use crate::key_engine::permit::Permit;
use crate::key_engine::saver::Saver;

/// The most rows that one statement empties. Each may have 16 MiB, which the database has to free.
const EXPIRE_ROWS_MAX: usize = 100;
/// After each page, a pass rests this many times as long as the page took. So it takes at most a
/// quarter of one connection's time, and slows down by itself when the store or the server does.
const REST_FACTOR: u32 = 3;

/// Deletes the expired state of a task's keys.
pub(super) struct Expirer<'a> {
    pub(super) keys: &'a LoadedKeys,
    pub(super) passes: &'a ExpiryPasses,
    pub(super) saver: Option<&'a Saver>,
}

impl Expirer<'_> {
    /// Runs for ever.
    pub(super) async fn run(self) {
        // A pass that has failed goes on where it was, so that it ends even if failures are common.
        let mut first_row = Vec::new();
        loop {
            while !self.passes.is_due() {
                drop(timeout(LOOK_EVERY, self.passes.is_awaited.notified()).await);
            }
            let began = self.passes.clock.now();
            let is_whole = match self.saver {
                Some(saver) => self.pass_rows(saver, &mut first_row).await,
                None => self.pass_memory().await,
            };
            self.passes.end(began, is_whole.is_some());
        }
    }

    /// Returns `None` if the pass has to go on later.
    async fn pass_rows(&self, saver: &Saver, first_row: &mut Vec<u8>) -> Option<()> {
        let Saver { store, job, .. } = saver;
        loop {
            let began = self.may_work().then(Instant::now)?;
            saver.follow_orders();
            let cutoff = self.passes.expiry.cutoff(self.passes.clock.now());
            let page = saver.ask_store(store.old_rows(job, first_row, cutoff)).await;
            let OldRows { rows, next } = page.ok()?;
            for rows in rows.chunks(EXPIRE_ROWS_MAX) {
                let own = join_all(rows.iter().map(|row| self.begin_row(saver, row))).await;
                let own: Vec<_> = own.into_iter().flatten().collect();
                if !own.is_empty() {
                    self.count(saver.ask_store(store.expire(job, &own)).await.ok()?);
                }
            }

            *first_row = next.unwrap_or_default();
            if first_row.is_empty() {
                return Some(());
            }
            sleep(began.elapsed() * REST_FACTOR).await;
        }
    }

    async fn begin_row(&self, saver: &Saver, row: &OldRow) -> Option<RowExpiry> {
        if self.keys.application.has_hidden_changes() {
            self.save_hidden_changes(saver, &row.key).await?;
        }
        let guard = saver.guard(&row.key)?;
        let date = self.passes.clock.now();
        self.keys.with(|table, now| table.begin_row_expiry(now, date, row, guard.fencing_token()))
    }

    /// A timer may have changed a loaded key since its last export, or may still be at work on it.
    /// Returns `None` if the key has to stay. After a change, the table refuses the old row.
    async fn save_hidden_changes(&self, saver: &Saver, key: &NamedKey) -> Option<()> {
        if self.keys.with(|table, _| table.needs_claim(key)) {
            return Some(());
        }
        let permit = Permit::try_acquire(&self.keys.status, key.hash).ok()??;
        let permit = permit.enter(&saver.keys, key)?;
        let user = permit.key_use.as_ref()?;
        user.until_saved(user.note_change().ok()??).await.ok()?;
        (!self.keys.application.was_busy(key)).then_some(())
    }

    async fn pass_memory(&self) -> Option<()> {
        let mut after = None;
        loop {
            let began = self.may_work().then(Instant::now)?;
            let date = self.passes.clock.now();
            let (keys, last) =
                self.keys.with(|table, _| table.keys_to_review(date, after.as_ref()));
            for key in &keys {
                self.review(key).await;
            }

            after = last;
            if after.is_none() {
                return Some(());
            }
            sleep(began.elapsed() * REST_FACTOR).await;
        }
    }

    async fn review(&self, key: &NamedKey) {
        let Self { keys, passes, .. } = self;
        // The guard keeps a move from exporting the key meanwhile.
        let Some(Ok(_guard)) = keys.status.slicelet().map(|it| it.acquire_at(key.hash, 0.0)) else {
            return;
        };
        if !keys.with(|table, now| table.begin_review(now, key)) {
            return;
        }

        let export = match keys.application.has_hidden_changes() {
            true => keys.application.export(key).await.map(|it| it.map(|it| keys.age_digest(&it))),
            false => Ok(Export::State(None)),
        };
        if let Err(ExportError::Forgotten(_)) = export {
            keys.with(|table, _| table.note_forgotten(key));
        }
        let has_alarm = keys.alarms.get().is_some_and(|it| it.schedule().has_alarm(key));
        let date = passes.clock.now();
        let has_expired =
            keys.change(|table, _| table.end_review(date, key, export.ok(), has_alarm));
        self.count(has_expired.into());
    }

    /// Nobody waits for an expiry, so it pauses while the store is slow.
    fn may_work(&self) -> bool {
        let LoadedKeys { status, backlogs, .. } = self.keys;
        status.slicelet().is_some_and(|it| it.lease().is_some())
            && status.conditions().pressure() == Pressure::None
            && !backlogs.claims.is_full()
            && !backlogs.saves.is_full()
    }

    fn count(&self, expired: u64) {
        self.keys.status.counts().expired_keys.fetch_add(expired, Ordering::Relaxed);
    }
}
