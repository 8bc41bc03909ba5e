//! Queries an SQLite file, even if the user may write neither the file nor its directory.
//!
//! In WAL mode there are two more files while a process writes, and SQLite creates them even for
//! reading. If it may not create them and no process writes, the file can be opened as immutable.
//! The reader then has to check for changes itself.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::file_stamp::FileStamp;
use crate::lookup::{LookupError, LookupQueue, TableAnswer, TableSource};
use crate::tables::sqlite::SqliteTable;

/// The reasons why a file cannot be read.
#[derive(Debug, thiserror::Error)]
enum SqliteOpenError {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(
        "{} is in WAL mode and in use, but this user may not read {} and its -shm file: grant read access, or turn WAL mode off (pragma journal_mode = delete)",
        .file.display(), .log.display()
    )]
    Wal { file: PathBuf, log: PathBuf },
}

impl SqliteOpenError {
    fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Sqlite(error) => error.sqlite_error_code(),
            Self::Wal { .. } => None,
        }
    }
}

/// Returns the stamp of a file, if it exists without a write-ahead log: then no process writes it.
fn unwritten_stamp(file: &Path) -> Option<FileStamp> {
    if log_of(file).exists() { None } else { FileStamp::at(file) }
}

/// Opens a file. If it can only be opened as immutable, the result includes its stamp, and the
/// connection is valid until that changes.
fn open(file: &Path, busy: Duration) -> Result<(Connection, Option<FileStamp>), SqliteOpenError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(file, flags)?;
    connection.busy_timeout(busy)?;
    // The first query opens the additional files.
    let probe = connection.query_row("pragma data_version", [], |_| Ok(()));
    let Err(error) = probe else { return Ok((connection, None)) };
    let is_denied = matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::PermissionDenied)
    );
    if !is_denied || !is_wal(file).unwrap_or(false) {
        return Err(error.into());
    }
    let Some(immutable_stamp) = unwritten_stamp(file) else {
        return Err(SqliteOpenError::Wal { file: file.to_owned(), log: log_of(file) });
    };
    let flags = flags | OpenFlags::SQLITE_OPEN_URI;
    Ok((Connection::open_with_flags(immutable_uri(file), flags)?, Some(immutable_stamp)))
}

fn log_of(file: &Path) -> PathBuf {
    let mut log = file.as_os_str().to_owned();
    log.push("-wal");
    log.into()
}

/// Returns true if a file is in WAL mode, by the read version in its header.
fn is_wal(file: &Path) -> io::Result<bool> {
    let mut head = [0; 20];
    fs::File::open(file)?.read_exact(&mut head)?;
    Ok(head[19] == 2)
}

/// Returns a URI that declares the file immutable, so that SQLite needs no other files.
fn immutable_uri(file: &Path) -> String {
    let mut uri = "file:".to_owned();
    uri.extend(percent_encode(file.as_os_str().as_bytes(), UNSAFE_IN_PATH));
    uri + "?immutable=1"
}

/// The interval between checks of the file without queries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time to wait for a lock of a writer.
const BUSY_TIMEOUT: Duration = Duration::from_millis(250);
/// A query may take a quarter of the time that a request waits. So a slow one leaves time for the
/// next queries.
const QUERY_TIMEOUT_DIVISOR: u32 = 4;
/// The number of SQLite's steps between two checks of the time. They take a few milliseconds at
/// most.
const STEPS: i32 = 10_000;

/// Queries an SQLite file.
pub(crate) struct SqliteSource {
    table: SqliteTable,
    open: Option<OpenDatabase>,
    /// The changes that may have been missed while the file was closed after an error.
    missed: MissedChanges,
    began: Instant,
    /// The deadline of the current query, in nanoseconds after `began`. `u64::MAX` between queries.
    deadline_nanos: Arc<AtomicU64>,
}

/// The changes of the table that the proxy may have missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MissedChanges {
    None,
    /// The file is closed, so changes go unnoticed.
    WhileClosed,
    /// The file was closed, and changes from that time are not reported yet.
    BeforeReopening,
}

