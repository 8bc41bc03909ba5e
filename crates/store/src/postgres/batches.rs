//! The statements for many keys at once.
//!
//! None of them waits for a locked row. To plan one costs more than to run it, and a pooler in
//! transaction mode breaks prepared statements. So they also exist as functions of PL/pgSQL, which
//! keeps their plans.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::backend::read_stamp;
use crate::postgres::connection::Parameter;
use crate::postgres::failure::Failure;
use crate::postgres::pool::{Pool, TIMEOUT};
use crate::row_statement::{BatchResult, Check, Claim, RowOutcome, RowRequest, Save};

/// A batch gets this much more time for each MiB of state, which is enough for 10 Mbit/s.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);

/// An expression that makes its transaction wait for the disk, even if the server or the role has
/// `synchronous_commit = off`. It keeps any other setting, such as `remote_apply`. It also makes
/// sure that the server sends its warning if the commit is only local.
macro_rules! durably {
    () => {
        "concat(
            CASE current_setting('synchronous_commit')
                WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END,
            CASE current_setting('client_min_messages')
                WHEN 'error' THEN set_config('client_min_messages', 'warning', true) END
        )"
    };
}
pub(super) use durably;

/// A statement, and the function that has it as its body. Tasks of several versions share a
/// database, so a changed body needs a new name.
struct BatchStatement {
    function: &'static str,
    parameters: &'static str,
    columns: &'static str,
    call: &'static str,
    body: &'static str,
}

/// Returns a row for each key: true if it is saved, false if refused, or null if it is locked.
const SAVE: BatchStatement = BatchStatement {
    function: "mandoline_save",
    parameters: "text, bytea[], bytea[], bytea[]",
    columns: "is_saved boolean, settings text",
    call: "SELECT * FROM mandoline_save($1, $2, $3, $4)",
    body: concat!(
        "WITH batch AS MATERIALIZED (
            SELECT b.*, free.tableoid AS part, free.ctid AS place, free.stamp > b.stamp AS is_fenced
            FROM unnest($2, $3, $4) WITH ORDINALITY AS b (key, stamp, state, number)
            LEFT JOIN LATERAL (
                SELECT tableoid, ctid, stamp FROM mandoline_state WHERE job = $1 AND key = b.key
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS free ON true
        ), saved AS (
            UPDATE mandoline_state AS s
            SET stamp = b.stamp, version = b.stamp, state = b.state, used_at = now()
            FROM batch AS b WHERE s.tableoid = b.part AND s.ctid = b.place AND s.stamp <= b.stamp
            RETURNING number
        )
        SELECT CASE
            WHEN number IN (SELECT number FROM saved) THEN true
            WHEN is_fenced THEN false
            WHEN (SELECT 1 FROM mandoline_state WHERE job = $1 AND key = b.key) IS NULL THEN false
        END, ",
        durably!(),
        " FROM batch AS b ORDER BY number"
    ),
};

