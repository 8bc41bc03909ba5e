//! The statements by which an operator asks a key's owner to delete or replace its state.

use mandoline_core::owner::stamp::Stamp;
use tokio_postgres::types::Type;

use crate::backend::DELETION_TIMEOUT;
use crate::error::Error;
use crate::format::Format;
use crate::postgres::Postgres;
use crate::postgres::batch_sql::{DURABLY, binding_of};
use crate::postgres::connection::Parameter;

const COLUMNS: &str = "job text, key bytea, expires timestamptz NOT NULL,
    new_state bytea NOT NULL DEFAULT '', PRIMARY KEY (job, key)";
/// For a table that Mandoline 0.1.1 has created.
pub(super) const NEW_STATE_COLUMN: &str =
    "ALTER TABLE mandoline_deletions ADD IF NOT EXISTS new_state bytea NOT NULL DEFAULT '';";
pub(super) const DELETIONS: &str =
    "ARRAY (SELECT key FROM mandoline_deletions WHERE job = $1 AND expires > now())";
/// A store of 0.1.1 lacks that table until its first deletion.
pub(super) const HAS_DELETIONS: &str = "EXISTS (
    SELECT FROM pg_class AS wanted JOIN pg_class AS store USING (relnamespace)
    WHERE wanted.oid = to_regclass('mandoline_deletions') AND store.oid = s.tableoid
)";
/// A command that is killed leaves its request, and so a copy of a state.
const FORGET_OLD: &str = "DELETE FROM mandoline_deletions WHERE expires < now() - interval '1 day'";
const REQUEST_IN_ONE: &str = "
    INSERT INTO mandoline_deletions SELECT $1, $2, now() + make_interval(secs => $3) WHERE $4 = ''
    ON CONFLICT (job, key) DO UPDATE SET expires = excluded.expires
    RETURNING true";
const REQUEST_IN_TWO: &str = "
    INSERT INTO mandoline_deletions AS d VALUES ($1, $2, now() + make_interval(secs => $3), $4)
    ON CONFLICT (job, key) DO UPDATE SET expires = excluded.expires, new_state = $4
    WHERE d.expires <= now() OR d.new_state = $4
    RETURNING true";

impl Postgres {
    pub(super) async fn add_requests_table(&self) -> Result<(), Error> {
        self.add_table("mandoline_deletions", COLUMNS).await
    }

    pub(super) async fn add_request(
        &self,
        job: &str,
        key: &[u8],
        state: &[u8],
    ) -> Result<bool, Error> {
        self.add_requests_table().await?;
        self.row(FORGET_OLD, &[]).await?;
        let seconds = DELETION_TIMEOUT.as_secs_f64();
        let parameters: [Parameter<'_>; _] = [
            (&job, Type::TEXT),
            (&key, Type::BYTEA),
            (&seconds, Type::FLOAT8),
            (&state, Type::BYTEA),
        ];
        let query = self.format.current().choose(REQUEST_IN_ONE, REQUEST_IN_TWO);
        Ok(self.row(query, &parameters).await?.is_some())
    }

    /// The lock on the request makes this exclude its withdrawal.
    pub(super) async fn carry_out_request(
        &self,
        job: &str,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<i64>,
    ) -> Result<(), Error> {
        let format = self.format.current();
        let binding = binding_of(format, "$3");
        let [state, alarm_column, new_alarm, more_changes] = match format {
            Format::One => ["''::bytea AS new_state", "", "", ""],
            Format::Two => [
                "new_state",
                ", alarm",
                ", CASE WHEN new_state <> '' THEN $4 END",
                ", base = NULL, patch = NULL,
                alarm = CASE WHEN excluded.state <> '' THEN coalesce($4, s.alarm) END",
            ],
        };
        let query = format!(
            "WITH request AS (
                SELECT {state} FROM mandoline_deletions AS d JOIN mandoline_jobs USING (job)
                WHERE job = $1 AND key = $2 AND expires > now() AND incarnation = {binding}
                FOR UPDATE OF d
            ), written AS (
                INSERT INTO mandoline_state AS s (job, key, stamp, version, state {alarm_column})
                SELECT $1, $2, $3, $3, new_state {new_alarm} FROM request
                ON CONFLICT (job, key) DO UPDATE
                SET stamp = $3, version = $3, state = excluded.state, used_at = now() {more_changes}
                WHERE s.stamp <= $3
                RETURNING true
            )
            DELETE FROM mandoline_deletions
            WHERE job = $1 AND key = $2 AND EXISTS (SELECT FROM written)
            RETURNING {DURABLY}"
        );
        let stamp = &stamp.to_be_bytes()[..];
        let parameters: [Parameter<'_>; _] =
            [(&job, Type::TEXT), (&key, Type::BYTEA), (&stamp, Type::BYTEA), (&alarm, Type::INT8)];
        self.row(&query, &parameters).await.map(drop)
    }
}
