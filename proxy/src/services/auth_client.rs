//! Asks auth services: by plain HTTP, as nginx (`auth_request`) and Traefik (`ForwardAuth`) do, or
//! by Envoy's protocol `ext_authz`.

mod plain_http;
mod ext_authz;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName};
use mandoline::http::headers::strip_hop_by_hop;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::http_client::ServiceUrl;
use mandoline_upstream::tls::UpstreamTls;
use tokio::sync::{Semaphore, mpsc};

use crate::identity::auth_method::{
    AcceptedHead, AuthQuery, AuthService, AuthServiceError, AuthVerdict, RequestHead,
};
use crate::services::auth_client::ext_authz::ExtAuthzClient;
use crate::services::auth_client::plain_http::PlainClient;

/// An auth service, and how to ask it.
#[derive(Clone, Debug, PartialEq)]
pub struct AuthServiceConfig {
    /// Its address.
    pub url: AuthServiceUrl,
    /// TLS to it, for `https`.
    pub tls: Option<Arc<UpstreamTls>>,
    /// The header of its response that names the caller.
    pub subject: Option<HeaderName>,
    /// The timeout of a query.
    pub within: Duration,
}

/// The address of an auth service, with the protocol that it speaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthServiceUrl {
    /// `http://` or `https://`: a request for each request.
    Http(ServiceUrl),
    /// `grpc://host:port`: Envoy's `ext_authz`.
    Grpc(Address),
}

impl TextForm for AuthServiceUrl {
    const PATTERN: Option<&str> = Some(r"^(https?|grpc)://.+");
}

impl FromStr for AuthServiceUrl {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        match text.strip_prefix("grpc://").and_then(|address| address.parse().ok()) {
            Some(address) => Ok(Self::Grpc(address)),
            None => Ok(Self::Http(text.parse()?)),
        }
    }
}

impl fmt::Display for AuthServiceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(url) => url.fmt(f),
            Self::Grpc(address) => write!(f, "grpc://{address}"),
        }
    }
}

/// A client of an auth service.
enum AuthClient {
    Plain(PlainClient),
    ExtAuthz(ExtAuthzClient),
}

/// Starts the client of a service. It ends when the last `AuthService` is dropped.
pub(crate) fn start(config: &AuthServiceConfig) -> Result<AuthService, UserError> {
    let client = match &config.url {
        AuthServiceUrl::Http(url) => {
            AuthClient::Plain(PlainClient::new(url.clone(), config.tls.clone()))
        }
        AuthServiceUrl::Grpc(address) => AuthClient::ExtAuthz(ExtAuthzClient::new(address)?),
    };
    let (service, queries) =
        AuthService::with_queue(config.url.to_string(), config.subject.clone(), config.within);
    tokio::spawn(run(Arc::new(client), queries));
    Ok(service)
}

async fn run(client: Arc<AuthClient>, mut queries: mpsc::Receiver<AuthQuery>) {
    let permits = Arc::new(Semaphore::new(CONCURRENT_QUERIES_MAX));
    loop {
        let permit =
            Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let Some(AuthQuery { head, mut reply }) = queries.recv().await else { return };
        if reply.is_closed() {
            continue;
        }
        let client = Arc::clone(&client);
        tokio::spawn(async move {
            tokio::select! {
                // The request may be gone.
                verdict = client.decide(head) => drop(reply.send(verdict)),
                // The request has stopped waiting.
                () = reply.closed() => {}
            }
            drop(permit);
        });
    }
}

/// The most queries at a time, so that a service that hangs does not use up the sockets of others.
const CONCURRENT_QUERIES_MAX: usize = 256;

impl AuthClient {
    async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        match self {
            Self::Plain(client) => client.decide(head).await,
            Self::ExtAuthz(client) => client.decide(head).await,
        }
    }
}

/// Returns the service's instructions for a request that may pass. Of the headers for the client,
/// only cookies count.
fn accepted_head(headers: HeaderMap, for_client: &HeaderMap) -> AcceptedHead {
    let cookies = for_client.get_all(header::SET_COOKIE).iter().cloned().collect();
    AcceptedHead { headers, cookies, removed: Vec::new() }
}

/// Removes the headers that describe the client's body and connection, which the service does not
/// get.
fn strip_body_headers(headers: &mut HeaderMap) {
    strip_hop_by_hop(headers);
    for name in BODY_HEADERS {
        headers.remove(name);
    }
}

const BODY_HEADERS: [HeaderName; 4] =
    [header::CONTENT_LENGTH, header::EXPECT, header::TRAILER, header::TRANSFER_ENCODING];

/// The longest text of a denial: a login page or an error.
const DENIAL_MAX_BYTES: usize = 64 << 10;
