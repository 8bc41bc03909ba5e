//! The auth methods that run. One of them is a service that decides who may send a request, such as
//! oauth2-proxy. The workers ask it through a queue. The keys that sign an issuer's tokens change,
//! so they are fetched again and again.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Uri, Version};
use mandoline_distributor::log_throttle::LogThrottle;
use mandoline_identity::api_keys::ApiKeys;
use mandoline_identity::key_set::KeySet;
use mandoline_identity::token::TokenRules;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::config::auth::{AcceptedAuth, CredentialSource};
use crate::own_responses::refusals::ReadyAnswer;

/// A service that decides who may send a request. All clones share its queue.
#[derive(Clone, Debug)]
pub struct AuthService {
    ask: mpsc::Sender<AuthQuestion>,
    within: Duration,
    /// Its address, for the log.
    url: Arc<str>,
    log_throttle: Arc<LogThrottle>,
    /// The header of its answer that names the caller.
    pub(crate) subject: Option<HeaderName>,
}

/// A request without its body, as the service sees it.
#[derive(Debug)]
pub(crate) struct RequestHead {
    pub(crate) method: Method,
    pub(crate) target: Uri,
    pub(crate) version: Version,
    pub(crate) headers: HeaderMap,
    pub(crate) host: HeaderValue,
    pub(crate) is_https: bool,
    pub(crate) client: IpAddr,
}

/// A question of a worker.
pub(crate) struct AuthQuestion {
    pub(crate) head: RequestHead,
    pub(crate) reply: oneshot::Sender<Result<AuthVerdict, AuthServiceError>>,
}

/// What the service has decided.
#[derive(Debug)]
pub(crate) enum AuthVerdict {
    /// The request may pass.
    Allowed(AcceptedHead),
    /// The client gets this answer, such as a redirect to a login.
    Denied(Box<ReadyAnswer>),
}

/// What the service says of a request that may pass.
#[derive(Debug, Default)]
pub(crate) struct AcceptedHead {
    /// Who sends it, in headers.
    pub(crate) headers: HeaderMap,
    /// Cookies for the client, such as a session that goes on.
    pub(crate) cookies: Vec<HeaderValue>,
    /// The headers that the task must not get, such as a password.
    pub(crate) removed: Vec<HeaderName>,
}

/// The reasons why the service has not decided.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthServiceError {
    #[error("it did not answer within {0:?}")]
    TimedOut(Duration),
    #[error("too many requests wait for it")]
    QueueFull,
    #[error("{0}")]
    Unavailable(String),
}

/// The most requests that wait for a service, as for a lookup's table.
const WAITING_MAX: usize = 10_000;

impl AuthService {
    /// Creates the two ends of the queue.
    pub(crate) fn with_queue(
        url: String,
        subject: Option<HeaderName>,
        within: Duration,
    ) -> (Self, mpsc::Receiver<AuthQuestion>) {
        let (ask, asked) = mpsc::channel(WAITING_MAX);
        let url = url.into();
        let log_throttle = Arc::default();
        (Self { ask, within, url, log_throttle, subject }, asked)
    }

    /// Asks about a request, and logs why there is no answer.
    pub(crate) async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let verdict = self.ask(head).await;
        if let Err(error) = &verdict
            && self.log_throttle.is_due(Instant::now())
        {
            // The message may include bytes of the other side.
            let error = error.to_string();
            warn!(url = %self.url, error = %error.escape_debug(), "An auth service does not decide, so requests get a 503");
        }
        verdict
    }

    async fn ask(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let (reply, replied) = oneshot::channel();
        let question = AuthQuestion { head, reply };
        self.ask.try_send(question).map_err(|_| AuthServiceError::QueueFull)?;
        match timeout(self.within, replied).await {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(_)) => Err(AuthServiceError::Unavailable("its client has stopped".to_owned())),
            Err(_) => Err(AuthServiceError::TimedOut(self.within)),
        }
    }
}

/// A way for callers to prove who they are.
#[derive(Clone, Debug)]
pub struct AuthMethod {
    /// Its name in routes, and in the header `mandoline-auth`.
    pub name: Arc<str>,
    /// The place of the proof in a request.
    pub from: CredentialSource,
    /// The proof.
    pub proof: Proof,
}

/// A proof of identity.
#[derive(Clone, Debug)]
pub enum Proof {
    /// A JSON web token that follows these rules, signed with one of these keys.
    Token(TokenRules, TokenKeys),
    /// An API key.
    ApiKey(Arc<ApiKeys>),
    /// Whatever this service accepts.
    Service(AuthService),
}

