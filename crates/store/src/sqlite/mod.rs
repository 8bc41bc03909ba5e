//! The store in an SQLite file, which the tasks of one host share.

mod file;
mod rows;
mod bulk;
mod operator_requests;
mod expiry;

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::owner::row_layout::SaveVerdict;
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::ALARM_PAGE_ROWS;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, TransactionBehavior};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::backend::{
    Backend, DELETE_ROWS_MAX, Incarnation, Poll, SAMPLE_AMONG, SAMPLE_STATE_MAX_BYTES,
};
use crate::error::Error;
use crate::format::Format;
use crate::row_statement::{
    BatchError, BatchResult, Check, Claim, PackedRow, RowOutcome, RowRequest, Save, read_stamp,
};
use crate::sqlite::file::{LOCK_TIMEOUT, OpenFile};
use crate::sqlite::operator_requests::{WITHDRAW_DELETION, has_deletions_table, upgrade_requests};
use crate::sqlite::rows::{JobRows, read_packed};

/// Another process that switches the file to a write-ahead log needs about this long.
const SWITCH_RETRY_EVERY: Duration = Duration::from_millis(10);

const READ: TransactionBehavior = TransactionBehavior::Deferred;
const WRITE: TransactionBehavior = TransactionBehavior::Immediate;

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS mandoline_store (format INTEGER NOT NULL, id TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS mandoline_jobs (job TEXT PRIMARY KEY, incarnation BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS mandoline_state (
        job TEXT NOT NULL,
        key BLOB NOT NULL,
        stamp BLOB NOT NULL,
        version BLOB NOT NULL DEFAULT (zeroblob(24)),
        state BLOB NOT NULL DEFAULT x'',
        used_at INTEGER NOT NULL DEFAULT (unixepoch()),
        base BLOB,
        patch BLOB,
        alarm INTEGER,
        PRIMARY KEY (job, key)
    );";
const ALARM_INDEX: &str = "
    CREATE INDEX IF NOT EXISTS mandoline_state_alarms ON mandoline_state (job, alarm, key)
    WHERE alarm IS NOT NULL;";
const IDENTITY: &str = "
    INSERT INTO mandoline_store SELECT 2, lower(hex(randomblob(16)))
    WHERE NOT EXISTS (SELECT 1 FROM mandoline_store)";
const UPGRADE: &str = "
    ALTER TABLE mandoline_state ADD COLUMN base BLOB;
    ALTER TABLE mandoline_state ADD COLUMN patch BLOB;
    ALTER TABLE mandoline_state ADD COLUMN alarm INTEGER;
    UPDATE mandoline_jobs SET incarnation = unhex(hex(incarnation) || '02');
    UPDATE mandoline_store SET format = 2;";
const REBIND: &str = "
    INSERT INTO mandoline_jobs
    SELECT ?1, unhex(hex(?3) || iif(format = 1, '', '02')) FROM mandoline_store WHERE true
    ON CONFLICT (job) DO UPDATE SET incarnation = excluded.incarnation WHERE incarnation = ?2";

/// One connection is enough, because SQLite has one writer at a time.
pub(crate) struct Sqlite(Arc<Mutex<OpenFile>>);

impl Sqlite {
    pub(crate) async fn open(path: &str, may_create: bool) -> Result<Self, Error> {
        // SQLite would take an empty path or `:memory:` for a database that ends with the process.
        let path = std::path::absolute(path.strip_prefix("//").unwrap_or(path))
            .map_err(|_| Error::Url("give a path after sqlite:".to_owned()))?;
        let file = spawn_blocking(move || OpenFile::open(&path, may_create)).await;
        Ok(Self(Arc::new(Mutex::new(file.map_err(failure)?.map_err(failure)?))))
    }

    /// The outer error says that the file cannot be used.
    async fn with_connection<R: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Connection) -> R + Send + 'static,
    ) -> Result<R, Error> {
        let file = timeout(LOCK_TIMEOUT, Arc::clone(&self.0).lock_owned()).await;
        let mut file = file.map_err(|_| failure("the file is busy"))?;
        spawn_blocking(move || file.run(run)).await.map_err(failure)?
    }

    async fn read<R: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Connection) -> rusqlite::Result<R> + Send + 'static,
    ) -> Result<R, Error> {
        self.with_connection(run).await?.map_err(failure)
    }

    async fn write<R: Send + 'static>(
        &self,
        run: impl FnOnce(&Connection) -> rusqlite::Result<R> + Send + 'static,
    ) -> Result<R, Error> {
        self.read(|connection| in_transaction(connection, WRITE, run)).await
    }

    /// Runs statements about a job's rows in one transaction, in the format that the tables have.
    async fn with_rows<R: Send + 'static>(
        &self,
        job: &str,
        behavior: TransactionBehavior,
        run: impl FnOnce(&JobRows<'_>) -> rusqlite::Result<R> + Send + 'static,
    ) -> Result<R, BatchError> {
        let job = job.to_owned();
        let run = move |db: &Connection| match format_number(db)?.try_into() {
            Ok(format) => run(&JobRows { db, format, job: &job }).map(Ok),
            Err(newer) => Ok(Err(BatchError::Database(newer))),
        };
        let result = self.with_connection(move |db| in_transaction(db, behavior, run)).await;
        result.map_err(BatchError::Database)?.map_err(batch_failure)?
    }

    /// Runs a statement for each key of a batch.
    async fn run_batch<S: Clone + Send + 'static, T: Send + 'static>(
        &self,
        job: &str,
        behavior: TransactionBehavior,
        batch: &[RowRequest<S>],
        run: fn(&JobRows<'_>, &RowRequest<S>) -> rusqlite::Result<RowOutcome<T>>,
    ) -> BatchResult<T> {
        let batch = batch.to_vec();
        self.with_rows(job, behavior, move |rows| batch.iter().map(|it| run(rows, it)).collect())
            .await
    }

    /// The switch asks for the write lock while it holds a read lock. If another connection has the
    /// write lock, SQLite fails at once, because the two could wait for each other. So this method
    /// does the waiting, without a lock on the file.
    async fn switch_to_wal(&self) -> Result<(), Error> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            let result = self.read(|db| Ok(db.pragma_update(None, "journal_mode", "wal"))).await?;
            let code = result.as_ref().err().and_then(rusqlite::Error::sqlite_error_code);
            if code != Some(ErrorCode::DatabaseBusy) || Instant::now() >= deadline {
                return result.map_err(failure);
            }
            sleep(SWITCH_RETRY_EVERY).await;
        }
    }
}

