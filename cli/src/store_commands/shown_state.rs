//! How `store show` prints a state. The store does not know who has written the bytes, so only
//! their form can tell a text from a value of a `Keyed<T>`, which is CBOR.

use ciborium::Value;
use mandoline_config_values::text::{printable, printable_json};
use mandoline_core::owner::remembered::RememberedRequests;
use serde::de::IgnoredAny;

/// Returns the request ids of a `Keyed<T>`, and the state without them.
pub(super) fn split(state: &[u8]) -> (RememberedRequests, &[u8]) {
    RememberedRequests::split(state).unwrap_or_else(|| (RememberedRequests::default(), state))
}

/// Returns the value of a state that is one item of CBOR, can be written as JSON, and is no text.
pub(super) fn as_cbor(state: &[u8]) -> Option<Value> {
    let is_plain = |text: &str| {
        !text.trim().is_empty() && text.chars().all(|it| !it.is_control() || it.is_whitespace())
    };
    if str::from_utf8(state).is_ok_and(is_plain) { None } else { read_cbor(state) }
}

/// Does the same for a state that may also be a text, as a lone string or negative number is.
pub(super) fn read_cbor(state: &[u8]) -> Option<Value> {
    // Other bytes may declare any length, for which the second reading would reserve memory.
    let mut rest = state;
    ciborium::from_reader::<IgnoredAny, _>(&mut rest).ok().filter(|_| rest.is_empty())?;
    ciborium::from_reader(state).ok().filter(|value: &Value| serde_json::to_value(value).is_ok())
}

/// Callers choose the state, so it must not move the cursor of a terminal.
pub(super) fn as_text(state: &[u8]) -> String {
    let json = as_cbor(state).and_then(|value| serde_json::to_string_pretty(&value).ok());
    match (json, str::from_utf8(state)) {
        (Some(json), _) => printable_json(&json).into_owned(),
        (None, Ok(text)) => printable(text).trim_end().to_owned(),
        (None, Err(_)) => state.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cbor_is_shown_as_json_and_all_else_as_it_is() {
        for (state, shown) in [
            (&b"\xbb\0\0\0\0\0\0\0\x01\x63sum\x19\x03\xe8"[..], "{\n  \"sum\": 1000\n}"),
            (b"\x03", "3"),
            (b"\x0a", "10"),
            (b"1", "1"),
            (b"{\"count\":4}\n", "{\"count\":4}"),
            (b"\xbb\x7f\xff\xff\xff\xff\xff\xff\xff", r"\xbb\x7f\xff\xff\xff\xff\xff\xff\xff"),
            (b"\x81\x01\x02", r"\x81\x01\x02"),
        ] {
            assert_eq!(as_text(state), shown);
        }
    }
}
