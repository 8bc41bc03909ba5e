//! The end of a forwarded gRPC call whose task breaks off within its response.
//!
//! A client that loses its own connection sees `UNAVAILABLE`, and may retry. A reset stream would
//! read as `INTERNAL`, so a forwarder ends the call with trailers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use tonic::Code;
use tracing::debug;

use crate::http::rejection::is_grpc;

/// The body of a forwarded gRPC response. It always ends with trailers.
pub(crate) struct GrpcBody(Option<Incoming>);

impl GrpcBody {
    pub(crate) const fn new(source: Incoming) -> Self {
        Self(Some(source))
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        let Some(source) = &mut self.0 else { return Poll::Ready(None) };
        let frame = match ready!(Pin::new(source).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            end => {
                debug!(?end, "Forwarded call ended without a status");
                Frame::trailers(unavailable())
            }
        };
        if frame.is_trailers() {
            self.0 = None;
        }
        Poll::Ready(Some(frame))
    }

    pub(crate) const fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

/// Returns true if a response with these headers is gRPC, and trailers may end it at any point.
pub fn is_in_trailers(headers: &HeaderMap) -> bool {
    is_grpc(headers)
        && !headers.contains_key("grpc-status")
        && !headers.contains_key(CONTENT_LENGTH)
}

/// Returns the trailers for a call whose task broke off.
pub fn unavailable() -> HeaderMap {
    unavailable_because("mandoline: the task broke off within its response")
}

/// Returns the trailers for a call that ends early. `message` must need no percent-encoding.
pub fn unavailable_because(message: &'static str) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(Code::Unavailable as i32));
    trailers.insert("grpc-message", HeaderValue::from_static(message));
    trailers
}
