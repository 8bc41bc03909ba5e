//! The server as the key engine sees it. It has three handlers at the hook's path: POST evicts
//! keys, and with `--carry`, GET exports a key and PUT imports one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode, header, request};
use mandoline::key_engine::{
    Application, CALL_TIMEOUT, Export, ImportError, NamedKey, Ownership, STATE_MAX_BYTES,
    UnloadReason,
};
use mandoline_distributor::dial::random_seed;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use crate::gate::hook::{ACCESS_ADVICE, HOOK_TIMEOUT, Hook};
use crate::gate::key_headers::{set_key, set_ownership};
use crate::gate::state::GateState;

/// The client of the handlers.
pub(super) struct Handlers {
    pub(super) hook: Hook,
    pub(super) state: Arc<GateState>,
}

#[tonic::async_trait]
impl Application for Handlers {
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, String> {
        self.get(&key.text).await
    }

    async fn import(
        &self,
        key: &NamedKey,
        state: Bytes,
        ownership: Ownership,
    ) -> Result<(), ImportError> {
        let head = self.request(Method::PUT, &key.text);
        let mut head = head.header(header::CONTENT_TYPE, "application/octet-stream");
        head = head.header(header::CONTENT_LENGTH, state.len());
        // The server gets the headers that the key's requests will have.
        if let Some(headers) = head.headers_mut() {
            set_ownership(headers, ownership.since, ownership.token);
            set_key(headers, key.text.as_bytes());
        }
        let size = format!(" for {} bytes", state.len());
        let response = self.send("PUT", head, state, HOOK_TIMEOUT).await;
        match response.map_err(ImportError::Unanswered)?.status() {
            status if status.is_success() => Ok(()),
            status => Err(ImportError::Refused(self.refusal("PUT", status, &size))),
        }
    }

    async fn evict(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<Vec<NamedKey>, String> {
        let busy = self.hook.call(reason, keys).await;
        if busy.as_ref().err().is_none_or(|error| error.has_responded) {
            self.state.note_response();
        }
        busy.inspect_err(|_| self.count_failure()).map_err(|error| error.why)
    }
}

impl Handlers {
    /// Asks for a key that the server cannot have. A server without the handler may answer any path
    /// with 200, and would lose the keys that it gets.
    pub(super) async fn probe(&self) -> Result<(), String> {
        match self.get(&format!("mandoline-probe-{:016x}", random_seed())).await? {
            Export::Empty => Ok(()),
            _ => {
                Err(self.failure("GET", "finds a key that the server cannot have: answer 204 then"))
            }
        }
    }

    /// Asks the server for the bytes of a key.
    async fn get(&self, key: &str) -> Result<Export<Bytes>, String> {
        let head = self.request(Method::GET, key);
        let (head, body) = self.send("GET", head, Bytes::new(), CALL_TIMEOUT).await?.into_parts();
        match head.status {
            StatusCode::OK if body.len() > STATE_MAX_BYTES => {
                let limit = STATE_MAX_BYTES >> 20;
                Err(self
                    .failure("GET", &format!("returns over {limit} MiB: make the state smaller")))
            }
            StatusCode::OK => Ok(Export::State(body.into_boxed_slice().into())),
            StatusCode::NO_CONTENT => Ok(Export::Empty),
            StatusCode::CONFLICT => Ok(Export::Busy),
            status => Err(self.refusal("GET", status, "")),
        }
    }

    fn request(&self, method: Method, key: &str) -> request::Builder {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        self.hook.request(method, &format!("?key={key}"))
    }

    async fn send(
        &self,
        method: &str,
        head: request::Builder,
        body: Bytes,
        within: Duration,
    ) -> Result<Response<Vec<u8>>, String> {
        let why = match timeout(within, self.hook.send(head, body, STATE_MAX_BYTES + 1)).await {
            Ok(Ok(response)) if response.headers().contains_key("grpc-status") => {
                "reaches a gRPC service: give the hook another port, by --hook http://127.0.0.1:PORT/PATH".to_owned()
            }
            Ok(Ok(response)) => {
                self.state.note_response();
                return Ok(response);
            }
            Ok(Err(error)) => format!("got no answer: {error}"),
            Err(_) => format!("got no answer within {within:?}"),
        };
        Err(self.failure(method, &why))
    }

    fn refusal(&self, method: &str, status: StatusCode, size: &str) -> String {
        let advice = match status {
            StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::NOT_IMPLEMENTED => {
                "add that handler, which answers 204 if it has nothing to return"
            }
            StatusCode::PAYLOAD_TOO_LARGE => "raise its limit for bodies at that path",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ACCESS_ADVICE,
            _ => "read the server's log",
        };
        // A text that differs for each key would fill the log, so only this status has the size.
        let size = if status == StatusCode::PAYLOAD_TOO_LARGE { size } else { "" };
        self.failure(method, &format!("got {status}{size}: {advice}"))
    }

    fn failure(&self, method: &str, how: &str) -> String {
        self.count_failure();
        format!("{method} {}?key=KEY {how}", self.hook.path)
    }

    fn count_failure(&self) {
        self.state.task.counts().failed_hook_calls.fetch_add(1, Ordering::Relaxed);
    }
}
