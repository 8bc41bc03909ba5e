//! The store in an SQLite file, which the tasks of one host share.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::Row;
use rusqlite::{
    Connection, ErrorCode, OpenFlags, OptionalExtension as _, TransactionBehavior, params,
};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::backend::{
    Backend, DELETE_ROWS_MAX, DELETION_TIMEOUT, FORMAT, Incarnation, SAMPLE_AMONG,
    SAMPLE_STATE_MAX_BYTES, read_stamp,
};
use crate::error::Error;
use crate::row_statement::{BatchError, BatchResult, Check, Claim, RowOutcome, RowRequest, Save};

/// How long a statement waits for its turn, in this process and then for the file's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Another process that switches the file to a write-ahead log needs about this long.
const SWITCH_RETRY_EVERY: Duration = Duration::from_millis(10);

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
        PRIMARY KEY (job, key)
    );";
const IDENTITY: &str = "
    INSERT INTO mandoline_store SELECT ?1, lower(hex(randomblob(16)))
    WHERE NOT EXISTS (SELECT 1 FROM mandoline_store)";
const REBIND: &str = "
    INSERT INTO mandoline_jobs VALUES (?1, ?3)
    ON CONFLICT (job) DO UPDATE SET incarnation = ?3 WHERE incarnation = ?2";
const CLAIM: &str = "
    INSERT INTO mandoline_state (job, key, stamp)
    SELECT job, ?2, ?3 FROM mandoline_jobs WHERE job = ?1 AND incarnation = substr(?3, 1, 8)
    ON CONFLICT (job, key) DO UPDATE SET stamp = ?3, used_at = unixepoch() WHERE stamp <= ?3
    RETURNING version, state";
const SIZE: &str = "SELECT length(state) FROM mandoline_state WHERE job = ?1 AND key = ?2";
const VERSION: &str = "SELECT version FROM mandoline_state WHERE job = ?1 AND key = ?2";
const SAVE: &str = "
    UPDATE mandoline_state SET stamp = ?3, version = ?3, state = ?4, used_at = unixepoch()
    WHERE job = ?1 AND key = ?2 AND stamp <= ?3";
const DELETE_EMPTY_ROWS: &str = "
    DELETE FROM mandoline_state WHERE rowid IN (
        SELECT rowid FROM mandoline_state
        WHERE job = ?1 AND length(state) = 0 AND used_at < unixepoch('now', '-1 day') LIMIT ?2
    )";
const DELETIONS_TABLE: &str = "
    CREATE TABLE IF NOT EXISTS mandoline_deletions (
        job TEXT NOT NULL, key BLOB NOT NULL, expires INTEGER NOT NULL, PRIMARY KEY (job, key)
    )";
const REQUEST_DELETION: &str =
    "INSERT OR REPLACE INTO mandoline_deletions VALUES (?1, ?2, unixepoch() + ?3)";
const WITHDRAW_DELETION: &str = "DELETE FROM mandoline_deletions WHERE job = ?1 AND key = ?2";
const DELETE: &str = "
    UPDATE mandoline_state SET stamp = ?3, version = ?3, state = x'', used_at = unixepoch()
    WHERE job = ?1 AND key = ?2 AND stamp <= ?3 AND EXISTS (
        SELECT 1 FROM mandoline_deletions AS d JOIN mandoline_jobs USING (job)
        WHERE d.job = ?1 AND d.key = ?2 AND expires > unixepoch() AND incarnation = substr(?3, 1, 8)
    )";

/// One connection is enough, because SQLite has one writer at a time.
pub(crate) struct Sqlite(Arc<Mutex<OpenFile>>);

struct OpenFile {
    connection: Connection,
    /// The database, its write-ahead log, and the log's index. There are none while the store is
    /// being set up, because the last two come and go until this connection has read the log.
    files: Vec<WatchedFile>,
}

