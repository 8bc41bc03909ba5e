//! A request's body for one attempt.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use crate::messages::client_body::source::UploadError;
use crate::messages::client_body::state::BodyState;

/// The body of one request, for one attempt.
pub(crate) struct Upload {
    /// `None` if the request has no body.
    state: Option<Rc<RefCell<BodyState>>>,
    /// The upload is cancelled once this differs from `BodyState::attempt`.
    attempt: u32,
    sent_bytes: u64,
    has_ended: bool,
}

impl Upload {
    /// Creates the upload of a request without a body.
    pub(super) const fn empty() -> Self {
        Self { state: None, attempt: 0, sent_bytes: 0, has_ended: true }
    }

    pub(super) const fn new(state: Rc<RefCell<BodyState>>, attempt: u32) -> Self {
        Self { state: Some(state), attempt, sent_bytes: 0, has_ended: false }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let this = &mut *self;
        if this.has_ended {
            return Poll::Ready(None);
        }
        let Some(state) = &this.state else { return Poll::Ready(None) };
        let state = &mut *state.borrow_mut();
        if state.attempt != this.attempt {
            return Poll::Ready(Some(Err(UploadError::GivenUp)));
        }
        let frame = ready!(state.poll_upload(context))?;
        match frame.as_ref().and_then(Frame::data_ref) {
            Some(data) => this.sent_bytes += data.len() as u64,
            None => this.has_ended = true,
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        // With a known length the last byte is the end; the end of a chunked body shows only when
        // it is asked for.
        let Some(state) = &self.state else { return true };
        self.has_ended
            || state.borrow().source.length.is_some_and(|length| self.sent_bytes >= length)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.state {
            None => SizeHint::with_exact(0),
            Some(state) => match state.borrow().source.length {
                Some(length) => SizeHint::with_exact(length.saturating_sub(self.sent_bytes)),
                None => SizeHint::default(),
            },
        }
    }
}
