//! Key recipes, and the parts of a request that they decode, beside form_urlencoded, base64 and
//! serde_json. The input has four lines: a recipe, a request's target, a header's value, and a body.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use http::Request;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::key_hash::KEY_MAX_BYTES;
use mandoline_core::key_recipe::KeyRecipe;
use serde_json::Value;

use crate::common::fields;

pub(crate) fn check(input: &[u8]) {
    let [recipe, target, value, body] = fields(input);
    let recipe = String::from_utf8_lossy(recipe);
    if let Ok(parsed) = recipe.parse::<KeyRecipe>() {
        // Recipes travel between processes as text.
        assert_eq!(parsed.to_string().parse().as_ref(), Ok(&parsed), "printed as {parsed}");
        assert!(!parsed.describe().is_empty());
    }

    let mut request = Request::get(target);
    for name in ["authorization", "cookie", "x-key", "x-key-bin"] {
        request = request.header(name, value);
    }
    let Ok(request) = request.body(()) else { return };
    let (head, ()) = request.into_parts();
    let request = KeyInput {
        head: &head,
        host: str::from_utf8(value).ok(),
        client: str::from_utf8(value).ok().and_then(|address| address.parse().ok()),
        body: Some(body),
    };
    let key = |recipe: &str| recipe.parse::<KeyFrom>().ok()?.bytes_in(&request).ok();

    if let Some(key) = key(&recipe) {
        assert!((1..=KEY_MAX_BYTES).contains(&key.len()));
    }
    if let Some(key) = key("query:id") {
        compare_query(&key, head.uri.query().unwrap_or_default());
    }
    if let Some(key) = key("metadata:x-key-bin") {
        compare_base64(&key, value);
    }
    if let Some(key) = key("json(/user/0/id)") {
        compare_json(&key, body);
    }
}

fn compare_query(key: &[u8], query: &str) {
    let pairs = form_urlencoded::parse(query.as_bytes());
    let values: Vec<_> = pairs.filter(|(name, _)| name == "id").map(|(_, value)| value).collect();
    assert_eq!(values, [String::from_utf8_lossy(key)]);
}

fn compare_base64(key: &[u8], value: &[u8]) {
    let value = String::from_utf8_lossy(value.trim_ascii());
    let standard = value.trim_end_matches('=').replace('-', "+").replace('_', "/");
    assert_eq!(BASE64_STANDARD_NO_PAD.decode(standard).as_deref(), Ok(key));
}

fn compare_json(key: &[u8], body: &[u8]) {
    // We skip other fields without decoding them, so we accept more.
    let Ok(body) = serde_json::from_slice::<Value>(body) else { return };
    match body.pointer("/user/0/id").expect("serde_json finds the field, too") {
        Value::String(text) => assert_eq!(key, text.as_bytes()),
        other => assert_eq!(key, other.to_string().as_bytes()),
    }
}
