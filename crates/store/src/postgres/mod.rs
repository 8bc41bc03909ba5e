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
mod pool;
mod batches;
mod grants;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::Row;
use tokio_postgres::types::{FromSql, Type};

use crate::backend::{
    Backend, DELETE_ROWS_MAX, DELETION_TIMEOUT, FORMAT, Incarnation, SAMPLE_AMONG,
    SAMPLE_STATE_MAX_BYTES, read_stamp,
};
use crate::error::Error;
use crate::postgres::batches::{Batches, durably};
use crate::postgres::connection::Parameter;
use crate::postgres::failure::Failure;
use crate::postgres::grants::{
    ACCESS, OTHERS_TABLES, REVOCATIONS, copy_grants_to, drop_default_grants,
};
use crate::postgres::pool::{Pool, TIMEOUT};
use crate::row_statement::{BatchResult, Check, Claim, RowRequest, Save};

/// The index serves only the deletion of empty rows. It has a column of its own, because an index
/// that named `state` would have to be updated at each save.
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

/// The time for a statement that reads a whole table.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);

const REBIND: &str = concat!(
    "INSERT INTO mandoline_jobs AS j VALUES ($1, $3)
    ON CONFLICT (job) DO UPDATE SET incarnation = $3 WHERE j.incarnation = $2
    RETURNING ",
    durably!()
);
/// `FOR UPDATE` checks the conditions again for a row that a task has just saved.
const DELETE_EMPTY_ROWS: &str = "
    DELETE FROM mandoline_state WHERE job = $1 AND key = ANY (ARRAY (
        SELECT key FROM mandoline_state
        WHERE job = $1 AND is_empty AND used_at < now() - interval '1 day'
        LIMIT $2 FOR UPDATE SKIP LOCKED
    ))
    RETURNING true";
const SAMPLE: &str = "
    SELECT state FROM (
        SELECT state FROM mandoline_state
        WHERE job = $1 AND octet_length(state) BETWEEN 1 AND $2 LIMIT $3
    ) AS first ORDER BY random() LIMIT $4";
const DELETIONS_COLUMNS: &str =
    "job text, key bytea, expires timestamptz NOT NULL, PRIMARY KEY (job, key)";
const REQUEST_DELETION: &str = "
    INSERT INTO mandoline_deletions VALUES ($1, $2, now() + make_interval(secs => $3))
    ON CONFLICT (job, key) DO UPDATE SET expires = excluded.expires";
/// The lock on the request makes this exclude its withdrawal.
const DELETE: &str = concat!(
    "WITH request AS (
        SELECT FROM mandoline_deletions AS d JOIN mandoline_jobs USING (job)
        WHERE job = $1 AND key = $2 AND expires > now() AND incarnation = substring($3 FOR 8)
        FOR UPDATE OF d
    ), deleted AS (
        UPDATE mandoline_state SET stamp = $3, version = $3, state = '', used_at = now()
        WHERE job = $1 AND key = $2 AND stamp <= $3 AND EXISTS (SELECT FROM request)
        RETURNING true
    )
    DELETE FROM mandoline_deletions WHERE job = $1 AND key = $2 AND EXISTS (SELECT FROM deleted)
    RETURNING ",
    durably!()
);
const DEV_JOBS_COLUMNS: &str =
    "job text PRIMARY KEY, incarnation bytea NOT NULL, held_until timestamptz NOT NULL";
const HOLD_FOR_DEV: &str = "
    INSERT INTO mandoline_dev_jobs AS d
    SELECT $1, $2, now() + make_interval(secs => $3) WHERE NOT EXISTS (
        SELECT FROM mandoline_jobs AS j LEFT JOIN mandoline_dev_jobs AS made USING (job)
        WHERE job = $1 AND j.incarnation IS DISTINCT FROM made.incarnation
    )
    ON CONFLICT (job) DO UPDATE SET incarnation = $2, held_until = excluded.held_until
    WHERE d.incarnation = $2 OR d.held_until <= now()
    RETURNING true";
/// The start of the server changes with each restart and each failover, also behind a pooler. The
/// id changes if the tables are dropped and created again.
macro_rules! epoch {
    () => {
        "(extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint # hashtext(id)"
    };
}
const POLL: &str = concat!(
    "SELECT ",
    epoch!(),
    ", ARRAY (SELECT key FROM mandoline_deletions WHERE job = $1 AND expires > now())
    FROM mandoline_store"
);
/// A store of 0.1.1 lacks that table until its first deletion. This also says whether it has come.
const POLL_WITHOUT_DELETIONS: &str = concat!(
    "SELECT ",
    epoch!(),
    ", EXISTS (
        SELECT FROM pg_class AS wanted JOIN pg_class AS store USING (relnamespace)
        WHERE wanted.oid = to_regclass('mandoline_deletions') AND store.oid = s.tableoid
    ) FROM mandoline_store AS s"
);

