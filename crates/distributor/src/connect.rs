//! Connections to servers: one place for TLS, the join token and keep-alive.

mod token;
mod pages;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once, Weak};
use std::time::Duration;

use mandoline_access::join_token::{JoinToken, read_token_file};
use mandoline_core::caller::watch::{PING_AFTER, PING_TIMEOUT};
use mandoline_core::model::task::Address;
use mandoline_plumbing::lock::lock;
use mandoline_proto::metadata::CLUSTER;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Error};
use tonic::{Code, Status};
use tower::ServiceExt as _;
use tracing::warn;

pub use crate::connect::pages::{BoxedError, check_responds, read_page};
pub use crate::connect::token::{TokenInjector, TokenVerifier};

/// The timeout for a new connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The default keep-alive: the silence before a ping, and the timeout for its answer. A stream may
/// be silent for hours, and so is a machine that lost its power. Watches have shorter times: see
/// [`Connector::share`].
pub const KEEPALIVE: Duration = Duration::from_secs(5);

/// Opens connections. The default is plain text without a token, for loopback.
#[derive(Clone, Default)]
pub struct Connector {
    tls: Option<TlsSource>,
    token: Option<JoinToken>,
    /// The operators' token, if this process is a node that has it.
    node: Option<JoinToken>,
    keepalive: Option<Duration>,
    shared: Arc<Mutex<SharedConnections>>,
    refusals: Arc<RefusalLog>,
}

/// The newest connection of each process to each address, for all clones of a connector. Those of a
/// parent do not survive a fork.
type SharedConnections = BTreeMap<(u32, Address), Weak<ConnectionState>>;

/// Returns the TLS configuration for the next connection.
type TlsSource = Arc<dyn Fn() -> ClientTlsConfig + Send + Sync>;

/// The join token has a character that HTTP headers do not allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the join token has a character that HTTP headers do not allow: use visible ASCII")]
pub struct TokenHeaderError;

/// A token file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}: {1}")]
pub struct TokenFileError(String, String);

impl Connector {
    /// Uses TLS.
    #[must_use]
    pub fn with_tls(self, tls: ClientTlsConfig) -> Self {
        self.with_tls_from(move || tls.clone())
    }

    /// Uses TLS, and calls `source` for each connection, because authorities are replaced while a
    /// process runs.
    #[must_use]
    pub fn with_tls_from(
        mut self,
        source: impl Fn() -> ClientTlsConfig + Send + Sync + 'static,
    ) -> Self {
        self.tls = Some(Arc::new(source));
        self.unshared()
    }

    /// Sends a join token with each call.
    pub fn with_token(mut self, token: &str) -> Result<Self, TokenHeaderError> {
        self.token = Some(JoinToken::unchecked(token).map_err(|_| TokenHeaderError)?);
        Ok(self)
    }

    /// Sends a join token with each call. If it comes from a file, it changes with the file.
    #[must_use]
    pub fn with_join_token(mut self, token: JoinToken) -> Self {
        self.token = Some(token);
        self
    }

    /// Sends the join token of a file with each call. It changes with the file.
    pub fn with_token_file(self, path: &Path) -> Result<Self, TokenFileError> {
        let fail =
            |why: &dyn fmt::Display| TokenFileError(path.display().to_string(), why.to_string());
        let text = read_token_file(path).map_err(|error| fail(&error))?;
        let token = JoinToken::from_file(path, &text).map_err(|error| fail(&error))?;
        Ok(self.with_join_token(token))
    }

    /// Proves with each call that this process is a node: it knows the operators' token.
    #[must_use]
    pub fn with_node_proof(mut self, operators: Option<JoinToken>) -> Self {
        self.node = operators;
        self
    }

    /// Pings a connection after this time of silence, and closes it if there is no answer within
    /// the same time.
    #[must_use]
    pub fn with_keepalive(mut self, keepalive: Duration) -> Self {
        self.keepalive = Some(keepalive);
        self.unshared()
    }

    /// Shares no connections with the connector that this one was cloned from.
    #[must_use]
    pub fn unshared(self) -> Self {
        Self { shared: Arc::default(), ..self }
    }

    /// Returns the endpoint for an address.
    pub fn endpoint(&self, address: &Address) -> Result<Endpoint, Error> {
        if self.exposes_token(address) {
            warn_of_plain_text(address);
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.keepalive.unwrap_or(KEEPALIVE))
            .keep_alive_timeout(self.keepalive.unwrap_or(KEEPALIVE))
            .keep_alive_while_idle(true);
        match &self.tls {
            // The timeout above covers only TCP.
            Some(tls) => endpoint.tls_config(tls().timeout(CONNECT_TIMEOUT)),
            None => Ok(endpoint),
        }
    }

    /// Opens a connection.
    pub async fn connect(&self, address: &Address) -> Result<Channel, Error> {
        self.open(address, &self.endpoint(address)?).await
    }

