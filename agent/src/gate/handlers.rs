//! The server as the key engine sees it. It has three handlers at the hook's path: POST evicts
//! keys, and with `--carry`, GET exports a key and PUT imports one. With a store, the last two also
//! pass a mark: see `marks`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header, request};
use mandoline::key_engine::{
    Application, CALL_TIMEOUT, Export, ExportError, HashedState, ImportError, NamedKey, Ownership,
    STATE_MAX_BYTES, StateDigest, UnloadReason,
};
use mandoline::{Generation, SliceKey};
use mandoline_distributor::dial::random_seed;
use mandoline_upstream::health_check::REDIRECT_ADVICE;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;
use tracing::warn;

use crate::gate::hook::{ACCESS_ADVICE, HOOK_TIMEOUT, Hook};
use crate::gate::key_headers::{set_key, set_ownership};
use crate::gate::marks::{MARK, Marks};
use crate::gate::state::GateState;

/// The gate warns if this many writes have succeeded, and no key has had any state.
const WRITES_WITHOUT_STATE_MAX: u64 = 20;

/// The client of the handlers.
pub(super) struct Handlers {
    pub(super) hook: Hook,
    state: Arc<GateState>,
    /// Only a gate with a store has them.
    marks: Option<Marks>,
    /// Whether a PUT has had no response, and no call has had one since.
    has_missed_import: AtomicBool,
    has_seen_state: AtomicBool,
    saved_writes: AtomicU64,
}

#[tonic::async_trait]
impl Application for Handlers {
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, ExportError> {
        let response = self.get(&key.text, None).await?;
        self.check_mark(&key.text, &response)?;
        if self.marks.as_ref().is_some_and(|marks| marks.is_busy(&key.text, response.headers())) {
            return Ok(Export::Busy);
        }
        self.read_export(response)
    }

    async fn export_if_changed(
        &self,
        key: &NamedKey,
        saved: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        let marks = self.marks.as_ref().expect("only a gate with a store saves");
        let etag = saved.and_then(|digest| marks.etag_of(&key.text, digest));
        let response = self.get(&key.text, etag.clone()).await?;
        self.check_mark(&key.text, &response)?;
        marks.note_busy(&key.text, response.headers());
        if etag.is_some() && response.status() == StatusCode::NOT_MODIFIED {
            return Ok(None);
        }

        let headers = response.headers().clone();
        let state = HashedState::try_from(self.read_export(response)?)?;
        marks.note_state(&key.text, &headers, state.digest);
        self.has_seen_state.fetch_or(!state.bytes.is_empty(), Ordering::Relaxed);
        Ok(Some(state))
    }

    fn has_hidden_changes(&self) -> bool {
        true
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
            headers.extend(self.marks.iter().map(|marks| (MARK, marks.renew(&key.text))));
        }
        let size = format!(" for {} bytes", state.len());
        let response = self.send("PUT", head, state, HOOK_TIMEOUT).await;
        self.has_missed_import.fetch_or(response.is_err(), Ordering::Relaxed);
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
        let busy = busy.inspect_err(|_| self.count_failure()).map_err(|error| error.why)?;
        if let Some(marks) = &self.marks {
            keys.iter().filter(|key| !busy.contains(key)).for_each(|key| marks.remove(&key.text));
        }
        Ok(busy)
    }
}

impl Handlers {
    pub(super) fn new(hook: Hook, state: Arc<GateState>, has_store: bool) -> Self {
        Self {
            hook,
            state,
            marks: has_store.then(Marks::default),
            has_missed_import: AtomicBool::new(false),
            has_seen_state: AtomicBool::new(false),
            saved_writes: AtomicU64::new(0),
        }
    }

    /// Asks for a key that the server cannot have. A server without the handler may answer any path
    /// with 200, and would lose the keys that it gets.
    pub(super) async fn probe(&self) -> Result<(), String> {
        let text = format!("mandoline-probe-{:016x}", random_seed());
        let export = self.get(&text, None).await.and_then(|it| self.read_export(it));
        if !matches!(export.map_err(|error| error.to_string())?, Export::Empty) {
            let how = "returns state for a key that the server cannot have: respond with 204 for an unknown key";
            return Err(self.failure("GET", how));
        }
        let key = NamedKey { hash: SliceKey::of(text.as_bytes()), text: text.into() };
        if self.marks.is_some() { self.probe_mark(&key).await } else { Ok(()) }
    }

    /// Returns true if the server may have ended, because a PUT has had no response.
    pub(super) fn has_missed_import(&self) -> bool {
        self.has_missed_import.load(Ordering::Relaxed)
    }

