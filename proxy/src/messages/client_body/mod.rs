//! A request's body on its way to a task. A short body is buffered, so that a retry can send it
//! again.
//!
//! A `ClientBody` belongs to the request, an `Upload` to one attempt. A closing connection may
//! still poll an abandoned upload. It then gets an error, never a frame that the next attempt
//! needs. To *gather* is to buffer the body while no attempt reads it.
//!
//! # Bodies that are refused
//!
//! If a body fails after a part of it was forwarded, the task sees an aborted request, and a
//! response that has begun breaks off. Otherwise the client gets one of these, and a connection of
//! HTTP/1.1 closes. The counters begin with `mandoline_proxy_`.
//!
//! - 400 for invalid or incomplete chunks: `requests_refused`.
//! - 408 for a body that stops, or is slower than `limits.body_rate` before the response begins.
//!   The proxy notices that within two `timeouts.response`: `slow_bodies`.
//! - 413 for a body beyond `limits.body_bytes`: `long_bodies`. If the head declares such a length,
//!   the proxy does not ask for the body, and no task gets the request. A body without a declared
//!   length passes at the task's pace up to the limit.

mod pace;
mod replay;
pub(crate) mod source;
pub(crate) mod state;
pub(crate) mod upload;

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use tokio::time::{Instant, sleep_until};

use crate::messages::byte_budget::ByteBudget;
use crate::messages::client_body::pace::Pace;
use crate::messages::client_body::source::{BodySource, SizeLimit};
use crate::messages::client_body::state::{BodyState, GatherEnd};
use crate::messages::client_body::upload::Upload;
use crate::messages::interim_responses::InterimSender;
use crate::messages::request_body::RequestBody;
use crate::messages::verified_headers::VerifiedHeaders;
use crate::metrics::counters::Counters;
use crate::own_responses::proxy_error::ProxyError;

/// The body of one request, and the channel for interim responses to its client.
pub(crate) struct ClientBody {
    /// `None` if the request has no body, which saves most requests an allocation.
    state: Option<Rc<RefCell<BodyState>>>,
    /// `None` if the client cannot receive interim responses.
    interims: Option<InterimSender>,
}

impl ClientBody {
    /// `expects_continue` is true if the client waits for `100 Continue` before it sends the body.
    pub(crate) fn new(
        source: RequestBody,
        budget: &Rc<ByteBudget>,
        interims: Option<InterimSender>,
        expects_continue: bool,
    ) -> Self {
        if source.is_end_stream() {
            return Self { state: None, interims };
        }
        let continue_sender = if expects_continue { interims.clone() } else { None };
        let source = BodySource::new(source, continue_sender);
        let state = BodyState::new(source, budget);
        Self { state: Some(Rc::new(RefCell::new(state))), interims }
    }

    /// Returns the sender of interim responses, if the client can receive them.
    pub(crate) const fn interims(&self) -> Option<&InterimSender> {
        self.interims.as_ref()
    }

    /// Holds the body back from the new attempt until the task sends `100 Continue`. Returns false
    /// if the proxy has already begun to read the body.
    pub(crate) fn hold_back(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let mut state = state.borrow_mut();
        state.is_held_back = !state.source.has_started();
        state.is_held_back
    }

    /// Holds the body back until the task sends `100 Continue`, if the body may be too long to keep
    /// for another attempt. Returns true if it is held back.
    pub(crate) fn hold_back_if_long(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let mut state = state.borrow_mut();
        let fits =
            state.source.length.is_some_and(|length| length <= state.replay.max_bytes as u64);
        state.is_held_back = !fits && !state.source.has_ended;
        state.is_held_back
    }

    /// Lets the current attempt read a body that was held back.
    pub(crate) fn release(&self) {
        if let Some(state) = &self.state {
            state.borrow_mut().release();
        }
    }

    /// Returns a guard that cancels the unread part of the body after the response. In HTTP/1.1 a
    /// body that the client has begun is not cancelled, because that would end the connection.
    pub(crate) fn unread_body(&self, is_http2: bool) -> Option<UnreadBody> {
        let state = self.state.as_ref()?;
        let should_cancel =
            !state.borrow().source.is_over() && (is_http2 || state.borrow().is_held_back);
        should_cancel.then(|| UnreadBody(Rc::downgrade(state)))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.state.is_none()
    }

    /// Removes trailers with names that only the proxy may use.
    pub(crate) fn strip_trailers(&self, names: &Arc<VerifiedHeaders>) {
        if let Some(state) = &self.state {
            state.borrow_mut().source.reserved_headers = Some(Arc::clone(names));
        }
    }

