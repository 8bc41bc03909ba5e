//! A request body for several attempts: the sent part is buffered while it is small.
//!
//! If a task refuses a request, another task gets it, with its body. The first attempt streams, and
//! the buffer keeps the sent part up to a limit. A second attempt starts from the buffer and
//! streams on. Beyond the limit nothing is buffered, and the body can be sent only once.

use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use mandoline_plumbing::lock::lock;

/// Any error.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// The largest buffered part of a body.
pub const MAX_BUFFERED_BYTES: usize = 64 * 1024;

/// The error for an attempt after a newer one has started.
#[derive(Debug, thiserror::Error)]
#[error("the request is being sent to another task")]
struct Superseded;

/// A body and its buffered part.
pub(crate) struct BodyBuffer<B>(Arc<Mutex<BufferState<B>>>);

/// One attempt to send a buffered body. It fails when another attempt starts.
pub struct ReplayBody<B> {
    inner: Arc<Mutex<BufferState<B>>>,
    attempt: u64,
    /// The index of the next frame in the buffer.
    position: usize,
}

struct BufferState<B> {
    source: Pin<Box<B>>,
    buffered: Vec<BufferedFrame>,
    /// The bytes of data that were buffered.
    bytes: usize,
    /// True if the buffer has everything read so far.
    is_whole: bool,
    /// True if another attempt may follow.
    may_repeat: bool,
    /// True if `source` was read to its end.
    has_ended: bool,
    /// The number of the only attempt that may read.
    attempt: u64,
}

enum BufferedFrame {
    Data(Bytes),
    Trailers(HeaderMap),
}

impl<B> BodyBuffer<B> {
    /// Takes a body.
    pub(crate) fn new(body: B) -> Self {
        Self(Arc::new(Mutex::new(BufferState {
            source: Box::pin(body),
            buffered: Vec::new(),
            bytes: 0,
            is_whole: true,
            may_repeat: true,
            has_ended: false,
            attempt: 0,
        })))
    }

    /// Starts an attempt, from the beginning of the body if that is buffered.
    pub(crate) fn start_attempt(&self) -> ReplayBody<B> {
        let mut inner = lock(&self.0);
        inner.cancel_attempt();
        ReplayBody { inner: Arc::clone(&self.0), attempt: inner.attempt, position: 0 }
    }

    /// Ends the current attempt if another one can start, and returns true then. Both must happen
    /// at once. Otherwise the current attempt might read beyond the buffer first, and the next one
    /// would start in the middle.
    pub(crate) fn rewind(&self) -> bool {
        let mut inner = lock(&self.0);
        if inner.is_whole {
            inner.cancel_attempt();
        }
        inner.is_whole
    }
}

/// The sender has a response, so no further attempt follows.
impl<B> Drop for BodyBuffer<B> {
    fn drop(&mut self) {
        lock(&self.0).may_repeat = false;
    }
}

impl<B> BufferState<B> {
    /// Makes the current [`ReplayBody`] fail at its next read.
    const fn cancel_attempt(&mut self) {
        self.attempt += 1;
    }
}

impl<B: Body<Data = Bytes>> BufferState<B> {
    /// Reads the next frame, and buffers it.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let frame = match ready!(self.source.as_mut().poll_frame(cx)) {
            None => {
                self.has_ended = true;
                return Poll::Ready(None);
            }
            Some(Err(error)) => {
                self.is_whole = false;
                return Poll::Ready(Some(Err(error)));
            }
            Some(Ok(frame)) => frame,
        };
        self.buffer_frame(&frame);
        Poll::Ready(Some(Ok(frame)))
    }

    fn buffer_frame(&mut self, frame: &Frame<Bytes>) {
        let length = frame.data_ref().map_or(0, Bytes::len);
        if frame.is_data() && length == 0 {
            // An empty frame means nothing, and any number of them would fit.
            return;
        }
        if !(self.may_repeat && self.is_whole && self.bytes + length <= MAX_BUFFERED_BYTES) {
            self.is_whole = false;
            return;
        }
        self.bytes += length;
        if let Some(data) = frame.data_ref() {
            self.buffered.push(BufferedFrame::Data(data.clone()));
        } else if let Some(trailers) = frame.trailers_ref() {
            self.buffered.push(BufferedFrame::Trailers(trailers.clone()));
        }
    }
}

