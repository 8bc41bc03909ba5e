//! The store in an SQLite file, which the tasks of one host share.

use std::path::PathBuf;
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
pub(crate) struct Sqlite(Arc<Mutex<Connection>>);

impl Sqlite {
    pub(crate) async fn open(path: &str, may_create: bool) -> Result<Self, Error> {
        // SQLite would take an empty path or `:memory:` for a database that ends with the process.
        let path = std::path::absolute(path.strip_prefix("//").unwrap_or(path))
            .map_err(|_| Error::Url("give a path after sqlite:".to_owned()))?;
        let connection = blocking(move || connect(path, may_create)).await?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    async fn read<R: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Connection) -> rusqlite::Result<R> + Send + 'static,
    ) -> Result<R, Error> {
        let connection = timeout(LOCK_TIMEOUT, Arc::clone(&self.0).lock_owned()).await;
        let mut connection = connection.map_err(|_| failure("the file is busy"))?;
        blocking(move || run(&mut connection)).await
    }

    /// Runs statements in a transaction. Without one, a statement that returns rows commits when it
    /// is dropped, and a failure of that commit would go unnoticed.
    async fn write<R: Send + 'static>(
        &self,
        run: impl FnOnce(&Connection) -> rusqlite::Result<R> + Send + 'static,
    ) -> Result<R, Error> {
        self.read(|connection| {
            let transaction =
                connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let result = run(&transaction)?;
            transaction.commit().map(|()| result)
        })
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

    async fn claim(&self, job: &str, key: &[u8], stamp: Stamp) -> Result<Option<Row>, Error> {
        let values = (job.to_owned(), key.to_vec(), stamp.to_be_bytes());
        let claim = move |db: &Connection| {
            db.prepare(CLAIM)?.query_row(values, |row| row.try_into()).optional()
        };
        let Some((version, state)): Option<(Vec<u8>, Vec<u8>)> = self.write(claim).await? else {
            return Ok(None);
        };
        Ok(Some(Row { version: read_stamp(&version)?, state: state.into() }))
    }

    async fn save(&self, job: &str, key: &[u8], row: Row) -> Result<bool, Error> {
        let job = job.to_owned();
        let key = key.to_vec();
        let save = move |db: &Connection| {
            db.execute(SAVE, params![job, key, row.version.to_be_bytes(), &row.state[..]])
        };
        Ok(self.write(save).await? == 1)
    }

    async fn version(&self, job: &str, key: &[u8]) -> Result<Option<Stamp>, Error> {
        let query = "SELECT version FROM mandoline_state WHERE job = ?1 AND key = ?2";
        let values = (job.to_owned(), key.to_vec());
        let version: Option<Vec<u8>> =
            self.read(move |db| db.query_row(query, values, |row| row.get(0)).optional()).await?;
        version.as_deref().map(read_stamp).transpose()
    }

    /// A file has no failover, and its tasks end with its host.
    async fn epoch(&self) -> Result<i64, Error> {
        Ok(0)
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

    async fn deletions(&self, job: &str) -> Result<Vec<(Vec<u8>, bool)>, Error> {
        let query = "SELECT key, expires > unixepoch() FROM mandoline_deletions WHERE job = ?1";
        let job = job.to_owned();
        self.read(move |db| {
            // `table_exists` would miss a table that another process has just created.
            if !db
                .prepare("SELECT 1 FROM sqlite_schema WHERE name = 'mandoline_deletions'")?
                .exists([])?
            {
                return Ok(Vec::new());
            }
            db.prepare(query)?.query_map([job], |row| row.try_into())?.collect()
        })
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

fn connect(path: PathBuf, may_create: bool) -> rusqlite::Result<Connection> {
    let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    flags.set(OpenFlags::SQLITE_OPEN_CREATE, may_create);
    let connection = Connection::open_with_flags(path, flags)?;
    connection.busy_timeout(LOCK_TIMEOUT)?;
    connection.pragma_update(None, "synchronous", "full")?;
    Ok(connection)
}

async fn blocking<R: Send + 'static>(
    run: impl FnOnce() -> rusqlite::Result<R> + Send + 'static,
) -> Result<R, Error> {
    spawn_blocking(run).await.map_err(failure)?.map_err(failure)
}

fn failure(cause: impl std::fmt::Display) -> Error {
    Error::Database(format!("SQLite fails ({cause}): check the file, its permissions and its disk"))
}