/// SQLite goes on committing to a file that was deleted or replaced, and all of that is then lost.
struct WatchedFile {
    path: PathBuf,
    /// The device and the inode, from when the file was first seen.
    identity: Option<(u64, u64)>,
}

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
        self.read(|connection| in_transaction(connection, run)).await
    }

    /// Runs a statement for each key of a batch, in one transaction.
    async fn write_batch<S: Clone + Send + 'static, T: Send + 'static>(
        &self,
        job: &str,
        batch: &[RowRequest<S>],
        run: fn(&Connection, &str, &RowRequest<S>) -> rusqlite::Result<RowOutcome<T>>,
    ) -> BatchResult<T> {
        let job = job.to_owned();
        let batch = batch.to_vec();
        let run_all = move |db: &Connection| batch.iter().map(|it| run(db, &job, it)).collect();
        let result = self.with_connection(|connection| in_transaction(connection, run_all)).await;
        result.map_err(BatchError::Database)?.map_err(batch_failure)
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

    async fn identity(&self) -> Result<Option<(i32, String)>, Error> {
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
        self.write(|db| db.execute_batch(TABLES).and_then(|()| db.execute(IDENTITY, [FORMAT])))
            .await?;
        Ok(())
    }

    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT incarnation FROM mandoline_jobs WHERE job = ?1";
        let job = job.to_owned();
        self.read(move |db| db.query_row(query, [job], |row| row.get(0)).optional()).await
    }

    async fn rebind(
        &self,
        job: &str,
        before: Option<&[u8]>,
        to: Incarnation,
    ) -> Result<bool, Error> {
        let values = (job.to_owned(), before.map(<[u8]>::to_vec), to);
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

    async fn prepare(&self) -> Result<(), Error> {
        self.0.lock().await.watch_files();
        Ok(())
    }

    async fn claim(&self, job: &str, batch: &[RowRequest<Claim>]) -> BatchResult<Option<Row>> {
        self.write_batch(job, batch, claim_row).await
    }

    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<bool> {
        self.write_batch(job, batch, save_row).await
    }

    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        let job = job.to_owned();
        let batch = batch.to_vec();
        let check_all = move |db: &mut Connection| -> rusqlite::Result<_> {
            batch.iter().map(|it| check_row(db, &job, it)).collect()
        };
        self.with_connection(check_all).await.map_err(BatchError::Database)?.map_err(batch_failure)
    }

    /// A file has no failover, and its tasks end with its host. So its epoch never changes.
    async fn poll(&self, job: &str) -> Result<(i64, Vec<Vec<u8>>), Error> {
        let query = "SELECT key FROM mandoline_deletions WHERE job = ?1 AND expires > unixepoch()";
        let job = job.to_owned();
        let keys = self.read(move |db| match has_deletions_table(db)? {
            true => db.prepare(query)?.query_map([job], |row| row.get(0))?.collect(),
            false => Ok(Vec::new()),
        });
        Ok((0, keys.await?))
    }

    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error> {
        let values = (job.to_owned(), DELETE_ROWS_MAX);
        Ok(self.write(move |db| db.execute(DELETE_EMPTY_ROWS, values)).await? as u64)
    }

    async fn state(&self, job: &str, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT state FROM mandoline_state WHERE job = ?1 AND key = ?2";
        let values = (job.to_owned(), key.to_vec());
        self.read(move |db| db.query_row(query, values, |row| row.get(0)).optional()).await
    }

    async fn sample(&self, job: &str, count: u32) -> Result<Vec<Vec<u8>>, Error> {
        let query = "
            SELECT state FROM mandoline_state WHERE job = ?1 AND key IN (
                SELECT key FROM (
                    SELECT key FROM mandoline_state
                    WHERE job = ?1 AND length(state) BETWEEN 1 AND ?2 LIMIT ?3
                ) ORDER BY random() LIMIT ?4
            )";
        let values = (job.to_owned(), SAMPLE_STATE_MAX_BYTES, SAMPLE_AMONG, count);
        self.read(move |db| db.prepare(query)?.query_map(values, |row| row.get(0))?.collect()).await
    }

    async fn revocations(&self) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    async fn request_deletion(&self, job: &str, key: &[u8]) -> Result<(), Error> {
        let values = (job.to_owned(), key.to_vec(), DELETION_TIMEOUT.as_secs() as u32);
        self.write(move |db| {
            db.execute_batch(DELETIONS_TABLE)?;
            db.execute(REQUEST_DELETION, values).map(drop)
        })
        .await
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

    async fn delete(&self, job: &str, key: &[u8], stamp: Stamp) -> Result<(), Error> {
        let job = job.to_owned();
        let key = key.to_vec();
        self.write(move |db| {
            if db.execute(DELETE, params![job, key, stamp.to_be_bytes()])? == 1 {
                db.execute(WITHDRAW_DELETION, params![job, key])?;
            }
            Ok(())
        })
        .await
    }
}

