//! The statements that each kind of database provides. They all use these three tables:
//!
//! | table | one row for | columns |
//! |---|---|---|
//! | `mandoline_store` | the database | `format`, and a random `id` |
//! | `mandoline_jobs` | each job | `job`, and the `incarnation` of the cluster that it is bound to |
//! | `mandoline_state` | each key | `job`, `key`, `stamp`, `version`, `state`, `base`, `patch`, `alarm`, `used_at` |
//!
//! `stamp` is that of the last claim or save, and `version` that of the last save. A claim leaves
//! `version` alone, so an owner can tell whether the row is older or newer than its own copy.
//! `row_layout` in `core` explains the next three columns. `alarm` is in milliseconds since 1970.
//! `used_at` is the time of the last save, from which expiry counts. Only in a row without state
//! does a claim renew it, because such a row is deleted a day after its last statement.
//!
//! `mandoline store delete` and `put` use a fourth table, `mandoline_deletions`, with the `job` and
//! `key` of each request, and the time at which it `expires`. In format 2 it also has the
//! `new_state`, which is empty for a deletion. It has no saved state, and the commands create it if
//! need be, so it is no part of the format. The same goes for `mandoline_dev_jobs`, in which
//! `mandoline dev` notes the bindings that it has made in PostgreSQL.

use std::time::Duration;

use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::owner::row_layout::SaveVerdict;
use mandoline_core::owner::stamp::Stamp;

use crate::bulk_statements::BulkStatements;
use crate::error::Error;
use crate::expiry_statements::ExpiryStatements;
use crate::format::Format;
use crate::row_statement::{BatchResult, Check, Claim, PackedRow, RowRequest, Save};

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

/// An incarnation comes from a clock, and never has this bit. With it, a binding fits no stamp, so
/// no task can load a key while an operator changes the job's rows.
pub(crate) const LOCKED: u64 = 1 << 63;

/// The result of a poll.
pub(crate) struct Poll {
    /// See `StoreNews::epoch`.
    pub(crate) epoch: i64,
    /// The number of the tables' format.
    pub(crate) format: i32,
    /// The keys of the valid requests for a deletion.
    pub(crate) deletions: Vec<Vec<u8>>,
}

/// One kind of database. A method that returns has committed its statement durably.
#[async_trait::async_trait]
pub(crate) trait Backend: BulkStatements + ExpiryStatements + Send + Sync + 'static {
    /// Returns true if the database is a file of this host.
    fn is_local(&self) -> bool;

    /// Returns true if the URL names a host that may take over without the last commits, and the
    /// user has not accepted that.
    async fn may_fail_over_with_loss(&self) -> Result<bool, Error>;

    /// Returns the format and the id, or `None` if the tables are missing.
    async fn format_and_id(&self) -> Result<Option<(i32, String)>, Error>;

    /// Returns the database that the statements have reached, if its kind can tell it from a copy.
    fn identity(&self) -> Option<DatabaseIdentity>;

    /// See `Store::expect_database`.
    fn expect_database(&self, recorded: DatabaseIdentity);

    /// See `Store::unrecorded_database`.
    fn unrecorded_database(&self) -> Option<DatabaseIdentity>;

    /// Creates the tables, unless another caller has done so meanwhile.
    async fn create_tables(&self) -> Result<(), Error>;

    /// Brings tables of format 1 to format 2, and rewrites no state. A failure leaves format 1.
    async fn upgrade(&self) -> Result<(), Error>;

    /// Changes the id, if no job is bound. Returns whether none was.
    async fn set_id(&self, id: &str) -> Result<bool, Error>;

    /// Returns the names of all bound jobs.
    async fn jobs(&self) -> Result<Vec<String>, Error>;

    /// Returns a job's binding, which begins with the incarnation of its cluster.
    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error>;

    /// Binds a job, if it is still bound as `before`. Returns whether it was.
    async fn rebind(&self, job: &str, before: Option<&[u8]>, to: &[u8]) -> Result<bool, Error>;

    /// Reserves a job for a `mandoline dev`. Returns false if another one holds the job, or if no
    /// `dev` has made its binding.
    async fn hold_for_dev(&self, job: &str, by: Incarnation, hold: Duration)
    -> Result<bool, Error>;

    /// Returns the highest stamp of a job's rows.
    async fn highest_stamp(&self, job: &str) -> Result<Option<Stamp>, Error>;

    /// Gets ready for statements in this format.
    async fn prepare(&self, format: Format) -> Result<(), Error>;

    /// A key gets `None` if its row has a higher stamp, if the job is not bound to its stamp, or if
    /// the tables have changed their format.
    async fn claim(&self, job: &str, batch: &[RowRequest<Claim>])
    -> BatchResult<Option<PackedRow>>;

    /// A save is also refused if the tables have changed their format.
    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<SaveVerdict>;

    /// A key without a row gets [`Stamp::ZERO`].
    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp>;

    /// Returns the times and keys of a page of alarms after this one. Needs format 2.
    async fn alarms_after(
        &self,
        job: &str,
        time: i64,
        key: &[u8],
    ) -> Result<Vec<(i64, Vec<u8>)>, Error>;

    /// Asks what has happened to the database, and what operators want.
    async fn poll(&self, job: &str) -> Result<Poll, Error>;

    /// Commits a change of the job's binding that leaves it as it is.
    async fn probe(&self, job: &str) -> Result<(), Error>;

    /// Deletes up to [`DELETE_ROWS_MAX`] empty rows that are a day old, and returns their number.
    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error>;

    /// Returns a key's row, if it has one.
    async fn read_row(&self, job: &str, key: &[u8]) -> Result<Option<PackedRow>, Error>;

    /// Returns some rows with state, chosen by chance among the first [`SAMPLE_AMONG`].
    async fn sample(&self, job: &str, count: u32) -> Result<Vec<PackedRow>, Error>;

    /// Returns the statements that would close the tables to all but their owner and this user.
    async fn revocations(&self) -> Result<Vec<String>, Error>;

    /// Adds or renews a request for a new state, which is empty for a deletion. Returns false if
    /// the key has a valid request for another state.
    async fn request_change(&self, job: &str, key: &[u8], state: &[u8]) -> Result<bool, Error>;

    /// Returns true if a key has such a request, even one that has expired.
    async fn has_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error>;

    /// Removes a request, and returns false if there was none.
    async fn withdraw_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error>;

    /// Writes a request's state and removes the request, if that is valid, if the job is bound to
    /// the stamp, and if the row has no higher one. See `Store::carry_out` for `alarm`.
    async fn carry_out(
        &self,
        job: &str,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<i64>,
    ) -> Result<(), Error>;
}
