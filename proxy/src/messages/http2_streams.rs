//! The streams of an HTTP/2 connection, on either side. One task reads and writes the socket. Each
//! request puts its frames into a shared buffer, and what comes for it waits in an inbox of its
//! own.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use http::StatusCode;
use http::header::HeaderMap;
use http_body::{Frame, SizeHint};
use mandoline_http1::framing::content_length;
use mandoline_http2::connection::Connection;
use mandoline_http2::event::{ConnectionError, Event, StreamError};
use mandoline_http2::frame::{ErrorCode, StreamId};
use mandoline_http2::head::Http2ResponseHead;
use slab::Slab;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::poll_read_buf;
use tokio_util::task::AbortOnDropHandle;

/// The streams of one connection.
pub(crate) struct Streams {
    pub(crate) connection: Connection,
    pub(crate) inboxes: Slab<Inbox>,
    // The task that reads and writes the socket.
    driver: Option<Waker>,
    // Senders that wait for flow-control credit, or for the output buffer to drain.
    pub(crate) blocked: Vec<Waker>,
    // Requests that wait until another stream ends.
    pub(crate) waiting: Vec<Waker>,
    pub(crate) failure: Option<Failure>,
}

/// The received head and frames of one stream.
#[derive(Default)]
pub(crate) struct Inbox {
    head: Option<Http2ResponseHead>,
    frames: VecDeque<Frame<Bytes>>,
    // The bytes in `frames`.
    unread_bytes: usize,
    is_over: bool,
    error: Option<StreamFailure>,
    // True if the peer accepts no more data on this stream.
    pub(crate) is_refused: bool,
    reader: Option<Waker>,
    // Woken when the peer ends the stream.
    owner: Option<Waker>,
}

/// The reason why a connection ended.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the other side closed the connection")]
    Closed,
    #[error("the connection broke: {0}")]
    Broken(io::ErrorKind),
    #[error(transparent)]
    Protocol(#[from] ConnectionError),
}

/// The reason why a stream ended early.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum StreamFailure {
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// All streams of the connection ended.
    #[error(transparent)]
    Connection(#[from] Failure),
}

/// Senders wait while the output buffer is larger than this.
pub(crate) const OUTPUT_BYTES: usize = 64 << 10;
/// The longest frame fits into one read.
const READ_BYTES: usize = 17 << 10;

