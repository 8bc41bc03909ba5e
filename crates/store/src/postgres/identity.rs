//! Makes sure that statements reach the job's database, and no copy or former primary.
//!
//! Each login asks the server who it is. That is not enough behind a pooler, which can change its
//! server under an open connection. So each statement on which a task relies also returns its
//! *origin*, a number that is cheaper to get. A new origin makes the task ask again.

use std::sync::Mutex;

use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_plumbing::lock::lock;
use tokio_postgres::Row;

use crate::postgres::connection::Connection;
use crate::postgres::failure::Failure;

/// The last column of a statement whose server has to be checked. It mixes the start of the server,
/// which changes with each restart and each failover, with the OID of the database.
pub(super) const ORIGIN: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint
    # (SELECT oid FROM pg_database WHERE datname = current_database())::bigint AS origin";

const SYSTEM: &str = "(SELECT system_identifier FROM pg_control_system())";
/// The timeline in the control file lags behind a promotion until the next checkpoint.
const TIMELINE: &str = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)";
/// A provider may deny either of the two, so these are tried in turn.
const QUESTIONS: [(&str, &str); 4] =
    [(SYSTEM, TIMELINE), (SYSTEM, "NULL"), ("NULL", TIMELINE), ("NULL", "NULL")];

/// What a process knows about its database.
#[derive(Default)]
pub(super) struct IdentityCheck(Mutex<Knowledge>);

#[derive(Default)]
struct Knowledge {
    /// The job's record.
    recorded: Option<DatabaseIdentity>,
    /// That record, with all that this process has seen since.
    newest: Option<DatabaseIdentity>,
    /// The origin that has last passed against it.
    checked_origin: Option<i64>,
    /// The first of the [`QUESTIONS`] that has ever had an answer.
    best_question: Option<usize>,
}

impl IdentityCheck {
    /// Takes the job's record. An operator may have replaced it by another or an older one.
    pub(super) fn expect(&self, recorded: DatabaseIdentity) {
        let mut known = lock(&self.0);
        let before = known.recorded.replace(recorded);
        if before == Some(recorded) {
            return;
        }
        let own_news = known.newest.filter(|newest| Some(*newest) != before);
        known.newest = own_news.and_then(|it| it.update(Some(recorded))).or(Some(recorded));
        known.checked_origin = None;
    }

    pub(super) fn newest(&self) -> Option<DatabaseIdentity> {
        lock(&self.0).newest
    }

    pub(super) fn unrecorded(&self) -> Option<DatabaseIdentity> {
        let known = lock(&self.0);
        known.newest.filter(|_| known.newest != known.recorded)
    }

    /// Checks the server that has returned these rows, if they have [`ORIGIN`].
    pub(super) async fn check_rows(
        &self,
        connection: &mut Connection,
        rows: &[Row],
    ) -> Result<(), Failure> {
        let has_origin = |row: &&Row| row.columns().last().is_some_and(|it| it.name() == "origin");
        let Some(row) = rows.first().filter(has_origin) else { return Ok(()) };
        let origin = row.try_get(row.len() - 1)?;
        let is_checked = lock(&self.0).checked_origin == Some(origin);
        if is_checked || Box::pin(self.check_server(connection)).await? == origin {
            return Ok(());
        }
        Err(Failure::NoPrimary)
    }

    /// Checks a connection's server, and returns its origin.
    pub(super) async fn check_server(&self, connection: &mut Connection) -> Result<i64, Failure> {
        // A replica keeps its origin when it is promoted, so it must not pass before that.
        let row = self.ask(connection).await?.pop().ok_or(Failure::NoPrimary)?;
        let number = |index| row.try_get(index).map(|it: Option<i64>| it.map(i64::cast_unsigned));
        let oid = number(1)?.unwrap_or_default();
        let found = DatabaseIdentity { system: number(0)?, oid, timeline: number(2)? };
        let origin = row.try_get(3)?;

        let mut known = lock(&self.0);
        known.newest.map_or(Ok(()), |it| found.check(it)).map_err(Failure::WrongDatabase)?;
        known.newest = found.update(known.newest).or(known.newest);
        known.checked_origin = Some(origin);
        Ok(origin)
    }

    async fn ask(&self, connection: &mut Connection) -> Result<Vec<Row>, Failure> {
        let best_before = lock(&self.0).best_question;
        let mut question = 0;
        loop {
            let (system, timeline) = QUESTIONS[question];
            let query = format!(
                "SELECT {system}::bigint, oid::bigint, {timeline}::bigint, {ORIGIN}
                FROM pg_database WHERE datname = current_database() AND NOT pg_is_in_recovery()"
            );
            let failure = match connection.query(&query, &[]).await {
                Ok(rows) => {
                    lock(&self.0).best_question =
                        Some(question.min(best_before.unwrap_or(question)));
                    return Ok(rows);
                }
                Err(failure) => failure,
            };

            let is_denied = match failure.code().and_then(|code| code.code().get(..2)) {
                // A missing permission or function, or an unsupported feature.
                Some("42" | "0A") => true,
                // A server without a log of its own says this, but so may a pooler in an outage.
                Some("55" | "XX") => best_before.is_none_or(|best| question < best),
                _ => false,
            };
            question += 1;
            if !is_denied || question == QUESTIONS.len() {
                return Err(failure);
            }
        }
    }
}
