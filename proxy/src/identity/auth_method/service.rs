//! An auth service, such as oauth2-proxy, decides whether a request may pass. Workers send it the
//! heads of requests through a queue, which `services::auth_client` serves.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Uri, Version};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::own_responses::refusals::ReadyResponse;

/// A service that decides who may send a request. All clones share its queue.
#[derive(Clone, Debug)]
pub struct AuthService {
    queue: mpsc::Sender<AuthQuery>,
    query_timeout: Duration,
    /// Its address, for the log.
    url: Arc<str>,
    log_throttle: Arc<LogThrottle>,
    /// The header of its response that names the caller.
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

/// A worker's query, with the channel for the verdict.
pub(crate) struct AuthQuery {
    pub(crate) head: RequestHead,
    pub(crate) reply: oneshot::Sender<Result<AuthVerdict, AuthServiceError>>,
}

/// The decision of the service.
#[derive(Debug)]
pub(crate) enum AuthVerdict {
    /// The request may pass.
    Allowed(AcceptedHead),
    /// The client gets this response, such as a redirect to a login.
    Denied(Box<ReadyResponse>),
}

/// The service's instructions for a request that may pass.
#[derive(Debug, Default)]
pub(crate) struct AcceptedHead {
    /// The headers that identify the caller.
    pub(crate) headers: HeaderMap,
    /// Cookies for the client, such as a renewed session.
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
const QUEUE_CAPACITY: usize = 10_000;

impl AuthService {
    /// Creates the two ends of the queue.
    pub(crate) fn with_queue(
        url: String,
        subject: Option<HeaderName>,
        query_timeout: Duration,
    ) -> (Self, mpsc::Receiver<AuthQuery>) {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let url = url.into();
        let log_throttle = Arc::default();
        (Self { queue, query_timeout, url, log_throttle, subject }, receiver)
    }

    /// Queries the service about a request, and logs failures.
    pub(crate) async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let verdict = self.query(head).await;
        if let Err(error) = &verdict
            && self.log_throttle.is_due(Instant::now())
        {
            // The message may include bytes of the other side.
            let error = error.to_string();
            warn!(url = %self.url, error = %error.escape_debug(), "An auth service does not decide, so requests get a 503");
        }
        verdict
    }

    async fn query(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let (reply, verdict_receiver) = oneshot::channel();
        let query = AuthQuery { head, reply };
        self.queue.try_send(query).map_err(|_| AuthServiceError::QueueFull)?;
        match timeout(self.query_timeout, verdict_receiver).await {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(_)) => Err(AuthServiceError::Unavailable("its client has stopped".to_owned())),
            Err(_) => Err(AuthServiceError::TimedOut(self.query_timeout)),
        }
    }
}
