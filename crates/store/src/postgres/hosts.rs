//! The login at the host that is the job's primary.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use crate::postgres::cancel::{CONNECT_TIMEOUT, CancelRequest};
use crate::postgres::connection::Connection;
use crate::postgres::failure::Failure;
use crate::postgres::identity::IdentityCheck;
use crate::postgres::tls::TlsSettings;

/// The time for a whole login. The kernel of a frozen server still accepts connections, so without
/// this limit the next host would never be tried. A URL's only host gets longer, because a hosted
/// database may have to wake up.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
const ONLY_HOST_LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The servers of a URL.
pub(super) struct Hosts {
    configs: Vec<Config>,
    tls: TlsSettings,
    /// The host at which the next login begins.
    first: AtomicUsize,
    login_timeout: Duration,
    pub(super) identity: IdentityCheck,
}

impl Hosts {
    pub(super) fn new(mut configs: Vec<Config>, tls: TlsSettings) -> Self {
        let given = configs[0].get_connect_timeout().copied();
        let default = if configs.len() == 1 { ONLY_HOST_LOGIN_TIMEOUT } else { LOGIN_TIMEOUT };
        for config in &mut configs {
            // A name may have several addresses, so the first must not use up the login's time.
            config.connect_timeout(given.map_or(CONNECT_TIMEOUT, |it| it / 2));
        }
        let login_timeout = given.unwrap_or(default);
        Self {
            configs,
            tls,
            first: AtomicUsize::new(0),
            login_timeout,
            identity: IdentityCheck::default(),
        }
    }

    /// Logs in at the first host that has the job's database and accepts writes, beginning with the
    /// last one that did.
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
        let rank = |it: &Failure| (matches!(it, Failure::WrongDatabase(_)), it.code().is_some());
        Err(failures.into_iter().max_by_key(rank).expect("a URL has a host"))
    }

    pub(super) async fn connect_to(&self, host: usize) -> Result<Connection, Failure> {
        let config = &self.configs[host];
        let tls = || self.tls.connector.clone();
        let login = async {
            let (client, io) = match config.connect(tls()).await {
                Err(error) if self.tls.may_fall_back => {
                    config.clone().ssl_mode(SslMode::Disable).connect(tls()).await.or(Err(error))
                }
                result => result,
            }?;
            let mut connection = Connection { client, io, host };
            self.identity.check_server(&mut connection).await?;
            Ok(connection)
        };
        let result = timeout(self.login_timeout, Box::pin(login)).await;
        result.map_err(|_| Failure::Timeout(self.login_timeout))?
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