struct OpenDatabase {
    connection: Connection,
    inode: u64,
    version: i64,
    /// The stamp of the file when it was opened as immutable.
    immutable_stamp: Option<FileStamp>,
}

impl SqliteSource {
    pub(crate) fn new(table: SqliteTable) -> Self {
        let deadline_nanos = Arc::new(AtomicU64::new(u64::MAX));
        Self {
            table,
            open: None,
            missed: MissedChanges::None,
            began: Instant::now(),
            deadline_nanos,
        }
    }

    fn inode(&self) -> Option<u64> {
        fs::metadata(&self.table.file).ok().map(|file| file.ino())
    }

    fn ensure_open(&mut self, timeout: Duration) -> Result<&mut OpenDatabase, SqliteOpenError> {
        if self.open.is_none() {
            let inode = self.inode().unwrap_or(0);
            let (mut connection, immutable_stamp) =
                open(&self.table.file, timeout.min(BUSY_TIMEOUT))?;
            let began = self.began;
            let deadline_nanos = Arc::clone(&self.deadline_nanos);
            let is_late = move || nanos(began.elapsed()) >= deadline_nanos.load(Relaxed);
            connection.progress_handler(STEPS, Some(is_late))?;
            let version = version(&connection)?;
            self.open = Some(OpenDatabase { connection, inode, version, immutable_stamp });
            if self.missed == MissedChanges::WhileClosed {
                self.missed = MissedChanges::BeforeReopening;
            }
        }
        Ok(self.open.as_mut().expect("the file was just opened"))
    }

    fn close(&mut self) {
        if self.open.take().is_some() {
            self.missed = MissedChanges::WhileClosed;
        }
    }

    fn find(&mut self, key: &[u8], timeout: Duration) -> TableAnswer {
        self.deadline_nanos.store(nanos(self.began.elapsed() + timeout), Relaxed);
        let mut found = self.query(key, timeout);
        if self.has_new_writer() {
            // The result may mix old and new data.
            self.close();
            found = self.query(key, timeout);
        }
        self.deadline_nanos.store(u64::MAX, Relaxed);
        found.unwrap_or_else(|error| match error.code() {
            Some(ErrorCode::OperationInterrupted | ErrorCode::DatabaseBusy) => {
                Err(LookupError::TimedOut)
            }
            _ => {
                self.close();
                Err(LookupError::Unavailable(error.to_string()))
            }
        })
    }

    fn query(&mut self, key: &[u8], timeout: Duration) -> Result<TableAnswer, SqliteOpenError> {
        let query = self.table.query.clone();
        let connection = &self.ensure_open(timeout)?.connection;
        let mut query = connection.prepare(&query)?;
        // Domains are stored as text, and text never equals a blob.
        let mut rows = match str::from_utf8(key) {
            Ok(text) => query.query([text])?,
            Err(_) => query.query([key])?,
        };
        let Some(row) = rows.next()? else { return Ok(Ok(None)) };
        let answer = match row.get_ref(0)? {
            ValueRef::Null => None,
            ValueRef::Integer(number) => Some(number.to_string().into_bytes()),
            ValueRef::Real(number) => Some(number.to_string().into_bytes()),
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.to_vec()),
        };
        Ok(if rows.next()?.is_some() { Err(LookupError::TwoAnswers) } else { Ok(answer) })
    }

    /// Returns true if a process has begun to write a file that was opened as immutable.
    fn has_new_writer(&self) -> bool {
        let immutable_stamp = self.open.as_ref().and_then(|open| open.immutable_stamp);
        immutable_stamp.is_some() && unwritten_stamp(&self.table.file) != immutable_stamp
    }

    /// Returns true if the table may have changed since the last call.
    fn poll_changes(&mut self) -> bool {
        // Without the file, the old answers are the best available.
        let Some(inode) = self.inode() else { return false };
        let has_new_writer = self.has_new_writer();
        let Some(open) = &mut self.open else { return false };
        if self.missed == MissedChanges::BeforeReopening {
            self.missed = MissedChanges::None;
            return true;
        }
        if inode == open.inode && !has_new_writer {
            match version(&open.connection) {
                Ok(version) if version == open.version => return false,
                Ok(version) => {
                    open.version = version;
                    return true;
                }
                Err(_) => {}
            }
        }
        // The file was replaced, or cannot be read any more.
        self.open = None;
        true
    }
}

