//! A request's body on its way to a task, kept while it is short so that it can be sent again to
//! another one.
//!
//! A `ClientBody` belongs to the request, an `Upload` to one try. A try that was given up may still
//! be asked for frames by a connection that is about to end: it gets an error, never a frame that
//! the next try is waiting for.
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
use std::pin::Pin;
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

/// The body of one request, and what its client can be told while it is sent.
pub(crate) struct ClientBody {
    state: Option<Rc<RefCell<BodyState>>>,
    interims: Option<InterimSender>,
}

impl ClientBody {
    /// `waits` says whether the client waits for leave to send the body.
    pub(crate) fn new(
        source: RequestBody,
        room: &Rc<ByteBudget>,
        interims: Option<InterimSender>,
        waits: bool,
    ) -> Self {
        if source.is_end_stream() {
            return Self { state: None, interims };
        }
        let source = BodySource::new(source, interims.clone().filter(|_| waits));
        let state = BodyState::new(source, room);
        Self { state: Some(Rc::new(RefCell::new(state))), interims }
    }

    /// Gives what sends the client interim answers, if it can be sent any.
    pub(crate) const fn interims(&self) -> Option<&InterimSender> {
        self.interims.as_ref()
    }

    /// Keeps the body from the try that begins until the task wants it. Says no if the client has
    /// been asked for it already.
    pub(crate) fn hold_back(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let mut state = state.borrow_mut();
        state.is_held_back = !state.source.has_started();
        state.is_held_back
    }

    /// Does the same for a body that may be too long to be kept for another try.
    pub(crate) fn hold_back_if_long(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let mut state = state.borrow_mut();
        let fits =
            state.source.length.is_some_and(|length| length <= state.replay.max_bytes as u64);
        state.is_held_back = !fits && !state.source.has_ended;
        state.is_held_back
    }

    /// Lets the try under way have the body.
    pub(crate) fn release(&self) {
        if let Some(state) = &self.state {
            state.borrow_mut().release();
        }
    }

    /// Gives what ends the rest of the body once its request has an answer. In HTTP/1.1 a client
    /// that was asked for the body goes on with it, or its connection would end.
    pub(crate) fn rest(&self, is_http2: bool) -> Option<Rest> {
        let state = self.state.as_ref()?;
        let is_left = !state.borrow().is_over() && (is_http2 || state.borrow().held_back);
        is_left.then(|| Rest(Rc::downgrade(state)))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.state.is_none()
    }

    /// Removes trailers with names that only the proxy may use.
    pub(crate) fn strip_trailers(&self, names: &Arc<VerifiedHeaders>) {
        if let Some(state) = &self.state {
            state.borrow_mut().reserved = Some(Arc::clone(names));
        }
    }

    /// Refuses a body that says that it is longer than this, and cuts off one that turns out to be.
    pub(crate) fn bound(&self, most: u64, counters: &Arc<Counters>) -> Result<(), ProxyError> {
        let Some(state) = &self.state else { return Ok(()) };
        let mut state = state.borrow_mut();
        let bound = SizeLimit { most, left: most, counters: Arc::clone(counters) };
        match state.source.length {
            Some(length) if length > most => Err(bound.too_long()),
            Some(_) => Ok(()),
            None => {
                state.source.size_limit = Some(bound);
                Ok(())
            }
        }
    }

    /// Starts a try from the beginning, unless part of the body was sent and not kept. Earlier
    /// tries get nothing more.
    pub(crate) fn begin_upload(&self) -> Option<Upload> {
        let Some(state) = &self.state else {
            return Some(Upload { state: None, attempt: 0, sent: 0, ended: true });
        };
        let mut inner = state.borrow_mut();
        if !inner.replay.is_replayable() {
            return None;
        }
        inner.attempt += 1;
        inner.replay.rewind();
        inner.release();
        // Nobody has waited for the client since the last try was given up.
        inner.source.meter.cancel_wait();
        Some(Upload {
            state: Some(Rc::clone(state)),
            attempt: inner.attempt,
            sent: 0,
            ended: false,
        })
    }

    /// Says whether the body can be sent from its beginning.
    pub(crate) fn is_whole(&self) -> bool {
        self.state.as_ref().is_none_or(|state| state.borrow().whole)
    }

    /// Keeps the body for another try even if it is long: up to `most` bytes, and in this room. If
    /// the part that was read does not fit there, the next try is the last.
    pub(crate) fn keep_up_to(&self, most: usize, room: &Rc<ByteBudget>) {
        let Some(state) = &self.state else { return };
        let fits = room.fits(self.kept_bytes());
        if fits {
            self.count_in(room);
        }
        state.borrow_mut().keeps_bytes = if fits { most } else { 0 };
    }

    /// Keeps nothing from now on: there will be no other try.
    pub(crate) fn settle(&self) {
        if let Some(state) = &self.state {
            state.borrow_mut().forget();
        }
    }

    /// Says when the body last got on, if it is still under way.
    pub(crate) fn moved(&self) -> Option<Instant> {
        self.state.as_ref().map(|state| state.borrow().moved)
    }

