//! Key recipes, and the parts of a request that they decode, compared with form_urlencoded, base64
//! and serde_json. The input has four lines: a recipe, a request's target, a header's value, and a
//! body.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use http::Request;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_core::model::key_recipe::KeyRecipe;
use mandoline_core::model::key_source::KeyError;
use serde_json::Value;

use crate::common::fields;

pub(crate) fn check(input: &[u8]) -> bool {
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
    let Ok(request) = request.body(()) else { return false };
    let (head, ()) = request.into_parts();
    let request = KeyInput {
        head: &head,
        host: str::from_utf8(value).ok(),
        client: str::from_utf8(value).ok().and_then(|address| address.parse().ok()),
        body: Some(body),
    };
    let key = |recipe: &str| recipe.parse::<KeyFrom>().expect(recipe).bytes_in(&request);
    compare_query(key("query:id"), head.uri.query().unwrap_or_default());
    compare_base64(key("metadata:x-key-bin"), value);
    compare_json(key("json(/user/0/id)"), body);

    let Ok(recipe) = recipe.parse::<KeyFrom>() else { return false };
    let key = recipe.bytes_in(&request);
    key.inspect(|key| assert!((1..=KEY_MAX_BYTES).contains(&key.len()))).is_ok()
}

fn compare_query(key: Result<Vec<u8>, KeyError>, query: &str) {
    let pairs = form_urlencoded::parse(query.as_bytes());
    let values: Vec<_> = pairs.filter(|(name, _)| name == "id").map(|(_, value)| value).collect();
    match key {
        Ok(key) => assert_eq!(values, [String::from_utf8_lossy(&key)]),
        Err(KeyError::NoKey) => assert!(values.is_empty()),
        Err(KeyError::Empty) => assert_eq!(values, [""]),
        Err(KeyError::Twice) => assert!(values.len() > 1),
        // form_urlencoded keeps a % without digits.
        Err(KeyError::Encoding(_)) => assert!(values[0].contains('%')),
        Err(other) => assert!(matches!(other, KeyError::TooLong(_))),
    }
}

fn compare_base64(key: Result<Vec<u8>, KeyError>, value: &[u8]) {
    let value = String::from_utf8_lossy(value.trim_ascii());
    let standard = value.trim_end_matches('=').replace('-', "+").replace('_', "/");
    let theirs = BASE64_STANDARD_NO_PAD.decode(standard).ok();
    assert_eq!(key.ok(), theirs.filter(|key| (1..=KEY_MAX_BYTES).contains(&key.len())));
}

fn compare_json(key: Result<Vec<u8>, KeyError>, body: &[u8]) {
    // We skip other fields without decoding them, so we accept more.
    let Ok(body) = serde_json::from_slice::<Value>(body) else { return };
    let theirs = match body.pointer("/user/0/id") {
        Some(Value::String(text)) => Some(text.clone()),
        Some(Value::Null) | None => None,
        Some(other) => Some(other.to_string()),
    };
    match key {
        Ok(key) => assert_eq!(Some(key), theirs.map(String::into_bytes)),
        Err(KeyError::NoKey) => assert_eq!(theirs, None),
        // Such as a repeated field, or a number with a fraction.
        Err(_) => {}
    }
}
