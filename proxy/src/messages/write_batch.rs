//! A worker first handles all sockets that are ready, and then writes their short messages
//! together.
//!
//! A write may have to wake the receiver on another core, which is expensive in a virtual machine.
//! If messages come one by one, the receiver sleeps in between, and each write pays for a wake-up.
//! A batch pays for one.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body::Body;
use tokio::io::AsyncWrite;
use tokio::task::coop::unconstrained;

use crate::messages::buffer_pool::BufferPool;
use crate::messages::outgoing_message::{OutgoingMessage, SendError};

/// The messages that one worker writes once it has handled all ready sockets.
#[derive(Default)]
pub(crate) struct WriteBatch {
    // Weak, so that the batch keeps no socket open.
    writers: RefCell<Vec<Weak<dyn QueuedWrite>>>,
    // Wakes `run`.
    waker: Cell<Option<Waker>>,
    // Separate from the read buffers, so that a write buffer stays as small as its message.
    buffers: BufferPool,
}

/// A full batch is written immediately, so that its first message does not wait for thousands of
/// requests. With 64 messages, the wake-up is a small part of the cost.
const BATCH_MAX: usize = 64;

impl WriteBatch {
    /// Writes each batch, for ever. The runtime polls its tasks in the order of their wake-ups, so
    /// this task runs after those that were already ready.
    pub(crate) async fn run(self: Rc<Self>) {
        poll_fn(|context| {
            self.write();
            self.waker.set(Some(context.waker().clone()));
            Poll::<()>::Pending
        })
        .await;
    }

    fn push(&self, writer: Weak<dyn QueuedWrite>) {
        if self.writers.borrow().len() == BATCH_MAX {
            self.write();
        }
        self.writers.borrow_mut().push(writer);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn write(&self) {
        let writers = &mut *self.writers.borrow_mut();
        let writers = writers.drain(..).filter_map(|writer| writer.upgrade());
        // These writes are not the work of the running task, so they must not use up its budget.
        unconstrained(async { writers.for_each(|writer| writer.write()) }).now_or_never();
    }
}

/// A connection with a message in the batch.
trait QueuedWrite {
    /// Writes the message. Wakes the connection's task only if some of the message is left, or the
    /// write failed.
    fn write(&self);
}

/// The sending side of a connection of HTTP/1.1.
pub(crate) struct MessageWriter<B: Body<Data = Bytes> + Unpin, S: AsyncWrite + Unpin> {
    socket: Rc<RefCell<S>>,
    message: RefCell<OutgoingMessage<B>>,
    state: RefCell<WriteState<B::Error>>,
    batch: Rc<WriteBatch>,
}

/// The state of a connection's message. A short one takes this way:
///
/// ```text
/// Idle -begin-> Queueable -poll_or_queue-> Queued -the batch-> Writing -> Idle
/// ```
///
/// `poll` leads from any later state to `Writing`, and so does `begin` for a message that may not
/// wait. If the batch's write fails, the state is `Failed` until the next `poll` reports it.
enum WriteState<E> {
    Idle,
    /// The message is new, and may wait for the batch.
    Queueable,
    /// The message is in the batch. The waker is that of the connection's task.
    Queued(Waker),
    /// The connection's task writes the rest.
    Writing,
    /// The batch could not write the message.
    Failed(SendError<E>),
}

impl<B: Body<Data = Bytes> + Unpin, S: AsyncWrite + Unpin> MessageWriter<B, S> {
    pub(crate) fn new(socket: &Rc<RefCell<S>>, batch: &Rc<WriteBatch>) -> Rc<Self> {
        Rc::new(Self {
            socket: Rc::clone(socket),
            message: RefCell::default(),
            state: RefCell::new(WriteState::Idle),
            batch: Rc::clone(batch),
        })
    }

