//! The server as the key engine sees it. It has three handlers at the hook's path: POST evicts
//! keys, and if the gate carries state, GET exports a key and PUT imports one. The last two also
//! pass a mark: see `marks`. A server with alarms has a fourth handler, below that path.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, header, request};
use mandoline::http::headers::lists;
use mandoline::key_engine::{
    Application, CALL_TIMEOUT, Export, ExportError, HashedState, ImportError, NamedKey, Ownership,
    RowAlarm, STATE_MAX_BYTES, StateDigest, StateVersion, UnloadReason, WallTime,
};
use mandoline::slicelet::Guard;
use mandoline_upstream::health_check::REDIRECT_ADVICE;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::gate::alarm_header::{ALARM, read_alarm};
use crate::gate::hook::{ACCESS_ADVICE, HOOK_TIMEOUT, Hook};
use crate::gate::inline_state::{INLINE_MAX_BYTES, Offer, state_with_alarm};
use crate::gate::key_headers::{INLINE, MARK, set_key, set_ownership};
use crate::gate::marks::{Mark, Marks, Presence};
use crate::gate::response_versions::ResponseVersions;
use crate::gate::state::GateState;
use crate::gate::state_body::{StateBody, StateReader};
use crate::gate::traces::KeyContexts;

/// The longest wait for the handler of an alarm. The engine gives a whole ring twice as long.
const ALARM_TIMEOUT: Duration = Duration::from_secs(15);

/// The client of the handlers.
pub(super) struct Handlers {
    pub(super) hook: Hook,
    state: Arc<GateState>,
    reader: StateReader,
    /// It stays empty in a gate that does not carry state.
    pub(super) marks: Arc<Marks>,
    pub(super) versions: ResponseVersions,
    pub(super) contexts: KeyContexts,
    /// Whether a PUT has had no response, and no call has had one since.
    has_missed_import: AtomicBool,
    /// Whether the server has left the mark out of a 304, as Django's middleware does.
    has_bare_304: AtomicBool,
    has_alarms: AtomicBool,
    /// Whether the server can read the time of a state. It may have alarms only for request ids.
    reads_alarms: AtomicBool,
}

/// Why a PUT has failed.
pub(super) enum PutError {
    Failed(ImportError),
    /// The server has taken the state, but has not returned its mark.
    Unmarked,
}

#[tonic::async_trait]
impl Application for Handlers {
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, ExportError> {
        let response = self.get(&key.text, None).await?;
        if self.lacks_mark(&key.text, &response) {
            return match self.marks.of(&key.text) {
                Some((_, Presence::Certain)) => Err(forgotten()),
                _ => Ok(Export::Empty),
            };
        }
        if self.marks.is_busy(&key.text, response.headers()) {
            return Ok(Export::Busy);
        }
        // Without a store, only a move can notice alarms that never ring. The state matters more.
        if !self.has_alarms()
            && let Err(why) = read_alarm(response.headers(), false)
            && self.state.unproven_log.is_due(Instant::now())
        {
            warn!("Alarms of this server do not ring, because its hook's GET {why}");
        }
        self.read_export(response)
    }

    async fn export_if_changed(
        &self,
        key: &NamedKey,
        saved: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        let saved = saved.filter(|_| !self.has_bare_304.load(Ordering::Relaxed));
        let etag = saved.and_then(|digest| self.marks.etag_of(&key.text, digest));
        let is_conditional = etag.is_some();
        let floor = self.versions.begin_export(&key.text);
        let mut response = self.get(&key.text, etag).await?;
        if response.status() == StatusCode::NOT_MODIFIED && !response.headers().contains_key(MARK) {
            // HTTP lets a 304 leave out most headers, so this says nothing about the copy.
            response = self.get(&key.text, None).await?;
            let is_intact = self.marks.is_returned(&key.text, response.headers());
            self.has_bare_304.fetch_or(is_intact, Ordering::Relaxed);
        }
        if self.lacks_mark(&key.text, &response) {
            return Err(forgotten());
        }
        self.marks.note_busy(&key.text, response.headers());
        self.versions.end_export(key, floor, response.headers());
        if is_conditional && response.status() == StatusCode::NOT_MODIFIED {
            return Ok(None);
        }

        let headers = response.headers().clone();
        let state = match self.read_export(response)? {
            Export::State(bytes) => state_with_alarm(bytes, self.read_alarm(&headers)?),
            without_state => without_state.try_into()?,
        };
        self.marks.note_state(&key.text, &headers, state.digest);
        Ok(Some(state))
    }