pub(crate) struct Postgres {
    pool: Arc<Pool>,
    batches: Batches,
    has_deletions_table: AtomicBool,
}

impl Postgres {
    /// Checks the URL, and does not connect yet.
    pub(crate) fn new(url: &str) -> Result<Self, Error> {
        let pool = Pool::new(url)?;
        let batches = Batches::new(Arc::clone(&pool));
        Ok(Self { pool, batches, has_deletions_table: AtomicBool::new(false) })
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

    async fn identity(&self) -> Result<Option<(i32, String)>, Error> {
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
                INSERT INTO mandoline_store VALUES ({FORMAT}, gen_random_uuid());
                {}
            EXCEPTION WHEN duplicate_table THEN NULL;
            END $$",
            drop_default_grants(&["mandoline_store", "mandoline_jobs", "mandoline_state"])
        );
        self.row(&create, &[]).await?;
        // An administrator who now grants the tables to the tasks' user has to find this one too.
        self.add_table("mandoline_deletions", DELETIONS_COLUMNS).await
    }

    async fn binding(&self, job: &str) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT incarnation FROM mandoline_jobs WHERE job = $1";
        self.row(query, &[(&job, Type::TEXT)]).await?.map(|row| column(&row, 0)).transpose()
    }

    async fn rebind(
        &self,
        job: &str,
        before: Option<&[u8]>,
        to: Incarnation,
    ) -> Result<bool, Error> {
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&before, Type::BYTEA), (&&to[..], Type::BYTEA)];
        Ok(self.row(REBIND, &parameters).await?.is_some())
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

    async fn prepare(&self) -> Result<(), Error> {
        Ok(self.batches.prepare().await?)
    }

    async fn claim(&self, job: &str, batch: &[RowRequest<Claim>]) -> BatchResult<Option<Row>> {
        self.batches.claim(job, batch).await
    }

    async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<bool> {
        self.batches.save(job, batch).await
    }

    async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        self.batches.check(job, batch).await
    }

    async fn poll(&self, job: &str) -> Result<(i64, Vec<Vec<u8>>), Error> {
        if !self.has_deletions_table.load(Ordering::Relaxed) {
            let row = self.row(POLL_WITHOUT_DELETIONS, &[]).await?.ok_or(Error::NoTables)?;
            if !column::<bool>(&row, 1)? {
                return Ok((column(&row, 0)?, Vec::new()));
            }
        }
        let row = self.row(POLL, &[(&job, Type::TEXT)]).await;
        self.has_deletions_table.store(row.is_ok(), Ordering::Relaxed);
        let row = row?.ok_or(Error::NoTables)?;
        Ok((column(&row, 0)?, column(&row, 1)?))
    }

    async fn delete_empty_rows(&self, job: &str) -> Result<u64, Error> {
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&i64::from(DELETE_ROWS_MAX), Type::INT8)];
        Ok(self.rows(DELETE_EMPTY_ROWS, &parameters).await?.len() as u64)
    }

    async fn state(&self, job: &str, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let query = "SELECT state FROM mandoline_state WHERE job = $1 AND key = $2";
        let row = self.row(query, &[(&job, Type::TEXT), (&key, Type::BYTEA)]).await?;
        row.map(|row| column(&row, 0)).transpose()
    }

    async fn sample(&self, job: &str, count: u32) -> Result<Vec<Vec<u8>>, Error> {
        let [bytes, among, count] = [SAMPLE_STATE_MAX_BYTES, SAMPLE_AMONG, count].map(i64::from);
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&bytes, Type::INT8), (&among, Type::INT8), (&count, Type::INT8)];
        self.rows(SAMPLE, &parameters).await?.iter().map(|row| column(row, 0)).collect()
    }

    async fn revocations(&self) -> Result<Vec<String>, Error> {
        self.rows(REVOCATIONS, &[]).await?.iter().map(|row| column(row, 0)).collect()
    }

    async fn request_deletion(&self, job: &str, key: &[u8]) -> Result<(), Error> {
        self.add_table("mandoline_deletions", DELETIONS_COLUMNS).await?;
        let seconds = DELETION_TIMEOUT.as_secs_f64();
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&key, Type::BYTEA), (&seconds, Type::FLOAT8)];
        self.row(REQUEST_DELETION, &parameters).await.map(drop)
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

    async fn delete(&self, job: &str, key: &[u8], stamp: Stamp) -> Result<(), Error> {
        let stamp = &stamp.to_be_bytes()[..];
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&key, Type::BYTEA), (&stamp, Type::BYTEA)];
        self.row(DELETE, &parameters).await.map(drop)
    }
}

fn column<'a, T: FromSql<'a>>(row: &'a tokio_postgres::Row, index: usize) -> Result<T, Error> {
    row.try_get(index).map_err(|error| Failure::Driver(error).into())
}