#[async_trait::async_trait]
impl Backend for Sqlite {
    fn is_local(&self) -> bool {
        true
    }

    async fn may_fail_over_with_loss(&self) -> Result<bool, Error> {
        Ok(false)
    }

    /// A file is watched by its inode instead, for as long as a task has it open.
    fn identity(&self) -> Option<DatabaseIdentity> {
        None
    }

    fn expect_database(&self, _: DatabaseIdentity) {}

    fn unrecorded_database(&self) -> Option<DatabaseIdentity> {
        None
    }

    async fn format_and_id(&self) -> Result<Option<(i32, String)>, Error> {
        self.read(|db| {
            if !db.table_exists(None, "mandoline_store")? {
                return Ok(None);
            }
            db.query_row("SELECT format, id FROM mandoline_store", [], |row| row.try_into())
                .optional()
        })
        .await
    }

    async fn create_tables(&self) -> Result<(), Error> {
        // With a write-ahead log, a commit needs one sync, and readers do not block it.
        self.switch_to_wal().await?;
        self.write(|db| db.execute_batch(&[TABLES, ALARM_INDEX, IDENTITY].concat())).await
    }

    async fn upgrade(&self) -> Result<(), Error> {
        self.write(|db| match format_number(db)? {
            1 => upgrade_requests(db)
                .and_then(|()| db.execute_batch(&[UPGRADE, ALARM_INDEX].concat())),
            _ => Ok(()),
        })
        .await
    }

