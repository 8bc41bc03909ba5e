//! The server's hook: one POST that names the keys to forget.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use mandoline_core::task::Address;
use mandoline_core::user_error::chain;
use mandoline_shield::spelling::plain_path;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use crate::gate::key_table::{NamedKey, UnloadReason};

/// The longest wait for the hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes of an answer that are kept. That is enough to name all keys of a call.
const ANSWER_MAX_BYTES: usize = 128 << 10;

/// The path of the hook.
#[derive(Clone, Debug)]
pub(crate) struct HookPath(PathAndQuery);

impl HookPath {
    /// Returns true if a server might take a caller's path for the hook's. Servers differ in case,
    /// encodings and endings, so this covers every path that begins with it.
    pub(super) fn covers(&self, plain: &[u8]) -> bool {
        let own = self.0.as_str().trim_end_matches('/').as_bytes();
        plain.get(..own.len()).is_some_and(|start| start.eq_ignore_ascii_case(own))
    }
}

impl FromStr for HookPath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = text.len() > 1
            && text.starts_with('/')
            && !text.contains(['?', '#'])
            && !text.contains("..")
            && plain_path(text).eq_ignore_ascii_case(text.as_bytes());
        let path = text.parse().ok().filter(|_| is_plain);
        path.map(Self).ok_or_else(|| "give a plain path, such as /_mandoline/unload".to_owned())
    }
}

impl fmt::Display for HookPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A call that has failed.
pub(super) struct HookError {
    /// The cause, and what to do.
    pub(super) why: String,
    /// Whether the server has answered at all.
    pub(super) has_answered: bool,
}

/// The body of an answer with 409. The server has stored the other keys of the call.
#[derive(Deserialize)]
struct BusyAnswer {
    busy: BTreeSet<String>,
}

/// The client of the hook.
pub(super) struct Hook {
    pub(super) path: HookPath,
    server: Address,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl Hook {
    pub(super) fn new(path: HookPath, server: Address, is_http2: bool) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        // Calls are rare, and a kept connection may be closing at that moment.
        let client = builder.pool_max_idle_per_host(0).http2_only(is_http2).build_http();
        Self { path, server, client }
    }

    /// Calls the hook, and returns the keys that it calls busy.
    pub(super) async fn call(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<Vec<NamedKey>, HookError> {
        let path = &self.path;
        let unanswered = |why| HookError { why, has_answered: false };
        let (status, body) = match timeout(HOOK_TIMEOUT, self.exchange(reason, keys)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => {
                return Err(unanswered(format!("POST {path} got no answer: {error}")));
            }
            Err(_) => {
                return Err(unanswered(format!(
                    "POST {path} got no answer within {HOOK_TIMEOUT:?}: give the hook's work a timeout"
                )));
            }
        };
        busy_keys(status, &body, keys).map_err(|advice| HookError {
            why: format!("the server answers POST {path} with {status}: {advice}"),
            has_answered: true,
        })
    }

    async fn exchange(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<(StatusCode, Vec<u8>), String> {
        let Self { path, server, client } = self;
        let reason = match reason {
            UnloadReason::Idle => "idle",
            UnloadReason::Moved | UnloadReason::Left => "moved",
            UnloadReason::Lost => "lost",
        };
        let keys: Vec<&str> = keys.iter().map(|key| &*key.text).collect();
        let request = Request::post(format!("http://{server}{path}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(json!({"reason": reason, "keys": keys}).to_string().into())
            .expect("the address and the path were checked");
        let mut answer = client.request(request).await.map_err(|error| chain(&error))?;
        let mut body = Vec::new();
        // A server may send the head before its work is done.
        while let Some(frame) = answer.frame().await {
            let data = frame.map_err(|error| chain(&error))?.into_data().unwrap_or_default();
            body.extend(data.iter().take(ANSWER_MAX_BYTES - body.len()));
        }
        Ok((answer.status(), body))
    }
}

/// Reads the busy keys from an answer. The error says what to do.
///
/// A name that was not asked for may be a misspelling of a busy key. So nothing counts as stored
/// then.
fn busy_keys(
    status: StatusCode,
    body: &[u8],
    asked: &[NamedKey],
) -> Result<Vec<NamedKey>, &'static str> {
    match status {
        _ if status.is_success() => return Ok(Vec::new()),
        StatusCode::CONFLICT => {}
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
            return Err("add the hook to the server, or leave out --hook");
        }
        _ => return Err("read the server's log"),
    }
    let answer = serde_json::from_slice(body).ok().filter(|it: &BusyAnswer| !it.busy.is_empty());
    let names = answer.ok_or(r#"name the busy keys in its body, as {"busy": ["KEY"]}"#)?.busy;
    let busy: Vec<_> = asked.iter().filter(|key| names.contains(&*key.text)).cloned().collect();
    match busy.len() == names.len() {
        true => Ok(busy),
        false => Err("it names keys that it was not asked for; spell them as the call does"),
    }
}

#[cfg(test)]
mod tests {
    use mandoline::SliceKey;

    use super::*;

    #[test]
    fn only_a_conflict_that_names_keys_of_its_call_says_that_they_are_busy() {
        let asked = ["ann", "bob"].map(|text| NamedKey { place: SliceKey(0), text: text.into() });
        for (status, body, expected) in [
            (200, r#"{"busy": ["ann"]}"#, Ok(&asked[..0])),
            (409, r#"{"busy": ["bob", "bob"], "why": 1}"#, Ok(&asked[1..])),
            (409, r#"{"busy": ["ann", "Bob"]}"#, Err("not asked for")),
            (409, r#"{"busy": []}"#, Err("name the busy keys")),
            (409, "version conflict", Err("name the busy keys")),
            (500, r#"{"busy": ["ann"]}"#, Err("read the server's log")),
        ] {
            let read = busy_keys(StatusCode::from_u16(status).unwrap(), body.as_bytes(), &asked);
            match expected {
                Ok(busy) => assert_eq!(read.unwrap(), busy, "{body}"),
                Err(advice) => assert!(read.unwrap_err().contains(advice), "{body}"),
            }
        }
    }
}
