//! The statements that each kind of database provides. They all use these three tables:
//!
//! | table | one row for | columns |
//! |---|---|---|
//! | `mandoline_store` | the database | `format`, and a random `id` |
//! | `mandoline_jobs` | each job | `job`, and the `incarnation` of the cluster that it is bound to |
//! | `mandoline_state` | each key | `job`, `key`, `stamp`, `version`, `state`, `used_at` |
//!
//! `stamp` is that of the last claim or save, and `version` that of the last save. A claim leaves
//! `version` alone, so an owner can tell whether the row is older or newer than its own copy.
//!
//! `mandoline store delete` uses a fourth table, `mandoline_deletions`, with the `job` and `key` of
//! each request, and the time at which it `expires`. It has no state, and the command creates it if
//! need be, so it is no part of the format. The same goes for `mandoline_dev_jobs`, in which
//! `mandoline dev` notes the bindings that it has made in PostgreSQL.

use std::time::Duration;

use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::Row;

use crate::error::Error;
use crate::row_statement::{BatchResult, Check, Claim, RowRequest, Save};

/// The format of the tables. A change of them needs a new number, and a migration.
pub(crate) const FORMAT: i32 = 1;
/// The most rows that one statement deletes, so that it ends long before its timeout.
pub(crate) const DELETE_ROWS_MAX: u32 = 10_000;
/// A sample comes from this many rows, so its cost does not grow with the table.
pub(crate) const SAMPLE_AMONG: u32 = 10_000;
/// A sample has no longer states, so that it takes little memory.
pub(crate) const SAMPLE_STATE_MAX_BYTES: u32 = 4 << 20;
/// How long an operator's request for a deletion lasts. That covers the move of a crashed task's
/// keys, and a request whose command was killed surprises nobody later.
pub const DELETION_TIMEOUT: Duration = Duration::from_secs(30);

/// The incarnation of a cluster, as the first eight bytes of each of its stamps.
pub(crate) type Incarnation = [u8; 8];

/// One kind of database. A method that returns has committed its statement durably.
#[async_trait::async_trait]
pub(crate) trait Backend: Send + Sync + 'static {
    /// Returns true if the database is a file of this host.
    fn is_local(&self) -> bool;

    /// Returns the format and the id, or `None` if the tables are missing.
    async fn identity(&self) -> Result<Option<(i32, String)>, Error>;

    /// Creates the tables, unless another caller has done so meanwhile.
    async fn create_tables(&self) -> Result<(), Error>;

    /// Returns the incarnation that a job is bound to.
    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error>;

    /// Binds a job, if it is still bound as `before`. Returns whether it was.
    async fn rebind(
        &self,
        job: &str,
        before: Option<&[u8]>,
        to: Incarnation,
    ) -> Result<bool, Error>;

    /// Reserves a job for a `mandoline dev`. Returns false if another one holds the job, or if no
    /// `dev` has made its binding.
    async fn hold_for_dev(&self, job: &str, by: Incarnation, hold: Duration)
    -> Result<bool, Error>;

    /// Returns the highest stamp of a job's rows.
    async fn highest_stamp(&self, job: &str) -> Result<Option<Stamp>, Error>;

    /// Gets ready for batches, once the tables are known to have this version's format.
    async fn prepare(&self) -> Result<(), Error>;

    /// A key gets `None` if its row has a higher stamp, or if the job is not bound to its stamp.
    async fn claim(&self, job: &str, batch: &[RowRequest<Claim>]) -> BatchResult<Option<Row>>;

    /// A key gets false if its row is missing or has a higher stamp.
    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<bool>;

    /// A key without a row gets [`Stamp::ZERO`].
    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp>;

    /// Returns the epoch, and the keys of the valid requests for a deletion.
    async fn poll(&self, job: &str) -> Result<(i64, Vec<Vec<u8>>), Error>;

    /// Deletes up to [`DELETE_ROWS_MAX`] empty rows that are a day old, and returns their number.
    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error>;

    /// Returns a key's state, if it has a row.
    async fn state(&self, job: &str, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Returns the states of some rows, chosen by chance among the first [`SAMPLE_AMONG`].
    async fn sample(&self, job: &str, count: u32) -> Result<Vec<Vec<u8>>, Error>;

    /// Returns the statements that would close the tables to all but their owner and this user.
    async fn revocations(&self) -> Result<Vec<String>, Error>;

    /// Adds or renews a request for a deletion.
    async fn request_deletion(&self, job: &str, key: &[u8]) -> Result<(), Error>;

    /// Returns true if a key has such a request, even one that has expired.
    async fn has_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error>;

    /// Removes a request, and returns false if there was none.
    async fn withdraw_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error>;

    /// Empties a row and removes its request, if that is valid, if the job is bound to the stamp,
    /// and if the row has no higher one.
    async fn delete(&self, job: &str, key: &[u8], stamp: Stamp) -> Result<(), Error>;
}

/// Reads the column `stamp` or `version`.
pub(crate) fn read_stamp(bytes: &[u8]) -> Result<Stamp, Error> {
    Stamp::from_be_bytes(bytes).ok_or_else(|| {
        let length = bytes.len();
        Error::Database(format!(
            "a row of mandoline_state has a stamp of {length} bytes, not 24: restore the row from a backup"
        ))
    })
}
