//! The server's two handlers at the hook's path: GET gives a key's bytes, and PUT takes them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode, header, request};
use mandoline::Generation;
use mandoline_distributor::dial::random_seed;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use crate::gate::carry::batch::KEY_MAX_BYTES;
use crate::gate::copies::KeyMemory;
use crate::gate::hook::{ACCESS_ADVICE, HOOK_TIMEOUT};
use crate::gate::key_headers::set_ownership;
use crate::gate::release::{KeyUse, LoadedKeys};
use crate::gate::state::GateState;

/// How long a move waits for one call. The batch's keys are closed meanwhile, and their requests
/// fail after 10 s.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The client of the handlers. Its errors have the cause, and what to do.
#[derive(Clone)]
pub(super) struct Handlers {
    pub(super) keys: Arc<LoadedKeys>,
    pub(super) state: Arc<GateState>,
}

/// The server's answer to a GET.
pub(super) enum Packed {
    Memory(KeyMemory),
    /// The key cannot be packed at the moment.
    Busy,
}

impl Handlers {
    /// Asks for a key that the server cannot have. A server without the handler may answer any path
    /// with 200, and would lose the keys that it gets.
    pub(super) async fn probe(&self) -> Result<(), String> {
        match self.get(&format!("mandoline-probe-{:016x}", random_seed())).await? {
            Packed::Memory(None) => Ok(()),
            _ => {
                Err(self.failure("GET", "finds a key that the server cannot have: answer 204 then"))
            }
        }
    }

    /// Asks the server for the bytes of a key.
    pub(super) async fn get(&self, key: &str) -> Result<Packed, String> {
        let head = self.request(Method::GET, key);
        let (head, body) = self.send("GET", head, Bytes::new(), CALL_TIMEOUT).await?.into_parts();
        match head.status {
            StatusCode::OK if body.len() > KEY_MAX_BYTES => {
                let limit = KEY_MAX_BYTES >> 20;
                Err(self
                    .failure("GET", &format!("returns over {limit} MiB: make the state smaller")))
            }
            StatusCode::OK => Ok(Packed::Memory(Some(body.into_boxed_slice().into()))),
            StatusCode::NO_CONTENT => Ok(Packed::Memory(None)),
            StatusCode::CONFLICT => Ok(Packed::Busy),
            status => Err(self.refusal("GET", status)),
        }
    }

    /// Gives the server the bytes of a key, with the headers that the key's requests will have.
    pub(super) async fn put(
        &self,
        key_use: &KeyUse,
        bytes: Bytes,
        since: Generation,
        token: Generation,
    ) -> Result<(), String> {
        let head = self.request(Method::PUT, &key_use.key().text);
        let mut head = head.header(header::CONTENT_TYPE, "application/octet-stream");
        head = head.header(header::CONTENT_LENGTH, bytes.len());
        if let Some(headers) = head.headers_mut() {
            set_ownership(headers, since, token);
        }
        let response = self.send("PUT", head, bytes, HOOK_TIMEOUT).await;
        match response.inspect_err(|_| key_use.abandon())?.status() {
            status if status.is_success() => Ok(()),
            status => Err(self.refusal("PUT", status)),
        }
    }

    fn request(&self, method: Method, key: &str) -> request::Builder {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        self.keys.hook.request(method, &format!("?key={key}"))
    }

    async fn send(
        &self,
        method: &str,
        head: request::Builder,
        body: Bytes,
        within: Duration,
    ) -> Result<Response<Vec<u8>>, String> {
        let why = match timeout(within, self.keys.hook.send(head, body, KEY_MAX_BYTES + 1)).await {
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

    fn refusal(&self, method: &str, status: StatusCode) -> String {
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
        self.failure(method, &format!("got {status}: {advice}"))
    }

    fn failure(&self, method: &str, how: &str) -> String {
        self.state.counts.failed_hook_calls.fetch_add(1, Ordering::Relaxed);
        format!("{method} {}?key=KEY {how}", self.keys.hook.path)
    }
}
