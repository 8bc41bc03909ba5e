//! The server's hook: one POST that names the keys to forget.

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
use serde_json::json;
use tokio::time::timeout;

use crate::gate::key_table::{NamedKey, UnloadReason};

/// The longest wait for the hook. A release ends earlier, with the lease.
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// Calls the hook. The error says what to do.
    pub(super) async fn call(&self, reason: UnloadReason, keys: &[NamedKey]) -> Result<(), String> {
        let Self { path, server, client } = self;
        let reason = match reason {
            UnloadReason::Idle => "idle",
            UnloadReason::Released | UnloadReason::Left => "moved",
            UnloadReason::Lost => "lost",
        };
        let keys: Vec<&str> = keys.iter().map(|key| &*key.text).collect();
        let request = Request::post(format!("http://{server}{path}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(json!({"reason": reason, "keys": keys}).to_string().into())
            .expect("the address and the path were checked");
        let exchange = async {
            let mut answer = client.request(request).await.map_err(|error| chain(&error))?;
            // A server may send the head before its work is done.
            while let Some(frame) = answer.frame().await {
                frame.map_err(|error| chain(&error))?;
            }
            Ok::<_, String>(answer.status())
        };
        match timeout(HOOK_TIMEOUT, exchange).await {
            Ok(Ok(status)) if status.is_success() => Ok(()),
            Ok(Ok(status @ (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED))) => {
                Err(format!(
                    "the server answers POST {path} with {status}: add the hook to the server, or leave out --hook"
                ))
            }
            Ok(Ok(status)) => {
                Err(format!("the server answers POST {path} with {status}: read the server's log"))
            }
            Ok(Err(error)) => Err(format!("POST {path} got no answer: {error}")),
            Err(_) => Err(format!(
                "POST {path} got no answer within {HOOK_TIMEOUT:?}: give the hook's work a timeout"
            )),
        }
    }
}
