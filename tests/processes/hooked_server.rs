//! A server for gates of the released version and of today's, with a text for each key. `POST
//! /JOB/KEY` appends to the text, and other methods return the gate's headers as JSON.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{Path, RawQuery, Request, State};
use axum::middleware::map_request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Value, json};

pub(crate) const HOOK: &str = "/_keys";
const MARK: &str = "mandoline-mark";

/// The calls that the hook takes.
#[derive(Clone, Copy)]
pub(crate) enum Hook {
    OnlyPost,
    Handlers,
}

/// The keys that a server has loaded.
pub(crate) type Memory = Arc<Mutex<BTreeMap<String, Entry>>>;

#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) state: Vec<u8>,
    /// The header with the mark, if the gate's PUT had one.
    mark: HeaderMap,
    /// Whether a background job works on the key. It ends once the hook has reported it.
    pub(crate) is_busy: bool,
}

pub(crate) fn routes(hook: Hook, memory: Memory) -> Router {
    let calls = match hook {
        Hook::OnlyPost => post(evict),
        Hook::Handlers => post(evict).get(export).put(import),
    };
    Router::new()
        .route(HOOK, calls.layer(map_request(require_marker)))
        .route("/{job}/{key}", post(append).get(show_headers).put(show_headers))
        .with_state(memory)
}

/// Appends the body to the key's state, and returns the whole state.
async fn append(
    State(memory): State<Memory>,
    Path((_, key)): Path<(String, String)>,
    body: Bytes,
) -> (HeaderMap, Vec<u8>) {
    let mut memory = memory.lock().unwrap();
    let entry = memory.entry(key).or_default();
    entry.state.extend(body);
    (entry.mark.clone(), entry.state.clone())
}

async fn show_headers(headers: HeaderMap) -> String {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
    let shown = json!({
        "mandoline-fencing-token": header("mandoline-fencing-token"),
        "mandoline-since": header("mandoline-since"),
    });
    shown.to_string()
}

async fn require_marker(request: Request) -> Result<Request, StatusCode> {
    let is_marked = request.headers().get("mandoline-hook").is_some_and(|value| value == "1");
    if is_marked { Ok(request) } else { Err(StatusCode::FORBIDDEN) }
}

async fn export(State(memory): State<Memory>, query: RawQuery) -> Response {
    let mut memory = memory.lock().unwrap();
    let Some(Entry { state, mark, is_busy }) = memory.get_mut(&key_in(query)) else {
        return StatusCode::NO_CONTENT.into_response();
    };
    let mut headers = mark.clone();
    if take(is_busy) {
        // Only a released gate with `--carry` sends no mark, and that gate needs a 409.
        if mark.is_empty() {
            return StatusCode::CONFLICT.into_response();
        }
        headers.insert("mandoline-busy", HeaderValue::from(1));
    }
    let status = if state.is_empty() { StatusCode::NO_CONTENT } else { StatusCode::OK };
    (status, headers, state.clone()).into_response()
}

async fn import(
    State(memory): State<Memory>,
    query: RawQuery,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, HeaderMap) {
    let mut mark = HeaderMap::new();
    if let Some(value) = headers.get(MARK) {
        mark.insert(MARK, value.clone());
    }
    let entry = Entry { state: body.to_vec(), mark: mark.clone(), is_busy: false };
    memory.lock().unwrap().insert(key_in(query), entry);
    (StatusCode::NO_CONTENT, mark)
}

async fn evict(State(memory): State<Memory>, body: Bytes) -> Response {
    let call: Value = serde_json::from_slice(&body).unwrap();
    let mut memory = memory.lock().unwrap();
    let mut busy = Vec::new();
    for key in call["keys"].as_array().unwrap().iter().map(|key| key.as_str().unwrap()) {
        if memory.get_mut(key).is_some_and(|entry| take(&mut entry.is_busy)) {
            busy.push(key);
        } else {
            memory.remove(key);
        }
    }
    if busy.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }
    (StatusCode::CONFLICT, json!({ "busy": busy }).to_string()).into_response()
}

fn key_in(RawQuery(query): RawQuery) -> String {
    let query = query.unwrap();
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    pairs.find(|(name, _)| name == "key").unwrap().1.into_owned()
}