/// Returns a row for each key: whether it is refused, the size of its state, and the version and
/// the state if it is claimed.
///
/// An insert has to wait if another transaction inserts the same key. So inserts have a short
/// timeout, and go in the order of their keys, which avoids deadlocks.
const CLAIM: BatchStatement = BatchStatement {
    function: "mandoline_claim",
    parameters: "text, bytea[], bytea[], bigint[]",
    columns: "is_refused boolean, size bigint, row_version bytea, row_state bytea, settings text",
    call: "SELECT * FROM mandoline_claim($1, $2, $3, $4)",
    body: concat!(
        "WITH batch AS MATERIALIZED (
            SELECT b.*, binding.is_bound, seen.bytes, free.tableoid AS part, free.ctid AS place,
                free.stamp > b.stamp AS is_fenced, set_config('lock_timeout', '200ms', true)
            FROM unnest($2, $3, $4) WITH ORDINALITY AS b (key, stamp, room, number)
            CROSS JOIN LATERAL (
                SELECT substring(b.stamp FOR 8) IN (
                    SELECT incarnation FROM mandoline_jobs WHERE job = $1
                ) AS is_bound
            ) AS binding
            LEFT JOIN LATERAL (
                SELECT octet_length(state)::bigint AS bytes FROM mandoline_state
                WHERE job = $1 AND key = b.key LIMIT 1
            ) AS seen ON true
            LEFT JOIN LATERAL (
                SELECT tableoid, ctid, stamp FROM mandoline_state
                WHERE job = $1 AND key = b.key AND is_bound AND bytes <= room
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS free ON true
        ), updated AS (
            UPDATE mandoline_state AS s SET stamp = b.stamp, used_at = now()
            FROM batch AS b WHERE s.tableoid = b.part AND s.ctid = b.place AND s.stamp <= b.stamp
            RETURNING s.key, s.version, s.state
        ), inserted AS (
            INSERT INTO mandoline_state (job, key, stamp)
            SELECT $1, key, stamp FROM batch WHERE is_bound AND bytes IS NULL ORDER BY key
            ON CONFLICT DO NOTHING
            RETURNING key, version, state
        )
        SELECT NOT is_bound OR is_fenced IS TRUE, bytes, version, state, ",
        durably!(),
        " FROM batch LEFT JOIN (TABLE updated UNION ALL TABLE inserted) AS claimed USING (key)
        ORDER BY number"
    ),
};

const CHECK: &str = "
    SELECT (SELECT version FROM mandoline_state WHERE job = $1 AND key = b.key)
    FROM unnest($2) WITH ORDINALITY AS b (key, number) ORDER BY number";

/// Returns whether both functions exist, and whether the user could create them. A function of
/// anybody but the tables' owner does not count, because it would get all state.
const FUNCTIONS: &str = "
    SELECT (
        SELECT count(*) = 2 FROM pg_proc
        WHERE oid IN (to_regprocedure($1), to_regprocedure($2)) AND proowner = relowner
        AND pronamespace = relnamespace AND has_function_privilege(oid, 'EXECUTE')
    ), pg_get_userbyid(relowner) = current_user AND has_schema_privilege(relnamespace, 'CREATE')
        AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
    FROM pg_class WHERE oid = to_regclass('mandoline_state')";

/// Sends batches.
pub(super) struct Batches {
    pool: Arc<Pool>,
    has_functions: AtomicBool,
}

impl Batches {
    pub(super) const fn new(pool: Arc<Pool>) -> Self {
        Self { pool, has_functions: AtomicBool::new(false) }
    }

    /// Looks for the functions, and creates them if it may. Batches also work without them.
    pub(super) async fn prepare(&self) -> Result<(), Failure> {
        let (mut exist, may_create) = self.find_functions().await?;
        if !exist && may_create {
            // Without the lock, one of two concurrent callers would fail.
            let create = format!(
                "DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('mandoline_store')); {} {} END $$",
                SAVE.definition(),
                CLAIM.definition()
            );
            // A provider may forbid functions, which the next query shows.
            drop(self.pool.query(TIMEOUT, &create, &[]).await);
            (exist, _) = self.find_functions().await?;
        }
        self.has_functions.store(exist, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn save(&self, job: &str, batch: &[RowRequest<Save>]) -> BatchResult<bool> {
        let stamps = stamps(batch, |it| it.stamp);
        let states: Vec<&[u8]> = batch.iter().map(|it| &it.statement.state[..]).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&keys(batch), Type::BYTEA_ARRAY),
            (&stamps, Type::BYTEA_ARRAY),
            (&states, Type::BYTEA_ARRAY),
        ];
        let rows = self.run(&SAVE, timeout_of(batch), &parameters).await?;
        outcomes(&rows, |row| {
            let is_saved: Option<bool> = row.try_get(0)?;
            Ok(is_saved.map_or(RowOutcome::Locked, |it| RowOutcome::Done(Ok(it))))
        })
    }

