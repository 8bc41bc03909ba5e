//! How a response ends if its key leaves the task first.
//!
//! The next owner may lack what the handler wrote, so the caller must not see a success. It may
//! also have it, so the caller must not see a refusal either, which it would repeat.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use http_body_util::StreamBody;
use http_body_util::combinators::{BoxBody, UnsyncBoxBody};
use mandoline_core::model::key_hash::SliceKey;
use tonic::Status;

use crate::guard::Guard;
use crate::http::grpc_end::{is_in_trailers, unavailable_because};
use crate::http::headers::is_event_stream;
use crate::http::replay::BoxError;
use crate::slicelet::Slicelet;

/// What the caller of a cut request reads.
pub(crate) const KEY_LEFT: &str =
    "the key had to leave this task before the response ended; the request may have had an effect";

/// The kinds of body that end differently when they are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Server-sent events for a GET. They end cleanly, because their client reconnects.
    Subscription,
    /// A gRPC call, which ends with `UNAVAILABLE` in its trailers.
    Grpc,
    /// Any other body, which has to fail.
    Plain,
}

impl StreamKind {
    /// Returns the kind for a request's method and the headers of its response.
    pub(crate) fn of(method: &Method, headers: &HeaderMap) -> Self {
        if method == Method::GET && is_event_stream(headers) {
            Self::Subscription
        } else if is_in_trailers(headers) {
            Self::Grpc
        } else {
            Self::Plain
        }
    }
}

/// Checks that a task which transfers state still owns the key of a request.
pub(crate) struct OwnershipCheck {
    pub(crate) slicelet: Arc<Slicelet>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) key: SliceKey,
    pub(crate) method: Method,
    pub(crate) is_grpc: bool,
}

impl OwnershipCheck {
    /// Returns the error that replaces the handler's response, if the key has left.
    pub(crate) fn cut_response(&self) -> Option<Response<Bytes>> {
        if self.guard.still_owned() {
            return None;
        }
        self.report();
        Some(match self.is_grpc {
            true => Status::unavailable(KEY_LEFT).into_http(),
            false => text_response(StatusCode::BAD_GATEWAY, KEY_LEFT),
        })
    }

    /// Repeats the check for each frame of a response's body.
    pub(crate) fn wrap<R: 'static>(self, response: Response<R>) -> Response<CheckedBody<R>> {
        let kind = StreamKind::of(&self.method, response.headers());
        let has_length = response.headers().contains_key(CONTENT_LENGTH).then_some(true);
        response.map(|body| CheckedBody {
            stage: BodyStage::Open(body, self),
            kind,
            has_length,
            make_failing: failing_body,
        })
    }

    fn report(&self) {
        tracing::debug!(key = %self.key, "Response is cut, because its key has left");
        self.slicelet.report_cut_answers(1, &[self.key]);
    }
}

/// A handler's body that is aborted when its key leaves, if its type allows that.
pub(crate) struct CheckedBody<R> {
    stage: BodyStage<R>,
    kind: StreamKind,
    /// Whether the caller knows the length. Without the header, the server takes it from the size
    /// hint before the first frame.
    has_length: Option<bool>,
    /// Kept as a pointer, because the implementation of `Body` cannot require `R: 'static`.
    make_failing: fn() -> Option<R>,
}

enum BodyStage<R> {
    Open(R, OwnershipCheck),
    /// The cut is reported, and this body gives the remaining frames.
    Reported(R),
    Ended,
}

impl<R: Body<Data = Bytes> + Unpin> Body for CheckedBody<R> {
    type Data = Bytes;
    type Error = R::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, R::Error>>> {
        let this = &mut *self;
        let (body, check) = match &mut this.stage {
            BodyStage::Open(body, _) if body.is_end_stream() => return Poll::Ready(None),
            BodyStage::Open(body, check) => (body, check),
            BodyStage::Reported(body) => return Pin::new(body).poll_frame(cx),
            BodyStage::Ended => return Poll::Ready(None),
        };
        let has_length = *this.has_length.get_or_insert_with(|| body.size_hint().exact().is_some());

        // The poll may run the handler's code, so the check comes after it.
        let frame = Pin::new(body).poll_frame(cx);
        if check.guard.still_owned() {
            return frame;
        }
        if this.kind != StreamKind::Subscription {
            check.report();
        }
        this.stage = match this.kind {
            StreamKind::Subscription => BodyStage::Ended,
            StreamKind::Grpc => {
                this.stage = BodyStage::Ended;
                return Poll::Ready(Some(Ok(Frame::trailers(unavailable_because(KEY_LEFT)))));
            }
            StreamKind::Plain => match (this.make_failing)() {
                Some(failing) => BodyStage::Reported(failing),
                // A body that is shorter than its length is an error in HTTP itself.
                None if has_length => BodyStage::Ended,
                // An early end would look like a whole response, and no end would hang the caller.
                None => {
                    if let BodyStage::Open(body, _) =
                        std::mem::replace(&mut this.stage, BodyStage::Ended)
                    {
                        this.stage = BodyStage::Reported(body);
                    }
                    return frame;
                }
            },
        };
        self.poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        match &self.stage {
            BodyStage::Open(body, _) => body.is_end_stream(),
            BodyStage::Reported(body) => body.is_end_stream(),
            BodyStage::Ended => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.stage {
            BodyStage::Open(body, _) => body.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

/// Makes a body of the handler's type that fails, if that is one of the common boxed types. The
/// layers have the handler's type of error, and no bound lets them make a value of it.
fn failing_body<R: 'static>() -> Option<R> {
    fn cast<R: 'static>(body: impl Any) -> Option<R> {
        (&mut Some(body) as &mut dyn Any).downcast_mut::<Option<R>>()?.take()
    }
    let failing =
        || StreamBody::new(stream::iter([Err::<Frame<Bytes>, BoxError>(KEY_LEFT.into())]));
    #[cfg(feature = "keyed-without-drivers")]
    if let Some(body) = cast(axum_core::body::Body::new(failing())) {
        return Some(body);
    }
    cast(tonic::body::Body::new(failing()))
        .or_else(|| cast(BoxBody::new(failing())))
        .or_else(|| cast(UnsyncBoxBody::new(failing())))
}

/// Makes a response with one line of text.
pub(crate) fn text_response(status: StatusCode, line: &str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(format!("{line}\n")));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}