/// The proofs that a route accepts.
pub(crate) type RouteAuth = AcceptedAuth<Arc<AuthMethod>>;

impl RouteAuth {
    /// Returns the service that decides, if there is one, and its method.
    pub(crate) fn service(&self) -> Option<(&Arc<AuthMethod>, &AuthService)> {
        self.methods.iter().find_map(|method| match &method.proof {
            Proof::Service(service) => Some((method, service)),
            _ => None,
        })
    }
}

/// The keys of an issuer. All clones share them.
#[derive(Clone, Debug)]
pub struct TokenKeys {
    latest: watch::Receiver<FetchedKeys>,
    shared: Arc<FetchRequests>,
}

/// The keys as last fetched.
#[derive(Clone, Debug, Default)]
struct FetchedKeys {
    /// None before the first success. A later failure leaves the keys in force.
    keys: Option<Arc<KeySet>>,
    /// The end of the latest attempt.
    tried: Option<Instant>,
    failures: u64,
}

#[derive(Debug)]
struct FetchRequests {
    pause: Duration,
    ask: Notify,
}

/// The side that fetches the keys.
pub struct KeyFetcher {
    latest: watch::Sender<FetchedKeys>,
    shared: Arc<FetchRequests>,
}

/// The shortest time between two fetches. Anyone can send tokens that name unknown keys, and the
/// issuer must not suffer from it.
pub const FETCH_PAUSE: Duration = Duration::from_secs(10);
/// The longest time between two fetches, so that a withdrawn key does not count for longer.
pub const FETCH_EVERY: Duration = Duration::from_secs(300);
/// The longest time that a request waits for keys.
const WAIT: Duration = Duration::from_secs(2);

impl TokenKeys {
    /// Creates keys that do not change.
    pub fn fixed(keys: KeySet) -> Self {
        let (fixed, fetcher) = Self::fetched(Duration::MAX);
        fetcher.publish(Some(keys));
        fixed
    }

    /// Creates keys that `KeyFetcher` fetches, with this pause between two fetches at least.
    pub fn fetched(pause: Duration) -> (Self, KeyFetcher) {
        let (sender, latest) = watch::channel(FetchedKeys::default());
        let shared = Arc::new(FetchRequests { pause, ask: Notify::new() });
        (Self { latest, shared: Arc::clone(&shared) }, KeyFetcher { latest: sender, shared })
    }

    /// Returns the keys, if any are known.
    pub fn current(&self) -> Option<Arc<KeySet>> {
        self.latest.borrow().keys.clone()
    }

    /// Marks the current keys as seen by this clone.
    pub fn mark_seen(&mut self) {
        self.latest.mark_unchanged();
    }

    /// Waits for keys that are newer than the marked ones. Returns false if there will be none for
    /// now.
    pub async fn wait_for_newer(&mut self) -> bool {
        let tried = self.latest.borrow().tried;
        if self.latest.has_changed().unwrap_or(false) {
            return true;
        }
        if tried.is_some_and(|tried| tried.elapsed() < self.shared.pause) {
            return false;
        }
        self.shared.ask.notify_one();
        matches!(timeout(WAIT, self.latest.changed()).await, Ok(Ok(())))
    }

    /// Returns the number of failed fetches.
    pub fn failures(&self) -> u64 {
        self.latest.borrow().failures
    }
}

impl KeyFetcher {
    /// Publishes the result of a fetch. After a failure the old keys stay in force.
    pub fn publish(&self, keys: Option<KeySet>) {
        self.latest.send_modify(|known| {
            known.tried = Some(Instant::now());
            match keys {
                Some(keys) => known.keys = Some(Arc::new(keys)),
                None => known.failures += 1,
            }
        });
    }

    /// Waits until the next fetch is due. Returns false once nobody has the keys any more.
    pub async fn wait_until_due(&self) -> bool {
        let pause = self.shared.pause;
        let every = if self.latest.borrow().keys.is_some() { FETCH_EVERY } else { pause };
        let asked = async {
            tokio::time::sleep(pause).await;
            self.shared.ask.notified().await;
        };
        tokio::select! {
            () = self.latest.closed() => false,
            () = tokio::time::sleep(every) => true,
            () = asked => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_fetch_that_ends_during_a_check_counts_as_newer() {
        let (mut keys, fetcher) = TokenKeys::fetched(Duration::MAX);
        keys.mark_seen();
        fetcher.publish(None);
        assert!(keys.wait_for_newer().await);
        keys.mark_seen();
        assert!(!keys.wait_for_newer().await, "the next fetch is not due");
    }
}
