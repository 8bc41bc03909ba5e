//! What a client sends on a connection of HTTP/1.1: heads and bodies.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::io;
#[cfg(target_os = "linux")]
use std::os::fd::AsFd;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use mandoline_http1::body::{BodyError, BodyReader};
use mandoline_http1::framing::BodyLength;
use mandoline_http1::head::{HeadError, HeadLimits, HeadReader, RequestHead};
#[cfg(target_os = "linux")]
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

use crate::messages::buffer_pool::BufferPool;
#[cfg(target_os = "linux")]
use crate::messages::client_stream::BufferedSocket;
use crate::messages::client_stream::ClientStream;

/// The receiving side of a client's connection. The connection reads heads from it, and each
/// request its body.
pub(crate) struct ClientInput {
    pub(crate) stream: Rc<RefCell<ClientStream>>,
    received: RefCell<BytesMut>,
    buffers: Rc<BufferPool>,
    // The body of the latest request.
    body: RefCell<BodyReader>,
    // True if that body may have enlarged the buffer.
    has_long_body: Cell<bool>,
    // The number of live `Http1Body` values. That of an earlier request may be dropped late.
    readers: Cell<usize>,
    // Wakes the connection when the body is over or has no reader.
    connection_waker: Cell<Option<Waker>>,
    // Wakes a held request when pipelined bytes arrive after it.
    pipelined_waker: Cell<Option<Waker>>,
}

/// The body of a request on such a connection.
pub(crate) struct Http1Body(Weak<ClientInput>);