    /// Says how fast the body has come so far.
    pub(crate) fn pace(&self) -> Pace {
        let Some(state) = &self.state else { return Pace::default() };
        state.borrow().source.meter.pace()
    }

    /// Says whether the client is the one to send next.
    pub(crate) fn is_waiting(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.borrow().waiting)
    }

    /// Says how much of the body is kept, in bytes.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |state| state.borrow().kept_bytes)
    }

    /// Says how long the body is, if that was said beforehand.
    pub(crate) fn length(&self) -> Option<u64> {
        self.state.as_ref().map_or(Some(0), |state| state.borrow().length)
    }

    /// Counts what is kept in this room from now on.
    pub(crate) fn count_in(&self, room: &Rc<ByteBudget>) {
        let Some(state) = &self.state else { return };
        state.borrow_mut().replay.set_budget(room);
    }

    /// Says whether the client has more to send than was read.
    pub(crate) fn is_coming(&self) -> bool {
        self.state.as_ref().is_some_and(|state| !state.borrow().is_over())
    }

    /// Is ready once the client has sent all of the body. It reads nothing itself.
    pub(crate) fn poll_end(&self, context: &Context<'_>) -> Poll<()> {
        let Some(state) = &self.state else { return Poll::Ready(()) };
        let mut state = state.borrow_mut();
        if state.source.is_over() && state.source.fault.is_none() {
            return Poll::Ready(());
        }
        state.source.end_waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Reads on while nobody takes the body, up to about `most` bytes and only where there is room:
    /// `reserve` is asked for it beforehand. May be given up at any time.
    pub(crate) async fn gather(
        &self,
        most: usize,
        mut reserve: impl FnMut(usize) -> bool,
    ) -> GatherEnd {
        let Some(state) = &self.state else { return GatherEnd::Enough };
        let mut room = 0;
        loop {
            let rest = state.borrow().rest();
            if rest == 0 || state.borrow().kept_bytes > most {
                return GatherEnd::Enough;
            }
            let next = PIECE_MAX_BYTES.min(rest);
            if !state.borrow().room.fits(next) {
                return GatherEnd::Full;
            }
            if room < next {
                if !reserve(next - room) {
                    return GatherEnd::Full;
                }
                room = next;
            }
            let gathered = poll_fn(|context| state.borrow_mut().poll_gather(context)).await;
            match gathered {
                // A piece that is longer than was thought is here: it stays, and no more is read
                // beside it.
                Ok(length) if length > room && !reserve(length - room) => return GatherEnd::Full,
                // Others have read at the same time, and what fitted one by one did not fit
                // together.
                Ok(_) if !state.borrow().room.fits(0) => return GatherEnd::Full,
                Ok(length) => room = room.saturating_sub(length),
                Err(gathered) => return gathered,
            }
        }
    }

    /// Gives the body, if it has been read to its end and is kept.
    pub(crate) fn gathered(&self) -> Option<Vec<u8>> {
        let Some(state) = &self.state else { return Some(Vec::new()) };
        let state = state.borrow();
        (state.source.is_over() && state.replay.is_replayable()).then(|| state.replay.to_vec())
    }

    /// Says what is wrong with the client's body, if anything is so far.
    pub(crate) fn fault(&self) -> Option<ProxyError> {
        self.state.as_ref().and_then(|state| state.borrow().fault.clone())
    }

    /// Reads what is left, up to `most` bytes, and throws it away. No try gets any more.
    pub(crate) async fn discard(self, most: usize) {
        let Some(state) = self.state else { return };
        {
            let mut state = state.borrow_mut();
            state.attempt += 1;
            state.replay.clear();
            if state.source.has_ended
                || matches!(state.source.fault, Some(ProxyError::Malformed(_)))
            {
                return;
            }
        }
        let mut left = most;
        let _closes = Rest(Rc::downgrade(&state));
        while let Some(Ok(frame)) = poll_fn(|context| {
            let state = &mut *state.borrow_mut();
            let Some(source) = &mut state.source.body else { return Poll::Ready(None) };
            Pin::new(source).poll_frame(context)
        })
        .await
        {
            let length = frame.data_ref().map_or(0, Bytes::len);
            let Some(rest) = left.checked_sub(length) else { return };
            left = rest;
        }
    }
}

/// What is left of a body when its request has an answer. When this is dropped, nobody wants it any
/// more.
pub(crate) struct Rest(Weak<RefCell<BodyState>>);

impl Rest {
    /// Waits until the body has ended, or has stood still for so long.
    pub(crate) async fn unwanted(self, within: Duration) {
        let mut since = Instant::now();
        loop {
            {
                let Some(state) = self.0.upgrade() else { return };
                let state = state.borrow();
                since = since.max(state.source.meter.last_progress);
                if state.source.is_over() || state.is_held_back || since + within <= Instant::now()
                {
                    return;
                }
            }
            sleep_until(since + within).await;
        }
    }
}

impl Drop for Rest {
    fn drop(&mut self) {
        let Some(state) = self.0.upgrade() else { return };
        let source = {
            let state = &mut *state.borrow_mut();
            if state.source.is_over() {
                return;
            }
            state.attempt += 1;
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
