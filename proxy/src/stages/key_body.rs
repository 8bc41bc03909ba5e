//! Reads a request's body for its key or for a script, and keeps it for forwarding.
//!
//! The task gets the body as it came, even if the proxy has decompressed it (gzip, deflate, br or
//! zstd). The counters for bodies that fail here begin with `mandoline_proxy_`:
//!
//! - 400 for a body that is invalid or longer than `limits.key_body_bytes`: `requests_refused`. On
//!   a route to model servers, 413 beyond `limits.llm_body_bytes`: `long_bodies`.
//! - 400 for a body that is damaged, in an unknown coding, or too long after decompression:
//!   `encoded_bodies`.
//! - 408 for a body that brings neither 64 KiB more nor its end within `timeouts.header`.
//! - 503 with `Retry-After` if `limits.key_bytes` is used up: `key_bodies_refused`.

use std::rc::Rc;
use std::sync::Arc;

use http::header::{CONTENT_ENCODING, HeaderMap};
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_source::KeyError;
use mandoline_upstream::decoder::{DecodeError, decode};
use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

use crate::messages::byte_budget::ByteBudget;
use crate::messages::client_body::state::GatherEnd;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::incoming_request::{Effects, IncomingRequest};

/// A body in which the proxy looks for something.
pub(crate) struct KeyBody {
    /// The content, decompressed if that is possible.
    pub(crate) content: Vec<u8>,
    /// The reason why it is still compressed.
    pub(crate) fault: Option<DecodeError>,
    turn: Arc<Mutex<()>>,
    _memory: DecodedMemory,
}

impl KeyBody {
    /// Finds a key in a request with this body. A long body is parsed on another thread, so the
    /// worker goes on.
    pub(crate) async fn search<T: Send + 'static>(
        self,
        key: &KeyFrom,
        input: KeyInput<'_>,
        find: fn(&KeyFrom, &KeyInput<'_>) -> Result<T, KeyError>,
    ) -> Result<T, KeyError> {
        let content = self.content;
        if content.len() <= PARSE_INLINE_BYTES {
            return find(key, &KeyInput { body: Some(&content), ..input });
        }
        let KeyInput { head, host, client, .. } = input;
        let key = key.clone();
        let head = head.clone();
        let host = host.map(str::to_owned);
        let found = off_worker(&self.turn, move || {
            find(
                &key,
                &KeyInput { head: &head, host: host.as_deref(), client, body: Some(&content) },
            )
        });
        found.await.unwrap_or(Err(KeyError::Unreadable))
    }
}

/// The memory of a decompressed body.
struct DecodedMemory {
    budget: Rc<ByteBudget>,
    bytes: usize,
}

impl Drop for DecodedMemory {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

/// Reads a body, and decompresses it by the `headers` of the request. The task gets it as it came.
pub(crate) async fn read_body<E: Effects>(
    request: &IncomingRequest<E>,
    headers: &HeaderMap,
    is_llm: bool,
) -> Result<KeyBody, ProxyError> {
    let limits = &request.setup.config.limits;
    let max_bytes = if is_llm { limits.llm_body_bytes } else { limits.key_body_bytes };
    let max_bytes = max_bytes.min(limits.key_bytes);
    let too_long = || {
        if is_llm {
            request.worker.counters.count(CounterId::LongBodies);
            ProxyError::LlmBodyTooLong(max_bytes)
        } else {
            ProxyError::Key(KeyError::LongBody(max_bytes).to_string())
        }
    };
    let body = match request.exchange.explanation() {
        None => gather(request, max_bytes).await?.ok_or_else(too_long)?,
        Some(draft) => draft.body.clone().ok_or_else(|| {
            draft.lacks_body.set(true);
            ProxyError::Key(KeyError::NoKey.to_string())
        })?,
    };
    let worker = &request.worker;
    let budget = Rc::clone(&worker.key_body_budget);
    let turn = Arc::clone(&worker.long_body_turn);
    let is_long = max_bytes > DECODE_INLINE_BYTES && request.exchange.explanation().is_none();
    let decoded = if headers.contains_key(CONTENT_ENCODING) && is_long {
        let headers = headers.clone();
        let body = body.clone();
        let decoded = off_worker(&turn, move || decode(&headers, &body, max_bytes)).await;
        decoded.unwrap_or(Err(DecodeError::Damaged))
    } else {
        decode(headers, &body, max_bytes)
    };
    let (content, bytes, fault) = match decoded {
        Ok(None) => (body, 0, None),
        Ok(Some(content)) => {
            // A short body can become a long one.
            if !budget.fits(content.len()) {
                worker.counters.count(CounterId::KeyBodiesRefused);
                return Err(ProxyError::KeyBodiesFull);
            }
            let bytes = content.len();
            (content, bytes, None)
        }
        Err(fault) => {
            worker.counters.count(CounterId::EncodedBodies);
            (body, 0, Some(fault))
        }
    };
    budget.take(bytes);
    Ok(KeyBody { content, fault, turn, _memory: DecodedMemory { budget, bytes } })
}

/// Runs long work on another thread. A worker has one such thread at a time, since no budget counts
/// its memory.
async fn off_worker<T: Send + 'static>(
    turn: &Arc<Mutex<()>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let turn = Arc::clone(turn).lock_owned().await;
    let done = spawn_blocking(move || (work(), turn)).await;
    done.map(|(result, _turn)| result)
}

/// Reads a body and keeps it for forwarding. It has a separate memory limit, so long bodies do not
/// use up the memory for retries. Returns `None` for a body of more than `max_bytes` bytes.
async fn gather<E>(
    request: &IncomingRequest<E>,
    max_bytes: usize,
) -> Result<Option<Vec<u8>>, ProxyError> {
    let timeouts = &request.setup.config.timeouts;
    if request.body.length().is_some_and(|length| length > max_bytes as u64) {
        return Ok(None);
    }
    request.body.set_budget(&request.worker.key_body_budget);
    let mut next = 0;
    while next < max_bytes {
        next = max_bytes.min(next + STEP_BYTES);
        match timeout(timeouts.header, request.body.gather(next, |_| true)).await {
            Err(_) => return Err(ProxyError::SlowBody),
            Ok(GatherEnd::Gone) => return Err(ProxyError::ClientLeft),
            Ok(GatherEnd::Broken) => {
                return Err(request.body.fault().expect("a broken body has an error"));
            }
            Ok(GatherEnd::Full) => {
                request.worker.counters.count(CounterId::KeyBodiesRefused);
                return Err(ProxyError::KeyBodiesFull);
            }
            Ok(GatherEnd::Enough) => {}
        }
        if let Some(body) = request.body.gathered() {
            return Ok((body.len() <= max_bytes).then_some(body));
        }
    }
    Ok(None)
}

/// The longest result of a decompression on the worker's own thread. It takes some milliseconds.
const DECODE_INLINE_BYTES: usize = 1 << 20;

/// The longest body that the worker parses itself. `llm-session` reads it six times, which takes
/// some milliseconds.
const PARSE_INLINE_BYTES: usize = 1 << 20;

/// The part of a body that a client must send within `timeouts.header`. A longer body thus gets
/// more time.
const STEP_BYTES: usize = 64 << 10;
