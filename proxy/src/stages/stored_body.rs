//! The body of a response from the cache: whole, compressed, a part, or none.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, StatusCode, request, response};
use mandoline_http_cache::conditional::{RequestedPart, is_not_modified, requested_part};

use crate::response_cache::StoredResponse;
use crate::stages::compression::{AcceptedCoding, Encoder};

/// Returns the body for a request, and changes the head for it.
pub(crate) fn stored_body(
    stored: &Arc<StoredResponse>,
    request_head: &request::Parts,
    head: &mut response::Parts,
    accepted: Option<Box<AcceptedCoding>>,
) -> Option<Bytes> {
    if head.status == StatusCode::OK && is_not_modified(&request_head.headers, &head.headers) {
        head.status = StatusCode::NOT_MODIFIED;
        head.headers.remove(header::CONTENT_LENGTH);
    }
    let mut encoded = None;
    if let Some(mut accepted) = accepted {
        if let Some(coding) = accepted.coding_for(head) {
            let encode = move |body: &[u8]| Encoder::encode(coding, body);
            encoded = stored.encoded_body(coding.coding.as_str(), encode);
            if encoded.is_none() {
                accepted.decline();
            }
        }
        accepted.begin(head, true);
    }
    if request_head.method == Method::HEAD || head.status == StatusCode::NOT_MODIFIED {
        return None;
    }
    Some(match encoded {
        Some(encoded) => encoded,
        None if head.status == StatusCode::OK => {
            part_of(stored.body(), &request_head.headers, head)
        }
        None => stored.body(),
    })
}

/// Returns the part of a stored body that the client asks for, and changes the head for it.
fn part_of(body: Bytes, request_headers: &HeaderMap, head: &mut response::Parts) -> Bytes {
    let length = body.len();
    let (status, range, part) = match requested_part(request_headers, &head.headers, length) {
        RequestedPart::Whole => return body,
        RequestedPart::Part(part) => {
            let range = format!("bytes {}-{}/{length}", part.start, part.end - 1);
            (StatusCode::PARTIAL_CONTENT, range, body.slice(part))
        }
        RequestedPart::Unsatisfiable => {
            (StatusCode::RANGE_NOT_SATISFIABLE, format!("bytes */{length}"), Bytes::new())
        }
    };
    head.status = status;
    let range = HeaderValue::try_from(range).expect("numbers are a valid value");
    head.headers.insert(header::CONTENT_RANGE, range);
    head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(part.len()));
    part
}
