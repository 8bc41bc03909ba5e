//! What a task asks of a database. The crate `mandoline-store` has the implementations, and the
//! library calls them, so the trait stands below both.

use std::time::Duration;

use bytes::Bytes;

use crate::model::database_identity::DatabaseIdentity;
use crate::model::name::JobName;
use crate::model::wall_time::WallTime;
use crate::owner::named_key::NamedKey;
use crate::owner::stamp::Stamp;

/// The environment variable with the URL of the store.
pub const URL_VARIABLE: &str = "MANDOLINE_STORE";
/// The value of that variable for a `Keyed<T>` that keeps its values only in memory.
pub const MEMORY_ONLY: &str = "memory";
/// The most bytes of a key in a store. PostgreSQL's index takes no entry above 2,704 bytes.
pub const STORED_KEY_MAX_BYTES: usize = 1_024;
/// The most bytes of one key's serialised state.
pub const STATE_MAX_BYTES: usize = 16 << 20;
/// The newest format of a store's tables that this version can use.
pub const NEWEST_FORMAT: u32 = 2;
/// Larger states have queues of their own, so that they delay no other key. A state of this size
/// needs 20 ms on a link of 100 Mbit/s.
pub const SMALL_STATE_MAX_BYTES: usize = 256 << 10;
/// The longest wait of a request for the store. A database restarts or fails over in less.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most alarms that one statement lists: 1 MB if all keys are as long as they may be.
pub const ALARM_PAGE_ROWS: usize = 1_000;
/// The most rows or keys that one step of a search for old state reads.
pub const EXPIRY_PAGE_ROWS: usize = 1_000;
/// The latest time of an alarm, because databases have no unsigned numbers.
pub const LAST_ALARM: WallTime = WallTime::from_millis(i64::MAX as u64);

/// A database with one row for each key of a job. Empty bytes stand for a key without state. A
/// `key` is a [row key](NamedKey::row_key).
///
/// Each call has to end by itself within seconds. A call that fails may have taken effect, or may
/// still do so later. Operators read its error, so that has the cause and what to do.
#[async_trait::async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the text that tells this database from all others.
    fn id(&self) -> &str;

    /// Returns true if tasks on other hosts cannot share the database.
    fn is_local(&self) -> bool;

    /// Returns false if the tables have no place for alarms, until an operator upgrades them.
    fn takes_alarms(&self) -> bool;

    /// Makes all later calls fail unless they reach the database that the job has recorded, or a
    /// replica that has taken its place.
    fn expect_database(&self, recorded: DatabaseIdentity);

    /// Returns the database that the calls have reached, if the job has yet to record it.
    fn unrecorded_database(&self) -> Option<DatabaseIdentity>;

    /// Commits a statement that changes nothing, which shows that this task can save.
    async fn probe(&self, job: &JobName) -> Result<(), String>;

    /// Raises the stamp of a key's row, which it creates if need be, and returns the row. Returns
    /// `None` if the row has a higher stamp. Fails unless the job is bound to the stamp's cluster.
    async fn claim(&self, job: &JobName, key: &[u8], stamp: Stamp) -> Result<Option<Row>, String>;

    /// Commits a key's state, with the stamp as its version. Returns false if the row is missing or
    /// has a higher stamp.
    async fn save(&self, job: &JobName, key: &[u8], row: Row) -> Result<bool, String>;

    /// Returns the version of a key's row, or [`Stamp::ZERO`] if there is none.
    async fn version(&self, job: &JobName, key: &[u8]) -> Result<Stamp, String>;

    /// Returns the next [`ALARM_PAGE_ROWS`] alarms of all keys, by their times and then their keys.
    async fn alarms_after(
        &self,
        job: &JobName,
        after: &ListedAlarm,
    ) -> Result<Vec<ListedAlarm>, String>;

    /// Reads up to [`EXPIRY_PAGE_ROWS`] rows by their keys, beginning at `first`. Returns those
    /// with state and without an alarm whose last save was before `cutoff`.
    async fn old_rows(
        &self,
        job: &JobName,
        first: &[u8],
        cutoff: WallTime,
    ) -> Result<OldRows, String>;

    /// Saves an empty state in each of these rows, unless it has another version or a higher stamp,
    /// or the job is not bound to the stamp's cluster. Returns their number.
    async fn expire(&self, job: &JobName, rows: &[RowExpiry]) -> Result<u64, String>;

    /// Returns a page of rows in the order of their keys, beginning at `first`. Only the page after
    /// the last row is empty.
    async fn rows_from(&self, job: &JobName, first: &[u8]) -> Result<Vec<ListedRow>, String>;

    /// Asks what has happened to the database, and what operators want.
    async fn poll(&self, job: &JobName) -> Result<StoreNews, String>;

    /// Deletes some rows without state that no statement has touched for a day. Returns true if
    /// there may be more.
    async fn delete_empty_rows(&self, job: &JobName) -> Result<bool, String>;

    /// Saves the state that an operator has asked for, and ends that request in the same
    /// transaction. Does nothing if the request is over, or if the row has a higher stamp.
    ///
    /// A deletion leaves no alarm. Any other state gets `alarm`, or else keeps that of the row.
    async fn carry_out(
        &self,
        job: &JobName,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<WallTime>,
    ) -> Result<(), String>;
}

