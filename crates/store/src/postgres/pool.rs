//! The connections of a task: few of them, and none that is idle for long.
//!
//! A statement can outlast its connection, such as while it waits for a lock or for a standby. If
//! each timeout opened a new connection, a stall would use up those of the whole database. So a
//! statement that is given up keeps its place in the pool until it has ended.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::postgres::connection::{Connection, Parameter};
use crate::postgres::failure::Failure;
use crate::postgres::hosts::Hosts;
use crate::postgres::identity::IdentityCheck;
use crate::postgres::url::{UrlSettings, parse};

/// The time for a place in the pool, and then for a statement. A request waits for twice as long,
/// so a connection that died silently leaves time for another attempt.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// A connection closes after this long without a statement. A new login costs some milliseconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A cancel request may overtake its statement, so it is repeated at this interval.
const CANCEL_EVERY: Duration = Duration::from_millis(250);
/// If a cancelled statement goes on, the pool asks at this interval whether the server has it.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The attempts of a statement that meets conflicts, as it may if the database's default isolation
/// level is serializable.
const ATTEMPTS_MAX: u32 = 5;

/// Behind a pooler a task cannot know its server's process. So any statement of the store counts
/// that was already running `$1` seconds ago, when the task gave up.
const STUCK_STATEMENTS: &str = "
    SELECT FROM pg_stat_activity
    WHERE usename = current_user AND datname = current_database()
    AND application_name = current_setting('application_name')
    AND state = 'active' AND query LIKE '%mandoline\\_%'
    AND query_start < now() - make_interval(secs => $1) LIMIT 1";

pub(super) struct Pool {
    hosts: Hosts,
    places: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
    pub(super) needs_synchronous_standby: bool,
}

#[derive(Default)]
struct IdleConnections {
    /// Each with the end of its last statement. The latest one is used first, so that the others
    /// stay idle and close.
    connections: Vec<(Instant, Connection)>,
    /// The task that closes them. It ends with the last one.
    closer: Option<JoinHandle<()>>,
}

/// A connection whose statement is in flight. If this is dropped, the statement is cancelled.
struct BusyConnection {
    pool: Arc<Pool>,
    held: Option<(Connection, OwnedSemaphorePermit)>,
}

impl Pool {
    /// Checks the URL, and does not connect yet.
    pub(super) fn new(url: &str) -> Result<Arc<Self>, Error> {
        let UrlSettings { hosts, tls, connection_limit, needs_synchronous_standby } =
            parse(url).map_err(Error::Url)?;
        let places = Arc::new(Semaphore::new(connection_limit));
        let hosts = Hosts::new(hosts, tls);
        Ok(Arc::new(Self { hosts, places, idle: Mutex::default(), needs_synchronous_standby }))
    }

    /// Runs one statement within `limit`, and returns its rows after the commit.
    pub(super) async fn query(
        self: &Arc<Self>,
        limit: Duration,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        let place = timeout(TIMEOUT, Arc::clone(&self.places).acquire_owned()).await;
        let place = place.map_err(|_| Failure::Timeout(TIMEOUT))?.expect("the pool never closes");
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.hosts.connect().await?,
        };

        let mut busy = BusyConnection { pool: Arc::clone(self), held: None };
        let (connection, _) = busy.held.insert((connection, place));
        let run = async {
            let rows = run_with_retries(connection, statement, parameters).await?;
            self.identity().check_rows(connection, &rows).await.map(|()| rows)
        };
        let Ok(result) = timeout(limit, run).await else {
            // If the server has vanished, each idle connection would cost another timeout.
            lock(&self.idle).connections.clear();
            return Err(Failure::Timeout(limit));
        };