    /// Rejects a body that declares more than `max_bytes`. A body without a declared length fails
    /// when it exceeds the limit.
    pub(crate) fn limit_size(
        &self,
        max_bytes: u64,
        counters: &Arc<Counters>,
    ) -> Result<(), ProxyError> {
        let Some(state) = &self.state else { return Ok(()) };
        let mut state = state.borrow_mut();
        let limit = SizeLimit { max_bytes, left: max_bytes, counters: Arc::clone(counters) };
        match state.source.length {
            Some(length) if length > max_bytes => Err(limit.too_long()),
            Some(_) => Ok(()),
            None => {
                state.source.size_limit = Some(limit);
                Ok(())
            }
        }
    }

    /// Starts an attempt from the beginning, unless part of the body was sent and not kept. Earlier
    /// attempts get nothing more.
    pub(crate) fn begin_upload(&self) -> Option<Upload> {
        let Some(state) = &self.state else { return Some(Upload::empty()) };
        let mut inner = state.borrow_mut();
        if !inner.replay.is_replayable() {
            return None;
        }

        inner.cancel_uploads();
        inner.replay.rewind();
        inner.release();
        // The time since the previous attempt was abandoned does not count against the client.
        inner.source.meter.cancel_wait();
        Some(Upload::new(Rc::clone(state), inner.attempt))
    }

    /// Returns true if the body can be sent from its beginning.
    pub(crate) fn is_replayable(&self) -> bool {
        self.state.as_ref().is_none_or(|state| state.borrow().replay.is_replayable())
    }

    /// Buffers up to `max_bytes` for retries, counted against `budget`. If the bytes read so far do
    /// not fit into the budget, the next attempt is the last.
    pub(crate) fn set_replay_limit(&self, max_bytes: usize, budget: &Rc<ByteBudget>) {
        let Some(state) = &self.state else { return };
        let replay = &mut state.borrow_mut().replay;
        if budget.fits(replay.bytes()) {
            replay.set_budget(budget);
            replay.max_bytes = max_bytes;
        } else {
            replay.make_next_attempt_last();
        }
    }

    /// Stops buffering, because no other attempt will follow.
    pub(crate) fn disable_replay(&self) {
        if let Some(state) = &self.state {
            state.borrow_mut().replay.disable_replay();
        }
    }

    /// Returns the time of the latest read from the client, if there is a body.
    pub(crate) fn last_progress(&self) -> Option<Instant> {
        self.state.as_ref().map(|state| state.borrow().source.meter.last_progress)
    }

    /// Returns how fast the body has come so far.
    pub(crate) fn pace(&self) -> Pace {
        let Some(state) = &self.state else { return Pace::default() };
        state.borrow().source.meter.pace()
    }