    /// Opens a connection by an [endpoint](Self::endpoint) with further settings.
    ///
    /// A client of HTTP/2 sends its first call before it has heard from the server. A process whose
    /// CA was forgotten would so send the token of a cluster with TLS in plain text. Therefore the
    /// server has to respond in plain text first, which off loopback takes `--insecure`.
    pub async fn open(&self, address: &Address, endpoint: &Endpoint) -> Result<Channel, Error> {
        let channel = endpoint.connect().await?;
        if self.exposes_token(address) {
            check_responds(&channel).await?;
        }
        Ok(channel)
    }

    fn exposes_token(&self, address: &Address) -> bool {
        self.token.is_some() && self.tls.is_none() && !is_loopback(address)
    }

    /// Returns the connection that all clones of this connector share. Opens one if there is none,
    /// or if it broke.
    ///
    /// It carries watches, which cost little to resume elsewhere, while requests may wait for their
    /// updates. So by default it gives up a silent server sooner than other connections do.
    pub async fn share(&self, address: &Address) -> Result<SharedConnection, Arc<Error>> {
        let state = {
            let mut shared = lock(&self.shared);
            let pool_key = (std::process::id(), address.clone());
            let known = shared.get(&pool_key).and_then(Weak::upgrade);
            known.filter(|known| known.is_usable()).unwrap_or_else(|| {
                let new = Arc::default();
                shared.insert(pool_key, Arc::downgrade(&new));
                new
            })
        };
        // One caller connects, and all waiting callers get the result.
        let connect = async || {
            let endpoint = self
                .endpoint(address)?
                .http2_keep_alive_interval(self.keepalive.unwrap_or(PING_AFTER))
                .keep_alive_timeout(self.keepalive.unwrap_or(PING_TIMEOUT));
            self.open(address, &endpoint).await.map_err(Arc::new)
        };
        let channel = state.channel.get_or_init(connect).await.clone()?;
        let channel = InterceptedService::new(channel, self.authorize());
        let refusals = Arc::clone(&self.refusals);
        Ok(SharedConnection { address: address.clone(), channel, state, refusals })
    }

    /// Returns the same connector without TLS, for a server on loopback that only has plain text.
    #[must_use]
    pub fn plain(&self) -> Self {
        Self { tls: None, ..self.clone() }.unshared()
    }

    /// Returns true if connections use TLS.
    pub const fn is_secured(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns a check for incoming calls: they must have the token of this connector.
    pub fn admit(&self) -> TokenVerifier {
        TokenVerifier { token: self.token.clone() }
    }

    /// Returns an interceptor that adds the token to each call.
    pub fn authorize(&self) -> TokenInjector {
        TokenInjector { token: self.token.clone(), node: self.node.clone() }
    }
}

/// A connection to a source.
pub type SourceChannel = InterceptedService<Channel, TokenInjector>;

/// A connection for the calls of many callers. It closes with the last of them.
#[derive(Debug)]
pub struct SharedConnection {
    /// The server.
    pub address: Address,
    /// Adds the token to each call.
    pub channel: SourceChannel,
    state: Arc<ConnectionState>,
    refusals: Arc<RefusalLog>,
}

#[derive(Debug, Default)]
struct ConnectionState {
    channel: OnceCell<Result<Channel, Arc<Error>>>,
    is_broken: AtomicBool,
}

impl SharedConnection {
    /// Returns the cluster of the server, if it is an assigner node that hears a leader.
    pub async fn cluster(&self) -> Option<String> {
        let request = http::Request::get("/readyz").body(Body::empty());
        let response = self.channel.clone().oneshot(request.expect("the request is valid")).await;
        Some(response.ok()?.headers().get(CLUSTER)?.to_str().ok()?.to_owned())
    }

    /// Records a failed call. If the connection broke, or if the server does not know this process,
    /// later callers get a new one. The log says why a server refuses this process.
    pub fn note_failure(&self, status: &Status) {
        if is_access_refusal(status) {
            self.refusals.note(&self.address, status.message());
        }
        // Only transport errors have a source. A new connection presents the current certificate.
        if status.source().is_some() || status.code() == Code::Unauthenticated {
            self.retire();
        }
    }

    /// Lets later callers open a new connection, with the TLS configuration of that time.
    pub fn retire(&self) {
        self.state.is_broken.store(true, Ordering::Relaxed);
    }
}

impl ConnectionState {
    fn is_usable(&self) -> bool {
        !self.is_broken.load(Ordering::Relaxed) && self.channel.get().is_none_or(Result::is_ok)
    }
}

/// Returns true if a server refuses this process: its token or certificate is wrong, or it lacks a
/// right.
pub fn is_access_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
}

/// Logs each reason for a refusal once for as long as servers repeat it.
#[derive(Debug, Default)]
struct RefusalLog(Mutex<BTreeMap<String, Instant>>);