/// The reasons why such a body broke off.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Http1BodyError {
    #[error("the client disconnected")]
    Disconnected,
    #[error("the client's connection broke")]
    Broken(#[from] io::Error),
    #[error(transparent)]
    Body(#[from] BodyError),
}

impl Http1Body {
    pub(crate) fn poll_frame(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Http1BodyError>> {
        match self.0.upgrade() {
            Some(input) => input.poll_body(context),
            None => Poll::Ready(Err(Http1BodyError::Disconnected)),
        }
    }

    /// Returns the number of bytes left, if the head told the length and the client has not
    /// disconnected.
    pub(crate) fn left(&self) -> Option<u64> {
        self.0.upgrade()?.body.borrow().left()
    }
}

impl Drop for Http1Body {
    fn drop(&mut self) {
        if let Some(input) = self.0.upgrade() {
            input.readers.set(input.readers.get() - 1);
            input.wake_connection();
        }
    }
}

/// Tells when the client of a request disconnects, even if nobody reads what it sends. On HTTP/2
/// the connection does that.
#[derive(Default)]
pub(crate) struct Presence(Weak<ClientInput>);

impl Presence {
    /// Waits until the client has closed its side or has gone; for ever where the system cannot
    /// tell.
    ///
    /// The connection reads no further than the next head, so it does not notice a client that
    /// leaves with part of its body unread. The kernel says so at once, but a socket that has
    /// something to read is always ready. So this asks for urgent data, which nobody sends, and for
    /// the end, through a descriptor of its own. A close that waits in the client's kernel, behind
    /// more than the socket holds, has not reached this side, and nobody can tell.
    pub(crate) async fn wait_for_disconnect(&self) {
        #[cfg(target_os = "linux")]
        if let Some(duplicate_socket) = self.duplicate_socket() {
            // An error means that the runtime is shutting down.
            drop(duplicate_socket.ready(tokio::io::Interest::PRIORITY).await);
            return;
        }
        pending::<()>().await;
    }

    /// Waits until pipelined bytes have arrived after the request. Until then the connection itself
    /// notices a disconnect.
    ///
    /// Without this wait, every held request would need a second file descriptor.
    pub(crate) async fn wait_for_pipelined(&self) {
        poll_fn(|context| match self.0.upgrade() {
            Some(input) => input.poll_pipelined(context),
            None => Poll::Pending,
        })
        .await;
    }

    /// Duplicates the descriptor of the socket. Returns `None` if the connection has ended, or the
    /// process has no descriptor left.
    #[cfg(target_os = "linux")]
    fn duplicate_socket(&self) -> Option<TcpStream> {
        let input = self.0.upgrade()?;
        let stream = input.stream.borrow();
        let descriptor = BufferedSocket::of(&stream).as_fd().try_clone_to_owned().ok()?;
        // The type of the socket does not matter, because only its readiness is polled.
        TcpStream::from_std(descriptor.into()).ok()
    }
}

/// Most heads fit into one read.
pub(crate) const HEAD_READ_BYTES: usize = 4 << 10;

impl ClientInput {
    pub(crate) fn new(
        stream: &Rc<RefCell<ClientStream>>,
        received: BytesMut,
        buffers: &Rc<BufferPool>,
    ) -> Self {
        Self {
            stream: Rc::clone(stream),
            received: RefCell::new(received),
            buffers: Rc::clone(buffers),
            body: RefCell::new(BodyReader::new(BodyLength::Exact(0))),
            has_long_body: Cell::new(false),
            readers: Cell::new(0),
            connection_waker: Cell::new(None),
            pipelined_waker: Cell::new(None),
        }
    }

    /// Waits for the head of the next request. Ready with `None` when the client has disconnected.
    pub(crate) fn poll_head(
        &self,
        context: &mut Context<'_>,
        heads: &mut HeadReader,
        limits: &HeadLimits,
    ) -> Poll<Option<Result<Box<RequestHead>, HeadError>>> {
        loop {
            let head = heads.request(&mut self.received.borrow_mut(), limits).transpose();
            if head.is_some() {
                return Poll::Ready(head);
            }
            let Ok(1..) = ready!(self.poll_read(context, HEAD_READ_BYTES)) else {
                return Poll::Ready(None);
            };
        }
    }

    /// Returns true if a part of the next head is here.
    pub(crate) fn is_in_head(&self) -> bool {
        !self.received.borrow().is_empty()
    }

    /// Returns true if the latest request has been read to its end.
    pub(crate) fn is_body_over(&self) -> bool {
        self.body.borrow().is_over()
    }

    /// Begins the body of a request. Returns `None` if it has none.
    pub(crate) fn begin_body(self: &Rc<Self>, length: BodyLength) -> Option<Http1Body> {
        let is_short =
            matches!(length, BodyLength::Exact(bytes) if bytes <= HEAD_READ_BYTES as u64);
        self.has_long_body.set(!is_short);
        if length == BodyLength::Exact(0) {
            return None;
        }
        self.body.replace(BodyReader::new(length));
        self.readers.set(self.readers.get() + 1);
        Some(Http1Body(Rc::downgrade(self)))
    }

    pub(crate) fn presence(self: &Rc<Self>) -> Presence {
        Presence(Rc::downgrade(self))
    }

    fn poll_body(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Http1BodyError>> {
        let body = &mut *self.body.borrow_mut();
        loop {
            let frame = body.read(&mut self.received.borrow_mut())?;
            if body.is_over() {
                self.wake_connection();
            }
            if frame.is_some() || body.is_over() {
                return Poll::Ready(Ok(frame));
            }
            if ready!(self.poll_read(context, body.next_read()))? == 0 {
                return Poll::Ready(Err(Http1BodyError::Disconnected));
            }
        }
    }

    fn wake_connection(&self) {
        if let Some(connection_waker) = self.connection_waker.take() {
            connection_waker.wake();
        }
    }

    /// Waits until nobody reads the latest request's body any more. Ready with false if some of it
    /// is left on the way.
    pub(crate) fn poll_body_end(&self, context: &Context<'_>) -> Poll<bool> {
        let body = &mut *self.body.borrow_mut();
        if !body.is_over() && self.readers.get() > 0 {
            self.connection_waker.set(Some(context.waker().clone()));
            return Poll::Pending;
        }
        // Nobody wants the rest. If it is here already, the connection can go on.
        while let Ok(Some(_)) = body.read(&mut self.received.borrow_mut()) {}
        Poll::Ready(body.is_over())
    }

    /// Waits until the client disconnects. It goes unnoticed while a part of the body or another
    /// request waits to be read: see `Presence`.
    pub(crate) fn poll_disconnect(&self, context: &mut Context<'_>) -> Poll<()> {
        if !self.is_body_over() {
            // Another task may read the body. Its end wakes the connection.
            self.connection_waker.set(Some(context.waker().clone()));
            return Poll::Pending;
        }
        if self.is_in_head() {
            return Poll::Pending;
        }
        let capacity = self.received.borrow().capacity();
        let read = match capacity {
            // Read into the spare capacity after the head, which still uses the buffer.
            1..=HEAD_READ_BYTES if !self.has_long_body.get() => {
                let stream = &mut *self.stream.borrow_mut();
                poll_read_buf(Pin::new(stream), context, &mut *self.received.borrow_mut())
            }
            // A larger buffer goes back to the pool, since a response may last for hours.
            _ => self.poll_read(context, HEAD_READ_BYTES),
        };
        if let Ok(1..) = ready!(read) {
            if let Some(pipelined_waker) = self.pipelined_waker.take() {
                pipelined_waker.wake();
            }
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Discards up to `left` bytes, until the client has closed its side.
    pub(crate) fn poll_discard(&self, context: &mut Context<'_>, left: &mut usize) -> Poll<()> {
        while *left > 0
            && let Ok(read @ 1..) = ready!(self.poll_read(context, HEAD_READ_BYTES))
        {
            self.received.borrow_mut().clear();
            *left = left.saturating_sub(read);
        }
        Poll::Ready(())
    }

    /// Waits until pipelined bytes arrive after the latest request.
    pub(crate) fn poll_pipelined(&self, context: &Context<'_>) -> Poll<()> {
        if self.is_body_over() && self.is_in_head() {
            return Poll::Ready(());
        }
        self.pipelined_waker.set(Some(context.waker().clone()));
        Poll::Pending
    }

    fn poll_read(&self, context: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        let mut stream = self.stream.borrow_mut();
        let mut received = self.received.borrow_mut();
        self.buffers.poll_read(context, &mut *stream, &mut received, bytes)
    }

    /// Takes what was received and not used.
    pub(crate) fn take_unread(&self) -> Bytes {
        self.received.take().freeze()
    }
}
