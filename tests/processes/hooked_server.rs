//! A server that relies on the hook and on `--carry` of the gate of commit 8b30d465. That gate does
//! not mark its own calls, so only the path tells them from those of clients. The server has to
//! work behind every later gate as it is.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::routing::{get, post};
use http::{HeaderMap, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::watch;

pub(crate) const HOOK: &str = "/_keys";

#[derive(Default)]
pub(crate) struct Memory {
    pub(crate) texts: BTreeMap<String, String>,
    /// The keys for which the gate's GET gets 409.
    pub(crate) busy_for_get: BTreeSet<String>,
    /// The keys for which the gate's POST gets 409.
    pub(crate) busy_for_post: BTreeSet<String>,
}

pub(crate) type SharedMemory = watch::Sender<Memory>;

pub(crate) fn routes(memory: SharedMemory) -> Router {
    let export = async |State(memory), RawQuery(query)| {
        export(&memory, query).ok_or(StatusCode::BAD_REQUEST)
    };
    let import = async |State(memory), RawQuery(query), headers, body: String| {
        import(&memory, query, &headers, body).ok_or(StatusCode::BAD_REQUEST)
    };
    let forget = async |State(memory), headers, body: String| {
        forget(&memory, &headers, &body).ok_or(StatusCode::BAD_REQUEST)
    };
    let create = async |headers| new_key(&headers).ok_or(StatusCode::BAD_REQUEST);
    Router::new()
        .route(HOOK, get(export).put(import).post(forget))
        .route("/kv", post(create))
        .route("/kv/{key}", post(append))
        .with_state(memory)
}

/// Appends the body to the key's text, and returns the whole text.
async fn append(
    State(memory): State<SharedMemory>,
    Path(key): Path<String>,
    body: String,
) -> String {
    let mut whole = String::new();
    memory.send_modify(|memory| {
        let text = memory.texts.entry(key).or_default();
        text.push_str(&body);
        whole.clone_from(text);
    });
    whole
}

/// Returns the key of `--new-key`, if it has the released form.
fn new_key(headers: &HeaderMap) -> Option<String> {
    let key = headers.get("mandoline-new-key")?.to_str().ok()?;
    (key == format!("{:032x}", u128::from_str_radix(key, 16).ok()?)).then(|| key.to_owned())
}

fn export(memory: &SharedMemory, query: Option<String>) -> Option<(StatusCode, String)> {
    let key = key_in(&query?)?;
    let memory = memory.borrow();
    Some(match memory.texts.get(&key) {
        _ if memory.busy_for_get.contains(&key) => (StatusCode::CONFLICT, String::new()),
        Some(text) => (StatusCode::OK, text.clone()),
        None => (StatusCode::NO_CONTENT, String::new()),
    })
}

fn import(
    memory: &SharedMemory,
    query: Option<String>,
    headers: &HeaderMap,
    text: String,
) -> Option<()> {
    let key = key_in(&query?)?;
    headers.get("content-type").filter(|kind| *kind == "application/octet-stream")?;
    headers.get("mandoline-fencing-token").filter(|token| token.len() == 32)?;
    headers.get("mandoline-since")?;
    memory.send_modify(|memory| drop(memory.texts.insert(key, text)));
    Some(())
}

fn forget(memory: &SharedMemory, headers: &HeaderMap, body: &str) -> Option<(StatusCode, String)> {
    headers.get("content-type").filter(|kind| *kind == "application/json")?;
    let call: Value = serde_json::from_str(body).ok()?;
    let reason = call["reason"].as_str().filter(|it| ["moved", "idle", "lost"].contains(it))?;
    let mut busy = Vec::new();
    for key in call["keys"].as_array().filter(|keys| keys.len() <= 500)? {
        let key = key.as_str()?;
        if reason != "lost" && memory.borrow().busy_for_post.contains(key) {
            busy.push(key);
        } else {
            memory.send_modify(|memory| drop(memory.texts.remove(key)));
        }
    }
    Some(match busy.is_empty() {
        true => (StatusCode::NO_CONTENT, String::new()),
        false => (StatusCode::CONFLICT, json!({ "busy": busy }).to_string()),
    })
}

fn key_in(query: &str) -> Option<String> {
    let encoded = query.split('&').find_map(|pair| pair.strip_prefix("key="))?;
    Some(percent_decode_str(encoded).decode_utf8().ok()?.into_owned())
}