/// A reason is forgotten after this time without a repeat. Callers try again within some seconds.
const REFUSAL_EXPIRY: Duration = Duration::from_secs(60);

impl RefusalLog {
    fn note(&self, server: &Address, why: &str) {
        if self.record_reason(why) {
            warn!(%server, why, "A server refuses this process: it tries again until it is admitted");
        }
    }

    /// Returns true if the reason is new.
    fn record_reason(&self, why: &str) -> bool {
        let mut latest = lock(&self.0);
        latest.retain(|_, at| at.elapsed() < REFUSAL_EXPIRY);
        latest.insert(why.to_owned(), Instant::now()).is_none()
    }
}

/// Returns true if the host is a loopback address or `localhost`. It resolves no name.
pub fn is_loopback(address: &Address) -> bool {
    let host = address.as_str().rsplit_once(':').map_or("", |(host, _)| host);
    let ip: Result<IpAddr, _> = host.trim_matches(['[', ']']).parse();
    ip.map_or_else(|_| host.eq_ignore_ascii_case("localhost"), |ip| ip.is_loopback())
}

/// Warns once in a process that others on the way can read the token.
fn warn_of_plain_text(address: &Address) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        warn!(%address, "TLS is off, so only a server with --insecure gets the token, and others on the way can then read it: turn on TLS, for example with --tls-ca");
    });
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tls = self.tls.is_some();
        let token = self.token.is_some();
        f.debug_struct("Connector").field("tls", &tls).field("token", &token).finish()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tonic::Request;
    use tonic::service::Interceptor;

    use super::*;
    use crate::hub::Hub;
    use crate::tests::TestNode;

    #[test]
    fn only_other_hosts_can_read_plain_text() {
        for (address, expected) in [
            ("127.0.0.1:7400", true),
            ("127.9.9.9:7400", true),
            ("[::1]:7400", true),
            ("localhost:7400", true),
            ("10.0.0.1:7400", false),
            ("[fd00::1]:7400", false),
            ("assigner:7400", false),
        ] {
            assert_eq!(is_loopback(&address.parse().unwrap()), expected, "{address}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_logged_once_while_it_goes_on() {
        let log = RefusalLog::default();
        assert!(log.record_reason("no right") && log.record_reason("no token"));
        for _ in 0..9 {
            tokio::time::advance(REFUSAL_EXPIRY / 2).await;
            assert!(!log.record_reason("no right"));
        }
        assert!(log.record_reason("no token"), "it was over in between");
    }

    #[test]
    fn a_call_is_let_in_by_the_token_that_is_shown_elsewhere() {
        let with = |token: &str| Connector::default().with_token(token).unwrap();
        let shown = |connector: &Connector| connector.authorize().call(Request::new(())).unwrap();
        let admit = |own: &Connector, caller: &Connector| {
            let request = shown(caller);
            own.admit().check(request.metadata().get("authorization").map(|it| it.as_bytes()))
        };
        assert!(admit(&with("sesame"), &with("sesame")).is_ok());
        for stranger in [with("sesamf"), with("sesame0"), Connector::default()] {
            let status = admit(&with("sesame"), &stranger).unwrap_err();
            assert_eq!(status.code(), Code::Unauthenticated);
        }
        assert!(admit(&Connector::default(), &Connector::default()).is_ok());
    }

    #[tokio::test]
    async fn another_host_gets_the_token_without_tls_only_if_it_speaks_plain_text_itself() {
        // The resolver takes this for 127.0.0.1, but a connector takes it for a host's name.
        let elsewhere = |own: &str| own.replace("127.0.0.1", "127.1").parse::<Address>().unwrap();
        let connector = Connector::default().with_token("sesame").unwrap();

        let plain = TestNode::guarded(&Hub::new(), "sesame");
        assert!(connector.share(&elsewhere(plain.address.as_str())).await.is_ok());

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let secure = elsewhere(&listener.local_addr().unwrap().to_string());
        tokio::spawn(async move {
            const TLS_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];
            while let Ok((mut caller, _)) = listener.accept().await {
                drop(caller.write_all(&TLS_ALERT).await);
            }
        });
        assert!(connector.share(&secure).await.is_err());
        assert!(connector.connect(&secure).await.is_err());
    }

    /// The clock is virtual. The kernel accepts the connections, and nobody reads them.
    #[tokio::test]
    async fn a_shared_connection_gives_up_a_frozen_server_soon_but_outlasts_a_stall() {
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = frozen.local_addr().unwrap().to_string().parse().unwrap();
        let before = Instant::now();
        let connection = Connector::default().share(&address).await.unwrap();
        tokio::time::pause();
        let connected = Instant::now();
        assert_eq!(connection.cluster().await, None);
        assert!(before.elapsed() > PING_AFTER + Duration::from_secs(1));
        assert!(connected.elapsed() < Duration::from_secs(4));
    }
}