    fn exported_version(&self, key: &NamedKey) -> Option<StateVersion> {
        self.versions.exported(&key.text)
    }

    fn take_offer(&self, key: &NamedKey, version: StateVersion) -> Option<HashedState> {
        self.versions.take_offer(&key.text, version).map(Offer::into_state)
    }

    fn has_hidden_changes(&self) -> bool {
        true
    }

    fn was_busy(&self, key: &NamedKey) -> bool {
        self.marks.was_busy(&key.text)
    }

    fn reads_alarm_of(&self, _: &NamedKey) -> bool {
        self.reads_alarms.load(Ordering::Relaxed)
    }

    fn imported_alarm(&self, key: &NamedKey) -> Option<WallTime> {
        self.marks.imported_alarm(&key.text)
    }

    async fn import(
        &self,
        key: &NamedKey,
        state: Bytes,
        ownership: Ownership,
    ) -> Result<(), ImportError> {
        // The server would take such a row for the state of the key without a kind.
        if let Some(kind) = &key.kind {
            return Err(ImportError::Refused(format!(
                "a gate has no kinds of key: delete the rows of kind {kind}, or run the program that wrote them"
            )));
        }
        match self.put(key, state, ownership).await {
            Ok(_) => Ok(()),
            Err(PutError::Failed(error)) => Err(error),
            Err(PutError::Unmarked) => Err(ImportError::Refused(self.failure("PUT", UNMARKED))),
        }
    }

    async fn evict(
        &self,
        reason: UnloadReason,
        keys: &[NamedKey],
    ) -> Result<Vec<NamedKey>, String> {
        keys.iter().for_each(|key| self.marks.begin_eviction(&key.text));
        let busy = self.hook.call(reason, keys).await;
        if busy.as_ref().err().is_none_or(|error| error.has_responded) {
            self.state.note_response();
        }
        let busy = busy.inspect_err(|_| self.count_failure()).map_err(|error| error.why)?;
        for key in keys {
            match busy.contains(key) {
                true => self.marks.confirm(&key.text),
                false => self.marks.remove(&key.text),
            }
        }
        Ok(busy)
    }
}

impl Handlers {
    pub(super) fn new(hook: Hook, state: Arc<GateState>) -> Self {
        let marks = Arc::<Marks>::default();
        Self {
            hook,
            state,
            reader: StateReader::new(),
            versions: ResponseVersions::new(Arc::clone(&marks)),
            marks,
            contexts: KeyContexts::default(),
            has_missed_import: AtomicBool::new(false),
            has_bare_304: AtomicBool::new(false),
            has_alarms: AtomicBool::new(false),
            reads_alarms: AtomicBool::new(true),
        }
    }

    /// Returns true if the server may have ended, because a PUT has had no response.
    pub(super) fn has_missed_import(&self) -> bool {
        self.has_missed_import.load(Ordering::Relaxed)
    }

    pub(super) fn has_alarms(&self) -> bool {
        self.has_alarms.load(Ordering::Relaxed)
    }

    /// Records whether the server has alarms, by its response for a key that it cannot have.
    pub(super) fn note_unknown_key(&self, response: &HeaderMap) {
        self.has_alarms.fetch_or(response.contains_key(ALARM), Ordering::Relaxed);
        let is_unknown = read_alarm(response, true) == Ok(RowAlarm::Kept);
        self.reads_alarms.store(!is_unknown, Ordering::Relaxed);
    }

    /// Asks the server for the time of a key's alarm.
    pub(super) async fn alarm_of(&self, key: &NamedKey) -> Result<Option<WallTime>, ExportError> {
        // A request may be giving the server its first copy of the key meanwhile.
        let before = self.marks.of(&key.text).filter(|(_, it)| *it == Presence::Certain);
        let response = self.get(&key.text, None).await?;
        if self.lacks_mark(&key.text, &response) {
            let is_lost = before.is_some() && before == self.marks.of(&key.text);
            return if is_lost { Err(forgotten()) } else { Ok(None) };
        }
        match response.status() {
            StatusCode::OK => self.read_alarm(response.headers()).map(RowAlarm::time),
            StatusCode::NO_CONTENT => Ok(None),
            status => Err(ExportError::Failed(self.refusal("GET", status, ""))),
        }
    }

