//! Queries a PostgreSQL server and listens for changes.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::time::{error::Elapsed, sleep, timeout};
use tracing::{info, warn};

use crate::lookup::cache::SharedCache;
use crate::lookup::{LookupError, LookupQueue, TableAnswer, TableSource};
use crate::tables::postgres::PostgresTable;
use crate::tables::postgres::session::{PostgresSession, Rows, SessionError};
use crate::tables::remote::{self, RemoteTable};

/// The most concurrent queries. Each one occupies a process of the server.
const CONNECTIONS: usize = 4;
/// The interval between checks of the listening connection, and the timeout of a check. A
/// connection that was lost silently would report no changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time to wait before listening again after an error.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Queries a PostgreSQL server.
pub(crate) struct PostgresSource {
    table: PostgresTable,
    within: Duration,
}

impl PostgresSource {
    pub(crate) const fn new(table: PostgresTable) -> Self {
        Self { table, within: Duration::ZERO }
    }

    /// Listens for changes until the connection fails.
    async fn listen(&self, channel: &str, cache: &SharedCache) -> Result<Infallible, ListenError> {
        let changes = Arc::clone(cache);
        let on_notification = move |key: &str| match key {
            "" => lock(&changes).flush(),
            key => lock(&changes).forget(key.as_bytes()),
        };
        let mut session = timeout(CHECK_INTERVAL, async {
            let session =
                PostgresSession::connect(&self.table, self.within, on_notification).await?;
            session.listen(channel).await?;
            Ok::<_, SessionError>(session)
        })
        .await??;
        info!(channel, "Listening for changes of a lookup's table");
        // Earlier changes were missed.
        lock(cache).flush();
        loop {
            tokio::select! {
                error = session.closed() => return Err(error.into()),
                () = sleep(CHECK_INTERVAL) => {}
            }
            timeout(CHECK_INTERVAL, session.check()).await??;
        }
    }
}

/// The reasons why the proxy cannot listen for changes.
#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the server does not respond")]
    Silent(#[from] Elapsed),
}

impl TableSource for PostgresSource {
    async fn serve(mut self, queue: LookupQueue) {
        self.within = queue.within;
        remote::serve(self, CONNECTIONS, queue).await;
    }
}

impl RemoteTable for PostgresSource {
    type Connection = PostgresSession;

    async fn connect(&self) -> Result<PostgresSession, LookupError> {
        PostgresSession::connect(&self.table, self.within, |_| {}).await.map_err(fault)
    }

    async fn query(&self, connection: &mut PostgresSession, key: &[u8]) -> TableAnswer {
        match connection.query(&self.table.query, key).await {
            Ok(Rows::None | Rows::One(None)) => Ok(None),
            Ok(Rows::One(answer)) => Ok(answer),
            Ok(Rows::Two) => Err(LookupError::TwoAnswers),
            // If the key is not a valid value of the column, no row can match it.
            Err(SessionError::Server { code, .. }) if NO_VALUE.contains(&&*code) => Ok(None),
            Err(error) => Err(fault(error)),
        }
    }

    fn is_usable(connection: &PostgresSession) -> bool {
        connection.is_usable()
    }

    async fn watch(&self, cache: &SharedCache) {
        let Some(channel) = &self.table.listen else { return pending().await };
        loop {
            let Err(error) = self.listen(channel, cache).await;
            warn!(channel, %error, "Cannot listen for changes of a lookup's table: cached answers may be stale");
            sleep(LISTEN_RETRY_DELAY).await;
        }
    }
}

/// In this order: invalid in the encoding, invalid for the type, out of range, and a character that
/// does not exist in the encoding.
const NO_VALUE: [&str; 4] = ["22021", "22P02", "22003", "22P05"];
/// The server cancelled the query because it took too long.
const CANCELED: &str = "57014";

fn fault(error: SessionError) -> LookupError {
    match error {
        SessionError::Server { code, .. } if code == CANCELED => LookupError::TimedOut,
        SessionError::Connect(error) => remote::unavailable(&error),
        error => LookupError::Unavailable(error.to_string()),
    }
}
