//! The words for what goes wrong with PostgreSQL.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use mandoline_core::model::database_identity::WrongDatabase;
use tokio_postgres::error::SqlState;

use crate::error::Error;
use crate::postgres::certificate;
use crate::row_statement::BatchError;

/// The reason why a login or a statement has failed.
pub(super) enum Failure {
    Driver(tokio_postgres::Error),
    /// The server has not answered within this time.
    Timeout(Duration),
    /// The server has committed, but its synchronous standby may lack the commit.
    LocalCommit,
    /// The server is not the job's, whatever it has answered.
    WrongDatabase(WrongDatabase),
    /// A pooler has passed the statement to a replica, or has changed its server since.
    NoPrimary,
}

impl Failure {
    /// Returns the code of the server's answer, if there was one.
    pub(super) fn code(&self) -> Option<&SqlState> {
        match self {
            Self::Driver(error) => error.code(),
            Self::Timeout(_) | Self::LocalCommit | Self::WrongDatabase(_) | Self::NoPrimary => None,
        }
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Driver(error)
    }
}

impl From<Failure> for BatchError {
    fn from(failure: Failure) -> Self {
        // Bad data, a constraint, a conflict, a limit, a lock, a trigger's error, a damaged page.
        const ROW_CLASSES: [&str; 7] = ["22", "23", "40", "54", "55", "P0", "XX"];
        let is_of_row = |code: &SqlState| ROW_CLASSES.iter().any(|it| code.code().starts_with(it));
        match failure.code().is_some_and(is_of_row) {
            true => Self::Row(failure.into()),
            false => Self::Database(failure.into()),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Driver(error) => describe(&error),
            Failure::Timeout(limit) => Self::Database(format!(
                "PostgreSQL gives no answer within {limit:.0?}: check the network, and the server's load and locks"
            )),
            Failure::LocalCommit => Self::Database(
                "PostgreSQL has committed without its synchronous standby, because its wait was cancelled: bring the standby back".to_owned(),
            ),
            Failure::WrongDatabase(why) => Self::WrongDatabase(why),
            Failure::NoPrimary => Self::Database(
                "the URL leads to a replica, or to several servers in turn: let it lead only to the primary".to_owned(),
            ),
        }
    }
}

/// Describes an error for operators. It leaves out the server's details, which may quote a row.
fn describe(error: &tokio_postgres::Error) -> Error {
    let Some(answer) = error.as_db_error() else {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        let text = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
        let advice = match tls_error(error) {
            Some(error) => certificate::advice(error),
            // The driver has no kinds of error.
            None if text.contains("server does not support TLS") => {
                "turn TLS on in the server, or give sslmode=disable in a network that nobody else can reach"
            }
            None => "check the URL, and that the primary server runs",
        };
        return Error::Database(format!("PostgreSQL cannot be used ({text}): {advice}"));
    };
    let advice = match *answer.code() {
        SqlState::UNDEFINED_TABLE => return Error::NoTables,
        SqlState::INVALID_PASSWORD | SqlState::INVALID_AUTHORIZATION_SPECIFICATION => {
            "check the user and the password in the URL, where special characters need percent-encoding"
        }
        SqlState::INVALID_CATALOG_NAME => "create the database, or correct the URL",
        SqlState::READ_ONLY_SQL_TRANSACTION => "give the URL of the primary server",
        SqlState::INSUFFICIENT_PRIVILEGE => "grant the user this permission",
        SqlState::LOCK_NOT_AVAILABLE => {
            "end the transactions that use the store's tables, such as a backup, and try again"
        }
        SqlState::DISK_FULL => "make room on its disk",
        SqlState::TOO_MANY_CONNECTIONS => {
            "raise its limit, add a pooler, or add connection_limit=1 to the URL"
        }
        _ => "see the server's log",
    };
    Error::Database(format!("PostgreSQL refuses ({}): {advice}", answer.message()))
}

fn tls_error(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}