    /// Begins a message. The one before must be over. Without `may_queue`, the message never waits
    /// for the batch.
    pub(crate) fn begin(&self, may_queue: bool, begin: impl FnOnce(&mut OutgoingMessage<B>)) {
        debug_assert!(self.is_idle(), "a connection sends one message at a time");
        let message = &mut *self.message.borrow_mut();
        *message.buffer() = self.batch.buffers.take();
        begin(message);
        self.state.replace(if may_queue { WriteState::Queueable } else { WriteState::Writing });
    }

    /// Returns true if the last message is written, or [`Self::poll`] has reported its failure.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(*self.state.borrow(), WriteState::Idle)
    }

    pub(crate) fn is_queued(&self) -> bool {
        matches!(*self.state.borrow(), WriteState::Queued(_))
    }

    /// Like [`Self::poll`], but queues a new message if it is short and complete, and returns
    /// `Ready`. If the batch cannot write the whole message, it wakes the task, which has to call
    /// [`Self::poll`].
    pub(crate) fn poll_or_queue(
        self: &Rc<Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), SendError<B::Error>>>
    where
        Self: 'static,
    {
        let may_queue = matches!(*self.state.borrow(), WriteState::Queueable);
        if !may_queue || !self.message.borrow_mut().gather_all(context) {
            return self.poll(context);
        }
        self.batch.push(Rc::<Self>::downgrade(self));
        self.state.replace(WriteState::Queued(context.waker().clone()));
        Poll::Ready(Ok(()))
    }

    /// Writes the message without waiting for the batch. Ready when the message is complete or the
    /// write fails.
    pub(crate) fn poll(&self, context: &mut Context<'_>) -> Poll<Result<(), SendError<B::Error>>> {
        if self.is_idle() {
            return Poll::Ready(Ok(()));
        }
        let written = match self.state.replace(WriteState::Writing) {
            WriteState::Failed(error) => Err(error),
            _ => ready!(self.message.borrow_mut().poll(context, &self.socket)),
        };
        self.state.replace(WriteState::Idle);
        // The last piece of a body would keep the whole buffer that it was read into.
        self.batch.buffers.give_back(std::mem::take(self.message.take().buffer()));
        Poll::Ready(written)
    }
}

impl<B: Body<Data = Bytes> + Unpin, S: AsyncWrite + Unpin> Drop for MessageWriter<B, S> {
    fn drop(&mut self) {
        // Some clients send a request and disconnect without waiting. The task should still get it.
        self.write();
    }
}

