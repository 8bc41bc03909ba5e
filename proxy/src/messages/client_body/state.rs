//! A request's body as far as it has come, with the pieces that are kept for another try.

use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};
use http_body::{Body, Frame};
use tokio::time::Instant;

use crate::messages::byte_budget::ByteBudget;
use crate::messages::client_body::pace::Pace;
use crate::messages::interim_responses::InterimSender;
use crate::messages::request_body::{RequestBody, RequestBodyError};
use crate::messages::trailers;
use crate::messages::verified_headers::VerifiedHeaders;
use crate::metrics::counters::{CounterId, Counters};
use crate::own_responses::proxy_error::ProxyError;

/// The longest body that is kept, in bytes: most writes of a cache or a shop fit, and a slower
/// client's does not pile up.
pub(crate) const REPLAY_MAX_BYTES: usize = 64 << 10;

/// The most pieces that are kept, so that a body of single bytes does not cost more to list than to
/// keep.
const PIECES_MAX: usize = 1024;

/// A long body may have a piece for each packet of a slow network.
const PIECE_USUAL_BYTES: usize = 1 << 10;

/// Pieces shorter than this are joined where there are too many. Longer ones are not copied again,
/// so that each byte is copied a few times at most, however a body is cut.
const JOINED_BYTES: usize = 4 << 10;

/// As much as comes in one piece where heads have the usual bound: the largest read.
pub(super) const PIECE_MAX_BYTES: usize = 64 << 10;

/// Why a body stopped coming.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    /// The client left or broke the framing.
    #[error("the client's body broke off")]
    Client(#[source] RequestBodyError),
    /// It is longer than a body may be.
    #[error("the client's body is too long")]
    Long,
    /// This try was given up.
    #[error("the body is sent elsewhere by now")]
    GivenUp,
}

/// What came of reading on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gathered {
    /// The body has ended, or as much was read as was asked for.
    Enough,
    /// There is no room for more.
    Full,
    /// The client has left.
    Gone,
    /// What it sends is no body, or too long a one.
    Broken,
}

/// A request's body as far as it has come.
pub(super) struct BodyState {
    // None once nobody wants the rest: its client hears so.
    pub(super) source: Option<RequestBody>,
    // There if the client waits for leave to send it.
    pub(super) waits: Option<InterimSender>,
    // Whether the task has yet to say that it wants the body, and who is to know when it does.
    pub(super) held_back: bool,
    pub(super) wants: Option<Waker>,
    pub(super) length: Option<u64>,
    pub(super) ended: bool,
    // Woken when the last piece was read.
    pub(super) end_waker: Option<Waker>,
    // What was read from the source; `kept[..at]` was sent in this try.
    pub(super) kept: VecDeque<Bytes>,
    pub(super) at: usize,
    pub(super) kept_bytes: usize,
    // A longer body is not kept.
    pub(super) keeps_bytes: usize,
    // With more pieces than this, short ones are joined.
    pub(super) join_at: usize,
    pub(super) trailers: Option<HeaderMap>,
    // False once something was sent that is not kept.
    pub(super) whole: bool,
    // Which try may take frames.
    pub(super) attempt: u32,
    pub(super) moved: Instant,
    // Whether its client was asked for any of it.
    pub(super) is_asked: bool,
    pub(super) waiting: bool,
    pub(super) pace: Pace,
    // Since when the client is waited for, if it is.
    pub(super) asked: Option<Instant>,
    // Why there will be no more of it, if its end was not the reason.
    pub(super) fault: Option<ProxyError>,
    // There for a body that does not say how long it is.
    pub(super) bound: Option<Bound>,
    // Where what is kept is counted.
    pub(super) room: Rc<ByteBudget>,
    // The headers that no client may send, not even as trailers.
    pub(super) reserved: Option<Arc<VerifiedHeaders>>,
}

/// How long a body may be, and how much of that is left.
pub(super) struct Bound {
    pub(super) most: u64,
    pub(super) left: u64,
    pub(super) counters: Arc<Counters>,
}