    pub(super) async fn claim(
        &self,
        job: &str,
        batch: &[RowRequest<Claim>],
    ) -> BatchResult<Option<Row>> {
        let stamps = stamps(batch, |it| it.0);
        let room: Vec<i64> = batch.iter().map(|it| it.room_bytes() as i64).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&keys(batch), Type::BYTEA_ARRAY),
            (&stamps, Type::BYTEA_ARRAY),
            (&room, Type::INT8_ARRAY),
        ];
        let rows = self.run(&CLAIM, timeout_of(batch), &parameters).await?;
        outcomes(rows.iter().zip(room), |(row, room)| {
            let is_refused: bool = row.try_get(0)?;
            let size: Option<i64> = row.try_get(1)?;
            Ok(match (row.try_get(2)?, size) {
                (Some(version), _) => {
                    let state = Bytes::copy_from_slice(row.try_get(3)?);
                    RowOutcome::Done(
                        read_stamp(version).map(|version| Some(Row { version, state })),
                    )
                }
                (None, _) if is_refused => RowOutcome::Done(Ok(None)),
                (None, Some(size)) if size > room => RowOutcome::Larger(size as usize),
                (None, _) => RowOutcome::Locked,
            })
        })
    }

    pub(super) async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&keys(batch), Type::BYTEA_ARRAY)];
        outcomes(self.pool.query(TIMEOUT, CHECK, &parameters).await?, |row| {
            let version: Option<&[u8]> = row.try_get(0)?;
            Ok(RowOutcome::Done(version.map_or(Ok(Stamp::ZERO), read_stamp)))
        })
    }

    async fn find_functions(&self) -> Result<(bool, bool), Failure> {
        let parameters: [Parameter<'_>; _] =
            [(&SAVE.signature(), Type::TEXT), (&CLAIM.signature(), Type::TEXT)];
        let rows = self.pool.query(TIMEOUT, FUNCTIONS, &parameters).await?;
        rows.first().map_or(Ok((false, false)), |row| Ok((row.try_get(0)?, row.try_get(1)?)))
    }

    async fn run(
        &self,
        statement: &BatchStatement,
        limit: Duration,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<tokio_postgres::Row>, Failure> {
        if self.has_functions.load(Ordering::Relaxed) {
            match self.pool.query(limit, statement.call, parameters).await {
                // A schema tool has dropped it, or a replica that lags was promoted.
                Err(failure) if failure.code() == Some(&SqlState::UNDEFINED_FUNCTION) => {
                    self.has_functions.store(false, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        self.pool.query(limit, statement.body, parameters).await
    }
}

impl BatchStatement {
    fn signature(&self) -> String {
        format!("{}({})", self.function, self.parameters)
    }

    /// A kept plan must not depend on the size of the table, which is tiny at first. The cost that
    /// forbids a scan would make the server compile the plan each time, so that is off too.
    fn definition(&self) -> String {
        format!(
            "BEGIN CREATE FUNCTION {} RETURNS TABLE ({}) LANGUAGE plpgsql
            SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off
            AS $body$ BEGIN RETURN QUERY {}; END $body$;
            EXCEPTION WHEN duplicate_function THEN NULL; END;",
            self.signature(),
            self.columns,
            self.body
        )
    }
}

fn keys<S>(batch: &[RowRequest<S>]) -> Vec<&[u8]> {
    batch.iter().map(|it| &it.key[..]).collect()
}

fn stamps<S>(batch: &[RowRequest<S>], stamp: impl Fn(&S) -> Stamp) -> Vec<Vec<u8>> {
    batch.iter().map(|it| stamp(&it.statement).to_be_bytes().to_vec()).collect()
}

fn timeout_of<S>(batch: &[RowRequest<S>]) -> Duration {
    let bytes: usize = batch.iter().map(|it| it.state_bytes).sum();
    TIMEOUT + TIMEOUT_PER_MIB.mul_f64(bytes as f64 / f64::from(1 << 20))
}

fn outcomes<R, T>(
    rows: impl IntoIterator<Item = R>,
    read: impl Fn(R) -> Result<RowOutcome<T>, Failure>,
) -> BatchResult<T> {
    Ok(rows.into_iter().map(read).collect::<Result<_, _>>()?)
}
