//! Lists the EndpointSlices of a service, and watches for their changes.
//!
//! A watch that ends begins again with a new list, whatever ended it. So no change is missed, and
//! the server does not have to remember old ones.

use std::path::PathBuf;
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::{UserError, chain};
use mandoline_distributor::connect::Connector;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::body::Body;
use tonic::transport::{Certificate, Channel, ClientTlsConfig};
use tower::ServiceExt as _;

use crate::kubernetes::endpoint_slice::EndpointSlice;
use crate::kubernetes::service::ServiceName;

/// The API client for the EndpointSlices of a service.
#[derive(Debug)]
pub(crate) struct SliceClient {
    server: Address,
    /// The folder with the token and the CA certificate. Both are replaced while the agent runs.
    account: PathBuf,
    /// The path and query of the list.
    list: String,
    /// The server has asked not to be called before then.
    retry_at: Option<Instant>,
}

/// A change of a slice.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(crate) enum SliceChange {
    Added(EndpointSlice),
    Modified(EndpointSlice),
    Deleted(EndpointSlice),
    Error(ApiStatus),
}

/// The reason of a refusal.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct ApiStatus {
    #[serde(default)]
    pub(crate) code: u16,
    #[serde(default)]
    pub(crate) message: String,
}

#[derive(Deserialize)]
struct SliceList {
    metadata: ListMetadata,
    items: Option<Vec<EndpointSlice>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
}

impl SliceClient {
    pub(crate) fn new(server: Address, account: PathBuf, service: &ServiceName) -> Self {
        let ServiceName { namespace, name } = service;
        let list = format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io/service-name%3D{name}"
        );
        Self { server, account, list, retry_at: None }
    }

    /// Lists the slices, and begins to watch for changes of that list.
    pub(crate) async fn open(&mut self) -> Result<(Vec<EndpointSlice>, SliceWatch), UserError> {
        if let Some(retry_at) = self.retry_at {
            sleep_until(retry_at).await;
        }
        timeout(OPEN_TIMEOUT, self.list_and_watch()).await.unwrap_or_else(|_| {
            Err(UserError::new(format!("{} has not answered within {OPEN_TIMEOUT:?}", self.server)))
        })
    }

    async fn list_and_watch(&mut self) -> Result<(Vec<EndpointSlice>, SliceWatch), UserError> {
        let authority = Certificate::from_pem(self.read("ca.crt")?);
        let tls = ClientTlsConfig::new().ca_certificate(authority);
        let connected = Connector::default().with_tls(tls).connect(&self.server).await;
        let channel = connected.map_err(|error| {
            UserError::new(format!("cannot connect to {}: {}", self.server, chain(&error)))
                .try_this("check that the API server runs, and that network policies let the agent reach it")
        })?;
        let body = read_all(self.get(&channel, &self.list.clone()).await?).await?;
        let list: SliceList = parse(&body)?;
        let version = list.metadata.resource_version;
        let watch = format!("{}&watch=1&resourceVersion={version}", self.list);
        let body = self.get(&channel, &watch).await?;
        let watch = SliceWatch { body, unread: Vec::new(), _channel: channel };
        Ok((list.items.unwrap_or_default(), watch))
    }

    async fn get(&mut self, channel: &Channel, path: &str) -> Result<Body, UserError> {
        let token = self.read("token")?;
        let request = Request::get(path)
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("mandoline-agent/", env!("CARGO_PKG_VERSION")))
            .header(AUTHORIZATION, [b"Bearer ", token.trim_ascii()].concat())
            .body(Body::empty())
            .map_err(|error| UserError::new(format!("{}: {error}", self.account.display())))?;
        let response = channel.clone().oneshot(request).await.map_err(|error| broken(&error))?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response.into_body());
        }
        let seconds =
            response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
        let pause = seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX));
        self.retry_at = pause.map(|pause| Instant::now() + pause);
        let reason = reason_in(&read_all(response.into_body()).await?);
        let refusal = UserError::new(format!("the API server answers {status}: {reason}"));
        Err(match status {
            StatusCode::UNAUTHORIZED => refusal.try_this(format!(
                "write a valid token to {}",
                self.account.join("token").display()
            )),
            StatusCode::FORBIDDEN => refusal.try_this(format!(
                "in the service's namespace, bind a role with this rule to the agent's service account: {RULE}"
            )),
            _ => refusal,
        })
    }

    fn read(&self, file: &str) -> Result<Vec<u8>, UserError> {
        let path = self.account.join(file);
        std::fs::read(&path).map_err(|error| UserError::new(format!("{}: {error}", path.display())))
    }
}

/// The changes since a list, one JSON object a line.
pub(crate) struct SliceWatch {
    body: Body,
    unread: Vec<u8>,
    /// The connection ends with its channel.
    _channel: Channel,
}

impl SliceWatch {
    /// Returns the next change, or `None` if the server has ended the watch. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<SliceChange>, UserError> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                return parse(&line).map(Some);
            }
            if self.unread.len() > RESPONSE_MAX_BYTES {
                return Err(UserError::new(format!(
                    "a change has more than {RESPONSE_MAX_BYTES} bytes"
                )));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread.extend(frame.into_data().into_iter().flatten()),
                Some(Err(error)) => return Err(broken(&error)),
                None => return Ok(None),
            }
        }
    }
}

/// Returns the reason of a refusal. The server's limit on requests gives it as plain text.
fn reason_in(body: &[u8]) -> String {
    let plain = |_| String::from_utf8_lossy(&body[..body.len().min(REASON_MAX)]).trim().to_owned();
    serde_json::from_slice(body).map_or_else(plain, |status: ApiStatus| status.message)
}

async fn read_all(body: Body) -> Result<Vec<u8>, UserError> {
    let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await;
    Ok(body.map_err(|error| broken(&*error))?.to_bytes().into())
}

fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, UserError> {
    let unexpected =
        |error| UserError::new(format!("the API server's response has an unknown format: {error}"));
    serde_json::from_slice(json).map_err(unexpected)
}

fn broken(error: &dyn std::error::Error) -> UserError {
    UserError::new(format!("the connection to the API server broke: {}", chain(error)))
}

/// The rule that the agent's service account needs.
const RULE: &str =
    "{apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}";
/// The time for a list and the beginning of a watch. A list of thousands of endpoints takes less
/// than a second.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of a response. 100,000 endpoints have about 50 MB.
const RESPONSE_MAX_BYTES: usize = 64 << 20;
/// The longest pause that a server can ask for. Meanwhile no new pod becomes a task.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// The bytes of a reason that fit into a line of the log.
const REASON_MAX: usize = 200;
