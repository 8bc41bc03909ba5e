//! The statements that go through all rows of a job.

use mandoline_core::owner::stamp::Stamp;

use crate::bulk_statements::{BulkStatements, PAGE_ROWS, RowHead, SavedKey, page_end_query};
use crate::error::Error;
use crate::row_statement::PackedRow;
use crate::sqlite::rows::{JobRows, read_packed};
use crate::sqlite::{READ, Sqlite, WRITE};

const IS_LOCKED: &str =
    "EXISTS (SELECT 1 FROM mandoline_jobs WHERE job = ?1 AND substr(incarnation, 1, 16) = ?2)";

#[async_trait::async_trait]
impl BulkStatements for Sqlite {
    async fn heads_from(&self, job: &str, first: &[u8]) -> Result<Vec<RowHead>, Error> {
        let first = first.to_vec();
        let heads = self.with_rows(job, READ, move |JobRows { db, format, job }| {
            let query = format!(
                "SELECT key, length(state) + {} FROM mandoline_state
                WHERE job = ?1 AND key >= ?2 ORDER BY key LIMIT {PAGE_ROWS}",
                format.choose("0, NULL", "coalesce(length(patch), 0), alarm")
            );
            db.prepare(&query)?.query_map((job, first), |row| row.try_into())?.collect()
        });
        Ok(heads.await?)
    }

    async fn page_end(&self, job: &str, first: &[u8]) -> Result<Option<(Vec<u8>, i64)>, Error> {
        let first = first.to_vec();
        let end = self.with_rows(job, READ, move |JobRows { db, job, .. }| {
            db.prepare(&page_end_query())?
                .query_map((job, first), |row| row.try_into())?
                .next()
                .transpose()
        });
        Ok(end.await?)
    }

    async fn rows_between(
        &self,
        job: &str,
        first: &[u8],
        last: &[u8],
    ) -> Result<Vec<(Vec<u8>, PackedRow)>, Error> {
        let (first, last) = (first.to_vec(), last.to_vec());
        let rows = self.with_rows(job, READ, move |rows| {
            let query = format!(
                "SELECT {}, key FROM mandoline_state
                WHERE job = ?1 AND key BETWEEN ?2 AND ?3 ORDER BY key",
                rows.columns()
            );
            let read = |row: &rusqlite::Row<'_>| {
                let key = row.get("key")?;
                Ok(read_packed(row)?.map(|packed| (key, packed)))
            };
            rows.db.prepare(&query)?.query_map((rows.job, first, last), read)?.collect()
        });
        rows.await?
    }

    async fn put_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        keys: &[SavedKey],
    ) -> Result<(), Error> {
        let query = format!(
            "INSERT INTO mandoline_state (job, stamp, version, key, state, alarm)
            SELECT ?1, ?3, ?3, ?4, ?5, ?6 WHERE {IS_LOCKED}
            ON CONFLICT (job, key) DO UPDATE SET stamp = ?3, version = ?3, state = ?5,
                base = NULL, patch = NULL, alarm = ?6, used_at = unixepoch()
            WHERE stamp <= ?3"
        );
        let (lock, stamp, keys) = (lock.to_vec(), stamp.to_be_bytes(), keys.to_vec());
        let put = self.with_rows(job, WRITE, move |JobRows { db, job, .. }| {
            let mut put = db.prepare(&query)?;
            for it in &keys {
                put.execute((
                    job,
                    &lock,
                    stamp,
                    &*it.key.row_key(),
                    &it.state[..],
                    it.alarm_column(),
                ))?;
            }
            Ok(())
        });
        Ok(put.await?)
    }

    async fn drop_rows(
        &self,
        job: &str,
        lock: &[u8],
        stamp: Stamp,
        keys: [&[u8]; 2],
    ) -> Result<(), Error> {
        let query = format!(
            "DELETE FROM mandoline_state
            WHERE job = ?1 AND key BETWEEN ?4 AND ?5 AND stamp <= ?3 AND {IS_LOCKED}"
        );
        let [first, last] = keys.map(<[u8]>::to_vec);
        let values = (job.to_owned(), lock.to_vec(), stamp.to_be_bytes(), first, last);
        self.write(move |db| db.execute(&query, values).map(drop)).await
    }
}
