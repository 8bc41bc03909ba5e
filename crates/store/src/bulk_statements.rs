//! The statements that go through all rows of a job, a page at a time. No request waits for them.

use bytes::Bytes;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::named_key::NamedKey;
use mandoline_core::owner::stamp::Stamp;

use crate::error::Error;
use crate::row_statement::PackedRow;

/// The most rows that one statement lists: 10 MB if all keys are as long as they may be.
pub(crate) const PAGE_ROWS: u32 = 10_000;

/// A key with its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedKey {
    /// The key.
    pub key: NamedKey,
    /// The bytes that the application has exported.
    pub state: Bytes,
    /// The time of its alarm.
    pub alarm: Option<WallTime>,
}

/// A row's key, the bytes that its state takes there, and its alarm.
pub(crate) type RowHead = (Vec<u8>, i64, Option<i64>);

/// Those that change rows do so only while the job's binding begins with `lock`, and leave a row
/// with a higher stamp alone. So they do no harm even if they land late.
#[async_trait::async_trait]
pub(crate) trait BulkStatements: Sync {
    /// Returns a page of rows in the order of their keys, beginning at `first`.
    async fn heads_from(&self, job: &str, first: &[u8]) -> Result<Vec<RowHead>, Error>;

    /// Returns only the last key of that page, and the number of its rows.
    async fn page_end(&self, job: &str, first: &[u8]) -> Result<Option<(Vec<u8>, i64)>, Error>;

    /// Returns the rows from `first` to `last` in that order, each with its key.
    async fn rows_between(
        &self,
        job: &str,
        first: &[u8],
        last: &[u8],
    ) -> Result<Vec<(Vec<u8>, PackedRow)>, Error>;

    /// Creates or replaces the rows of different keys. Needs format 2.
    async fn put_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        keys: &[SavedKey],
    ) -> Result<(), Error>;

    /// Tells the database's planner of many changed rows, if the user may.
    async fn update_statistics(&self) {}

    /// Deletes the rows from the first of these keys to the second.
    async fn drop_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        keys: [&[u8]; 2],
    ) -> Result<(), Error>;
}

/// Returns the statement of `page_end` for both databases. It needs only the index.
pub(crate) fn page_end_query() -> String {
    format!(
        "WITH page AS (
            SELECT key FROM mandoline_state WHERE job = $1 AND key >= $2 ORDER BY key LIMIT {PAGE_ROWS}
        ) SELECT key, (SELECT count(*) FROM page) FROM page ORDER BY key DESC LIMIT 1"
    )
}

impl SavedKey {
    pub(crate) fn alarm_column(&self) -> Option<i64> {
        self.alarm.map(|time| time.as_millis().cast_signed())
    }
}