impl<B: Body<Data = Bytes> + Unpin, S: AsyncWrite + Unpin> QueuedWrite for MessageWriter<B, S> {
    fn write(&self) {
        // The connection may have written the message itself meanwhile.
        if !self.is_queued() {
            return;
        }
        let WriteState::Queued(waker) = self.state.replace(WriteState::Writing) else { return };
        match self.poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(Ok(())) => return,
            Poll::Ready(Err(error)) => {
                self.state.replace(WriteState::Failed(error));
            }
            Poll::Pending => {}
        }
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use http::{Method, Response};
    use http_body_util::Full;
    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};

    use super::*;

    const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

    #[test]
    fn the_batch_writes_short_messages_and_wakes_nobody() {
        let batch = batch();
        let mut run = pin!(Rc::clone(&batch).run());
        let batch_wakes = Arc::<Wakes>::default();
        let waker = Waker::from(Arc::clone(&batch_wakes));
        assert!(run.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        let mut connections = [(); 3].map(|()| Connection::respond(&batch, 100, "ok"));
        assert_eq!(connections.each_mut().map(Connection::received), ["", "", ""]);
        assert_eq!(batch_wakes.count(), 1);
        assert!(run.poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(connections.each_mut().map(Connection::received), [RESPONSE; 3]);
        assert!(connections.iter().all(|one| one.writer.is_idle() && one.wakes.count() == 0));
    }

    #[test]
    fn a_long_message_is_written_immediately_and_its_memory_is_freed() {
        let body = Bytes::from(vec![b'x'; 5_000]);
        let mut connection = Connection::respond(&batch(), 10_000, body.clone());
        assert!(connection.received().as_bytes().ends_with(&body));
        assert!(body.is_unique());
    }

    #[test]
    fn a_full_batch_is_written_immediately() {
        let batch = batch();
        let mut connections = [(); BATCH_MAX + 1].map(|()| Connection::respond(&batch, 100, "ok"));
        let received = connections.each_mut().map(Connection::received);
        assert_eq!(received[..BATCH_MAX], [RESPONSE; BATCH_MAX]);
        assert_eq!(received[BATCH_MAX], "");
    }

    #[test]
    fn a_message_that_its_connection_wrote_is_not_written_again() {
        let batch = batch();
        let mut connection = Connection::respond(&batch, 100, "ok");
        assert!(matches!(connection.poll(), Poll::Ready(Ok(()))));
        assert_eq!(connection.received(), RESPONSE);
        batch.write();
        assert_eq!(connection.received(), "");
    }

    #[test]
    fn the_connection_writes_what_did_not_fit() {
        let batch = batch();
        let mut connection = Connection::respond(&batch, 30, "ok");
        batch.write();
        assert_eq!(connection.wakes.count(), 1);
        let first = connection.received();
        assert!(matches!(connection.poll(), Poll::Ready(Ok(()))));
        assert_eq!(first + &connection.received(), RESPONSE);
    }

    #[test]
    fn the_connection_learns_that_nothing_was_written() {
        let batch = batch();
        let mut connection = Connection::respond(&batch, 100, "ok");
        connection.peer = duplex(1).0;
        batch.write();
        assert_eq!(connection.wakes.count(), 1);
        assert!(matches!(connection.poll(), Poll::Ready(Err(SendError::Untouched(_)))));
    }

    #[test]
    fn the_next_connection_gets_no_bytes_of_a_failed_message() {
        let batch = batch();
        let mut failed = Connection::respond(&batch, 100, "secret");
        failed.peer = duplex(1).0;
        batch.write();
        let mut next = Connection::respond(&batch, 100, "ok");
        batch.write();
        assert_eq!(next.received(), RESPONSE);
    }

    #[test]
    fn a_connection_writes_its_queued_message_before_it_closes() {
        let batch = batch();
        let Connection { writer, mut peer, .. } = Connection::respond(&batch, 100, "ok");
        drop(writer);
        let mut received = String::new();
        peer.read_to_string(&mut received).now_or_never().unwrap().unwrap();
        assert_eq!(received, RESPONSE);
    }

    fn batch() -> Rc<WriteBatch> {
        Rc::default()
    }

    struct Connection {
        writer: Rc<MessageWriter<Full<Bytes>, DuplexStream>>,
        peer: DuplexStream,
        wakes: Arc<Wakes>,
    }

    impl Connection {
        /// Sends a response on a connection that holds `capacity` bytes.
        fn respond(batch: &Rc<WriteBatch>, capacity: usize, body: impl Into<Bytes>) -> Self {
            let (socket, peer) = duplex(capacity);
            let writer = MessageWriter::new(&Rc::new(RefCell::new(socket)), batch);
            let (head, body) = Response::new(Full::new(body.into())).into_parts();
            writer.begin(true, |message| message.begin_response(&Method::GET, head, body));
            let wakes = Arc::<Wakes>::default();
            let sent = writer.poll_or_queue(&mut Context::from_waker(&Arc::clone(&wakes).into()));
            assert!(matches!(sent, Poll::Ready(Ok(()))));
            Self { writer, peer, wakes }
        }

        fn poll(&self) -> Poll<Result<(), SendError<std::convert::Infallible>>> {
            self.writer.poll(&mut Context::from_waker(Waker::noop()))
        }

        fn received(&mut self) -> String {
            let mut bytes = Vec::with_capacity(10_000);
            drop(self.peer.read_buf(&mut bytes).now_or_never());
            String::from_utf8(bytes).unwrap()
        }
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wakes {
        fn count(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}
