//! Conditional requests: those that validate a stored response, and those that a stored response
//! answers. Some ask for a part of it (RFC 9110, 14).

use std::ops::Range;

use http::HeaderMap;
use http::header::{
    ETAG, HeaderValue, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE,
    LAST_MODIFIED, RANGE,
};

use crate::directives::Items;
use crate::freshness::http_date;

/// Returns true if a stored response can be validated.
pub fn has_validator(response: &HeaderMap) -> bool {
    response.contains_key(ETAG) || response.contains_key(LAST_MODIFIED)
}

/// Removes the conditions of a client. The cache needs a whole response.
pub fn remove_conditions(request: &mut HeaderMap) {
    for name in [IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_MATCH, IF_UNMODIFIED_SINCE, IF_RANGE] {
        request.remove(name);
    }
}

/// Makes a request validate a stored response.
pub fn add_conditions(request: &mut HeaderMap, stored: &HeaderMap) {
    for (validator, condition) in [(ETAG, IF_NONE_MATCH), (LAST_MODIFIED, IF_MODIFIED_SINCE)] {
        if let Some(value) = stored.get(validator) {
            request.insert(condition, value.clone());
        }
    }
}

/// Returns true if the client has the stored response already (RFC 9110, 13.2.2).
pub fn is_not_modified(request: &HeaderMap, stored: &HeaderMap) -> bool {
    if request.contains_key(IF_NONE_MATCH) {
        let candidates = request.get_all(IF_NONE_MATCH).iter();
        let mut candidates = candidates.flat_map(|line| Items(line.as_bytes()));
        let tag = stored.get(ETAG).map(|tag| weak(tag.as_bytes()));
        return candidates.any(|candidate| candidate == b"*" || Some(weak(candidate)) == tag);
    }
    let date = |value: Option<&HeaderValue>| http_date(value?.as_bytes());
    let since = date(request.get(IF_MODIFIED_SINCE));
    let modified_at = date(stored.get(LAST_MODIFIED));
    since.zip(modified_at).is_some_and(|(since, modified_at)| modified_at <= since)
}

/// Returns a tag for the weak comparison.
fn weak(tag: &[u8]) -> &[u8] {
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

/// The part of a response that a client gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestedPart {
    /// All of it: the client asked for no part, or for one in a form that the cache does not serve.
    Whole,
    /// These bytes, with status 206.
    Part(Range<usize>),
    /// Nothing, with status 416: the response is shorter.
    Unsatisfiable,
}

/// Returns the part of a stored response of `length` bytes that a request asks for. Several parts
/// at once are not served.
pub fn requested_part(request: &HeaderMap, stored: &HeaderMap, length: usize) -> RequestedPart {
    let Some(range) = request.get(RANGE) else { return RequestedPart::Whole };
    if !has_same_version(request, stored) {
        return RequestedPart::Whole;
    }
    let Some(range) = range.to_str().ok().and_then(|text| text.trim().strip_prefix("bytes="))
    else {
        return RequestedPart::Whole;
    };
    let Some((first, last)) = range.split_once('-') else { return RequestedPart::Whole };
    let number = |text: &str| -> Option<usize> {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        // A number that is too large is behind the end.
        is_number.then(|| text.parse().unwrap_or(usize::MAX))
    };
    let part = match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(length),
        (Some(first), None) if last.is_empty() => first..length,
        (None, Some(suffix)) if first.is_empty() => length.saturating_sub(suffix)..length,
        _ => return RequestedPart::Whole,
    };
    if part.is_empty() { RequestedPart::Unsatisfiable } else { RequestedPart::Part(part) }
}

/// Returns true if the client may add the part to what it has: `If-Range` names the stored
/// response, or is absent.
fn has_same_version(request: &HeaderMap, stored: &HeaderMap) -> bool {
    let Some(condition) = request.get(IF_RANGE) else { return true };
    let is_strong = |tag: &&HeaderValue| !tag.as_bytes().starts_with(b"W/");
    stored.get(ETAG).filter(is_strong) == Some(condition)
        || stored.get(LAST_MODIFIED) == Some(condition)
}