impl Bound {
    pub(super) fn too_long(&self) -> ProxyError {
        self.counters.count(CounterId::LongBodies);
        ProxyError::BodyTooLong(self.most)
    }
}

const BROKEN: ProxyError =
    ProxyError::Malformed("the body of the request broke off or is not well formed");

/// Copies a short piece behind the first few. Each would keep the whole buffer of its read in
/// memory.
fn to_keep(data: &Bytes, before: usize) -> Bytes {
    if before >= 16 && data.len() < JOINED_BYTES {
        Bytes::copy_from_slice(data)
    } else {
        data.clone()
    }
}

/// Joins short pieces that follow each other, into longer ones.
fn join(pieces: &mut VecDeque<Bytes>) {
    let mut joined = BytesMut::new();
    for piece in std::mem::take(pieces) {
        if piece.len() < JOINED_BYTES {
            joined.extend_from_slice(&piece);
            if joined.len() >= JOINED_BYTES {
                pieces.push_back(joined.split().freeze());
            }
            continue;
        }
        if !joined.is_empty() {
            pieces.push_back(joined.split().freeze());
        }
        pieces.push_back(piece);
    }
    if !joined.is_empty() {
        pieces.push_back(joined.freeze());
    }
}

impl BodyState {
    /// Begins with a body of which nothing was read. `waits` is there if the client waits for leave
    /// to send it.
    pub(super) fn new(
        source: RequestBody,
        room: &Rc<ByteBudget>,
        waits: Option<InterimSender>,
    ) -> Self {
        Self {
            length: source.size_hint().exact(),
            source: Some(source),
            waits,
            held_back: false,
            wants: None,
            ended: false,
            end_waker: None,
            kept: VecDeque::new(),
            at: 0,
            kept_bytes: 0,
            keeps_bytes: REPLAY_MAX_BYTES,
            join_at: PIECES_MAX,
            trailers: None,
            whole: true,
            attempt: 0,
            moved: Instant::now(),
            is_asked: false,
            waiting: false,
            pace: Pace::default(),
            asked: None,
            fault: None,
            bound: None,
            room: Rc::clone(room),
            reserved: None,
        }
    }

    /// Says whether all of it was read, or nobody wants the rest.
    pub(super) fn is_over(&self) -> bool {
        self.ended || self.source.as_ref().is_none_or(RequestBody::is_end_stream)
    }

    pub(super) fn let_go(&mut self) {
        self.held_back = false;
        if let Some(waker) = self.wants.take() {
            waker.wake();
        }
    }

    pub(super) fn keep(&mut self, data: &Bytes) {
        if !self.whole {
            return;
        }
        let pieces_max = PIECES_MAX.max(self.keeps_bytes / PIECE_USUAL_BYTES);
        let is_full =
            self.kept_bytes + data.len() > self.keeps_bytes || self.kept.len() >= pieces_max;
        if is_full || !self.room.fits(data.len()) {
            return self.forget();
        }
        self.store(data);
        self.at += 1;
    }

    fn store(&mut self, data: &Bytes) {
        self.room.take(data.len());
        self.kept_bytes += data.len();
        self.kept.push_back(to_keep(data, self.kept.len()));
    }

    /// Says how much may come, in bytes; nothing if there is no use in reading on.
    pub(super) fn rest(&self) -> usize {
        if self.is_over() || self.fault.is_some() || !self.whole {
            return 0;
        }
        let exact = self.source.as_ref().and_then(|source| source.size_hint().exact());
        exact.map_or(usize::MAX, |rest| usize::try_from(rest).unwrap_or(usize::MAX))
    }

