//! The server's hook: one POST that names the keys to forget.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery};
use http::{Method, Request, Response, StatusCode, header, request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use mandoline::key_engine::{NamedKey, UnloadReason};
use mandoline_core::model::user_error::chain;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::health_check::REDIRECT_ADVICE;
use mandoline_upstream::request_head::HOOK_MARKER;
use mandoline_upstream::transport::Endpoint;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::child::port::port_of;
use crate::gate::key_headers::MARK;
use crate::gate::server_address::ServerAddress;
use crate::gate::transport::{Reuse, Transport};
use crate::hook_target::HookTarget;

/// The longest wait for the hook.
pub(super) const HOOK_TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes of a response that are kept. That is enough to name all keys of a call.
const RESPONSE_MAX_BYTES: usize = 128 << 10;
/// A hook counts as failing for this long after a failed call. Most calls are repeated sooner.
pub(super) const FAILING_FOR: Duration = Duration::from_secs(30);
/// What to do about a server that answers 400.
pub(crate) const HOST_ADVICE: &str = "if it accepts only its own name, give --host-header NAME";
/// What to do about a server that answers 401 or 403.
pub(super) const ACCESS_ADVICE: &str =
    "at that path, require the header mandoline-hook in place of logins and checks against CSRF";

/// A call that has failed.
pub(super) struct HookError {
    /// The cause, and what to do.
    pub(super) why: String,
    /// Whether the server has answered at all.
    pub(super) has_responded: bool,
}

/// The body of a response with 409. The server has evicted the other keys of the call.
#[derive(Deserialize)]
struct BusyResponse {
    busy: BTreeSet<String>,
}

/// The client of the hook.
pub(super) struct Hook {
    pub(super) endpoint: Endpoint,
    pub(super) path: PathAndQuery,
    host: Option<Authority>,
    /// Whether the requests of callers go to the same port.
    shares_port: bool,
    is_http2: bool,
    /// The client for evictions. They are rare, and a kept connection may be closing just then.
    client: Transport<Full<Bytes>>,
    /// The client for the other calls. With a connection for each key, ports would run out.
    pooled_client: Transport<Full<Bytes>>,
    /// When the last call ended, if it failed.
    failed_at: Mutex<Option<Instant>>,
}

impl Hook {
    pub(super) fn new(target: HookTarget, server: &ServerAddress, host: Option<Authority>) -> Self {
        let HookTarget { at, path } = target;
        let endpoint = at.map_or_else(|| server.endpoint.clone(), Endpoint::from);
        let shares_port = endpoint.address().map(port_of) == server.endpoint.address().map(port_of);
        let is_http2 = server.is_grpc && shares_port;
        let client = Transport::new(&endpoint, is_http2, Reuse::Never);
        let pooled_client = Transport::new(&endpoint, is_http2, Reuse::Always);
        let failed_at = Mutex::default();
        Self { endpoint, path, host, shares_port, is_http2, client, pooled_client, failed_at }
    }

    /// Returns true if a server might take a caller's path for the hook's. Servers differ in case,
    /// encodings and endings, so this covers every path that begins with it.
    pub(super) fn covers(&self, plain: &[u8]) -> bool {
        let own = self.path.as_str().trim_end_matches('/').as_bytes();
        self.shares_port && plain.get(..own.len()).is_some_and(|it| it.eq_ignore_ascii_case(own))
    }

    /// Returns true if the last call has failed, and not long ago.
    pub(super) fn is_failing(&self) -> bool {
        let failed_at = lock(&self.failed_at);
        failed_at.is_some_and(|at| at.elapsed() < FAILING_FOR)
    }

    /// Calls the hook, and returns the keys that the server reports as busy.
    pub(super) async fn call(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<Vec<NamedKey>, HookError> {
        let result = self.call_unrecorded(reason, keys).await;
        *lock(&self.failed_at) = result.is_err().then(Instant::now);
        result
    }

    /// Returns true if the hook carries out a call that lacks the gate's marker. Nobody uses `key`.
    pub(super) async fn accepts_strangers(
        &self,
        method: &Method,
        key: &str,
    ) -> Result<bool, String> {
        let (head, body) = match *method {
            Method::POST => self.eviction(UnloadReason::Lost, &[]),
            _ => {
                let head = self.request(method.clone(), &format!("?key={key}"));
                (head.header(MARK, "0").header(header::CONTENT_LENGTH, 0), Bytes::new())
            }
        };
        self.accepts_unmarked(head, body).await
    }

    /// Returns true if the hook carries out this call without its marker.
    pub(super) async fn accepts_unmarked(
        &self,
        mut head: request::Builder,
        body: Bytes,
    ) -> Result<bool, String> {
        head.headers_mut().and_then(|headers| headers.remove(HOOK_MARKER));
        let method = head.method_ref().cloned().unwrap_or_default();
        match timeout(HOOK_TIMEOUT, self.exchange(head, body)).await {
            Ok(Ok(response)) => Ok(response.status().is_success()),
            // Closing the connection is a refusal, too.
            Ok(Err(_)) => Ok(false),
            Err(_) => Err(format!(
                "{method} {} without the header mandoline-hook got no response within {HOOK_TIMEOUT:?}: respond with 403",
                self.path
            )),
        }
    }

    /// Returns true if the server gives any response to a call without keys. That says nothing
    /// about its database.
    pub(super) async fn is_responsive(&self) -> bool {
        let result = self.call_unrecorded(UnloadReason::Lost, &[]).await;
        result.err().is_none_or(|error| error.has_responded)
    }

    async fn call_unrecorded(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<Vec<NamedKey>, HookError> {
        let path = &self.path;
        let failed = |mut why: String, has_responded| {
            if self.is_http2 {
                why +=
                    "; a gRPC server needs another port for it: --hook http://127.0.0.1:PORT/PATH";
            }
            HookError { why, has_responded }
        };
        let (head, body) = self.eviction(reason, keys);
        let response = match timeout(HOOK_TIMEOUT, self.exchange(head, body)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(failed(format!("POST {path} got no response: {error}"), false));
            }
            Err(_) => {
                let why = format!(
                    "POST {path} got no response within {HOOK_TIMEOUT:?}: give the hook's work a timeout"
                );
                return Err(HookError { why, has_responded: false });
            }
        };
        // gRPC's errors come with the status 200.
        if response.headers().get("grpc-status").is_some_and(|code| code != "0") {
            return Err(failed(
                format!("the server answers POST {path} with an error of gRPC"),
                true,
            ));
        }
        let status = response.status();
        busy_keys(status, response.body(), keys).map_err(|advice| {
            failed(format!("the server answers POST {path} with {status}: {advice}"), true)
        })
    }

    /// Returns the POST that names keys to evict.
    fn eviction(&self, reason: UnloadReason, keys: &[NamedKey]) -> (request::Builder, Bytes) {
        let reason = match reason {
            UnloadReason::Idle => "idle",
            UnloadReason::Moved | UnloadReason::Left => "moved",
            UnloadReason::Lost => "lost",
        };
        let keys: Vec<&str> = keys.iter().map(|key| &*key.text).collect();
        let head = self.request(Method::POST, "").header(header::CONTENT_TYPE, "application/json");
        let body = json!({"reason": reason, "keys": keys}).to_string();
        (head, body.into())
    }

    /// Begins the call for the alarm of a key, which is percent-encoded.
    pub(super) fn alarm_request(&self, key: impl Display) -> request::Builder {
        let slash = if self.path.as_str().ends_with('/') { "" } else { "/" };
        self.request(Method::POST, &format!("{slash}alarm?key={key}"))
            .header(header::CONTENT_LENGTH, 0)
    }

    /// Begins a request for the hook's path. A `query` starts with its question mark.
    pub(super) fn request(&self, method: Method, query: &str) -> request::Builder {
        let Self { path, host, .. } = self;
        let head = Request::builder().method(method).uri(format!("{path}{query}"));
        // `covers` cannot know every way in which a server finds a path. The marker lets the server
        // reject a caller that has found another one.
        let head = head.header(HOOK_MARKER, "1");
        match host {
            Some(host) if !self.is_http2 => head.header(header::HOST, host.as_str()),
            _ => head,
        }
    }

    /// Sends a request, and returns once the head of its response has come.
    pub(super) async fn send(
        &self,
        head: request::Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, String> {
        let request = head.body(body.into()).map_err(|error| chain(&error))?;
        let is_eviction = request.uri().query().is_none();
        let client = if is_eviction { &self.client } else { &self.pooled_client };
        client.send(request).await.map_err(|error| chain(&error))
    }

    /// Sends a request, and returns the response with the beginning of its body.
    async fn exchange(
        &self,
        head: request::Builder,
        body: Bytes,
    ) -> Result<Response<Vec<u8>>, String> {
        let mut response = self.send(head, body).await?;
        let mut body = Vec::new();
        // A server may send the head before its work is done.
        while let Some(frame) = response.frame().await {
            let data = frame.map_err(|error| chain(&error))?.into_data().unwrap_or_default();
            body.extend_from_slice(&data[..data.len().min(RESPONSE_MAX_BYTES - body.len())]);
        }
        Ok(response.map(|_| body))
    }
}

/// Reads the busy keys from a response. The error says what to do.
///
/// A name that was not asked for may be a misspelling of a busy key. So nothing counts as evicted
/// then.
fn busy_keys(
    status: StatusCode,
    body: &[u8],
    requested: &[NamedKey],
) -> Result<Vec<NamedKey>, &'static str> {
    match status {
        _ if status.is_success() => return Ok(Vec::new()),
        StatusCode::CONFLICT => {}
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
            return Err("add the hook to the server, or leave out --hook");
        }
        StatusCode::BAD_REQUEST | StatusCode::MISDIRECTED_REQUEST => return Err(HOST_ADVICE),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(ACCESS_ADVICE),
        _ if status.is_redirection() => return Err(REDIRECT_ADVICE),
        _ => return Err("read the server's log"),
    }
    let response =
        serde_json::from_slice(body).ok().filter(|it: &BusyResponse| !it.busy.is_empty());
    let names = response.ok_or(r#"name the busy keys in its body, as {"busy": ["KEY"]}"#)?.busy;
    let busy: Vec<_> = requested.iter().filter(|key| names.contains(&*key.text)).cloned().collect();
    if busy.len() == names.len() {
        Ok(busy)
    } else {
        Err("it names keys that it was not asked for; spell them as the call does")
    }
}

#[cfg(test)]
mod tests {
    use mandoline::SliceKey;

    use super::*;

    #[test]
    fn only_a_conflict_that_names_keys_of_its_call_says_that_they_are_busy() {
        let requested = ["ann", "bob"].map(|text| NamedKey {
            hash: SliceKey(0),
            text: text.into(),
            kind: None,
        });
        for (status, body, expected) in [
            (200, r#"{"busy": ["ann"]}"#, Ok(&requested[..0])),
            (409, r#"{"busy": ["bob", "bob"], "why": 1}"#, Ok(&requested[1..])),
            (409, r#"{"busy": ["ann", "Bob"]}"#, Err("not asked for")),
            (409, r#"{"busy": []}"#, Err("name the busy keys")),
            (409, "version conflict", Err("name the busy keys")),
            (301, "", Err("such as the one to https")),
            (500, r#"{"busy": ["ann"]}"#, Err("read the server's log")),
        ] {
            let read =
                busy_keys(StatusCode::from_u16(status).unwrap(), body.as_bytes(), &requested);
            match expected {
                Ok(busy) => assert_eq!(read.unwrap(), busy, "{body}"),
                Err(advice) => assert!(read.unwrap_err().contains(advice), "{body}"),
            }
        }
    }
}