    /// Calls the handler of a key's alarm. Fails only if there is no response.
    pub(super) async fn post_alarm(
        &self,
        key: &NamedKey,
        guard: &Guard,
    ) -> Result<Response<StateBody>, ExportError> {
        let mut head = self.hook.alarm_request(utf8_percent_encode(&key.text, NON_ALPHANUMERIC));
        if let Some(headers) = head.headers_mut() {
            set_ownership(headers, guard.since(), guard.fencing_token());
            set_key(headers, key.text.as_bytes());
        }
        self.send(POST_ALARM, head, Bytes::new(), ALARM_TIMEOUT).await.map_err(ExportError::Failed)
    }

    /// Checks that this handler has succeeded, on the right copy of its key.
    pub(super) fn check_alarm_response(
        &self,
        key: &NamedKey,
        response: &Response<StateBody>,
    ) -> Result<(), ExportError> {
        let why = match response.status() {
            status if !status.is_success() => self.refusal(POST_ALARM, status, ""),
            _ if self.lacks_mark(&key.text, response) => self.failure(POST_ALARM, UNMARKED),
            _ => return Ok(()),
        };
        Err(ExportError::Failed(why))
    }

    /// Gives the server a new copy of a key, and returns its mark.
    pub(super) async fn put(
        &self,
        key: &NamedKey,
        state: Bytes,
        ownership: Ownership,
    ) -> Result<Mark, PutError> {
        let mark = self.marks.renew(&key.text);
        let head = self.request(Method::PUT, &key.text).header(MARK, mark.header());
        let mut head = head.header(header::CONTENT_TYPE, "application/octet-stream");
        head = head.header(header::CONTENT_LENGTH, state.len());
        if self.versions.are_wanted() {
            head = head.header(INLINE, INLINE_MAX_BYTES);
        }
        // The server gets the headers that the key's requests will have.
        if let Some(headers) = head.headers_mut() {
            set_ownership(headers, ownership.since, ownership.token);
            set_key(headers, key.text.as_bytes());
        }

        let size = format!(" for {} bytes", state.len());
        let may_have_alarm = self.has_alarms() && !state.is_empty();
        let response = self.send("PUT", head, state, HOOK_TIMEOUT).await;
        self.has_missed_import.fetch_or(response.is_err(), Ordering::Relaxed);
        let response = response.map_err(|why| PutError::Failed(ImportError::Unanswered(why)))?;
        if !response.status().is_success() {
            let why = self.refusal("PUT", response.status(), &size);
            return Err(PutError::Failed(ImportError::Refused(why)));
        }
        mark.check(response.headers()).map_err(|_| PutError::Unmarked)?;
        self.versions.note_put(&key.text, response.headers());
        self.marks.confirm(&key.text);
        if may_have_alarm {
            // The header is optional here. If the GET fails too, an early ring asks again.
            let time = match read_alarm(response.headers(), true) {
                Ok(alarm) => alarm.time(),
                Err(_) => self.alarm_of(key).await.unwrap_or(Some(WallTime::ZERO)),
            };
            self.marks.note_imported_alarm(&key.text, time);
        }
        Ok(mark)
    }

    /// Asks whether the server still has the copy of a key's last PUT.
    pub(super) async fn has_copy(&self, key: &str) -> Result<bool, ExportError> {
        let response = self.get(key, None).await?;
        match response.status() {
            status if status.is_success() => Ok(!self.lacks_mark(key, &response)),
            status => Err(ExportError::Failed(self.refusal("GET", status, ""))),
        }
    }

    /// Asks the server for the bytes of a key, unless they still have this tag.
    pub(super) async fn get(
        &self,
        key: &str,
        etag: Option<HeaderValue>,
    ) -> Result<Response<StateBody>, ExportError> {
        let mut head = self.request(Method::GET, key);
        if let Some(etag) = etag {
            head = head.header(header::IF_NONE_MATCH, etag);
        }
        self.send("GET", head, Bytes::new(), CALL_TIMEOUT).await.map_err(ExportError::Failed)
    }

