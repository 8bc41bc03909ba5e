//! Groups of stored responses, which become invalid together (RFC 9875).

use http::HeaderMap;
use http::header::HeaderName;
use sfparse::{Parser, Value};

use crate::directives::joined;

/// The groups of a response.
pub const CACHE_GROUPS: HeaderName = HeaderName::from_static("cache-groups");
/// The groups that a successful change makes invalid.
pub const CACHE_GROUP_INVALIDATION: HeaderName =
    HeaderName::from_static("cache-group-invalidation");

/// Returns the groups that a header names. Returns none if it is invalid.
pub fn groups(headers: &HeaderMap, field: &HeaderName) -> Vec<String> {
    let Some(text) = joined(headers, field) else { return vec![] };
    let mut parser = Parser::new(&text);
    let mut groups = Vec::new();
    loop {
        match parser.parse_list() {
            Ok(None) => return groups,
            Ok(Some(Value::String { range, escape })) => {
                let text = String::from_utf8_lossy(&text[range]);
                groups.push(if escape { unescaped(&text) } else { text.into_owned() });
            }
            // Another type is no name of a group, and makes the whole field invalid (RFC 9651,
            // 4.2).
            Ok(Some(_)) | Err(_) => return vec![],
        }
    }
}

/// Removes the backslashes of a string. They stand only before quotes and backslashes.
fn unescaped(text: &str) -> String {
    let mut is_escaped = false;
    let keep = |c: &char| {
        is_escaped = *c == '\\' && !is_escaped;
        !is_escaped
    };
    text.chars().filter(keep).collect()
}