        let (connection, _place) = busy.held.take().expect("only a drop takes it otherwise");
        // After an error the server may have become a replica, and a new connection looks for the
        // primary. A broken connection must not be used again either.
        let may_be_unfit = |failure: &Failure| {
            failure.code().is_none_or(|code| *code == SqlState::READ_ONLY_SQL_TRANSACTION)
        };
        if !result.as_ref().is_err_and(may_be_unfit) {
            self.put_back(connection);
        }
        result
    }

    pub(super) const fn identity(&self) -> &IdentityCheck {
        &self.hosts.identity
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = lock(&self.idle);
        std::iter::from_fn(|| idle.connections.pop())
            .find_map(|(_, mut connection)| connection.is_open().then_some(connection))
    }

    fn put_back(self: &Arc<Self>, connection: Connection) {
        let mut idle = lock(&self.idle);
        idle.connections.push((Instant::now(), connection));
        if idle.closer.as_ref().is_none_or(JoinHandle::is_finished) {
            idle.closer = Some(tokio::spawn(Arc::clone(self).close_idle_connections()));
        }
    }

    async fn close_idle_connections(self: Arc<Self>) {
        while let Some(oldest) = self.oldest_idle() {
            sleep_until(oldest + IDLE_TIMEOUT).await;
            let expired: Vec<_> = {
                let is_expired = |(since, _): &mut (Instant, _)| since.elapsed() >= IDLE_TIMEOUT;
                lock(&self.idle).connections.extract_if(.., is_expired).collect()
            };
            for (_, connection) in expired {
                connection.close().await;
            }
        }
    }

    /// Returns since when the oldest connection is idle. Without one, the closer has to end.
    fn oldest_idle(&self) -> Option<Instant> {
        let mut idle = lock(&self.idle);
        let oldest = idle.connections.first().map(|(since, _)| *since);
        if oldest.is_none() {
            idle.closer = None;
        }
        oldest
    }

    /// Cancels a connection's statement, and keeps its place until the statement is gone. The
    /// connection then closes, because a late cancel request would hit its next statement.
    async fn abandon(self: Arc<Self>, mut connection: Connection, _place: OwnedSemaphorePermit) {
        let host = connection.host;
        let cancel = self.hosts.cancel_repeatedly(&connection, CANCEL_EVERY);
        let until_gone = async {
            let given_up = Instant::now();
            sleep(PROBE_EVERY).await;
            // A primary whose disk hangs keeps its statements for ever, also after a failover.
            while self.has_stuck_statements(host, given_up).await
                && !self.hosts.find_other_primary(host).await
            {
                sleep(PROBE_EVERY).await;
            }
        };
        tokio::select! {
            () = connection.until_quiet() => connection.close().await,
            () = cancel => {}
            () = until_gone => {}
        }
    }

    /// Returns false also if the server is gone, so that the place can serve the next primary.
    async fn has_stuck_statements(&self, host: usize, given_up: Instant) -> bool {
        let mut probe = match self.hosts.connect_to(host).await {
            Ok(probe) => probe,
            Err(failure) if failure.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => return true,
            Err(_) => {
                self.hosts.note_silent(host);
                return false;
            }
        };
        let seconds = given_up.elapsed().as_secs_f64();
        let rows =
            timeout(TIMEOUT, probe.query(STUCK_STATEMENTS, &[(&seconds, Type::FLOAT8)])).await;
        probe.close().await;
        matches!(rows, Ok(Ok(rows)) if !rows.is_empty())
    }
}

async fn run_with_retries(
    connection: &mut Connection,
    statement: &str,
    parameters: &[Parameter<'_>],
) -> Result<Vec<Row>, Failure> {
    let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
    for _ in 1..ATTEMPTS_MAX {
        match connection.query(statement, parameters).await {
            Err(failure) if failure.code().is_some_and(|code| conflicts.contains(code)) => {}
            result => return result,
        }
    }
    connection.query(statement, parameters).await
}

impl Drop for BusyConnection {
    fn drop(&mut self) {
        if let (Some((connection, place)), Ok(runtime)) = (self.held.take(), Handle::try_current())
        {
            runtime.spawn(Arc::clone(&self.pool).abandon(connection, place));
        }
    }
}