    /// Records a request that may have changed its key, and was saved. A mark cannot show that a
    /// server files its state under another text than the gate's key, but this can.
    pub(super) fn note_saved_write(&self) {
        let writes = self.saved_writes.fetch_add(1, Ordering::Relaxed) + 1;
        if writes == WRITES_WITHOUT_STATE_MAX && !self.has_seen_state.load(Ordering::Relaxed) {
            warn!(
                writes,
                "Writes succeed, but the server returns no state for their keys, so nothing is saved; make it keep each key's state under the value of the header mandoline-gate-key"
            );
        }
    }

    /// Takes a new key through all three handlers.
    async fn probe_mark(&self, key: &NamedKey) -> Result<(), String> {
        let ownership = Ownership { since: Generation::ZERO, token: Generation::ZERO };
        self.import(key, Bytes::new(), ownership).await.map_err(|why| {
            format!("{why}. With a store, a PUT with an empty body and a header mandoline-mark begins a new key")
        })?;
        let loaded = self.export(key).await;
        self.evict(UnloadReason::Lost, std::slice::from_ref(key)).await?;
        match loaded {
            Ok(_) => {}
            Err(ExportError::Forgotten(_)) => {
                let how = "does not return the header mandoline-mark of the key's PUT, which a store needs: keep it with the key's state, as docs/store.md shows";
                return Err(self.failure("GET", how));
            }
            Err(error) => return Err(error.to_string()),
        }

        let evicted = self.get(&key.text, None).await.map_err(|error| error.to_string())?;
        if evicted.headers().get(MARK).is_some_and(|mark| !mark.is_empty()) {
            let how = "returns a mandoline-mark for a key that POST has evicted: evict the mark together with the key's state";
            return Err(self.failure("GET", how));
        }
        Ok(())
    }

    /// Asks the server for the bytes of a key, unless they still have this tag.
    async fn get(
        &self,
        key: &str,
        etag: Option<HeaderValue>,
    ) -> Result<Response<Vec<u8>>, ExportError> {
        let mut head = self.request(Method::GET, key);
        if let Some(etag) = etag {
            head = head.header(header::IF_NONE_MATCH, etag);
        }
        self.send("GET", head, Bytes::new(), CALL_TIMEOUT).await.map_err(ExportError::Failed)
    }

    /// Fails if a response describes another state than the one that the last PUT has begun.
    fn check_mark(&self, key: &str, response: &Response<Vec<u8>>) -> Result<(), ExportError> {
        let status = response.status();
        let describes_state = status.is_success() || status == StatusCode::NOT_MODIFIED;
        match &self.marks {
            Some(marks) if describes_state && !marks.is_returned(key, response.headers()) => {
                Err(ExportError::Forgotten(FORGOTTEN.to_owned()))
            }
            _ => Ok(()),
        }
    }

    fn read_export(&self, response: Response<Vec<u8>>) -> Result<Export<Bytes>, ExportError> {
        let (head, body) = response.into_parts();
        match head.status {
            StatusCode::OK if body.len() > STATE_MAX_BYTES => {
                let how =
                    format!("returns over {} MiB: make the state smaller", STATE_MAX_BYTES >> 20);
                Err(ExportError::InvalidState(self.failure("GET", &how)))
            }
            StatusCode::OK => Ok(Export::State(body.into_boxed_slice().into())),
            StatusCode::NO_CONTENT => Ok(Export::Empty),
            StatusCode::CONFLICT => Ok(Export::Busy),
            status => Err(ExportError::Failed(self.refusal("GET", status, ""))),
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
                self.has_missed_import.store(false, Ordering::Relaxed);
                return Ok(response);
            }
            Ok(Err(error)) => format!("got no response: {error}"),
            Err(_) if self.marks.is_some() => format!(
                "got no response within {within:?}: with a store, the server has to respond to it while it handles other requests, so give it threads"
            ),
            Err(_) => format!("got no response within {within:?}"),
        };
        Err(self.failure(method, &why))
    }

    fn refusal(&self, method: &str, status: StatusCode, size: &str) -> String {
        let advice = match status {
            StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::NOT_IMPLEMENTED => {
                "add that handler, which responds with 204 if it has nothing to return"
            }
            StatusCode::PAYLOAD_TOO_LARGE => "raise its limit for bodies at that path",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ACCESS_ADVICE,
            _ if status.is_redirection() => REDIRECT_ADVICE,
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

const FORGOTTEN: &str = "the server has not returned its mandoline-mark. It has replaced its worker process, or has evicted the key by itself";
