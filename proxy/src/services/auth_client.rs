//! Asks auth services: by plain HTTP, as nginx (`auth_request`) and Traefik (`ForwardAuth`) do, or
//! by Envoy's protocol `ext_authz`.
//!
//! By plain HTTP, a service gets a `GET` with the headers of the client's request. Status 2xx lets
//! the request pass. The client gets any other answer below 500.
//!
//! By `ext_authz`, the proxy does not send `destination`, the port and certificate of `source`,
//! `context_extensions` or the body. It obeys `headers_to_remove`, except for `Host`, the headers
//! that frame a message, and its own. Of `headers` it passes on those in `claims`, and of
//! `response_headers_to_add` only `Set-Cookie`. It ignores `query_parameters_to_set`,
//! `query_parameters_to_remove` and `dynamic_metadata`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Empty, Limited};
use mandoline::http::headers::strip_hop_by_hop;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::task::Address;
use mandoline_core::user_error::{UserError, chain};
use mandoline_distributor::lock::lock;
use mandoline_proto::external::envoy_auth::authorization_client::AuthorizationClient;
use mandoline_proto::external::envoy_auth::{
    self as pb, AttributeContext, CheckRequest, CheckResponse, DeniedHttpResponse,
    HeaderValueOption, HttpAttributes, HttpRequest, Peer, SocketAddress, Timestamp,
};
use mandoline_upstream::http_client::{HttpConnection, ServiceUrl, connect};
use mandoline_upstream::tls::UpstreamTls;
use tokio::sync::{Semaphore, mpsc};
use tonic::transport::{Channel, Endpoint};

use crate::config::headers::FieldName;
use crate::config::trusted_proxies::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO};
use crate::identity::auth_method::{
    AcceptedHead, AuthQuestion, AuthService, AuthServiceError, AuthVerdict, RequestHead,
};
use crate::messages::verified_headers::dashed;
use crate::own_responses::refusals::ReadyAnswer;

/// An auth service, and how to ask it.
#[derive(Clone, Debug, PartialEq)]
pub struct AuthServiceConfig {
    /// Its address.
    pub url: AuthServiceUrl,
    /// TLS to it, for `https`.
    pub tls: Option<Arc<UpstreamTls>>,
    /// The header of its answer that names the caller.
    pub subject: Option<HeaderName>,
    /// The time for an answer.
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

/// Starts to ask a service. This ends when nobody has the service any more.
pub(crate) fn start(config: &AuthServiceConfig) -> Result<AuthService, UserError> {
    let client = match &config.url {
        AuthServiceUrl::Http(url) => {
            AuthClient::Plain(PlainClient::new(url.clone(), config.tls.clone()))
        }
        AuthServiceUrl::Grpc(address) => AuthClient::ExtAuthz(ExtAuthzClient::new(address)?),
    };
    let (service, asked) =
        AuthService::with_queue(config.url.to_string(), config.subject.clone(), config.within);
    tokio::spawn(run(Arc::new(client), asked));
    Ok(service)
}

async fn run(client: Arc<AuthClient>, mut asked: mpsc::Receiver<AuthQuestion>) {
    let places = Arc::new(Semaphore::new(QUESTIONS_MAX));
    loop {
        let place =
            Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
        let Some(AuthQuestion { head, mut reply }) = asked.recv().await else { return };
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
            drop(place);
        });
    }
}

/// The most questions at a time, so that a service that hangs does not use up the sockets of
/// others.
const QUESTIONS_MAX: usize = 256;

impl AuthClient {
    async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        match self {
            Self::Plain(client) => client.decide(head).await,
            Self::ExtAuthz(client) => client.decide(head).await,
        }
    }
}

/// Returns what the service says of a request that may pass. Of the headers for the client, only
/// cookies count.
fn accepted(headers: HeaderMap, for_client: &HeaderMap) -> AcceptedHead {
    let cookies = for_client.get_all(header::SET_COOKIE).iter().cloned().collect();
    AcceptedHead { headers, cookies, removed: Vec::new() }
}

/// Removes the headers that describe the client's body and connection, which the service does not
/// get.
fn without_body(headers: &mut HeaderMap) {
    strip_hop_by_hop(headers);
    for name in OF_BODY {
        headers.remove(name);
    }
}