    async fn set_id(&self, id: &str) -> Result<bool, Error> {
        let query =
            "UPDATE mandoline_store SET id = ?1 WHERE NOT EXISTS (SELECT 1 FROM mandoline_jobs)";
        let id = id.to_owned();
        Ok(self.write(move |db| db.execute(query, [id])).await? == 1)
    }

    async fn jobs(&self) -> Result<Vec<String>, Error> {
        let query = "SELECT job FROM mandoline_jobs ORDER BY job";
        self.read(|db| db.prepare(query)?.query_map([], |row| row.get(0))?.collect()).await
    }

    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT incarnation FROM mandoline_jobs WHERE job = ?1";
        let job = job.to_owned();
        self.read(move |db| db.query_row(query, [job], |row| row.get(0)).optional()).await
    }

    async fn rebind(&self, job: &str, before: Option<&[u8]>, to: &[u8]) -> Result<bool, Error> {
        let values = (job.to_owned(), before.map(<[u8]>::to_vec), to.to_vec());
        Ok(self.write(move |db| db.execute(REBIND, values)).await? == 1)
    }

    /// The user has named a file on their own host, and `dev` holds a lock beside it.
    async fn hold_for_dev(&self, _: &str, _: Incarnation, _: Duration) -> Result<bool, Error> {
        Ok(true)
    }

    async fn highest_stamp(&self, job: &str) -> Result<Option<Stamp>, Error> {
        let query = "SELECT max(stamp) FROM mandoline_state WHERE job = ?1";
        let job = job.to_owned();
        let stamp: Option<Vec<u8>> =
            self.read(move |db| db.query_row(query, [job], |row| row.get(0))).await?;
        stamp.as_deref().map(read_stamp).transpose()
    }

    async fn prepare(&self, _: Format) -> Result<(), Error> {
        self.0.lock().await.watch_files();
        Ok(())
    }

    async fn claim(
        &self,
        job: &str,
        batch: &[RowRequest<Claim>],
    ) -> BatchResult<Option<PackedRow>> {
        self.run_batch(job, WRITE, batch, |rows, request| rows.claim(request)).await
    }

    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<SaveVerdict> {
        self.run_batch(job, WRITE, batch, |rows, request| rows.save(request)).await
    }

    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        self.run_batch(job, READ, batch, |rows, request| rows.check(request)).await
    }

    async fn alarms_after(
        &self,
        job: &str,
        time: i64,
        key: &[u8],
    ) -> Result<Vec<(i64, Vec<u8>)>, Error> {
        let query = "
            SELECT alarm, key FROM mandoline_state
            WHERE job = ?1 AND alarm IS NOT NULL AND (alarm, key) > (?2, ?3)
            ORDER BY alarm, key LIMIT ?4";
        let values = (job.to_owned(), time, key.to_vec(), ALARM_PAGE_ROWS as u32);
        self.read(move |db| db.prepare(query)?.query_map(values, |row| row.try_into())?.collect())
            .await
    }

    /// A file has no failover, and its tasks end with its host. So its epoch never changes.
    async fn poll(&self, job: &str) -> Result<Poll, Error> {
        let query = "SELECT key FROM mandoline_deletions WHERE job = ?1 AND expires > unixepoch()";
        let job = job.to_owned();
        self.read(move |db| {
            let deletions = match has_deletions_table(db)? {
                true => db.prepare(query)?.query_map([job], |row| row.get(0))?.collect(),
                false => Ok(Vec::new()),
            };
            Ok(Poll { epoch: 0, format: format_number(db)?, deletions: deletions? })
        })
        .await
    }

    async fn probe(&self, job: &str) -> Result<(), Error> {
        let query = "UPDATE mandoline_jobs SET incarnation = incarnation WHERE job = ?1";
        let job = job.to_owned();
        self.write(move |db| db.execute(query, [job]).map(drop)).await
    }

    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error> {
        let deleted = self.with_rows(job, WRITE, |JobRows { db, format, job }| {
            let query = format!(
                "DELETE FROM mandoline_state WHERE rowid IN (
                    SELECT rowid FROM mandoline_state WHERE job = ?1 AND length(state) = 0
                    AND {} AND used_at < unixepoch('now', '-1 day') LIMIT ?2
                )",
                format.choose("true", "base IS NULL")
            );
            db.execute(&query, (job, DELETE_ROWS_MAX))
        });
        Ok(deleted.await? as u64)
    }

    async fn read_row(&self, job: &str, key: &[u8]) -> Result<Option<PackedRow>, Error> {
        let key = key.to_vec();
        let row = self.with_rows(job, READ, move |rows| {
            let columns = rows.columns();
            let query =
                format!("SELECT {columns} FROM mandoline_state WHERE job = ?1 AND key = ?2");
            rows.db.query_row(&query, (rows.job, key), read_packed).optional()
        });
        row.await?.transpose()
    }

    async fn sample(&self, job: &str, count: u32) -> Result<Vec<PackedRow>, Error> {
        let rows = self.with_rows(job, READ, move |rows| {
            let query = format!(
                "SELECT {} FROM mandoline_state WHERE job = ?1 AND key IN (
                    SELECT key FROM (
                        SELECT key FROM mandoline_state
                        WHERE job = ?1 AND length(state) BETWEEN 1 AND ?2 LIMIT ?3
                    ) ORDER BY random() LIMIT ?4
                )",
                rows.columns()
            );
            let values = (rows.job, SAMPLE_STATE_MAX_BYTES, SAMPLE_AMONG, count);
            rows.db.prepare(&query)?.query_map(values, read_packed)?.collect()
        });
        rows.await?
    }

    async fn revocations(&self) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    async fn request_change(&self, job: &str, key: &[u8], state: &[u8]) -> Result<bool, Error> {
        let (key, state) = (key.to_vec(), state.to_vec());
        Ok(self.with_rows(job, WRITE, move |rows| rows.add_request(&key, &state)).await?)
    }

    async fn has_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error> {
        let query = "SELECT 1 FROM mandoline_deletions WHERE job = ?1 AND key = ?2";
        let values = (job.to_owned(), key.to_vec());
        self.read(move |db| Ok(has_deletions_table(db)? && db.prepare(query)?.exists(values)?))
            .await
    }

    async fn withdraw_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error> {
        let values = (job.to_owned(), key.to_vec());
        Ok(self.write(move |db| db.execute(WITHDRAW_DELETION, values)).await? == 1)
    }

    async fn carry_out(
        &self,
        job: &str,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<i64>,
    ) -> Result<(), Error> {
        let key = key.to_vec();
        Ok(self.with_rows(job, WRITE, move |rows| rows.carry_out(&key, stamp, alarm)).await?)
    }
}

/// Without a transaction, a statement that returns rows commits when it is dropped, and a failure
/// of that commit would go unnoticed.
fn in_transaction<R>(
    connection: &mut Connection,
    behavior: TransactionBehavior,
    run: impl FnOnce(&Connection) -> rusqlite::Result<R>,
) -> rusqlite::Result<R> {
    let transaction = connection.transaction_with_behavior(behavior)?;
    let result = run(&transaction)?;
    transaction.commit().map(|()| result)
}

fn format_number(db: &Connection) -> rusqlite::Result<i32> {
    db.query_row("SELECT format FROM mandoline_store", [], |row| row.get(0))
}

fn batch_failure(error: rusqlite::Error) -> BatchError {
    use ErrorCode::{ConstraintViolation, DatabaseCorrupt, TooBig};
    match error.sqlite_error_code() {
        // An error without a code is a column of the wrong type.
        None | Some(ConstraintViolation | DatabaseCorrupt | TooBig) => {
            BatchError::Row(failure(error))
        }
        Some(_) => BatchError::Database(failure(error)),
    }
}

fn failure(cause: impl std::fmt::Display) -> Error {
    Error::Database(format!("SQLite fails ({cause}): check the file, its permissions and its disk"))
}
