//! The statements that find old rows and empty them.

use mandoline_core::owner::store::{EXPIRY_PAGE_ROWS, RowExpiry};

use crate::error::Error;
use crate::expiry_statements::{ExpiryStatements, PageRow};
use crate::sqlite::rows::JobRows;
use crate::sqlite::{READ, Sqlite, WRITE};

#[async_trait::async_trait]
impl ExpiryStatements for Sqlite {
    /// `used_at` has whole seconds, so a save counts from the end of its second.
    async fn old_rows(&self, job: &str, first: &[u8], cutoff: i64) -> Result<Vec<PageRow>, Error> {
        let first = first.to_vec();
        let page = self.with_rows(job, READ, move |JobRows { db, format, job }| {
            let query = format!(
                "SELECT key, version, iif(saved_at < ?3, saved_at, NULL), is_last FROM (
                    SELECT *, row_number() OVER (ORDER BY key) = {EXPIRY_PAGE_ROWS} AS is_last FROM (
                        SELECT key, version,
                            iif(length(state) > 0 AND {}, used_at * 1000 + 999, NULL) AS saved_at
                        FROM mandoline_state
                        WHERE job = ?1 AND key >= ?2 ORDER BY key LIMIT {EXPIRY_PAGE_ROWS}
                    )
                ) WHERE saved_at < ?3 OR is_last",
                format.choose("true", "alarm IS NULL")
            );
            db.prepare(&query)?.query_map((job, first, cutoff), |row| row.try_into())?.collect()
        });
        Ok(page.await?)
    }

    async fn expire(&self, job: &str, rows: &[RowExpiry]) -> Result<u64, Error> {
        let rows = rows.to_vec();
        let expired = self.with_rows(job, WRITE, move |JobRows { db, format, job }| {
            let mut expire = db.prepare(&format!(
                "UPDATE mandoline_state
                SET stamp = ?4, version = ?4, state = x'', used_at = unixepoch() {}
                WHERE job = ?1 AND key = ?2 AND version = ?3 AND stamp <= ?4 AND EXISTS (
                    SELECT 1 FROM mandoline_jobs
                    WHERE job = ?1 AND substr(incarnation, 1, 8) = substr(?4, 1, 8)
                )",
                format.choose("", ", base = NULL, patch = NULL")
            ))?;
            let run = |RowExpiry { key, version, stamp }: &RowExpiry| {
                expire.execute((job, &*key.row_key(), version.to_be_bytes(), stamp.to_be_bytes()))
            };
            rows.iter().map(run).sum::<rusqlite::Result<usize>>()
        });
        Ok(expired.await? as u64)
    }
}