    /// Returns true if the attempt is waiting for the client to send more.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.borrow().waits_for_client)
    }

    /// Returns the size of the replay buffer.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |state| state.borrow().replay.bytes())
    }

    /// Returns the length that the head declares.
    pub(crate) fn length(&self) -> Option<u64> {
        self.state.as_ref().map_or(Some(0), |state| state.borrow().source.length)
    }

    /// Counts the buffered bytes against this budget from now on.
    pub(crate) fn set_budget(&self, budget: &Rc<ByteBudget>) {
        let Some(state) = &self.state else { return };
        state.borrow_mut().replay.set_budget(budget);
    }

    /// Returns true if the client has more to send than was read.
    pub(crate) fn has_unread(&self) -> bool {
        self.state.as_ref().is_some_and(|state| !state.borrow().source.is_over())
    }

    /// Ready once the client has sent all of the body. It reads nothing itself.
    pub(crate) fn poll_end(&self, context: &Context<'_>) -> Poll<()> {
        let Some(state) = &self.state else { return Poll::Ready(()) };
        let mut state = state.borrow_mut();
        if state.source.is_over() && state.source.fault.is_none() {
            return Poll::Ready(());
        }
        state.source.end_waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Buffers up to about `max_bytes` while no attempt reads the body. Each read needs space in
    /// the budget, and `reserve` must grant the bytes first. Cancel safe.
    pub(crate) async fn gather(
        &self,
        max_bytes: usize,
        mut reserve: impl FnMut(usize) -> bool,
    ) -> GatherEnd {
        let Some(state) = &self.state else { return GatherEnd::Enough };
        let mut reserved_bytes = 0;
        loop {
            let remaining_bytes = state.borrow().bytes_to_gather();
            if remaining_bytes == 0 || state.borrow().replay.bytes() > max_bytes {
                return GatherEnd::Enough;
            }

            let next_bytes = PIECE_MAX_BYTES.min(remaining_bytes);
            if !state.borrow().replay.budget().fits(next_bytes) {
                return GatherEnd::Full;
            }
            if reserved_bytes < next_bytes {
                if !reserve(next_bytes - reserved_bytes) {
                    return GatherEnd::Full;
                }
                reserved_bytes = next_bytes;
            }

            let result = poll_fn(|context| state.borrow_mut().poll_gather(context)).await;
            match result {
                // The piece is longer than expected. It stays in the buffer, but reading stops.
                Ok(length) if length > reserved_bytes && !reserve(length - reserved_bytes) => {
                    return GatherEnd::Full;
                }
                // Other requests have read at the same time, and together they exceed the budget.
                Ok(_) if state.borrow().replay.budget().is_exceeded() => return GatherEnd::Full,
                Ok(length) => reserved_bytes = reserved_bytes.saturating_sub(length),
                Err(end) => return end,
            }
        }
    }

    /// Returns the body, if it has been read to its end and is kept.
    pub(crate) fn gathered(&self) -> Option<Vec<u8>> {
        let Some(state) = &self.state else { return Some(Vec::new()) };
        let state = state.borrow();
        (state.source.is_over() && state.replay.is_replayable()).then(|| state.replay.to_vec())
    }

    /// Returns the error, if the client's body has failed.
    pub(crate) fn fault(&self) -> Option<ProxyError> {
        self.state.as_ref().and_then(|state| state.borrow().source.fault.clone())
    }

    /// Reads what is left, up to `max_bytes` bytes, and throws it away. No attempt gets any more.
    pub(crate) async fn discard(self, max_bytes: usize) {
        let Some(state) = self.state else { return };
        {
            let mut state = state.borrow_mut();
            state.cancel_uploads();
            state.replay.clear();
            if state.source.has_ended
                || matches!(state.source.fault, Some(ProxyError::Malformed(_)))
            {
                return;
            }
        }

        let mut left = max_bytes;
        let _cancel_on_drop = UnreadBody(Rc::downgrade(&state));
        while let Some(Ok(frame)) =
            poll_fn(|context| state.borrow_mut().source.poll_unchecked(context)).await
        {
            let length = frame.data_ref().map_or(0, Bytes::len);
            let Some(remaining) = left.checked_sub(length) else { return };
            left = remaining;
        }
    }
}

/// The unread part of a body whose request has a response. Dropping it cancels that part.
pub(crate) struct UnreadBody(Weak<RefCell<BodyState>>);

impl UnreadBody {
    /// Waits until the body has ended, or has made no progress for `stall_timeout`.
    pub(crate) async fn wait_for_end_or_stall(self, stall_timeout: Duration) {
        let mut since = Instant::now();
        loop {
            {
                let Some(state) = self.0.upgrade() else { return };
                let state = state.borrow();
                since = since.max(state.source.meter.last_progress);
                if state.source.is_over()
                    || state.is_held_back
                    || since + stall_timeout <= Instant::now()
                {
                    return;
                }
            }
            sleep_until(since + stall_timeout).await;
        }
    }
}

impl Drop for UnreadBody {
    fn drop(&mut self) {
        let Some(state) = self.0.upgrade() else { return };
        let source = {
            let state = &mut *state.borrow_mut();
            if state.source.is_over() {
                return;
            }
            state.cancel_uploads();
            state.release();
            state.source.body.take()
        };
        drop(source);
    }
}

/// The largest read, and so the longest piece, with the default limit for heads.
const PIECE_MAX_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use bytes::BytesMut;
    use mandoline_http1::framing::BodyLength;
    use tokio::net::UnixStream;
    use tokio_util::either::Either;

    use super::*;
    use crate::messages::client_body::source::UploadError;
    use crate::messages::client_input::ClientInput;
    use crate::messages::client_stream::{BufferedSocket, ClientStream};

    #[tokio::test]
    async fn a_try_that_was_given_up_gets_no_more_of_the_body() {
        let (socket, _client) = UnixStream::pair().unwrap();
        let socket = BufferedSocket::new(Either::Right(socket), Duration::MAX);
        let stream = ClientStream::Left(socket);
        let stream = Rc::new(RefCell::new(stream));
        let input = Rc::new(ClientInput::new(&stream, BytesMut::from("abc"), &Rc::default()));
        let source = RequestBody::Http1(input.begin_body(BodyLength::Exact(3)).unwrap());
        let body = ClientBody::new(source, &Rc::new(ByteBudget::new(100)), None, false);
        let [mut first, mut second] = [(); 2].map(|()| body.begin_upload().unwrap());
        let next = async |upload: &mut Upload| {
            poll_fn(|context| Pin::new(&mut *upload).poll_frame(context)).await
        };
        assert!(matches!(next(&mut first).await, Some(Err(UploadError::GivenUp))));
        let data = next(&mut second).await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(data, "abc");
    }
}
