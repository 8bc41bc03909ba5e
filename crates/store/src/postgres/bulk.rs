//! The statements that go through all rows of a job.

use mandoline_core::owner::stamp::Stamp;
use tokio_postgres::types::Type;

use crate::bulk_statements::{BulkStatements, PAGE_ROWS, RowHead, SavedKey, page_end_query};
use crate::error::Error;
use crate::postgres::batch_sql::{DURABLY, packed_columns};
use crate::postgres::batches::read_packed;
use crate::postgres::connection::Parameter;
use crate::postgres::{Postgres, SLOW_TIMEOUT, column};
use crate::row_statement::PackedRow;

const IS_LOCKED: &str =
    "EXISTS (SELECT FROM mandoline_jobs WHERE job = $1 AND substring(incarnation FOR 16) = $2)";

#[async_trait::async_trait]
impl BulkStatements for Postgres {
    async fn heads_from(&self, job: &str, first: &[u8]) -> Result<Vec<RowHead>, Error> {
        let query = format!(
            "SELECT key, octet_length(state)::bigint + {} FROM mandoline_state
            WHERE job = $1 AND key >= $2 ORDER BY key LIMIT {PAGE_ROWS}",
            self.format
                .current()
                .choose("0, NULL::bigint", "coalesce(octet_length(patch), 0), alarm")
        );
        let parameters: [Parameter<'_>; _] = [(&job, Type::TEXT), (&first, Type::BYTEA)];
        let rows = self.pool.query(SLOW_TIMEOUT, &query, &parameters).await?;
        rows.iter().map(|row| Ok((column(row, 0)?, column(row, 1)?, column(row, 2)?))).collect()
    }

    async fn page_end(&self, job: &str, first: &[u8]) -> Result<Option<(Vec<u8>, i64)>, Error> {
        let parameters: [Parameter<'_>; _] = [(&job, Type::TEXT), (&first, Type::BYTEA)];
        let rows = self.pool.query(SLOW_TIMEOUT, &page_end_query(), &parameters).await?;
        rows.first().map(|row| Ok((column(row, 0)?, column(row, 1)?))).transpose()
    }

    async fn rows_between(
        &self,
        job: &str,
        first: &[u8],
        last: &[u8],
    ) -> Result<Vec<(Vec<u8>, PackedRow)>, Error> {
        let query = format!(
            "SELECT {}, key FROM mandoline_state WHERE job = $1 AND key BETWEEN $2 AND $3 ORDER BY key",
            packed_columns(self.format.current())
        );
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&first, Type::BYTEA), (&last, Type::BYTEA)];
        let rows = self.pool.query(SLOW_TIMEOUT, &query, &parameters).await?;
        rows.iter().map(|row| Ok((column(row, row.len() - 1)?, read_packed(row)?))).collect()
    }

    async fn put_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        keys: &[SavedKey],
    ) -> Result<(), Error> {
        let query = format!(
            "WITH put AS (
                INSERT INTO mandoline_state AS s (job, stamp, version, key, state, alarm)
                SELECT $1, $3, $3, b.* FROM unnest($4, $5, $6) AS b WHERE {IS_LOCKED}
                ON CONFLICT (job, key) DO UPDATE SET stamp = $3, version = $3, state = excluded.state,
                    base = NULL, patch = NULL, alarm = excluded.alarm, used_at = now()
                WHERE s.stamp <= $3
            ) SELECT {DURABLY}"
        );
        let row_keys: Vec<_> = keys.iter().map(|it| it.key.row_key()).collect();
        let states: Vec<_> = keys.iter().map(|it| &it.state[..]).collect();
        let alarms: Vec<_> = keys.iter().map(SavedKey::alarm_column).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&lock, Type::BYTEA),
            (&&stamp.to_be_bytes()[..], Type::BYTEA),
            (&row_keys, Type::BYTEA_ARRAY),
            (&states, Type::BYTEA_ARRAY),
            (&alarms, Type::INT8_ARRAY),
        ];
        Ok(self.pool.query(SLOW_TIMEOUT, &query, &parameters).await.map(drop)?)
    }

    /// Until the next automatic vacuum, each page of keys or alarms would sort all rows of the job.
    async fn update_statistics(&self) {
        drop(self.pool.query(SLOW_TIMEOUT, "ANALYZE mandoline_state", &[]).await);
    }

    async fn drop_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        [first, last]: [&[u8]; 2],
    ) -> Result<(), Error> {
        let query = format!(
            "WITH dropped AS (
                DELETE FROM mandoline_state
                WHERE job = $1 AND key BETWEEN $4 AND $5 AND stamp <= $3 AND {IS_LOCKED}
            ) SELECT {DURABLY}"
        );
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&lock, Type::BYTEA),
            (&&stamp.to_be_bytes()[..], Type::BYTEA),
            (&first, Type::BYTEA),
            (&last, Type::BYTEA),
        ];
        Ok(self.pool.query(SLOW_TIMEOUT, &query, &parameters).await.map(drop)?)
    }
}