/// Returns a number that changes whenever another connection writes. Read it on the same connection
/// as the table, and before the table. Then the data is at least as new as the number.
fn version(connection: &Connection) -> Result<i64, rusqlite::Error> {
    connection.query_row("pragma data_version", [], |row| row.get(0))
}

fn nanos(length: Duration) -> u64 {
    u64::try_from(length.as_nanos()).unwrap_or(u64::MAX)
}

impl TableSource for SqliteSource {
    async fn serve(mut self, mut queue: LookupQueue) {
        let within = queue.within / QUERY_TIMEOUT_DIVISOR;
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let key = tokio::select! {
                key = queue.keys.recv() => match key {
                    Some(key) => Some(key),
                    None => return,
                },
                _ = ticks.tick() => None,
            };
            if self.poll_changes() {
                lock(&queue.cache).flush();
            }
            let Some(key) = key else { continue };
            lock(&queue.cache).begin_query(&key, Instant::now());
            loop {
                let found = self.find(&key, within);
                let is_complete = lock(&queue.cache).answer(&key, found, Instant::now());
                if is_complete {
                    break;
                }
            }
        }
    }
}

/// The characters to encode in the path of a `file:` URI.
const UNSAFE_IN_PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::lookup::{Lookup, LookupLimits};

    /// Only a hang reaches it.
    const WITHIN: Duration = Duration::from_secs(120);
    const QUERY: &str = "select shard from shops where domain = ?1";

    fn shops(path: &Path) -> Connection {
        let db = Connection::open(path).unwrap();
        db.execute_batch(
            "create table shops (domain text, shard); insert into shops values \
             ('a.org', 7), ('b.org', 'eu-1'), ('c.org', x'00ff'), ('two.org', 1), ('two.org', 2), \
             ('empty.org', ''), ('null.org', null), ('null2.org', null), ('null2.org', 3)",
        )
        .unwrap();
        db
    }

    #[test]
    fn rows_are_found_and_two_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shops.db");
        let mut table =
            SqliteSource::new(SqliteTable { file: path.clone(), query: QUERY.to_owned() });
        // The file does not exist yet.
        assert!(matches!(table.find(b"a.org", WITHIN), Err(LookupError::Unavailable(_))));
        let _db = shops(&path);
        for (key, wanted) in [
            ("a.org", Ok(Some(b"7".to_vec()))),
            ("b.org", Ok(Some(b"eu-1".to_vec()))),
            ("c.org", Ok(Some(vec![0, 255]))),
            ("two.org", Err(LookupError::TwoAnswers)),
            ("empty.org", Ok(Some(Vec::new()))),
            ("null.org", Ok(None)),
            ("null2.org", Err(LookupError::TwoAnswers)),
            ("none.org", Ok(None)),
            ("' or 1=1 --", Ok(None)),
        ] {
            assert_eq!(table.find(key.as_bytes(), WITHIN), wanted, "{key}");
        }
    }

    /// Waits until a key has this answer.
    async fn until(lookup: &Lookup, answer: &[u8]) {
        let start = Instant::now();
        while lookup.find(b"a.org").await.as_deref() != Ok(answer) {
            assert!(start.elapsed() < WITHIN, "{answer:?} does not come");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_change_is_noticed_long_before_answers_grow_old() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shops.db");
        let db = shops(&path);
        let limits = LookupLimits {
            ttl: Duration::from_secs(3600),
            within: WITHIN,
            ..LookupLimits::default()
        };
        let table = SqliteTable { file: path.clone(), query: QUERY.to_owned() };
        let lookup = Lookup::start("shops", limits, SqliteSource::new(table)).unwrap();
        until(&lookup, b"7").await;
        db.execute_batch("update shops set shard = 8 where domain = 'a.org'").unwrap();
        until(&lookup, b"8").await;
        // Replace the file by another one.
        let other = folder.path().join("other.db");
        shops(&other).execute_batch("update shops set shard = 9 where domain = 'a.org'").unwrap();
        fs::rename(&other, &path).unwrap();
        until(&lookup, b"9").await;
        // Without the file, cached answers are still used.
        fs::remove_file(&path).unwrap();
        until(&lookup, b"9").await;
    }

    #[tokio::test]
    async fn a_change_beside_a_question_that_fails_is_noticed_too() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shops.db");
        let db = shops(&path);
        let limits = LookupLimits {
            ttl: Duration::from_secs(3600),
            within: WITHIN,
            ..LookupLimits::default()
        };
        let query = "select case ?1 when 'bad' then json_extract(?1, '$') else shard end \
                     from shops where domain = ?1 or ?1 = 'bad'";
        let table = SqliteTable { file: path.clone(), query: query.to_owned() };
        let lookup = Lookup::start("shops", limits, SqliteSource::new(table)).unwrap();
        until(&lookup, b"7").await;
        assert!(matches!(lookup.find(b"bad").await, Err(LookupError::Unavailable(_))));
        db.execute_batch("update shops set shard = 8 where domain = 'a.org'").unwrap();
        // The next query opens the file again.
        assert_eq!(lookup.find(b"b.org").await.as_deref(), Ok(&b"eu-1"[..]));
        until(&lookup, b"8").await;
    }

    /// Runs a function as a user who may read the file but not write to its directory.
    fn as_reader<T: Send>(act: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                // This affects only the current thread. Root can write everywhere; for other users
                // the directory's mode is enough.
                #[cfg(target_os = "linux")]
                if rustix::process::geteuid().is_root() {
                    rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
                }
                act()
            });
            reader.join().unwrap()
        })
    }

    #[test]
    fn a_file_in_wal_mode_is_read_by_a_user_who_may_only_read() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shops #1?.db");
        let mode = |mode| {
            fs::set_permissions(folder.path(), fs::Permissions::from_mode(mode)).unwrap();
        };
        let db = shops(&path);
        db.execute_batch("pragma journal_mode = wal").unwrap();
        drop(db);
        mode(0o555);
        let table = SqliteTable { file: path.clone(), query: QUERY.to_owned() };
        let mut reader = as_reader(|| {
            let mut reader = SqliteSource::new(table.clone());
            assert_eq!(reader.find(b"a.org", WITHIN), Ok(Some(b"7".to_vec())));
            assert!(!reader.poll_changes());
            reader
        });
        // A writer opens the file and keeps it open.
        mode(0o755);
        let db = Connection::open(&path).unwrap();
        db.execute_batch("update shops set shard = 8 where domain = 'a.org'").unwrap();
        mode(0o555);
        as_reader(|| {
            assert_eq!(reader.find(b"a.org", WITHIN), Ok(Some(b"8".to_vec())));
            assert!(reader.poll_changes(), "what was known before is forgotten");
            assert!(!reader.poll_changes());
        });
        // The reader may not see the writer's additional files.
        for end in ["-shm", "-wal"] {
            let path = folder.path().join(format!("shops #1?.db{end}"));
            fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
        }
        if cfg!(target_os = "linux") && rustix::process::geteuid().is_root() {
            let Err(LookupError::Unavailable(message)) =
                as_reader(|| SqliteSource::new(table).find(b"a.org", WITHIN))
            else {
                panic!("it was read");
            };
            assert!(message.contains("WAL mode"), "{message}");
        }
        mode(0o755);
    }

    #[tokio::test]
    async fn a_question_that_takes_too_long_ends_and_the_next_is_answered() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shops.db");
        let _db = shops(&path);
        let query = "with recursive n(x) as (select 1 union all select x + 1 from n) \
                     select x from n where ?1 <> 'for ever' or x < 0 limit 1";
        let mut table = SqliteSource::new(SqliteTable { file: path, query: query.to_owned() });
        let short = Duration::from_millis(50);
        assert_eq!(table.find(b"for ever", short), Err(LookupError::TimedOut));
        assert_eq!(table.find(b"at once", WITHIN), Ok(Some(b"1".to_vec())));
    }
}
