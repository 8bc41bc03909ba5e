//! The statements for many keys at once, in each format.
//!
//! None of them waits for a locked row. To plan one costs more than to run it, and a pooler in
//! transaction mode breaks prepared statements. So they also exist as functions of PL/pgSQL, which
//! keeps their plans.

use crate::format::Format;
use crate::postgres::identity::ORIGIN;

/// An expression that makes its transaction wait for the disk, even if the server or the role has
/// `synchronous_commit = off`. It keeps any other setting, such as `remote_apply`. It also makes
/// sure that the server sends its warning if the commit is only local.
pub(super) const DURABLY: &str = "concat(
    CASE current_setting('synchronous_commit')
        WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END,
    CASE current_setting('client_min_messages')
        WHEN 'error' THEN set_config('client_min_messages', 'warning', true) END
)";

/// The date of a save: see `Row::saved_at`.
const SAVED_AT: &str = "greatest(now(), to_timestamp($8 / 1000.0))";

/// A statement, and the function that has it as its body. Tasks of several versions share a
/// database, so a changed body needs a new name.
pub(super) struct BatchStatement {
    /// The function's name, with the types of its parameters.
    pub(super) signature: String,
    columns: &'static str,
    pub(super) call: String,
    pub(super) body: String,
}

impl BatchStatement {
    /// Takes the job, for each key the columns `key`, `stamp`, `state`, `base`, `patch` and
    /// `alarm`, and the task's date. A null leaves `state` or `alarm` alone. Returns a row for each
    /// key: true if it is saved, false if it is refused, or null if it is locked; and whether it
    /// lacks the base of its patch.
    ///
    /// In format 1 this would leave a row's base in place, so there it checks the tables' format.
    pub(super) fn save(format: Format) -> Self {
        let is_fenced = format.choose("(SELECT format FROM mandoline_store) <> 1", "false");
        let base = format.choose("NULL::bytea AS base", "base");
        let more_changes = format.choose(
            "",
            ", base = b.base, patch = b.patch, alarm = nullif(coalesce(b.alarm, s.alarm), -1)",
        );
        let body = format!(
            "WITH batch AS MATERIALIZED (
                SELECT b.*, free.tableoid AS part, free.ctid AS place,
                    free.stamp > b.stamp OR {is_fenced} AS is_fenced,
                    b.patch IS NOT NULL AND free.base IS DISTINCT FROM b.base AS lacks_base
                FROM unnest($2, $3, $4, $5, $6, $7)
                    WITH ORDINALITY AS b (key, stamp, state, base, patch, alarm, number)
                LEFT JOIN LATERAL (
                    SELECT tableoid, ctid, stamp, {base} FROM mandoline_state
                    WHERE job = $1 AND key = b.key FOR NO KEY UPDATE SKIP LOCKED
                ) AS free ON true
            ), saved AS (
                UPDATE mandoline_state AS s SET stamp = b.stamp, version = b.stamp,
                    state = coalesce(b.state, s.state), used_at = {SAVED_AT} {more_changes}
                FROM batch AS b WHERE s.tableoid = b.part AND s.ctid = b.place
                    AND s.stamp <= b.stamp AND NOT is_fenced AND NOT lacks_base
                RETURNING number
            )
            SELECT CASE
                WHEN number IN (SELECT number FROM saved) THEN true
                WHEN is_fenced THEN false
                WHEN (SELECT 1 FROM mandoline_state WHERE job = $1 AND key = b.key) IS NULL THEN false
            END, lacks_base AND place IS NOT NULL, {DURABLY}, {ORIGIN}
            FROM batch AS b ORDER BY number"
        );
        let parameters =
            ["text", "bytea[]", "bytea[]", "bytea[]", "bytea[]", "bytea[]", "bigint[]", "bigint"];
        Self::new(format, "save", &parameters, "is_saved boolean, is_unpatched boolean", body)
    }

    /// Does the same for one key, in a fifth less time. It returns a row only if the key is saved,
    /// and leaves it to [`Self::save`] to say why not.
    pub(super) fn save_one(format: Format) -> Self {
        let fits =
            format.choose("(SELECT format FROM mandoline_store) = 1", "($6 IS NULL OR base = $5)");
        let more_changes =
            format.choose("", ", base = $5, patch = $6, alarm = nullif(coalesce($7, alarm), -1)");
        let body = format!(
            "UPDATE mandoline_state
            SET stamp = $3, version = $3, state = coalesce($4, state),
                used_at = {SAVED_AT} {more_changes}
            WHERE job = $1 AND key = $2 AND stamp <= $3 AND {fits} AND ctid = (
                SELECT ctid FROM mandoline_state WHERE job = $1 AND key = $2
                FOR NO KEY UPDATE SKIP LOCKED
            )
            RETURNING true, {DURABLY}, {ORIGIN}"
        );
        let parameters = ["text", "bytea", "bytea", "bytea", "bytea", "bytea", "bigint", "bigint"];
        Self::new(format, "lone_save", &parameters, "is_saved boolean", body)
    }

    /// Takes the job, and for each key the key, a stamp and the most bytes to return. Returns a row
    /// for each key: whether it is refused, its size, and its columns if it is claimed.
    ///
    /// An insert has to wait if another transaction inserts the same key. So inserts have a short
    /// timeout, and go in the order of their keys, which avoids deadlocks.
    pub(super) fn claim(format: Format) -> Self {
        let binding = binding_of(format, "b.stamp");
        let patch_bytes = format.choose("0", "coalesce(octet_length(patch), 0)");
        let columns = packed_columns(format);
        let body = format!(
            "WITH batch AS MATERIALIZED (
                SELECT b.*, binding.is_bound, seen.bytes, free.tableoid AS part, free.ctid AS place,
                    free.stamp > b.stamp AS is_fenced, set_config('lock_timeout', '200ms', true)
                FROM unnest($2, $3, $4) WITH ORDINALITY AS b (key, stamp, room, number)
                CROSS JOIN LATERAL (
                    SELECT {binding} IN (
                        SELECT incarnation FROM mandoline_jobs WHERE job = $1
                    ) AS is_bound
                ) AS binding
                LEFT JOIN LATERAL (
                    SELECT octet_length(state)::bigint + {patch_bytes} AS bytes FROM mandoline_state
                    WHERE job = $1 AND key = b.key LIMIT 1
                ) AS seen ON true
                LEFT JOIN LATERAL (
                    SELECT tableoid, ctid, stamp FROM mandoline_state
                    WHERE job = $1 AND key = b.key AND is_bound AND bytes <= room
                    FOR NO KEY UPDATE SKIP LOCKED
                ) AS free ON true
            ), updated AS (
                UPDATE mandoline_state AS s SET stamp = b.stamp,
                    used_at = CASE WHEN s.is_empty THEN now() ELSE s.used_at END
                FROM batch AS b WHERE s.tableoid = b.part AND s.ctid = b.place AND s.stamp <= b.stamp
                RETURNING s.key, {columns}
            ), inserted AS (
                INSERT INTO mandoline_state (job, key, stamp)
                SELECT $1, key, stamp FROM batch WHERE is_bound AND bytes IS NULL ORDER BY key
                ON CONFLICT DO NOTHING
                RETURNING key, {columns}
            )
            SELECT version, state, base, patch, alarm, NOT is_bound OR is_fenced IS TRUE, bytes,
                {DURABLY}, {ORIGIN}
            FROM batch LEFT JOIN (TABLE updated UNION ALL TABLE inserted) AS claimed USING (key)
            ORDER BY number"
        );
        let columns = "row_version bytea, row_state bytea, row_base bytea, row_patch bytea,
            row_alarm bigint, is_refused boolean, size bigint";
        Self::new(format, "claim", &["text", "bytea[]", "bytea[]", "bigint[]"], columns, body)
    }

    /// Returns a block of PL/pgSQL that creates the function, unless it exists.
    ///
    /// A kept plan must not depend on the size of the table, which is tiny at first. The cost that
    /// forbids a scan would make the server compile the plan each time, so that is off too. lz4
    /// takes a quarter of the default compression's time, but PostgreSQL 13 and some builds lack
    /// it.
    pub(super) fn definition(&self) -> String {
        let Self { signature, columns, body, .. } = self;
        format!(
            "BEGIN
                CREATE FUNCTION {signature}
                RETURNS TABLE ({columns}, settings text, origin bigint) LANGUAGE plpgsql
                SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off
                AS $body$ BEGIN RETURN QUERY {body}; END $body$;
                IF EXISTS (
                    SELECT FROM pg_settings
                    WHERE name = 'default_toast_compression' AND 'lz4' = ANY (enumvals)
                ) THEN
                    ALTER FUNCTION {signature} SET default_toast_compression = lz4;
                END IF;
            EXCEPTION WHEN duplicate_function THEN NULL;
            END;"
        )
    }

    fn new(
        format: Format,
        verb: &str,
        types: &[&str],
        columns: &'static str,
        body: String,
    ) -> Self {
        let function = format!("mandoline_{}_{verb}", format as i32);
        let arguments: Vec<_> = (1..=types.len()).map(|number| format!("${number}")).collect();
        Self {
            signature: format!("{function}({})", types.join(", ")),
            columns,
            call: format!("SELECT * FROM {function}({})", arguments.join(", ")),
            body,
        }
    }
}

/// Returns the columns of a `PackedRow`.
pub(super) const fn packed_columns(format: Format) -> &'static str {
    format.choose(
        "version, state, NULL::bytea AS base, NULL::bytea AS patch, NULL::bigint AS alarm",
        "version, state, base, patch, alarm",
    )
}

/// Returns the binding that a job needs for a statement with this stamp.
pub(super) fn binding_of(format: Format, stamp: &str) -> String {
    format!("(substring({stamp} FOR 8) {})", format.choose("", r"|| '\x02'::bytea"))
}
