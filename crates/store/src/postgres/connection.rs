//! One connection, and the login at the host that is the primary.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Row, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::cancel::{CONNECT_TIMEOUT, CancelRequest};
use crate::postgres::failure::Failure;
use crate::postgres::tls::TlsSettings;

/// The time for a whole login. The kernel of a frozen server still accepts connections, so without
/// this limit the next host would never be tried. A URL's only host gets longer, because a hosted
/// database may have to wake up.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
const ONLY_HOST_LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

type TlsStream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;

/// The servers of a URL.
pub(super) struct Hosts {
    configs: Vec<Config>,
    tls: TlsSettings,
    /// The host at which the next login begins.
    first: AtomicUsize,
    login_timeout: Duration,
}

/// A connection. It has no task of its own, so it does its I/O only while a call waits.
pub(super) struct Connection {
    client: Client,
    io: tokio_postgres::Connection<Socket, TlsStream>,
    /// The place of its server among the [`Hosts`].
    pub(super) host: usize,
}

impl Hosts {
    pub(super) fn new(mut configs: Vec<Config>, tls: TlsSettings) -> Self {
        let given = configs[0].get_connect_timeout().copied();
        let default = if configs.len() == 1 { ONLY_HOST_LOGIN_TIMEOUT } else { LOGIN_TIMEOUT };
        for config in &mut configs {
            // A name may have several addresses, so the first must not use up the login's time.
            config.connect_timeout(given.map_or(CONNECT_TIMEOUT, |it| it / 2));
        }
        Self { configs, tls, first: AtomicUsize::new(0), login_timeout: given.unwrap_or(default) }
    }

    /// Logs in at the first host that accepts writes, beginning with the last one that did.
    pub(super) async fn connect(&self) -> Result<Connection, Failure> {
        let first = self.first.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for host in (first..self.configs.len()).chain(0..first) {
            match self.connect_to(host).await {
                Ok(connection) => {
                    self.first.store(host, Ordering::Relaxed);
                    return Ok(connection);
                }
                Err(failure) => failures.push(failure),
            }
        }
        // A server's own answer, such as a wrong password, says more than a host that is down.
        Err(failures.into_iter().max_by_key(|it| it.code().is_some()).expect("a URL has a host"))
    }

    pub(super) async fn connect_to(&self, host: usize) -> Result<Connection, Failure> {
        let config = &self.configs[host];
        let tls = || self.tls.connector.clone();
        let login = async {
            match config.connect(tls()).await {
                Err(error) if self.tls.may_fall_back => {
                    config.clone().ssl_mode(SslMode::Disable).connect(tls()).await.or(Err(error))
                }
                result => result,
            }
        };
        let result = timeout(self.login_timeout, Box::pin(login)).await;
        let (client, io) = result.map_err(|_| Failure::Timeout(self.login_timeout))??;
        Ok(Connection { client, io, host })
    }

    /// Returns true if another host accepts writes. The next login then begins with that one.
    pub(super) async fn find_other_primary(&self, old: usize) -> bool {
        for host in (0..self.configs.len()).filter(|it| *it != old) {
            if let Ok(connection) = self.connect_to(host).await {
                self.first.store(host, Ordering::Relaxed);
                connection.close().await;
                return true;
            }
        }
        false
    }

    /// Makes the next login try this host last.
    pub(super) fn note_silent(&self, host: usize) {
        let next = (host + 1) % self.configs.len();
        self.first.compare_exchange(host, next, Ordering::Relaxed, Ordering::Relaxed).ok();
    }

    /// Asks a connection's server to cancel its statement, at this interval and for ever.
    pub(super) fn cancel_repeatedly(
        &self,
        connection: &Connection,
        interval: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let request = CancelRequest {
            token: connection.client.cancel_token(),
            config: self.configs[connection.host].clone(),
            tls: self.tls.connector.clone(),
        };
        async move {
            loop {
                // As a task, so that the request runs to its end even if the statement ends first.
                drop(tokio::spawn(request.clone().send()).await);
                sleep(interval).await;
            }
        }
    }
}

impl Connection {
    /// Runs one statement, and returns its rows after the commit.
    pub(super) async fn query(
        &mut self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        let Self { client, io, .. } = self;
        let mut rows = pin!(client.query_typed(statement, parameters));
        let mut is_local_commit = false;
        let rows = poll_fn(|context| {
            loop {
                if let Poll::Ready(rows) = rows.as_mut().poll(context) {
                    return Poll::Ready(rows.map(Some));
                }
                match std::task::ready!(io.poll_message(context)) {
                    // If the wait for a standby is cancelled, the commit can no longer fail. So the
                    // server only warns, in the user's language and without a code of its own.
                    Some(Ok(AsyncMessage::Notice(notice))) => {
                        is_local_commit |= notice.routine() == Some("SyncRepWaitForLSN");
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return Poll::Ready(Err(error)),
                    None => return Poll::Ready(Ok(None)),
                }
            }
        });
        let rows = rows.await?.expect("a connection ends without an error only after its client");
        if is_local_commit { Err(Failure::LocalCommit) } else { Ok(rows) }
    }

    /// Waits until the server has ended all earlier statements, or until the connection breaks.
    pub(super) async fn until_quiet(&mut self) {
        tokio::select! {
            _ = self.client.check_connection() => {}
            _ = &mut self.io => {}
        }
    }

    /// Returns false if the server has closed the connection while it was idle.
    pub(super) fn is_open(&mut self) -> bool {
        !self.client.is_closed()
            && self.io.poll_message(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Says goodbye to the server, which would otherwise log an error.
    pub(super) async fn close(self) {
        let Self { client, io, .. } = self;
        drop(client);
        drop(timeout(CONNECT_TIMEOUT, io).await);
    }
}