impl<B> Body for ReplayBody<B>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let position = self.position;
        let mut inner = lock(&self.inner);
        if inner.attempt != self.attempt {
            return Poll::Ready(Some(Err(Superseded.into())));
        }
        let frame = match inner.buffered.get(position) {
            Some(BufferedFrame::Data(data)) => Frame::data(data.clone()),
            Some(BufferedFrame::Trailers(trailers)) => Frame::trailers(trailers.clone()),
            None => {
                if !inner.is_whole {
                    // No further attempt needs the buffer.
                    inner.buffered = Vec::new();
                }
                let read = ready!(inner.poll_next(cx));
                let next_position = inner.buffered.len();
                drop(inner);
                self.position = next_position;
                return Poll::Ready(read.map(|frame| frame.map_err(Into::into)));
            }
        };
        drop(inner);
        self.position += 1;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        let inner = lock(&self.inner);
        let ends = inner.has_ended || inner.source.is_end_stream();
        ends && self.position >= inner.buffered.len()
    }

    fn size_hint(&self) -> SizeHint {
        let inner = lock(&self.inner);
        let ahead = inner.buffered.get(self.position..).unwrap_or_default();
        let ahead = ahead.iter().map(|buffered| match buffered {
            BufferedFrame::Data(data) => data.len() as u64,
            BufferedFrame::Trailers(_) => 0,
        });
        let ahead: u64 = ahead.sum();
        let rest = if inner.has_ended { SizeHint::with_exact(0) } else { inner.source.size_hint() };
        let mut hint = SizeHint::new();
        hint.set_lower(ahead + rest.lower());
        if let Some(upper) = rest.upper() {
            hint.set_upper(ahead + upper);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    type Frames = Vec<Result<Frame<Bytes>, Infallible>>;

    fn body(parts: usize, bytes: usize) -> impl Body<Data = Bytes, Error = Infallible> {
        let part = |n: usize| Ok(Frame::data(Bytes::from(vec![n as u8; bytes])));
        let mut frames: Frames = (0..parts).map(part).collect();
        let trailers = HeaderMap::from_iter([(http::header::ETAG, "x".parse().unwrap())]);
        frames.push(Ok(Frame::trailers(trailers)));
        StreamBody::new(stream::iter(frames))
    }

    async fn read(
        replay: ReplayBody<impl Body<Data = Bytes, Error = Infallible>>,
    ) -> (usize, bool) {
        let all = replay.collect().await.unwrap();
        let trailers = all.trailers().is_some_and(|trailers| trailers.contains_key("etag"));
        (all.to_bytes().len(), trailers)
    }

    #[tokio::test]
    async fn a_small_body_is_sent_again_from_its_beginning() {
        let buffer = BodyBuffer::new(body(10, 100));
        let mut first = buffer.start_attempt();
        for _ in 0..3 {
            first.frame().await.unwrap().unwrap();
        }
        assert!(buffer.rewind());
        assert_eq!(read(buffer.start_attempt()).await, (1_000, true));
        assert!(first.frame().await.unwrap().is_err(), "another sending has begun");
        assert_eq!(read(buffer.start_attempt()).await, (1_000, true), "and again");
    }

    #[tokio::test]
    async fn a_large_body_streams_once_and_is_not_kept() {
        let buffer = BodyBuffer::new(body(100, 1_000));
        let mut first = buffer.start_attempt();
        let mut bytes = 0;
        while let Some(frame) = first.frame().await {
            bytes += frame.unwrap().data_ref().map_or(0, Bytes::len);
            assert!(lock(&buffer.0).bytes <= MAX_BUFFERED_BYTES);
        }
        assert_eq!((bytes, buffer.rewind()), (100_000, false));
        assert!(lock(&buffer.0).buffered.is_empty());
    }

    #[tokio::test]
    async fn a_sending_that_was_refused_reads_no_further() {
        let buffer = BodyBuffer::new(body(100, 1_000));
        let mut first = buffer.start_attempt();
        first.frame().await.unwrap().unwrap();
        assert!(buffer.rewind());
        // The connection to the refusing task would read on while the caller waits for the next
        // owner.
        while first.frame().await.is_some_and(|frame| frame.is_ok()) {}
        assert_eq!(
            read(buffer.start_attempt()).await,
            (100_000, true),
            "all of it, not what was left"
        );
    }

    #[tokio::test]
    async fn empty_frames_are_not_kept() {
        let buffer = BodyBuffer::new(body(1_000, 0));
        let mut first = buffer.start_attempt();
        while first.frame().await.is_some() {}
        assert_eq!(lock(&buffer.0).buffered.len(), 1, "the trailers");
    }

    #[tokio::test]
    async fn what_is_left_is_known_at_each_point() {
        let buffer = BodyBuffer::new(Full::new(Bytes::from_static(b"hello")));
        let replay = buffer.start_attempt();
        assert_eq!((replay.size_hint().exact(), replay.is_end_stream()), (Some(5), false));
        assert_eq!(replay.collect().await.unwrap().to_bytes(), "hello");
        let again = buffer.start_attempt();
        assert_eq!((again.size_hint().exact(), again.is_end_stream()), (Some(5), false));
        assert!(BodyBuffer::new(Full::<Bytes>::default()).start_attempt().is_end_stream());
    }
}