/// What a task learns by polling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreNews {
    /// A number that changes whenever the database may have lost commits, such as the time at which
    /// its server has started.
    pub epoch: i64,
    /// The keys whose deletion or replacement an operator waits for.
    pub deletions: Vec<Vec<u8>>,
}

/// A key's state in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The stamp of the save that has written the state. [`Stamp::ZERO`] if there was none.
    pub version: Stamp,
    /// The serialised state.
    pub state: Bytes,
    /// The time at which that state wants to be woken.
    pub alarm: RowAlarm,
    /// Only in a save: the date by the task's clock. The row's age counts from this or from the
    /// database's own date, whichever is later, so a task with a slow clock shortens no lifetime.
    pub saved_at: Option<WallTime>,
}

/// The old rows of one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldRows {
    /// The rows.
    pub rows: Vec<OldRow>,
    /// Where the next page begins, unless this is the last one.
    pub next: Option<Vec<u8>>,
}

/// A row whose state may have expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldRow {
    /// Its key.
    pub key: NamedKey,
    /// The stamp of its last save.
    pub version: Stamp,
    /// That save was not later than this.
    pub saved_at: WallTime,
}

/// The deletion of an expired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowExpiry {
    /// Its key.
    pub key: NamedKey,
    /// The version that was found to be old.
    pub version: Stamp,
    /// The stamp of the deletion.
    pub stamp: Stamp,
}

/// The alarm of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowAlarm {
    /// The row has none.
    None,
    /// It is due at this time, which is [`LAST_ALARM`] at most.
    At(WallTime),
    /// In a save: the application knows no alarms, so the row keeps the one that it has. Otherwise
    /// an older version of the application would erase alarms during a deploy.
    Kept,
}

/// A row's place in the list of all alarms. The default is before all rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedAlarm {
    /// When the alarm is due.
    pub time: WallTime,
    /// The row's key.
    pub key: Bytes,
}

/// A row in the list of all keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// The row's key.
    pub key: Vec<u8>,
    /// A key that was only read, or is deleted, has none.
    pub has_state: bool,
    /// When its alarm is due.
    pub alarm: Option<WallTime>,
}

impl RowAlarm {
    /// Returns the time, if there is one.
    pub const fn time(self) -> Option<WallTime> {
        if let Self::At(time) = self { Some(time) } else { None }
    }
}

impl From<Option<WallTime>> for RowAlarm {
    fn from(time: Option<WallTime>) -> Self {
        time.map_or(Self::None, Self::At)
    }
}
