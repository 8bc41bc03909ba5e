//! The statements by which an operator asks a key's owner to delete or replace its state.

use mandoline_core::owner::stamp::Stamp;
use rusqlite::{Connection, OptionalExtension as _};

use crate::backend::DELETION_TIMEOUT;
use crate::format::Format;
use crate::sqlite::rows::JobRows;

/// Mandoline 0.1.1 could not write to the table if it had more columns in format 1.
const TABLE: &str = "
    CREATE TABLE mandoline_deletions (
        job TEXT NOT NULL, key BLOB NOT NULL, expires INTEGER NOT NULL, PRIMARY KEY (job, key)
    );";
const NEW_STATE_COLUMN: &str =
    "ALTER TABLE mandoline_deletions ADD COLUMN new_state BLOB NOT NULL DEFAULT x''";
/// A command that is killed leaves its request, and so a copy of a state.
const FORGET_OLD: &str =
    "DELETE FROM mandoline_deletions WHERE expires < unixepoch('now', '-1 day')";
const REQUEST_IN_ONE: &str = "
    INSERT OR REPLACE INTO mandoline_deletions SELECT ?1, ?2, unixepoch() + ?3 WHERE ?4 = x''";
const REQUEST_IN_TWO: &str = "
    INSERT INTO mandoline_deletions VALUES (?1, ?2, unixepoch() + ?3, ?4)
    ON CONFLICT (job, key) DO UPDATE SET expires = excluded.expires, new_state = ?4
    WHERE expires <= unixepoch() OR new_state = ?4";
pub(super) const WITHDRAW_DELETION: &str =
    "DELETE FROM mandoline_deletions WHERE job = ?1 AND key = ?2";

impl JobRows<'_> {
    pub(super) fn add_request(&self, key: &[u8], state: &[u8]) -> rusqlite::Result<bool> {
        let Self { db, format, job } = self;
        if !has_deletions_table(db)? {
            db.execute_batch(&[TABLE, format.choose("", NEW_STATE_COLUMN)].concat())?;
        }
        db.execute(FORGET_OLD, [])?;
        let values = (job, key, DELETION_TIMEOUT.as_secs() as u32, state);
        Ok(db.execute(format.choose(REQUEST_IN_ONE, REQUEST_IN_TWO), values)? == 1)
    }

    pub(super) fn carry_out(
        &self,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<i64>,
    ) -> rusqlite::Result<()> {
        let Self { db, format, job } = self;
        let stamp = stamp.to_be_bytes();
        let request = format!(
            "SELECT {} FROM mandoline_deletions JOIN mandoline_jobs USING (job)
            WHERE job = ?1 AND key = ?2 AND expires > unixepoch()
            AND substr(incarnation, 1, 8) = substr(?3, 1, 8)",
            format.choose("x''", "new_state")
        );
        let state = db.query_row(&request, (job, key, stamp), |row| row.get::<_, Vec<u8>>(0));
        let Some(state) = state.optional()? else { return Ok(()) };

        let write = "
            INSERT INTO mandoline_state (job, key, stamp, version, state) VALUES (?1, ?2, ?3, ?3, ?4)
            ON CONFLICT (job, key) DO UPDATE
            SET stamp = ?3, version = ?3, state = ?4, used_at = unixepoch() WHERE stamp <= ?3";
        if db.execute(write, (job, key, stamp, &state))? == 0 {
            return Ok(());
        }
        if *format == Format::Two {
            let rest = "
                UPDATE mandoline_state
                SET base = NULL, patch = NULL, alarm = iif(?3, NULL, coalesce(?4, alarm))
                WHERE job = ?1 AND key = ?2";
            db.execute(rest, (job, key, state.is_empty(), alarm))?;
        }
        db.execute(WITHDRAW_DELETION, (job, key)).map(drop)
    }
}

/// Brings the table to format 2, if it exists.
pub(super) fn upgrade_requests(db: &Connection) -> rusqlite::Result<()> {
    if has_deletions_table(db)? { db.execute_batch(NEW_STATE_COLUMN) } else { Ok(()) }
}

/// `table_exists` would miss a table that another process has just created.
pub(super) fn has_deletions_table(db: &Connection) -> rusqlite::Result<bool> {
    db.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'mandoline_deletions'")?.exists([])
}
