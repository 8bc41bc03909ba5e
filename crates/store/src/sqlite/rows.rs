//! The statements about one row. The format cannot change during their transaction.

use mandoline_core::owner::row_layout::{ColumnChange, SaveVerdict};
use mandoline_core::owner::stamp::Stamp;
use rusqlite::{Connection, OptionalExtension as _, params};

use crate::error::Error;
use crate::format::Format;
use crate::row_statement::{Check, Claim, PackedRow, RowOutcome, RowRequest, Save, read_stamp};

const VERSION: &str = "SELECT version FROM mandoline_state WHERE job = ?1 AND key = ?2";

/// The rows of one job.
pub(super) struct JobRows<'a> {
    pub(super) db: &'a Connection,
    pub(super) format: Format,
    pub(super) job: &'a str,
}

impl JobRows<'_> {
    pub(super) fn claim(
        &self,
        request: &RowRequest<Claim>,
    ) -> rusqlite::Result<RowOutcome<Option<PackedRow>>> {
        let Self { db, format, job } = *self;
        let key = &request.key[..];
        let patch = format.choose("NULL", "patch");
        let size = format!(
            "SELECT length(state) + coalesce(length({patch}), 0) FROM mandoline_state
            WHERE job = ?1 AND key = ?2"
        );
        let size: Option<u32> = db.query_row(&size, (job, key), |row| row.get(0)).optional()?;
        if let Some(size) = size.map(|it| it as usize).filter(|it| *it > request.room_bytes()) {
            return Ok(RowOutcome::Larger(size));
        }

        let claim = format!(
            "INSERT INTO mandoline_state (job, key, stamp)
            SELECT job, ?2, ?3 FROM mandoline_jobs
            WHERE job = ?1 AND substr(incarnation, 1, 8) = substr(?3, 1, 8)
            ON CONFLICT (job, key) DO UPDATE SET stamp = ?3,
                used_at = iif(length(state) = 0, unixepoch(), used_at) WHERE stamp <= ?3
            RETURNING {}",
            self.columns()
        );
        let values = (job, key, request.statement.0.to_be_bytes());
        Ok(RowOutcome::Done(db.query_row(&claim, values, read_packed).optional()?.transpose()))
    }

    pub(super) fn save(
        &self,
        request: &RowRequest<Save>,
    ) -> rusqlite::Result<RowOutcome<SaveVerdict>> {
        let Self { db, format, job } = *self;
        let key = &request.key[..];
        let Save { stamp, content, saved_at, .. } = request.statement.clone();
        let base = format.choose("NULL", "base");
        let head = format!("SELECT stamp, {base} FROM mandoline_state WHERE job = ?1 AND key = ?2");
        let head: Option<(Vec<u8>, Option<Vec<u8>>)> =
            db.query_row(&head, (job, key), |row| row.try_into()).optional()?;
        let verdict = head.map_or(Ok(SaveVerdict::Refused), |(row_stamp, base)| {
            let base = base.as_deref().and_then(Stamp::from_be_bytes);
            Ok(content.judge(stamp, read_stamp(&row_stamp)?, base))
        });
        if verdict != Ok(SaveVerdict::Saved) {
            return Ok(RowOutcome::Done(verdict));
        }

        let ColumnChange { state, base, patch } = content.into_change(stamp);
        let (stamp, base) = (stamp.to_be_bytes(), base.map(Stamp::to_be_bytes));
        let alarm = request.statement.alarm_parameter();
        let values =
            params![job, key, stamp, state.as_deref(), saved_at, base, patch.as_deref(), alarm];
        let (columns, values) = match (format, base) {
            (Format::One, None) => ("", &values[..5]),
            _ => (", base = ?6, patch = ?7, alarm = nullif(coalesce(?8, alarm), -1)", values),
        };
        let save = format!(
            "UPDATE mandoline_state
            SET stamp = ?3, version = ?3, state = coalesce(?4, state),
                used_at = max(unixepoch(), ?5 / 1000) {columns}
            WHERE job = ?1 AND key = ?2"
        );
        db.execute(&save, values).map(|_| RowOutcome::Done(verdict))
    }

    pub(super) fn check(&self, request: &RowRequest<Check>) -> rusqlite::Result<RowOutcome<Stamp>> {
        let values = (self.job, &request.key[..]);
        let version: Option<Vec<u8>> =
            self.db.query_row(VERSION, values, |row| row.get(0)).optional()?;
        Ok(RowOutcome::Done(version.as_deref().map_or(Ok(Stamp::ZERO), read_stamp)))
    }

    /// Returns the columns that [`read_packed`] reads.
    pub(super) const fn columns(&self) -> &'static str {
        self.format.choose("version, state, NULL, NULL, NULL", "version, state, base, patch, alarm")
    }
}

pub(super) fn read_packed(row: &rusqlite::Row<'_>) -> rusqlite::Result<Result<PackedRow, Error>> {
    let (version, base): (Vec<u8>, Option<Vec<u8>>) = (row.get(0)?, row.get(2)?);
    Ok(PackedRow::new(&version, row.get(1)?, base.as_deref(), row.get(3)?, row.get(4)?))
}
