//! The state of a body that a request and its attempts share.

use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::Frame;

use crate::messages::byte_budget::ByteBudget;
use crate::messages::client_body::replay::ReplayBuffer;
use crate::messages::client_body::source::{BodySource, UploadError};

/// A body between the client and the current attempt.
pub(super) struct BodyState {
    pub(super) replay: ReplayBuffer,
    pub(super) source: BodySource,
    /// The number of the only attempt that may take frames.
    pub(super) attempt: u32,
    /// True while the attempt waits for the task's `100 Continue`.
    pub(super) is_held_back: bool,
    /// Wakes the attempt when that wait ends.
    upload_waker: Option<Waker>,
    /// True if the latest read by an attempt had to wait for the client.
    pub(super) waits_for_client: bool,
}

/// The reasons why the proxy stops reading a body ahead of its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GatherEnd {
    /// The body has ended, or the requested number of bytes was read.
    Enough,
    /// The memory budget is used up.
    Full,
    /// The client has disconnected.
    Gone,
    /// The body is malformed or too long.
    Broken,
}

impl BodyState {
    pub(super) fn new(source: BodySource, budget: &Rc<ByteBudget>) -> Self {
        Self {
            replay: ReplayBuffer::new(budget),
            source,
            attempt: 0,
            is_held_back: false,
            upload_waker: None,
            waits_for_client: false,
        }
    }

    /// Makes all existing uploads fail at their next read.
    pub(super) const fn cancel_uploads(&mut self) {
        self.attempt += 1;
    }

    /// Lets an attempt that is held back read from the client.
    pub(super) fn release(&mut self) {
        self.is_held_back = false;
        if let Some(waker) = self.upload_waker.take() {
            waker.wake();
        }
    }

    /// Returns the next frame for the current attempt: from the buffer, or else from the client.
    pub(super) fn poll_upload(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, UploadError>> {
        if let Some(data) = self.replay.next_unsent() {
            return Poll::Ready(Ok(Some(Frame::data(data))));
        }
        if self.source.has_ended {
            return Poll::Ready(Ok(self.source.trailers.clone().map(Frame::trailers)));
        }
        if self.is_held_back {
            self.upload_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let polled = self.source.poll_frame(context);
        self.waits_for_client = polled.is_pending();
        let frame = ready!(polled)?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.replay.push_sent(data);
        }
        Poll::Ready(Ok(frame))
    }

    /// Returns an upper bound for the bytes that are worth gathering.
    pub(super) fn bytes_to_gather(&self) -> usize {
        if self.replay.is_replayable() { self.source.remaining_bytes() } else { 0 }
    }

    /// Buffers a piece that no attempt has asked for yet, and returns its length.
    pub(super) fn poll_gather(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, GatherEnd>> {
        let frame = match ready!(self.source.poll_frame(context)) {
            Ok(frame) => frame,
            Err(UploadError::Client(error)) if error.is_malformed() => {
                return Poll::Ready(Err(GatherEnd::Broken));
            }
            Err(UploadError::Client(_)) => return Poll::Ready(Err(GatherEnd::Gone)),
            Err(_) => return Poll::Ready(Err(GatherEnd::Broken)),
        };
        let Some(data) = frame.as_ref().and_then(Frame::data_ref) else {
            return Poll::Ready(Err(GatherEnd::Enough));
        };
        self.replay.push(data);
        if self.replay.is_fragmented() {
            // The previous attempt was abandoned, and would lose its position.
            self.cancel_uploads();
            self.replay.compact();
        }
        Poll::Ready(Ok(data.len()))
    }
}
