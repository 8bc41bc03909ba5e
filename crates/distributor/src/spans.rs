//! The spans by which an operator follows a request or a move through the logs of all processes.
//!
//! They have the level `debug`. While that is off, these functions evaluate no field and allocate
//! nothing.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderValue;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

/// Returns the span of a move.
pub fn move_span(job: &JobName, hand_off: HandOffId) -> Span {
    debug_span!("move", %job, %hand_off)
}

/// Returns the span of a request. It has no path, because a path may contain the text of a key.
#[inline]
pub fn request_span(peer: IpAddr) -> Span {
    debug_span!("request", %peer, request_id = Empty, job = Empty, key = Empty, hand_off = Empty)
}

/// Adds the value of `x-request-id` to the span of a request.
pub fn record_request_id<'a>(span: &Span, id: impl FnOnce() -> Option<&'a HeaderValue>) {
    if !span.is_disabled() {
        span.record("request_id", id().and_then(|id| id.to_str().ok()));
    }
}

/// Adds the key and its job to the span of a request, and the hand-off if the key is moving.
pub fn record_key(
    span: &Span,
    key: SliceKey,
    assignment: impl FnOnce() -> Option<Arc<Assignment>>,
) {
    if span.is_disabled() {
        return;
    }
    span.record("key", display(key));
    let Some(assignment) = assignment() else { return };
    let (_, slice) = assignment.get(key);
    span.record("job", display(&assignment.job));
    span.record("hand_off", slice.transit.as_ref().map(|transit| display(transit.id)));
}
