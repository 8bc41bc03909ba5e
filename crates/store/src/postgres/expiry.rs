//! The statements that find old rows and empty them.

use mandoline_core::owner::store::{EXPIRY_PAGE_ROWS, RowExpiry};
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::expiry_statements::{ExpiryStatements, PageRow};
use crate::postgres::batch_sql::{DURABLY, binding_of};
use crate::postgres::connection::Parameter;
use crate::postgres::{Postgres, column};

#[async_trait::async_trait]
impl ExpiryStatements for Postgres {
    async fn old_rows(&self, job: &str, first: &[u8], cutoff: i64) -> Result<Vec<PageRow>, Error> {
        let query = format!(
            "SELECT key, version, CASE WHEN saved_at < $3 THEN saved_at END, is_last FROM (
                SELECT *, row_number() OVER (ORDER BY key) = {EXPIRY_PAGE_ROWS} AS is_last FROM (
                    SELECT key, version, CASE WHEN NOT is_empty AND {}
                        THEN ceil(extract(epoch FROM used_at) * 1000)::bigint END AS saved_at
                    FROM mandoline_state
                    WHERE job = $1 AND key >= $2 ORDER BY key LIMIT {EXPIRY_PAGE_ROWS}
                ) AS page
            ) AS numbered WHERE saved_at < $3 OR is_last",
            self.format.current().choose("true", "alarm IS NULL")
        );
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&first, Type::BYTEA), (&cutoff, Type::INT8)];
        let rows = self.rows(&query, &parameters).await?;
        let read = |row| Ok((column(row, 0)?, column(row, 1)?, column(row, 2)?, column(row, 3)?));
        rows.iter().map(read).collect()
    }

    /// It leaves a locked row to the next pass, so it cannot deadlock with a batch. The binding has
    /// the format in it, so a task that has missed an upgrade empties no row that has an alarm.
    async fn expire(&self, job: &str, rows: &[RowExpiry]) -> Result<u64, Error> {
        let format = self.format.current();
        let query = format!(
            "WITH batch AS MATERIALIZED (
                SELECT b.* FROM unnest($2, $3, $4) AS b (key, version, stamp) CROSS JOIN LATERAL (
                    SELECT FROM mandoline_state
                    WHERE job = $1 AND key = b.key AND version = b.version AND stamp <= b.stamp
                    FOR NO KEY UPDATE SKIP LOCKED
                ) AS free
                WHERE {} IN (SELECT incarnation FROM mandoline_jobs WHERE job = $1)
            )
            UPDATE mandoline_state AS s
            SET stamp = b.stamp, version = b.stamp, state = '', used_at = now() {}
            FROM batch AS b WHERE s.job = $1 AND s.key = ANY ($2) AND s.key = b.key
            RETURNING {DURABLY}",
            binding_of(format, "b.stamp"),
            format.choose("", ", base = NULL, patch = NULL")
        );
        let keys: Vec<_> = rows.iter().map(|it| it.key.row_key().into_owned()).collect();
        let versions: Vec<_> = rows.iter().map(|it| it.version.to_be_bytes().to_vec()).collect();
        let stamps: Vec<_> = rows.iter().map(|it| it.stamp.to_be_bytes().to_vec()).collect();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&keys, Type::BYTEA_ARRAY),
            (&versions, Type::BYTEA_ARRAY),
            (&stamps, Type::BYTEA_ARRAY),
        ];
        Ok(self.rows(&query, &parameters).await?.len() as u64)
    }
}