    /// Describes a call that has failed, and counts it.
    pub(super) fn failure(&self, method: &str, how: &str) -> String {
        self.count_failure();
        match method {
            POST_ALARM => format!(
                "POST {}/alarm?key=KEY {how}",
                self.hook.path.as_str().trim_end_matches('/')
            ),
            _ => format!("{method} {}?key=KEY {how}", self.hook.path),
        }
    }

    /// Reads the response to a GET. A server that fails after the head of a 200 must not seem to
    /// return less state than it has.
    pub(super) fn read_export(
        &self,
        response: Response<StateBody>,
    ) -> Result<Export<Bytes>, ExportError> {
        let (head, body) = response.into_parts();
        let has_clear_end = head.version == Version::HTTP_2
            || head.headers.contains_key(header::CONTENT_LENGTH)
            || lists(head.headers.get_all(header::TRANSFER_ENCODING), "chunked");
        let invalid = |how: &str| Err(ExportError::InvalidState(self.failure("GET", how)));
        match (head.status, body) {
            (StatusCode::OK, StateBody::TooLarge) => invalid(&format!(
                "returns over {} MiB: make the state smaller",
                STATE_MAX_BYTES >> 20
            )),
            (StatusCode::OK, _) if !has_clear_end => invalid(
                "returns 200 with neither a length nor chunks, so the gate cannot tell whether it has the whole state: send Content-Length",
            ),
            (StatusCode::OK, StateBody::Whole(bytes)) if bytes.is_empty() => invalid(
                "returns 200 with an empty body: respond with 204 if the key has no state, and otherwise look in the server's log for an error of its serialiser",
            ),
            (StatusCode::OK, StateBody::Whole(bytes)) => Ok(Export::State(bytes)),
            (StatusCode::NO_CONTENT, _) => Ok(Export::Empty),
            (status, _) => Err(ExportError::Failed(self.refusal("GET", status, ""))),
        }
    }

    fn read_alarm(&self, response: &HeaderMap) -> Result<RowAlarm, ExportError> {
        let time = read_alarm(response, self.has_alarms());
        time.map_err(|how| ExportError::InvalidState(self.failure("GET", how)))
    }

    /// Returns true if a response describes another copy than the one that the last PUT has begun.
    fn lacks_mark(&self, key: &str, response: &Response<StateBody>) -> bool {
        let status = response.status();
        let describes_state = status.is_success() || status == StatusCode::NOT_MODIFIED;
        describes_state && !self.marks.is_returned(key, response.headers())
    }

    fn request(&self, method: Method, key: &str) -> request::Builder {
        let query = format!("?key={}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        let mut head = self.hook.request(method, &query);
        if let Some(headers) = head.headers_mut() {
            self.contexts.add_to(key, headers);
        }
        head
    }

    async fn send(
        &self,
        method: &str,
        head: request::Builder,
        body: Bytes,
        within: Duration,
    ) -> Result<Response<StateBody>, String> {
        let exchange = async {
            let (head, body) = self.hook.send(head, body).await?.into_parts();
            Ok::<_, String>(Response::from_parts(head, self.reader.read(body).await?))
        };
        let why = match timeout(within, exchange).await {
            Ok(Ok(response)) if response.headers().contains_key("grpc-status") => {
                "reaches a gRPC service: give the hook another port, by --hook http://127.0.0.1:PORT/PATH".to_owned()
            }
            Ok(Ok(response)) => {
                self.state.note_response();
                self.has_missed_import.store(false, Ordering::Relaxed);
                return Ok(response);
            }
            Ok(Err(error)) => format!("got no response: {error}"),
            Err(_) => format!(
                "got no response within {within:?}: the server has to respond to it while it handles other requests, so give it threads"
            ),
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
            StatusCode::CONFLICT if method == "GET" => {
                "return the state of a busy key too, with the header mandoline-busy: 1"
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

    fn count_failure(&self) {
        self.state.task.counts().failed_hook_calls.fetch_add(1, Ordering::Relaxed);
    }
}

fn forgotten() -> ExportError {
    ExportError::Forgotten(FORGOTTEN.to_owned())
}

/// Stands for that call where the others have their method.
const POST_ALARM: &str = "alarm";
const FORGOTTEN: &str = "the server has not returned its mandoline-mark. It has replaced its worker process, or has evicted the key by itself";
pub(super) const UNMARKED: &str = "does not return its header mandoline-mark";
