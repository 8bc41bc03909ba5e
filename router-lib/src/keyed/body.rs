//! The body of a response, which ends early if its key or its task has to leave.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};

use crate::http::cut::{KEY_LEFT, StreamKind};
use crate::http::grpc_end::unavailable_because;
use crate::http::replay::BoxError;
use crate::keyed::error::Error;

pub(super) type BoxedBody = UnsyncBoxBody<Bytes, BoxError>;
pub(super) type FramePoll = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// The body of a response from a map's layer.
pub struct KeyedBody {
    source: BoxedBody,
    watch: Option<BodyWatch>,
}

/// The right of a body to go on. A move or a drain waits until it is dropped.
pub(super) trait BodyPermit: Send + 'static {
    /// Returns a future that ends when a body of this kind has to end.
    fn until_cut(&self, kind: StreamKind) -> BoxFuture<'static, ()>;

    /// Polls the body, and fails if the result must not go to the caller.
    fn poll(&self, body: &mut BoxedBody, cx: &mut Context<'_>) -> Result<FramePoll, Error>;
}

struct BodyWatch {
    permit: Box<dyn BodyPermit>,
    kind: StreamKind,
    cut: BoxFuture<'static, ()>,
}

impl KeyedBody {
    pub(super) fn text(text: Bytes) -> Self {
        Self { source: boxed(Full::new(text)), watch: None }
    }

    pub(super) fn watched(source: BoxedBody, kind: StreamKind, permit: impl BodyPermit) -> Self {
        let watch = (!source.is_end_stream()).then(|| {
            let cut = permit.until_cut(kind);
            BodyWatch { permit: Box::new(permit), kind, cut }
        });
        Self { source, watch }
    }
}

impl Default for KeyedBody {
    fn default() -> Self {
        Self::text(Bytes::new())
    }
}

impl Body for KeyedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Self { source, watch } = &mut *self;
        let Some(BodyWatch { permit, kind, cut }) = watch else {
            return Pin::new(source).poll_frame(cx);
        };
        if cut.as_mut().poll(cx).is_pending()
            && let Ok(frame) = permit.poll(source, cx)
        {
            if source.is_end_stream() || matches!(frame, Poll::Ready(None)) {
                *watch = None;
            }
            return frame;
        }

        let last = early_end(*kind, Error::KeyLeft, KEY_LEFT);
        *self = Self::default();
        Poll::Ready(last)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

/// Returns the last frame of a body that cannot go on. A gRPC caller reads `message`.
pub(super) fn early_end(
    kind: StreamKind,
    error: Error,
    message: &'static str,
) -> Option<Result<Frame<Bytes>, BoxError>> {
    match kind {
        StreamKind::Subscription => None,
        StreamKind::Grpc => Some(Ok(Frame::trailers(unavailable_because(message)))),
        StreamKind::Plain => Some(Err(error.into())),
    }
}

pub(super) fn boxed<B>(body: B) -> BoxedBody
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    body.map_err(Into::into).boxed_unsync()
}
