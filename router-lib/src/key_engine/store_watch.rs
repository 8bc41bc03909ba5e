//! The work with a store that no key asks for: polls, the deletion of empty rows, and reports.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline_core::model::store_report::StoreStatus;
use mandoline_core::owner::key_table::NamedKey;
use mandoline_core::owner::store::StoreNews;
use tokio::time::sleep;

use crate::key_engine::loaded_keys::LoadedKeys;
use crate::key_engine::saver::Saver;

/// The time between two questions whether the database has failed over or has a request of an
/// operator, and between two reports. A heartbeat takes a report along about as often.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The time between two deletions of old empty rows. A task begins soon, because it may not live
/// for long.
const CLEAN_FIRST_AFTER: Duration = Duration::from_secs(60);
const CLEAN_EVERY: Duration = Duration::from_secs(3_600);

impl Saver {
    /// Runs for ever.
    pub(super) async fn watch_store(&self) {
        self.keys.status.until_registered().await;
        let reports = async {
            loop {
                self.report();
                sleep(POLL_EVERY).await;
            }
        };
        tokio::join!(self.poll_store(), self.delete_empty_rows(), reports);
    }

    /// Makes sure that this task can save.
    pub(super) async fn probe(&self) -> Result<(), String> {
        self.follow_orders();
        self.ask_store(self.store.probe(&self.job)).await
    }

    /// Gives the slicelet the reports for its next heartbeat, or for its last message.
    pub(super) fn report(&self) {
        let LoadedKeys { status, store_health, rankings, .. } = &*self.keys;
        let report = store_health.report();
        status.counts().store_latency_micros.store(report.latency_micros, Ordering::Relaxed);

        self.follow_orders();
        let loads = self.loads.earliest();
        let store_status = StoreStatus {
            reach: store_health.reach(),
            database: self.store.unrecorded_database(),
            unanswered_loads: if status.conditions().has_server_ended { loads } else { Vec::new() },
        };
        let heavy_keys = rankings.report(
            |key| self.keys.with(|table, _| !table.is_void(key)),
            |key| self.keys.public_text(key),
        );
        if let Some(slicelet) = status.slicelet() {
            slicelet.report_store(report, store_status, heavy_keys);
        }
    }

    /// A task without keys has nothing that a failover could lose, so it lets the database sleep.
    async fn poll_store(&self) {
        let mut epoch = None;
        loop {
            let may_sleep = self.follow_orders().may_sleep
                && self.keys.with(|table, _| table.loaded_keys() == 0)
                && !self.keys.store_health.is_in_doubt();
            if !may_sleep {
                // A failure is recorded, and the next poll repeats what it has left undone.
                drop(self.follow_news(&mut epoch).await);
            }
            sleep(POLL_EVERY).await;
        }
    }

    async fn follow_news(&self, known_epoch: &mut Option<i64>) -> Result<(), String> {
        let StoreNews { epoch, deletions } = self.ask_store(self.store.poll(&self.job)).await?;
        // The database may have lost commits. A key that gets no further write would then have its
        // only copy in memory, and nobody would know.
        if known_epoch.replace(epoch) != Some(epoch) {
            self.keys.with(|table, _| table.check_all_rows());
            self.keys.alarms.get().inspect(|alarms| alarms.schedule().reread_rows());
        }
        for key in deletions.iter().filter_map(|key| NamedKey::from_row_key(key)) {
            self.carry_out(&key).await?;
        }
        Ok(())
    }

    /// Carries out `mandoline store delete` or `put`. The request comes through the database,
    /// because anybody who can write there may change state, and a task has no port for operators.
    async fn carry_out(&self, key: &NamedKey) -> Result<(), String> {
        // The guard keeps the key from moving meanwhile.
        let Some(guard) = self.guard(key) else { return Ok(()) };
        let token = guard.fencing_token();
        let Some(stamp) = self.keys.change(|table, _| table.begin_deletion(key, token)) else {
            return Ok(());
        };

        // Only the application can read the alarm of a new state. So the row is due at once, and
        // the ring then finds the real time and saves it.
        let alarms = self.keys.alarms.get().filter(|_| self.keys.application.reads_alarm_of(key));
        let due = alarms.map(|alarms| alarms.clock.now());
        let done =
            self.ask_store(self.store.carry_out(&self.job, &key.row_key(), stamp, due)).await;
        match alarms {
            Some(alarms) if done.is_ok() => alarms.schedule().reread_rows(),
            Some(alarms) => alarms.expect_late_saves(),
            None => {}
        }
        done
    }

    /// Each claim leaves a row, also for a key that a crawler has made up.
    async fn delete_empty_rows(&self) {
        sleep(CLEAN_FIRST_AFTER).await;
        loop {
            let has_more = self.ask_store(self.store.delete_empty_rows(&self.job)).await;
            if !has_more.unwrap_or(false) {
                sleep(CLEAN_EVERY).await;
            }
        }
    }
}
