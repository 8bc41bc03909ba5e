//! The store in PostgreSQL.
//!
//! Each call is one unnamed statement outside of a transaction, and sets nothing for the session.
//! So it takes one round trip, and works behind a pooler in transaction mode, such as PgBouncer.

mod certificate;
mod tls;
mod url;
mod failure;
mod cancel;
mod connection;
mod identity;
mod hosts;
mod pool;
mod batch_sql;
mod batches;
mod grants;
mod bulk;
mod operator_requests;
mod expiry;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::owner::row_layout::{RowContent, SaveVerdict};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::ALARM_PAGE_ROWS;
use tokio_postgres::types::{FromSql, Type};

use crate::backend::{
    Backend, DELETE_ROWS_MAX, Incarnation, Poll, SAMPLE_AMONG, SAMPLE_STATE_MAX_BYTES,
};
use crate::error::Error;
use crate::format::{Format, KnownFormat};
use crate::postgres::batch_sql::{DURABLY, packed_columns};
use crate::postgres::batches::{Batches, read_packed};
use crate::postgres::connection::Parameter;
use crate::postgres::failure::Failure;
use crate::postgres::grants::{
    ACCESS, OTHERS_TABLES, REVOCATIONS, copy_grants_to, drop_default_grants,
};
use crate::postgres::identity::ORIGIN;
use crate::postgres::operator_requests::{DELETIONS, HAS_DELETIONS, NEW_STATE_COLUMN};
use crate::postgres::pool::{Pool, TIMEOUT};
use crate::row_statement::{BatchResult, Check, Claim, PackedRow, RowRequest, Save, read_stamp};

/// The tables of format 1. The index serves only the deletion of empty rows. It has a column of its
/// own, because an index that named `state` would have to be updated at each save.
const TABLES: &str = "
    CREATE TABLE mandoline_store (format integer NOT NULL, id text NOT NULL);
    CREATE TABLE mandoline_jobs (job text PRIMARY KEY, incarnation bytea NOT NULL);
    CREATE TABLE mandoline_state (
        job text NOT NULL,
        key bytea NOT NULL,
        stamp bytea NOT NULL,
        version bytea NOT NULL DEFAULT decode(repeat('00', 24), 'hex'),
        state bytea NOT NULL DEFAULT '',
        used_at timestamptz NOT NULL DEFAULT now(),
        is_empty boolean GENERATED ALWAYS AS (octet_length(state) = 0) STORED,
        PRIMARY KEY (job, key)
    );
    CREATE INDEX ON mandoline_state (job) WHERE is_empty;";
/// These two prepare them for format 2, and do not disturb a task of 0.1.1.
const ALARM_COLUMN: &str = "ALTER TABLE mandoline_state ADD IF NOT EXISTS alarm bigint;";
const ALARM_INDEX: &str = "IF NOT EXISTS mandoline_state_alarms
    ON mandoline_state (job, alarm, key) WHERE alarm IS NOT NULL";
/// An index stays invalid if its concurrent build has failed.
const HAS_INVALID_INDEX: &str = "EXISTS (
    SELECT FROM pg_index WHERE indexrelid = to_regclass('mandoline_state_alarms')
    AND indrelid = 'mandoline_state'::regclass AND NOT indisvalid
)";
/// Turns them into format 2. A patch is compressed already.
const UPGRADE: &str = r"
    LOCK mandoline_jobs IN EXCLUSIVE MODE;
    ALTER TABLE mandoline_state ADD base bytea, ADD patch bytea;
    ALTER TABLE mandoline_state ALTER patch SET STORAGE EXTERNAL;
    UPDATE mandoline_jobs SET incarnation = incarnation || '\x02'::bytea;
    UPDATE mandoline_store SET format = 2;";
/// All statements of all tasks wait behind an upgrade that waits for its lock. This is long enough
/// to make an automatic vacuum give way.
const UPGRADE_LOCK_TIMEOUT: &str = "2s";

/// The time for a statement that reads a whole table.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);

const DEV_JOBS_COLUMNS: &str =
    "job text PRIMARY KEY, incarnation bytea NOT NULL, held_until timestamptz NOT NULL";
const HOLD_FOR_DEV: &str = "
    INSERT INTO mandoline_dev_jobs AS d
    SELECT $1, $2, now() + make_interval(secs => $3) WHERE NOT EXISTS (
        SELECT FROM mandoline_jobs AS j LEFT JOIN mandoline_dev_jobs AS made USING (job)
        WHERE job = $1 AND substring(j.incarnation FOR 8) IS DISTINCT FROM made.incarnation
    )
    ON CONFLICT (job) DO UPDATE SET incarnation = $2, held_until = excluded.held_until
    WHERE d.incarnation = $2 OR d.held_until <= now()
    RETURNING true";

