//! The pool of connections, its timeouts, and the words for what goes wrong.

use std::error::Error as _;
use std::time::Duration;

use deadpool_postgres::{Manager, Object, Pool, PoolError};
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::Error;
use crate::postgres::url::parse;

/// Eight tasks, with a few that are restarting, stay below PostgreSQL's default limit of 100.
const CONNECTIONS_MAX: usize = 8;
/// The time for a statement. A request waits for twice as long, so a connection that died silently
/// leaves time for another attempt.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a free connection or a login, on top of the time to reach each host of the URL.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for a statement that reads a whole table.
const SLOW_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) struct Connections {
    pool: Pool,
    tls: MakeRustlsConnect,
    pool_timeout: Duration,
}

impl Connections {
    pub(super) fn new(url: &str) -> Result<Self, Error> {
        let (config, tls) = parse(url).map_err(Error::Url)?;
        let hosts = config.get_hosts().len().max(config.get_hostaddrs().len()) as u32;
        let pool_timeout = LOGIN_TIMEOUT
            + config
                .get_connect_timeout()
                .copied()
                .unwrap_or_default()
                .saturating_mul(hosts)
                .min(SLOW_TIMEOUT);
        let pool = Pool::builder(Manager::new(config, tls.clone())).max_size(CONNECTIONS_MAX);
        let pool = pool.build().expect("only a pool with timeouts needs a runtime");
        Ok(Self { pool, tls, pool_timeout })
    }

    /// Runs one statement, and returns its rows after the commit.
    pub(super) async fn query(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        self.query_within(TIMEOUT, statement, parameters).await
    }

    pub(super) async fn query_slowly(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        self.query_within(SLOW_TIMEOUT, statement, parameters).await
    }

    async fn query_within(
        &self,
        limit: Duration,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        let connection = match timeout(self.pool_timeout, self.pool.get()).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(PoolError::Backend(error))) => return Err(failure(&error)),
            Ok(Err(error)) => return Err(Error::Database(error.to_string())),
            Err(_) => return Err(no_answer(self.pool_timeout)),
        };
        match timeout(limit, connection.query_typed(statement, parameters)).await {
            Ok(Ok(rows)) => Ok(rows),
            Ok(Err(error)) => {
                // The server may have become a replica. A new connection looks for the primary.
                if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
                    drop(Object::take(connection));
                }
                Err(failure(&error))
            }
            Err(_) => {
                // If the server has vanished, each idle connection would cost another timeout.
                drop(self.pool.retain(|_, _| false));
                // A statement that waits for a lock would outlast its connection, and each retry
                // would add another one, until the server has none left.
                let token = Object::take(connection).cancel_token();
                let tls = self.tls.clone();
                tokio::spawn(async move { timeout(TIMEOUT, token.cancel_query(tls)).await });
                Err(no_answer(limit))
            }
        }
    }
}

/// Describes an error for operators. It leaves out the server's details, which may quote a row.
pub(super) fn failure(error: &tokio_postgres::Error) -> Error {
    let Some(answer) = error.as_db_error() else {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        let text = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
        // The driver has no kinds of error, and passes those of TLS on as text.
        let advice = if text.contains("invalid peer certificate") {
            "add sslrootcert=FILE with your provider's CA to the URL, and use the host name that the certificate has. To encrypt without a check, give sslmode=no-verify"
        } else if text.contains("server does not support TLS") {
            "turn TLS on in the server, or give sslmode=disable in a network that nobody else can reach"
        } else {
            "check the URL, and that the primary server runs"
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
        SqlState::DISK_FULL => "make room on its disk",
        SqlState::TOO_MANY_CONNECTIONS => "raise its max_connections, or add a pooler",
        _ => "see the server's log",
    };
    Error::Database(format!("PostgreSQL refuses ({}): {advice}", answer.message()))
}

fn no_answer(limit: Duration) -> Error {
    Error::Database(format!(
        "PostgreSQL gives no answer within {limit:?}: check the network, and the server's load and locks"
    ))
}