impl Streams {
    pub(crate) fn new(connection: Connection) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self {
            connection,
            inboxes: Slab::new(),
            driver: None,
            blocked: Vec::new(),
            waiting: Vec::new(),
            failure: None,
        }))
    }

    pub(crate) fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    /// Wakes the driver if there is output to write.
    pub(crate) fn flush(&mut self) {
        if !self.connection.output().is_empty() {
            self.wake_driver();
        }
    }

    /// Delivers an event to the inbox of its stream.
    pub(crate) fn dispatch(&mut self, event: Event) {
        let (token, frame, is_end) = match event {
            Event::SendCapacity => return self.wake_blocked(),
            // The caller opens streams for requests, and wants no interim responses.
            Event::Request { .. } => return,
            Event::Head { head, .. } if head.status.is_informational() => return,
            Event::Head { token, head, is_end } => {
                self.inboxes[token].head = Some(head);
                (token, None, is_end)
            }
            Event::Data { token, data, is_end } => {
                self.inboxes[token].unread_bytes += data.len();
                (token, Some(Frame::data(data)), is_end)
            }
            Event::Trailers { token, trailers } => (token, Some(Frame::trailers(trailers)), true),
            Event::Ended { token, error } => {
                self.inboxes[token].fail(error.into());
                return self.wake_blocked();
            }
        };
        let inbox = &mut self.inboxes[token];
        inbox.is_over |= is_end;
        inbox.frames.extend(frame);
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
        if is_end {
            self.waiting.drain(..).for_each(Waker::wake);
        }
    }

    fn wake_blocked(&mut self) {
        self.blocked.drain(..).chain(self.waiting.drain(..)).for_each(Waker::wake);
    }

    /// Fails all open streams.
    pub(crate) fn fail(&mut self, failure: Failure) {
        self.failure = Some(failure);
        self.inboxes.iter_mut().for_each(|(_, inbox)| inbox.fail(failure.into()));
        self.wake_blocked();
    }

    /// Writes the output buffer. Returns false if the socket would block.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        io: &mut (impl AsyncWrite + Unpin),
    ) -> Result<bool, Failure> {
        let output = self.connection.output();
        if output.is_empty() {
            return Ok(true);
        }
        while !output.is_empty() {
            match Pin::new(&mut *io).poll_write(context, output) {
                Poll::Ready(Ok(0)) => return Err(Failure::Broken(io::ErrorKind::WriteZero)),
                Poll::Ready(written) => output.advance(written.map_err(broken)?),
                Poll::Pending => return Ok(false),
            }
        }
        self.blocked.drain(..).for_each(Waker::wake);
        // TLS may hold back some of it.
        match Pin::new(io).poll_flush(context) {
            Poll::Ready(flushed) => flushed.map(|()| true).map_err(broken),
            Poll::Pending => Ok(false),
        }
    }

    /// Reads from the socket. If there is nothing, this task is woken when a request has something
    /// to write.
    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        io: &mut (impl AsyncRead + Unpin),
        received: &mut BytesMut,
    ) -> Poll<Result<(), Failure>> {
        received.reserve(READ_BYTES);
        match poll_read_buf(Pin::new(io), context, received) {
            Poll::Ready(Ok(0)) => Poll::Ready(Err(Failure::Closed)),
            Poll::Ready(read) => Poll::Ready(read.map(|_| ()).map_err(broken)),
            Poll::Pending => {
                self.driver = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

fn broken(error: io::Error) -> Failure {
    Failure::Broken(error.kind())
}

impl Inbox {
    /// The inbox of a request that a server got.
    pub(crate) fn of_request(is_over: bool) -> Self {
        Self { is_over, ..Self::default() }
    }

    fn fail(&mut self, failure: StreamFailure) {
        self.is_refused = true;
        if !self.is_over {
            self.is_over = true;
            self.error = Some(failure);
        }
        [self.reader.take(), self.owner.take()].into_iter().flatten().for_each(Waker::wake);
    }
}

/// Fails all streams, and closes the socket. A protocol error is first reported with GOAWAY, unless
/// the socket would block.
pub(crate) async fn close_connection(
    streams: &RefCell<Streams>,
    failure: Failure,
    mut io: impl AsyncWrite + Unpin,
) {
    let mut last = {
        let streams = &mut *streams.borrow_mut();
        if let Failure::Protocol(ConnectionError(reason)) = failure {
            streams.connection.leave(reason);
        }
        streams.fail(failure);
        std::mem::take(streams.connection.output())
    };
    std::future::poll_fn(|context| {
        while !last.is_empty() {
            match Pin::new(&mut io).poll_write(context, &last) {
                Poll::Ready(Ok(written)) if written > 0 => last.advance(written),
                // Do not wait for a peer that does not read.
                _ => return Poll::Ready(()),
            }
        }
        // The socket closes in any case.
        Pin::new(&mut io).poll_shutdown(context).map(drop)
    })
    .await;
}

/// An open stream. Dropping the handle closes it.
pub(crate) struct StreamHandle {
    pub(crate) streams: Rc<RefCell<Streams>>,
    pub(crate) token: usize,
    pub(crate) id: StreamId,
}

impl StreamHandle {
    fn inbox(&self) -> RefMut<'_, Inbox> {
        RefMut::map(self.streams.borrow_mut(), |streams| &mut streams.inboxes[self.token])
    }

    /// Waits for the head of the final response.
    pub(crate) fn poll_head(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Http2ResponseHead, StreamFailure>> {
        let mut inbox = self.inbox();
        if let Some(head) = inbox.head.take() {
            return Poll::Ready(Ok(head));
        }
        if let Some(error) = inbox.error.take() {
            return Poll::Ready(Err(error));
        }
        inbox.reader = Some(context.waker().clone());
        Poll::Pending
    }

    /// Waits until the other side has ended the stream.
    pub(crate) fn poll_refused(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut inbox = self.inbox();
        if inbox.is_refused {
            return Poll::Ready(());
        }
        if !inbox.owner.as_ref().is_some_and(|owner| owner.will_wake(context.waker())) {
            inbox.owner = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Ends the body with an error.
    pub(crate) fn fail(&self, error: StreamFailure) {
        self.inbox().fail(error);
    }

    /// Sends the head of a response.
    pub(crate) fn respond(&self, status: StatusCode, headers: &HeaderMap, is_end: bool) {
        let streams = &mut *self.streams.borrow_mut();
        streams.connection.respond(self.id, status, headers, is_end);
        streams.flush();
    }

    /// Sends the head of an interim response, unless the other side is behind with reading: none of
    /// them is essential.
    pub(crate) fn respond_early(&self, status: StatusCode, headers: &HeaderMap) {
        let is_behind = self.streams.borrow_mut().connection.output().len() > OUTPUT_BYTES;
        if !is_behind {
            self.respond(status, headers, false);
        }
    }

    /// Breaks the stream off.
    pub(crate) fn reset(&self, reason: ErrorCode) {
        let streams = &mut *self.streams.borrow_mut();
        streams.connection.close(self.id, 0, Some(reason));
        streams.flush();
    }

    /// Sends as much as the other side and the socket allow, and returns how much that was.
    pub(crate) fn poll_send(
        &self,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let streams = &mut *self.streams.borrow_mut();
        if streams.inboxes[self.token].is_refused {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if streams.connection.output().len() <= OUTPUT_BYTES {
            let mut left = Bytes::copy_from_slice(&data[..data.len().min(OUTPUT_BYTES)]);
            let length = left.len();
            streams.connection.send(self.id, &mut left, false);
            streams.flush();
            if left.len() < length {
                return Poll::Ready(Ok(length - left.len()));
            }
        }
        streams.blocked.push(context.waker().clone());
        Poll::Pending
    }

    /// Sends the end.
    pub(crate) fn send_end(&self) {
        let streams = &mut *self.streams.borrow_mut();
        streams.connection.send(self.id, &mut Bytes::new(), true);
        streams.flush();
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        let streams = &mut *self.streams.borrow_mut();
        let inbox = streams.inboxes.remove(self.token);
        streams.connection.close(self.id, inbox.unread_bytes, None);
        streams.waiting.drain(..).for_each(Waker::wake);
        // The driver may wait for the last stream to end.
        if streams.inboxes.is_empty() {
            streams.wake_driver();
        }
        streams.flush();
    }
}

/// The body that comes on a stream.
pub(crate) struct StreamBody {
    pub(crate) stream: Rc<StreamHandle>,
    // The remaining bytes, if the head declared a length.
    left: Option<u64>,
    /// The rest of the request's body, if this is a response that came before its end.
    pub(crate) upload: Option<AbortOnDropHandle<()>>,
}

impl StreamBody {
    /// `headers` are those of its head.
    pub(crate) fn new(stream: Rc<StreamHandle>, headers: &HeaderMap) -> Self {
        Self { stream, left: content_length(headers).ok().flatten(), upload: None }
    }

    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamFailure>>> {
        let mut inbox = self.stream.inbox();
        let Some(frame) = inbox.frames.pop_front() else {
            if let Some(error) = inbox.error.take() {
                return Poll::Ready(Some(Err(error)));
            }
            if inbox.is_over {
                return Poll::Ready(None);
            }
            inbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        if let Some(data) = frame.data_ref() {
            inbox.unread_bytes -= data.len();
            drop(inbox);
            self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
            let streams = &mut *self.stream.streams.borrow_mut();
            streams.connection.take(self.stream.id, data.len());
            streams.flush();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    /// Waits until a frame or the end has come.
    pub(crate) fn poll_readable(&self, context: &Context<'_>) -> Poll<Result<(), StreamFailure>> {
        let mut inbox = self.stream.inbox();
        if !inbox.frames.is_empty() {
            return Poll::Ready(Ok(()));
        }
        if let Some(error) = inbox.error.take() {
            return Poll::Ready(Err(error));
        }
        inbox.reader = Some(context.waker().clone());
        if inbox.is_over { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Returns true if nothing is left to read.
    pub(crate) fn is_over(&self) -> bool {
        let inbox = self.stream.inbox();
        inbox.is_over && inbox.frames.is_empty() && inbox.error.is_none()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let left = if self.is_over() { Some(0) } else { self.left };
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
