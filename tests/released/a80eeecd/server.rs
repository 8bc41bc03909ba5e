//! A server that relies on the headers and the hook of the gate of commit a80eeecd. It has to work
//! behind every later gate as it is.

use axum::Router;
use axum::extract::State;
use axum::routing::post;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;

pub(crate) const HOOK: &str = "/_unload";

/// The keys that the hook has got, each after its reason: `moved ann`.
pub(crate) type Unloads = watch::Sender<Vec<String>>;

pub(crate) fn routes(unloads: Unloads) -> Router {
    let answer = async |headers| echo(&headers).ok_or(StatusCode::INTERNAL_SERVER_ERROR);
    let hook = async |State(unloads), headers, body: String| {
        unload(&unloads, &headers, &body).ok_or(StatusCode::BAD_REQUEST)
    };
    Router::new().route(HOOK, post(hook)).fallback(answer).with_state(unloads)
}

/// Returns the gate's headers as JSON, if each has its released form.
fn echo(headers: &HeaderMap) -> Option<String> {
    let header = |name| headers.get(name)?.to_str().ok();
    let token = header("mandoline-fencing-token")?;
    let since = header("mandoline-since")?;
    let (incarnation, number) = since.split_once('.')?;
    let is_valid = token == format!("{:032x}", u128::from_str_radix(token, 16).ok()?)
        && [incarnation, number].iter().all(|part| part.parse::<u64>().is_ok())
        && header("x-forwarded-for")?.ends_with("127.0.0.1");
    let both = json!({ "mandoline-fencing-token": token, "mandoline-since": since });
    is_valid.then(|| both.to_string())
}

/// Notes a call of the hook, if it has the released form.
fn unload(unloads: &Unloads, headers: &HeaderMap, body: &str) -> Option<()> {
    headers.get("content-type").filter(|kind| *kind == "application/json")?;
    let call: Value = serde_json::from_str(body).ok()?;
    let reason = call["reason"].as_str().filter(|it| ["moved", "idle", "lost"].contains(it))?;
    for key in call["keys"].as_array().filter(|keys| keys.len() <= 500)? {
        let key = key.as_str()?;
        unloads.send_modify(|all| all.push(format!("{reason} {key}")));
    }
    Some(())
}
