//! Holds a response back while its key has changes that the store lacks.
//!
//! An entry's methods wait for the store by themselves. But a closure can also send a change to
//! other handlers, such as through a channel, and a crash must not undo what their callers saw.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use http_body::{Body, Frame, SizeHint};
use tonic::{Code, Status};

use crate::http::cut::StreamKind;
use crate::http::replay::BoxError;
use crate::keyed::body::{BoxedBody, FramePoll, boxed, early_end};
use crate::keyed::error::{Error, NOT_SAVED};
use crate::keyed::hold::Hold;

/// The most that a body reads ahead for one save. The rest stays with the handler meanwhile.
const HELD_MAX_BYTES: usize = 1 << 20;
/// The same for frames, which may be empty.
const HELD_MAX_FRAMES: usize = 4_096;

/// Waits until the head of a response may go, and makes the rest of it wait in the same way.
pub(super) async fn when_saved(
    response: Response<BoxedBody>,
    hold: Arc<Hold>,
    kind: StreamKind,
) -> Result<Response<BoxedBody>, Error> {
    // It acknowledges nothing, and often says that a wait for the store has just failed.
    if is_server_error(&response) {
        return Ok(response);
    }
    let (head, source) = response.into_parts();
    let has_ended = source.is_end_stream();
    let mut body = SavedBody { source, has_ended, hold, kind, held: VecDeque::new(), save: None };
    poll_fn(|cx| {
        if body.save.is_none() {
            body.hold_if_unsaved(cx);
        }
        body.poll_save(cx)
    })
    .await?;
    Ok(Response::from_parts(head, boxed(body)))
}

/// A body whose frames and end wait until the changes before them are saved.
struct SavedBody {
    source: BoxedBody,
    /// Whether the source has given its last frame.
    has_ended: bool,
    hold: Arc<Hold>,
    kind: StreamKind,
    held: VecDeque<Result<Frame<Bytes>, BoxError>>,
    /// The save for which the held frames and the end wait.
    save: Option<BoxFuture<'static, Result<(), Error>>>,
}

impl SavedBody {
    /// Takes all frames that are ready, so that they share one save. With a save for each frame, a
    /// watcher would fall ever further behind writers, who do share theirs.
    fn hold_if_unsaved(&mut self, cx: &mut Context<'_>) {
        if self.hold.is_saved() {
            return;
        }
        let mut bytes = self.held_bytes();
        while !self.has_ended
            && bytes < HELD_MAX_BYTES
            && self.held.len() < HELD_MAX_FRAMES
            && let Poll::Ready(length) = self.poll_source(cx)
        {
            bytes += length;
        }
        let hold = Arc::clone(&self.hold);
        self.save = Some(Box::pin(async move { hold.saved().await }));
    }

    /// Adds the source's next frame to the held ones, and returns the length of its data.
    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let frame = ready!(Pin::new(&mut self.source).poll_frame(cx));
        self.has_ended = !matches!(frame, Some(Ok(_))) || self.source.is_end_stream();
        let length = frame.as_ref().map_or(0, data_length);
        self.held.extend(frame);
        Poll::Ready(length)
    }

    fn poll_save(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let Some(save) = &mut self.save else { return Poll::Ready(Ok(())) };
        let saved = ready!(save.as_mut().poll(cx));
        self.save = None;
        Poll::Ready(saved)
    }

    fn held_bytes(&self) -> usize {
        self.held.iter().map(data_length).sum()
    }
}

impl Body for SavedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        // A change is noted before its closure runs, so the check has to come after the poll.
        if self.held.is_empty() && self.save.is_none() && !self.has_ended {
            ready!(self.poll_source(cx));
            self.hold_if_unsaved(cx);
        }
        if let Err(error) = ready!(self.poll_save(cx)) {
            self.held.clear();
            self.has_ended = true;
            return Poll::Ready(early_end(self.kind, error, NOT_SAVED));
        }
        Poll::Ready(self.held.pop_front())
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended && self.held.is_empty() && self.save.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.held_bytes() as u64;
        let rest = self.source.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower().saturating_add(held));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(held));
        }
        hint
    }
}

fn is_server_error<B>(response: &Response<B>) -> bool {
    let code = Status::from_header_map(response.headers()).map(|status| status.code());
    response.status().is_server_error() || matches!(code, Some(Code::Unavailable | Code::Internal))
}

fn data_length(frame: &Result<Frame<Bytes>, BoxError>) -> usize {
    frame.as_ref().ok().and_then(Frame::data_ref).map_or(0, Bytes::len)
}
