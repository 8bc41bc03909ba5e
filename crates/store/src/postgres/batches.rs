//! Sends batches, by the functions of `batch_sql` if the database has them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use mandoline_core::owner::row_layout::{ColumnChange, SaveVerdict};
use mandoline_core::owner::stamp::Stamp;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::format::Format;
use crate::postgres::batch_sql::BatchStatement;
use crate::postgres::connection::Parameter;
use crate::postgres::failure::Failure;
use crate::postgres::identity::ORIGIN;
use crate::postgres::pool::{Pool, TIMEOUT};
use crate::row_statement::{
    BatchResult, Check, Claim, PackedRow, RowOutcome, RowRequest, Save, read_stamp,
};

/// A batch gets this much more time for each MiB of state, which is enough for 10 Mbit/s.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);

static CHECK: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT (SELECT version FROM mandoline_state WHERE job = $1 AND key = b.key), {ORIGIN}
        FROM unnest($2) WITH ORDINALITY AS b (key, number) ORDER BY number"
    )
});

/// Returns whether all functions exist, and whether the user could create them. A function of
/// anybody but the tables' owner does not count, because it would get all state.
const FUNCTIONS: &str = "
    SELECT (
        SELECT count(*) = cardinality($1) FROM pg_proc
        WHERE oid IN (SELECT to_regprocedure(unnest($1))) AND proowner = relowner
        AND pronamespace = relnamespace AND has_function_privilege(oid, 'EXECUTE')
    ), pg_get_userbyid(relowner) = current_user AND has_schema_privilege(relnamespace, 'CREATE')
        AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
    FROM pg_class WHERE oid = to_regclass('mandoline_state')";

/// Sends the batches of one format.
pub(super) struct Batches {
    pool: Arc<Pool>,
    save: BatchStatement,
    save_one: BatchStatement,
    claim: BatchStatement,
    has_functions: AtomicBool,
}

impl Batches {
    pub(super) fn new(pool: &Arc<Pool>, format: Format) -> Self {
        Self {
            pool: Arc::clone(pool),
            save: BatchStatement::save(format),
            save_one: BatchStatement::save_one(format),
            claim: BatchStatement::claim(format),
            has_functions: AtomicBool::new(false),
        }
    }

    /// Looks for the functions, and creates them if it may. Batches also work without them.
    pub(super) async fn prepare(&self) -> Result<(), Failure> {
        let (mut exist, may_create) = self.find_functions().await?;
        if !exist && may_create {
            // Without the lock, one of two concurrent callers would fail.
            let create = format!(
                "DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('mandoline_store')); {} END $$",
                self.statements().map(BatchStatement::definition).concat()
            );
            // A provider may forbid functions, which the next query shows.
            drop(self.pool.query(TIMEOUT, &create, &[]).await);
            (exist, _) = self.find_functions().await?;
        }
        self.has_functions.store(exist, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn save(
        &self,
        job: &str,
        batch: &[RowRequest<Save>],
    ) -> BatchResult<SaveVerdict> {
        if let [request] = batch
            && self.try_save_alone(job, request).await?
        {
            return Ok(vec![RowOutcome::Done(Ok(SaveVerdict::Saved))]);
        }

        let change = |Save { stamp, content, .. }: &Save| content.clone().into_change(*stamp);
        let changes: Vec<_> = batch.iter().map(|it| change(&it.statement)).collect();
        let states: Vec<_> = changes.iter().map(|it| it.state.as_deref()).collect();
        let bases: Vec<_> = changes.iter().map(|it| it.base.map(stamp_bytes)).collect();
        let patches: Vec<_> = changes.iter().map(|it| it.patch.as_deref()).collect();
        let alarms: Vec<_> = batch.iter().map(|it| it.statement.alarm_parameter()).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&keys(batch), Type::BYTEA_ARRAY),
            (&stamps(batch, |it| it.stamp), Type::BYTEA_ARRAY),
            (&states, Type::BYTEA_ARRAY),
            (&bases, Type::BYTEA_ARRAY),
            (&patches, Type::BYTEA_ARRAY),
            (&alarms, Type::INT8_ARRAY),
            (&batch.iter().map(|it| it.statement.saved_at).max(), Type::INT8),
        ];
        let rows = self.run(&self.save, timeout_of(batch), &parameters).await?;
        outcomes(&rows, |row| {
            Ok(match (row.try_get(0)?, row.try_get(1)?) {
                (Some(true), _) => RowOutcome::Done(Ok(SaveVerdict::Saved)),
                (Some(false), _) => RowOutcome::Done(Ok(SaveVerdict::Refused)),
                (None, true) => RowOutcome::Done(Ok(SaveVerdict::LacksBase)),
                (None, false) => RowOutcome::Locked,
            })
        })
    }