    /// Reads on, and notes how the body ends.
    pub(super) fn poll_source(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, UploadError>> {
        self.is_asked = true;
        if let Some(client) = self.waits.take() {
            client.send(StatusCode::CONTINUE, &HeaderMap::new());
        }
        let Some(source) = &mut self.source else {
            return Poll::Ready(Err(UploadError::GivenUp));
        };
        let Poll::Ready(polled) = Pin::new(source).poll_frame(context) else {
            self.asked.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        self.moved = Instant::now();
        self.pace.waited += self.asked.take().map_or(Duration::ZERO, |asked| self.moved - asked);
        let mut frame = match polled.transpose() {
            Ok(frame) => frame,
            Err(error) => {
                self.fault = Some(BROKEN);
                return Poll::Ready(Err(UploadError::Client(error)));
            }
        };
        let data = frame.as_ref().and_then(Frame::data_ref);
        self.pace.bytes += data.map_or(0, |data| data.len() as u64);
        if let (Some(bound), Some(data)) =
            (&mut self.bound, frame.as_ref().and_then(Frame::data_ref))
        {
            let Some(left) = bound.left.checked_sub(data.len() as u64) else {
                self.fault = Some(bound.too_long());
                return Poll::Ready(Err(UploadError::Long));
            };
            bound.left = left;
        }
        if frame.as_ref().is_none_or(Frame::is_trailers) {
            if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                trailers::strip(trailers);
                if let Some(reserved) = &self.reserved {
                    reserved.strip(trailers);
                }
                self.trailers = Some(trailers.clone());
            }
            self.ended = true;
        }
        if self.end_waker.is_some() && self.is_over() {
            self.end_waker.take().into_iter().for_each(Waker::wake);
        }
        Poll::Ready(Ok(frame))
    }

    /// Reads a piece that no try has asked for yet, and says how long it is.
    pub(super) fn poll_gather(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, Gathered>> {
        let frame = match ready!(self.poll_source(context)) {
            Ok(frame) => frame,
            Err(UploadError::Client(error)) if error.is_malformed() => {
                return Poll::Ready(Err(Gathered::Broken));
            }
            Err(UploadError::Client(_)) => return Poll::Ready(Err(Gathered::Gone)),
            Err(_) => return Poll::Ready(Err(Gathered::Broken)),
        };
        let Some(data) = frame.as_ref().and_then(Frame::data_ref) else {
            return Poll::Ready(Err(Gathered::Enough));
        };
        self.store(data);
        if self.kept.len() > self.join_at {
            // An earlier try would lose its place; it was given up.
            self.attempt += 1;
            self.at = 0;
            join(&mut self.kept);
            // A long body has many pieces that are long enough: looking at all of them again has to
            // be worth it.
            self.join_at = PIECES_MAX.max(2 * self.kept.len());
        }
        Poll::Ready(Ok(data.len()))
    }

    /// Lets go of what was sent. What this try has yet to send stays until then.
    pub(super) fn forget(&mut self) {
        self.whole = false;
        for data in self.kept.drain(..self.at) {
            self.kept_bytes -= data.len();
            self.room.give_back(data.len());
        }
        self.at = 0;
    }

    /// Gives the next piece that an earlier try has read already.
    pub(super) fn again(&mut self) -> Option<Bytes> {
        let data = self.kept.get(self.at)?.clone();
        self.at += 1;
        if !self.whole {
            self.forget();
        }
        Some(data)
    }
}

impl Drop for BodyState {
    fn drop(&mut self) {
        self.room.give_back(self.kept_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_pieces_are_joined_in_their_order_and_long_ones_stay() {
        let long = Bytes::from(vec![b'l'; JOINED_BYTES]);
        let mut pieces: VecDeque<Bytes> =
            (0..JOINED_BYTES + 3).map(|n| Bytes::from(vec![n as u8])).collect();
        pieces.push_back(long.clone());
        pieces.push_back(Bytes::from_static(b"end"));
        let whole: Vec<u8> = pieces.iter().flatten().copied().collect();
        join(&mut pieces);
        let lengths: Vec<usize> = pieces.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [JOINED_BYTES, 3, JOINED_BYTES, 3]);
        assert_eq!(pieces[2].as_ptr(), long.as_ptr(), "it is not copied");
        assert!(pieces.iter().flatten().eq(&whole));
    }
}