pub(crate) struct Postgres {
    pool: Arc<Pool>,
    format: KnownFormat,
    batches_in_one: Batches,
    batches_in_two: Batches,
    has_deletions_table: AtomicBool,
}

impl Postgres {
    /// Checks the URL, and does not connect yet.
    pub(crate) fn new(url: &str) -> Result<Self, Error> {
        let pool = Pool::new(url)?;
        Ok(Self {
            format: KnownFormat::default(),
            batches_in_one: Batches::new(&pool, Format::One),
            batches_in_two: Batches::new(&pool, Format::Two),
            has_deletions_table: AtomicBool::new(false),
            pool,
        })
    }

    const fn batches(&self, format: Format) -> &Batches {
        match format {
            Format::One => &self.batches_in_one,
            Format::Two => &self.batches_in_two,
        }
    }

    async fn rows(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<tokio_postgres::Row>, Error> {
        Ok(self.pool.query(TIMEOUT, statement, parameters).await?)
    }

    /// Runs a statement that returns at most one row.
    async fn row(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Option<tokio_postgres::Row>, Error> {
        Ok(self.rows(statement, parameters).await?.pop())
    }

    /// Looks only in the store's schema, because the search path may also have another service's.
    async fn has_table(&self, name: &str) -> Result<bool, Error> {
        let query = "
            SELECT FROM pg_class AS wanted JOIN pg_class AS store USING (relnamespace)
            WHERE wanted.oid = to_regclass($1) AND store.oid = to_regclass('mandoline_store')";
        Ok(self.row(query, &[(&name, Type::TEXT)]).await?.is_some())
    }

    /// Creates a table that only some commands need, if it is missing.
    async fn add_table(&self, name: &str, columns: &str) -> Result<(), Error> {
        if self.has_table(name).await? {
            return Ok(());
        }
        // Without the lock, one of two concurrent callers would fail.
        let create = format!(
            "DO $$ BEGIN
                PERFORM pg_advisory_xact_lock(hashtext('mandoline_store'));
                CREATE TABLE {name} ({columns});
                {} {}
            EXCEPTION WHEN duplicate_table THEN NULL;
            END $$",
            drop_default_grants(&[name]),
            copy_grants_to(name)
        );
        self.row(&create, &[]).await.map(drop)
    }
}

#[async_trait::async_trait]
impl Backend for Postgres {
    fn is_local(&self) -> bool {
        false
    }

    async fn may_fail_over_with_loss(&self) -> Result<bool, Error> {
        // A save turns `synchronous_commit = off` on, but keeps `local`.
        let waits_for_nobody = "
            SELECT WHERE current_setting('synchronous_standby_names') = ''
            OR current_setting('synchronous_commit') = 'local'";
        Ok(self.pool.needs_synchronous_standby && self.row(waits_for_nobody, &[]).await?.is_some())
    }

    fn identity(&self) -> Option<DatabaseIdentity> {
        self.pool.identity().newest()
    }

    fn expect_database(&self, recorded: DatabaseIdentity) {
        self.pool.identity().expect(recorded);
    }

    fn unrecorded_database(&self) -> Option<DatabaseIdentity> {
        self.pool.identity().unrecorded()
    }

    async fn format_and_id(&self) -> Result<Option<(i32, String)>, Error> {
        let Some(access) = self.row(ACCESS, &[]).await? else { return Ok(None) };
        match (column(&access, 0)?, column(&access, 1)?) {
            (true, _) => {}
            // The tables are another service's, and this user has a schema for its own.
            (false, false) => return Ok(None),
            (false, true) => return Err(Error::Database(OTHERS_TABLES.to_owned())),
        }
        match self.row("SELECT format, id FROM mandoline_store", &[]).await {
            Ok(Some(row)) => Ok(Some((column(&row, 0)?, column(&row, 1)?))),
            Ok(None) | Err(Error::NoTables) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn create_tables(&self) -> Result<(), Error> {
        // One statement is one transaction. A second caller waits for its lock, and finds the
        // tables.
        let create = format!(
            "DO $$ BEGIN
                PERFORM pg_advisory_xact_lock(hashtext('mandoline_store'));
                {TABLES}
                INSERT INTO mandoline_store VALUES (1, gen_random_uuid());
                {ALARM_COLUMN}
                CREATE INDEX {ALARM_INDEX};
                {UPGRADE}
                {}
            EXCEPTION WHEN duplicate_table THEN NULL;
            END $$",
            drop_default_grants(&["mandoline_store", "mandoline_jobs", "mandoline_state"])
        );
        self.row(&create, &[]).await?;
        // An administrator who now grants the tables to the tasks' user has to find this one too.
        self.add_requests_table().await
    }

    /// The index has to read all rows, so it is built without a lock that would stop the tasks.
    async fn upgrade(&self) -> Result<(), Error> {
        let in_format_1 = |statements: &str| {
            format!(
                "DO $$ BEGIN
                    PERFORM pg_advisory_xact_lock(hashtext('mandoline_store'));
                    PERFORM set_config('lock_timeout', '{UPGRADE_LOCK_TIMEOUT}', true), {DURABLY};
                    IF (SELECT format FROM mandoline_store) = 1 THEN {statements} END IF;
                END $$"
            )
        };
        let if_invalid = |command: &str| format!("IF {HAS_INVALID_INDEX} THEN {command}; END IF;");
        self.add_requests_table().await?;
        let prepare =
            if_invalid("DROP INDEX mandoline_state_alarms") + ALARM_COLUMN + NEW_STATE_COLUMN;
        self.row(&in_format_1(&prepare), &[]).await?;
        let build_index = format!("CREATE INDEX CONCURRENTLY {ALARM_INDEX}");
        self.pool.query(SLOW_TIMEOUT, &build_index, &[]).await?;
        let switch = if_invalid("RAISE 'the index of alarms is not finished: try again'") + UPGRADE;
        self.row(&in_format_1(&switch), &[]).await.map(drop)
    }

    async fn set_id(&self, id: &str) -> Result<bool, Error> {
        let query = format!(
            "UPDATE mandoline_store SET id = $1 WHERE NOT EXISTS (SELECT FROM mandoline_jobs)
            RETURNING {DURABLY}"
        );
        Ok(self.row(&query, &[(&id, Type::TEXT)]).await?.is_some())
    }

    async fn jobs(&self) -> Result<Vec<String>, Error> {
        let rows = self.rows("SELECT job FROM mandoline_jobs ORDER BY job", &[]).await?;
        rows.iter().map(|row| column(row, 0)).collect()
    }

    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT incarnation FROM mandoline_jobs WHERE job = $1";
        self.row(query, &[(&job, Type::TEXT)]).await?.map(|row| column(&row, 0)).transpose()
    }

    async fn rebind(&self, job: &str, before: Option<&[u8]>, to: &[u8]) -> Result<bool, Error> {
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&before, Type::BYTEA), (&to, Type::BYTEA)];
        let query = format!(
            r"INSERT INTO mandoline_jobs AS j
            SELECT $1, CASE format WHEN 1 THEN $3 ELSE $3 || '\x02'::bytea END FROM mandoline_store
            ON CONFLICT (job) DO UPDATE SET incarnation = excluded.incarnation
            WHERE j.incarnation = $2
            RETURNING {DURABLY}"
        );
        Ok(self.row(&query, &parameters).await?.is_some())
    }

    async fn hold_for_dev(
        &self,
        job: &str,
        by: Incarnation,
        hold: Duration,
    ) -> Result<bool, Error> {
        self.add_table("mandoline_dev_jobs", DEV_JOBS_COLUMNS).await?;
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&&by[..], Type::BYTEA), (&hold.as_secs_f64(), Type::FLOAT8)];
        Ok(self.row(HOLD_FOR_DEV, &parameters).await?.is_some())
    }

    async fn highest_stamp(&self, job: &str) -> Result<Option<Stamp>, Error> {
        let query = "SELECT stamp FROM mandoline_state WHERE job = $1 ORDER BY stamp DESC LIMIT 1";
        // This reads all rows of the job, and only an operator waits for it.
        let rows = self.pool.query(SLOW_TIMEOUT, query, &[(&job, Type::TEXT)]).await?;
        rows.first().map(|row| read_stamp(column(row, 0)?)).transpose()
    }

    async fn prepare(&self, format: Format) -> Result<(), Error> {
        self.batches(format).prepare().await?;
        self.format.set(format);
        Ok(())
    }

    async fn claim(
        &self,
        job: &str,
        batch: &[RowRequest<Claim>],
    ) -> BatchResult<Option<PackedRow>> {
        self.batches(self.format.current()).claim(job, batch).await
    }

    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<SaveVerdict> {
        // If the format has fallen since a state was packed, its save has to fail.
        let is_plain = batch.iter().all(|it| matches!(it.statement.content, RowContent::Plain(_)));
        let format = if is_plain { self.format.current() } else { Format::Two };
        self.batches(format).save(job, batch).await
    }

    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        self.batches(self.format.current()).check(job, batch).await
    }

    async fn alarms_after(
        &self,
        job: &str,
        time: i64,
        key: &[u8],
    ) -> Result<Vec<(i64, Vec<u8>)>, Error> {
        let query = format!(
            "SELECT alarm, key FROM mandoline_state
            WHERE job = $1 AND alarm IS NOT NULL AND (alarm, key) > ($2, $3)
            ORDER BY alarm, key LIMIT {ALARM_PAGE_ROWS}"
        );
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&time, Type::INT8), (&key, Type::BYTEA)];
        let rows = self.rows(&query, &parameters).await?;
        rows.iter().map(|row| Ok((column(row, 0)?, column(row, 1)?))).collect()
    }

    async fn poll(&self, job: &str) -> Result<Poll, Error> {
        let poll = async |more: &str, parameters: &[Parameter<'_>]| {
            let query = format!(
                "SELECT tableoid::bigint, format, {more}, {ORIGIN} FROM mandoline_store AS s"
            );
            self.row(&query, parameters).await?.ok_or(Error::NoTables)
        };
        let read = |row: &tokio_postgres::Row, deletions| {
            // The table's OID changes if the tables are created again or restored.
            let epoch = column::<i64>(row, 3)? ^ column::<i64>(row, 0)?.rotate_left(32);
            Ok(Poll { epoch, format: column(row, 1)?, deletions })
        };
        if !self.has_deletions_table.load(Ordering::Relaxed) {
            let row = poll(HAS_DELETIONS, &[]).await?;
            if !column::<bool>(&row, 2)? {
                return read(&row, Vec::new());
            }
        }
        let row = poll(DELETIONS, &[(&job, Type::TEXT)]).await;
        self.has_deletions_table.store(row.is_ok(), Ordering::Relaxed);
        let row = row?;
        read(&row, column(&row, 2)?)
    }

    async fn probe(&self, job: &str) -> Result<(), Error> {
        let query = format!(
            "UPDATE mandoline_jobs SET incarnation = incarnation WHERE job = $1
            RETURNING {DURABLY}, {ORIGIN}"
        );
        self.row(&query, &[(&job, Type::TEXT)]).await.map(drop)
    }

    /// `FOR UPDATE` checks the conditions again for a row that a task has just saved. A row with a
    /// base and no bytes is damaged, and must not come back as an empty one.
    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error> {
        let query = format!(
            "DELETE FROM mandoline_state WHERE job = $1 AND key = ANY (ARRAY (
                SELECT key FROM mandoline_state
                WHERE job = $1 AND is_empty AND {} AND used_at < now() - interval '1 day'
                LIMIT $2 FOR UPDATE SKIP LOCKED
            ))
            RETURNING true",
            self.format.current().choose("true", "base IS NULL")
        );
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&i64::from(DELETE_ROWS_MAX), Type::INT8)];
        Ok(self.rows(&query, &parameters).await?.len() as u64)
    }

    async fn read_row(&self, job: &str, key: &[u8]) -> Result<Option<PackedRow>, Error> {
        let columns = packed_columns(self.format.current());
        let query = format!("SELECT {columns} FROM mandoline_state WHERE job = $1 AND key = $2");
        let row = self.row(&query, &[(&job, Type::TEXT), (&key, Type::BYTEA)]).await?;
        row.as_ref().map(read_packed).transpose()
    }

    async fn sample(&self, job: &str, count: u32) -> Result<Vec<PackedRow>, Error> {
        let query = format!(
            "SELECT * FROM (
                SELECT {} FROM mandoline_state
                WHERE job = $1 AND octet_length(state) BETWEEN 1 AND $2 LIMIT $3
            ) AS first ORDER BY random() LIMIT $4",
            packed_columns(self.format.current())
        );
        let [bytes, among, count] = [SAMPLE_STATE_MAX_BYTES, SAMPLE_AMONG, count].map(i64::from);
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&bytes, Type::INT8), (&among, Type::INT8), (&count, Type::INT8)];
        self.rows(&query, &parameters).await?.iter().map(read_packed).collect()
    }

    async fn revocations(&self) -> Result<Vec<String>, Error> {
        self.rows(REVOCATIONS, &[]).await?.iter().map(|row| column(row, 0)).collect()
    }

    async fn request_change(&self, job: &str, key: &[u8], state: &[u8]) -> Result<bool, Error> {
        self.add_request(job, key, state).await
    }

    async fn has_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error> {
        let query = "SELECT FROM mandoline_deletions WHERE job = $1 AND key = $2";
        Ok(self.has_table("mandoline_deletions").await?
            && self.row(query, &[(&job, Type::TEXT), (&key, Type::BYTEA)]).await?.is_some())
    }

    async fn withdraw_deletion(&self, job: &str, key: &[u8]) -> Result<bool, Error> {
        let query = "DELETE FROM mandoline_deletions WHERE job = $1 AND key = $2 RETURNING true";
        Ok(self.row(query, &[(&job, Type::TEXT), (&key, Type::BYTEA)]).await?.is_some())
    }

    async fn carry_out(
        &self,
        job: &str,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<i64>,
    ) -> Result<(), Error> {
        self.carry_out_request(job, key, stamp, alarm).await
    }
}

fn column<'a, T: FromSql<'a>>(row: &'a tokio_postgres::Row, index: usize) -> Result<T, Error> {
    row.try_get(index).map_err(|error| Failure::Driver(error).into())
}