const OF_BODY: [HeaderName; 4] =
    [header::CONTENT_LENGTH, header::EXPECT, header::TRAILER, header::TRANSFER_ENCODING];

/// The longest text of a denial: a login page or an error.
const DENIAL_MAX_BYTES: usize = 64 << 10;

/// A client of one service.
struct PlainClient {
    url: ServiceUrl,
    tls: Option<Arc<UpstreamTls>>,
    idle: Mutex<Vec<HttpConnection>>,
}

/// The most idle connections to keep.
const IDLE_MAX: usize = 64;

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
const X_ORIGINAL_METHOD: HeaderName = HeaderName::from_static("x-original-method");
const X_ORIGINAL_URL: HeaderName = HeaderName::from_static("x-original-url");

/// Returns true if a service may take the header for one that a proxy sets.
fn is_original(name: &str) -> bool {
    dashed(name).starts_with("x-original-")
}

impl PlainClient {
    const fn new(url: ServiceUrl, tls: Option<Arc<UpstreamTls>>) -> Self {
        Self { url, tls, idle: Mutex::new(Vec::new()) }
    }

    async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let request = self.request(head);
        let known = lock(&self.idle).pop();
        if let Some(mut connection) = known
            && connection.ready().await.is_ok()
            && let Ok(response) = connection.send_request(request.clone()).await
        {
            return self.verdict(response, connection).await;
        }
        // An idle connection may have been closed, and a GET can be repeated.
        let connected = connect(&self.url.endpoint, self.tls.as_deref()).await;
        let mut connection = connected.map_err(|error| down(&error))?;
        let response = connection.send_request(request).await.map_err(|error| down(&error))?;
        self.verdict(response, connection).await
    }

    fn request(&self, head: RequestHead) -> Request<Empty<Bytes>> {
        let RequestHead { method, target, mut headers, host, is_https, client, .. } = head;
        without_body(&mut headers);
        let text =
            |text: &str| HeaderValue::from_str(text).expect("a part of a request is visible");
        // Some services believe these more than the others.
        let original = headers.keys().filter(|name| is_original(name.as_str()));
        for name in original.cloned().collect::<Vec<HeaderName>>() {
            headers.remove(name);
        }
        let scheme = if is_https { "https" } else { "http" };
        let url = format!("{scheme}://{}{target}", host.to_str().unwrap_or_default());
        for (name, value) in [
            (X_FORWARDED_METHOD, method.as_str()),
            (X_FORWARDED_URI, &target.to_string()),
            (X_ORIGINAL_METHOD, method.as_str()),
            (X_ORIGINAL_URL, &url),
        ] {
            headers.insert(name, text(value));
        }
        headers.insert(X_FORWARDED_HOST, host);
        headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
        headers.insert(X_FORWARDED_FOR, text(&client.to_canonical().to_string()));
        headers.insert(header::HOST, self.url.host.clone());
        let mut request =
            Request::get(self.url.target.clone()).body(Empty::new()).expect("the URL was checked");
        *request.headers_mut() = headers;
        request
    }

    async fn verdict(
        &self,
        response: Response<hyper::body::Incoming>,
        connection: HttpConnection,
    ) -> Result<AuthVerdict, AuthServiceError> {
        let (mut head, body) = response.into_parts();
        let body = Limited::new(body, DENIAL_MAX_BYTES).collect().await;
        if body.is_ok() && !connection.is_closed() && lock(&self.idle).len() < IDLE_MAX {
            lock(&self.idle).push(connection);
        }
        without_body(&mut head.headers);
        match (head.status, body) {
            (status, _) if status.is_success() => {
                Ok(AuthVerdict::Allowed(accepted(head.headers.clone(), &head.headers)))
            }
            (status, _) if status.is_server_error() || status.is_informational() => {
                Err(AuthServiceError::Unavailable(format!("it answers {status}")))
            }
            (_, Err(error)) => {
                Err(AuthServiceError::Unavailable(format!("its answer cannot be read: {error}")))
            }
            (status, Ok(body)) => {
                let headers = head.headers;
                let body = body.to_bytes();
                Ok(AuthVerdict::Denied(Box::new(ReadyAnswer { status, headers, body })))
            }
        }
    }
}

fn down(error: &dyn std::error::Error) -> AuthServiceError {
    AuthServiceError::Unavailable(chain(error))
}