impl OpenFile {
    fn open(path: &Path, may_create: bool) -> rusqlite::Result<Self> {
        let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        flags.set(OpenFlags::SQLITE_OPEN_CREATE, may_create);
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(LOCK_TIMEOUT)?;
        connection.pragma_update(None, "synchronous", "full")?;
        // On macOS, a plain sync leaves the data in the disk's cache.
        connection.pragma_update(None, "fullfsync", true)?;
        Ok(Self { connection, files: Vec::new() })
    }

    fn watch_files(&mut self) {
        // SQLite follows symbolic links, and puts the log beside their target.
        let Some(database) = self.connection.path() else { return };
        let paths = ["", "-wal", "-shm"].map(|suffix| PathBuf::from(format!("{database}{suffix}")));
        self.files = paths.map(WatchedFile::new).into();
    }

    /// Checks the files before, so that nothing goes into the log of another database, and
    /// afterwards, so that a result counts only if it is in the right one.
    fn run<R>(&mut self, run: impl FnOnce(&mut Connection) -> R) -> Result<R, Error> {
        self.files.iter_mut().try_for_each(WatchedFile::check)?;
        let result = run(&mut self.connection);
        self.files.iter_mut().try_for_each(WatchedFile::check)?;
        Ok(result)
    }
}

impl WatchedFile {
    fn new(path: PathBuf) -> Self {
        Self { identity: file_identity(&path), path }
    }

    fn check(&mut self) -> Result<(), Error> {
        let current = file_identity(&self.path);
        self.identity = self.identity.or(current);
        if self.identity == current {
            return Ok(());
        }
        Err(Error::Database(format!(
            "the SQLite file {} was deleted or replaced while this task used it: move it back, or restart all tasks to go on with the files that are there now",
            self.path.display()
        )))
    }
}

fn file_identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}

/// Without a transaction, a statement that returns rows commits when it is dropped, and a failure
/// of that commit would go unnoticed.
fn in_transaction<R>(
    connection: &mut Connection,
    run: impl FnOnce(&Connection) -> rusqlite::Result<R>,
) -> rusqlite::Result<R> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let result = run(&transaction)?;
    transaction.commit().map(|()| result)
}

/// `table_exists` would miss a table that another process has just created.
fn has_deletions_table(db: &Connection) -> rusqlite::Result<bool> {
    db.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'mandoline_deletions'")?.exists([])
}

fn claim_row(
    db: &Connection,
    job: &str,
    request: &RowRequest<Claim>,
) -> rusqlite::Result<RowOutcome<Option<Row>>> {
    let key = &request.key[..];
    let size: Option<u32> = db.prepare(SIZE)?.query_row((job, key), |row| row.get(0)).optional()?;
    if let Some(size) = size.map(|it| it as usize).filter(|it| *it > request.room_bytes()) {
        return Ok(RowOutcome::Larger(size));
    }

    let values = (job, key, request.statement.0.to_be_bytes());
    let row: Option<(Vec<u8>, Vec<u8>)> =
        db.prepare(CLAIM)?.query_row(values, |row| row.try_into()).optional()?;
    let row =
        row.map(|(version, state)| Ok(Row { version: read_stamp(&version)?, state: state.into() }));
    Ok(RowOutcome::Done(row.transpose()))
}

fn save_row(
    db: &Connection,
    job: &str,
    request: &RowRequest<Save>,
) -> rusqlite::Result<RowOutcome<bool>> {
    let Save { stamp, state } = &request.statement;
    let values = (job, &request.key[..], stamp.to_be_bytes(), &state[..]);
    Ok(RowOutcome::Done(Ok(db.prepare(SAVE)?.execute(values)? == 1)))
}

fn check_row(
    db: &Connection,
    job: &str,
    request: &RowRequest<Check>,
) -> rusqlite::Result<RowOutcome<Stamp>> {
    let version: Option<Vec<u8>> =
        db.prepare(VERSION)?.query_row((job, &request.key[..]), |row| row.get(0)).optional()?;
    Ok(RowOutcome::Done(version.as_deref().map_or(Ok(Stamp::ZERO), read_stamp)))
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