    pub(super) async fn claim(
        &self,
        job: &str,
        batch: &[RowRequest<Claim>],
    ) -> BatchResult<Option<PackedRow>> {
        let room: Vec<i64> = batch.iter().map(|it| it.room_bytes() as i64).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&keys(batch), Type::BYTEA_ARRAY),
            (&stamps(batch, |it| it.0), Type::BYTEA_ARRAY),
            (&room, Type::INT8_ARRAY),
        ];
        let rows = self.run(&self.claim, timeout_of(batch), &parameters).await?;
        outcomes(rows.iter().zip(&room), |(row, room)| {
            let version: Option<&[u8]> = row.try_get(0)?;
            let is_refused: bool = row.try_get(5)?;
            let size: Option<i64> = row.try_get(6)?;
            Ok(match (version, size) {
                (Some(_), _) => RowOutcome::Done(read_packed(row).map(Some)),
                (None, _) if is_refused => RowOutcome::Done(Ok(None)),
                (None, Some(size)) if size > *room => RowOutcome::Larger(size as usize),
                (None, _) => RowOutcome::Locked,
            })
        })
    }

    pub(super) async fn check(&self, job: &str, batch: &[RowRequest<Check>]) -> BatchResult<Stamp> {
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&keys(batch), Type::BYTEA_ARRAY)];
        outcomes(self.pool.query(TIMEOUT, &CHECK, &parameters).await?, |row| {
            let version: Option<&[u8]> = row.try_get(0)?;
            Ok(RowOutcome::Done(version.map_or(Ok(Stamp::ZERO), read_stamp)))
        })
    }

    /// Returns false if the key is not saved, for whatever reason.
    async fn try_save_alone(&self, job: &str, request: &RowRequest<Save>) -> Result<bool, Failure> {
        let Save { stamp, content, .. } = request.statement.clone();
        let ColumnChange { state, base, patch } = content.into_change(stamp);
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&&request.key[..], Type::BYTEA),
            (&stamp_bytes(stamp), Type::BYTEA),
            (&state.as_deref(), Type::BYTEA),
            (&base.map(stamp_bytes), Type::BYTEA),
            (&patch.as_deref(), Type::BYTEA),
            (&request.statement.alarm_parameter(), Type::INT8),
            (&request.statement.saved_at, Type::INT8),
        ];
        let limit = timeout_of(std::slice::from_ref(request));
        Ok(!self.run(&self.save_one, limit, &parameters).await?.is_empty())
    }

    const fn statements(&self) -> [&BatchStatement; 3] {
        [&self.save, &self.save_one, &self.claim]
    }

    async fn find_functions(&self) -> Result<(bool, bool), Failure> {
        let signatures = self.statements().map(|it| &it.signature);
        let rows =
            self.pool.query(TIMEOUT, FUNCTIONS, &[(&&signatures[..], Type::TEXT_ARRAY)]).await?;
        rows.first().map_or(Ok((false, false)), |row| Ok((row.try_get(0)?, row.try_get(1)?)))
    }

    async fn run(
        &self,
        statement: &BatchStatement,
        limit: Duration,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        if self.has_functions.load(Ordering::Relaxed) {
            match self.pool.query(limit, &statement.call, parameters).await {
                // A schema tool has dropped it, or a replica that lags was promoted.
                Err(failure) if failure.code() == Some(&SqlState::UNDEFINED_FUNCTION) => {
                    self.has_functions.store(false, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        self.pool.query(limit, &statement.body, parameters).await
    }
}

/// Reads a row that begins with the columns of `packed_columns`.
pub(super) fn read_packed(row: &Row) -> Result<PackedRow, Error> {
    let read = || {
        let (version, state) = (row.try_get(0)?, row.try_get(1)?);
        Ok(PackedRow::new(version, state, row.try_get(2)?, row.try_get(3)?, row.try_get(4)?))
    };
    read().map_err(|failure: Failure| Error::from(failure))?
}

fn keys<S>(batch: &[RowRequest<S>]) -> Vec<&[u8]> {
    batch.iter().map(|it| &it.key[..]).collect()
}

fn stamps<S>(batch: &[RowRequest<S>], stamp: impl Fn(&S) -> Stamp) -> Vec<Vec<u8>> {
    batch.iter().map(|it| stamp_bytes(stamp(&it.statement))).collect()
}

fn stamp_bytes(stamp: Stamp) -> Vec<u8> {
    stamp.to_be_bytes().to_vec()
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