/// A client of one service. Its channel connects again by itself.
struct ExtAuthzClient(AuthorizationClient<Channel>);

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const PING_EVERY: Duration = Duration::from_secs(10);
const PING_WITHIN: Duration = Duration::from_secs(5);

impl ExtAuthzClient {
    fn new(address: &Address) -> Result<Self, UserError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
            UserError::new(format!("{address} is no address of an auth service")).because(error)
        })?;
        // Without these, a host that has vanished would be waited for until TCP gives up.
        let endpoint = endpoint
            .connect_timeout(CONNECT_WITHIN)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_WITHIN);
        let client = AuthorizationClient::new(endpoint.connect_lazy());
        Ok(Self(client.max_decoding_message_size(2 * DENIAL_MAX_BYTES)))
    }

    async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let request = CheckRequest { attributes: Some(attributes(head)) };
        let answer = self.0.clone().check(request).await;
        let answer = answer.map_err(|status| AuthServiceError::Unavailable(chain(&status)))?;
        Ok(verdict(answer.into_inner()))
    }
}

fn attributes(head: RequestHead) -> AttributeContext {
    let RequestHead { method, target, version, mut headers, host, is_https, client } = head;
    without_body(&mut headers);
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let mut lines = BTreeMap::<String, String>::new();
    for (name, value) in &headers {
        let line = lines.entry(name.as_str().to_owned()).or_default();
        if !line.is_empty() {
            line.push(',');
        }
        line.push_str(&text(value));
    }
    let scheme = if is_https { "https" } else { "http" };
    // Envoy has these among the headers, and policies look for them there.
    for (name, value) in [
        (":method", method.to_string()),
        (":path", target.to_string()),
        (":authority", text(&host)),
        (":scheme", scheme.to_owned()),
        ("x-forwarded-proto", scheme.to_owned()),
    ] {
        lines.insert(name.to_owned(), value);
    }
    let address = SocketAddress { address: client.to_canonical().to_string() };
    let http = HttpRequest {
        id: headers.get("x-request-id").map(text).unwrap_or_default(),
        method: method.to_string(),
        headers: lines,
        path: target.to_string(),
        host: text(&host),
        scheme: scheme.to_owned(),
        size: -1,
        protocol: if version == Version::HTTP_2 { "HTTP/2" } else { "HTTP/1.1" }.to_owned(),
    };
    AttributeContext {
        source: Some(Peer { address: Some(pb::Address { socket_address: Some(address) }) }),
        request: Some(HttpAttributes { time: Some(now()), http: Some(http) }),
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanos: since.subsec_nanos() as i32 }
}

/// Only a status of zero lets a request pass. A missing one is zero, as in Envoy.
fn verdict(answer: CheckResponse) -> AuthVerdict {
    if answer.status.is_none_or(|status| status.code == 0) {
        let ok = answer.ok_response.unwrap_or_default();
        // What frames the message, and what the proxy sets itself, stays.
        let removed = ok.headers_to_remove.iter();
        let removed = removed.filter_map(|name| Some(name.parse::<FieldName>().ok()?.0.0));
        return AuthVerdict::Allowed(AcceptedHead {
            removed: removed.collect(),
            ..accepted(header_map(ok.headers), &header_map(ok.response_headers_to_add))
        });
    }
    let DeniedHttpResponse { status, headers, body } = answer.denied_response.unwrap_or_default();
    let code = status.and_then(|status| u16::try_from(status.code).ok());
    let status = code.and_then(|code| StatusCode::from_u16(code).ok());
    // The answer to a client is a final one.
    let status = status.filter(|status| !status.is_informational());
    let mut headers = header_map(headers);
    without_body(&mut headers);
    AuthVerdict::Denied(Box::new(ReadyAnswer {
        status: status.unwrap_or(StatusCode::FORBIDDEN),
        headers,
        body: Bytes::from(body),
    }))
}

/// Returns the headers that are valid.
fn header_map(options: Vec<HeaderValueOption>) -> HeaderMap {
    let mut map = HeaderMap::new();
    for pb::HeaderValue { key, value, raw_value } in options.into_iter().flat_map(|one| one.header)
    {
        let value = if value.is_empty() { raw_value } else { value.into() };
        if let (Ok(name), Ok(value)) =
            (HeaderName::try_from(key), HeaderValue::from_maybe_shared(value))
        {
            map.append(name, value);
        }
    }
    map
}
