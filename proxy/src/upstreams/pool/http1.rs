//! An HTTP/1.1 connection to a task. It carries one request at a time and has no task of its own:
//! the request that uses it reads and writes the socket.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Method, Response, StatusCode};
use http_body::{Body as _, Frame};
use hyper::ext::ReasonPhrase;
use mandoline_http1::body::{BodyError, BodyReader};
use mandoline_http1::framing::{self, BodyLength, FramingError};
use mandoline_http1::head::{HeadError, HeadLimits, HeadReader, ResponseHead};
use mandoline_upstream::dial::{Io, TaskSocket};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::task::spawn_local;
use tokio_util::io::poll_read_buf;
use tokio_util::task::AbortOnDropHandle;

use crate::config::limits::ProxyLimits;
use crate::messages::buffer_pool::BufferPool;
use crate::messages::client_body::source::UploadError;
use crate::messages::client_body::upload::Upload;
use crate::messages::outgoing_message::SendError;
use crate::messages::task_request::TaskRequest;
use crate::messages::write_batch::{MessageWriter, WriteBatch};
use crate::upstreams::pool::fate::Fate;

/// A connection to a task.
pub(crate) struct Http1Connection {
    io: Rc<RefCell<Io>>,
    received: BytesMut,
    // Lends the buffer until a response needs a second read. From then on the buffer grows, and the
    // connection keeps it.
    buffers: Option<Rc<BufferPool>>,
    heads: HeadReader,
    limits: HeadLimits,
    // Shared with the upload if the task answers before it has the whole body.
    writer: Rc<MessageWriter<Upload, Io>>,
    // The rest of a request's body, once its response has begun.
    upload: Option<AbortOnDropHandle<Result<(), Http1Error>>>,
    keeps_alive: bool,
    // Whether the task may leave data unread, because the latest request had a long body.
    may_stall: bool,
}

/// The reasons why a request got no response, or only a part of one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Http1Error {
    /// The connection was closed before anything was written.
    #[error("the connection was closed before the request")]
    Untouched(#[source] io::Error),
    /// The connection broke.
    #[error("the connection broke")]
    Broken(#[source] io::Error),
    /// The task closed the connection before it answered.
    #[error("the task closed the connection without a response")]
    Closed,
    /// The response's head cannot be used.
    #[error(transparent)]
    Head(#[from] HeadError),
    /// The response's length is unclear.
    #[error(transparent)]
    Framing(#[from] FramingError),
    /// The response's body cannot be used.
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The request's body cannot be sent to its end.
    #[error(transparent)]
    Upload(#[from] UploadError),
}

impl From<SendError<UploadError>> for Http1Error {
    fn from(error: SendError<UploadError>) -> Self {
        match error {
            SendError::Untouched(error) => Self::Untouched(error),
            SendError::Broken(error) => Self::Broken(error),
            SendError::Body(error) => Self::Upload(error),
        }
    }
}

impl Http1Error {
    /// Returns what is known of the request.
    pub(crate) const fn fate(&self) -> Fate {
        match self {
            Self::Untouched(_) => Fate::Untouched,
            Self::Head(_) | Self::Framing(_) | Self::Body(_) => Fate::Garbled,
            Self::Broken(_) | Self::Closed | Self::Upload(_) => Fate::Unknown,
        }
    }
}

/// Most heads fit into one read, with a short body.
const HEAD_READ_BYTES: usize = 8 << 10;
/// The kernel of a task takes a body of this size, even if the task does not read.
const BUFFERED_BODY_BYTES: u64 = 16 << 10;

impl Http1Connection {
    pub(crate) fn new(
        io: Io,
        limits: &ProxyLimits,
        batch: &Rc<WriteBatch>,
        buffers: &Rc<BufferPool>,
    ) -> Self {
        let io = Rc::new(RefCell::new(io));
        Self {
            writer: MessageWriter::new(&io, batch),
            io,
            received: BytesMut::new(),
            buffers: Some(Rc::clone(buffers)),
            heads: HeadReader::default(),
            limits: HeadLimits { bytes: limits.header_bytes, headers: limits.headers },
            upload: None,
            keeps_alive: true,
            may_stall: false,
        }
    }

    /// Returns true if the connection may be kept for another request once the whole request is
    /// sent.
    pub(crate) fn is_reusable(&self) -> bool {
        // An idle connection has nothing to read.
        self.keeps_alive && self.received.is_empty()
    }

    /// Gives back the borrowed buffer of an idle connection.
    pub(crate) fn release_buffer(&mut self) {
        debug_assert!(self.received.is_empty(), "an idle connection has nothing to read");
        if let Some(buffers) = &self.buffers
            && self.received.capacity() > 0
        {
            buffers.give_back(std::mem::take(&mut self.received));
        }
    }

    /// Returns true if the task has not closed the idle connection, as far as is known here.
    pub(crate) fn is_open(&self) -> bool {
        // The next request looks again, so nobody has to be woken.
        let mut context = Context::from_waker(Waker::noop());
        let mut byte = [0];
        let mut byte = ReadBuf::new(&mut byte);
        Pin::new(&mut *self.io.borrow_mut()).poll_read(&mut context, &mut byte).is_pending()
    }

    /// See [`TaskSocket::reset_on_close`].
    pub(crate) fn reset_on_close(&self, resets: bool) {
        TaskSocket::of(&self.io.borrow()).reset_on_close(resets);
    }

    /// See [`TaskSocket::end_orderly`].
    pub(crate) fn end_orderly(&self) {
        TaskSocket::of(&self.io.borrow()).end_orderly();
    }

    /// Returns true if the response came before the end of the request's body. See [`Self::sent`].
    pub(crate) const fn is_sending(&self) -> bool {
        self.upload.is_some()
    }

    /// Begins to send a request. `is_checked` says that [`Self::is_open`] has just found nothing to
    /// read. Only then may the request wait for the batch. Otherwise a read could come before the
    /// write, and hide that nothing was sent.
    pub(crate) fn send(&mut self, request: TaskRequest<'_, Upload>, is_checked: bool) {
        self.allow_stall(
            request.body.size_hint().upper().is_none_or(|bytes| bytes > BUFFERED_BODY_BYTES),
        );
        self.writer.begin(is_checked, |message| message.begin_request(request));
    }

    /// Sets whether the task may leave data unread. The kernel takes that for a lost machine, too.
    /// So during a long body only the proxy's own timeouts count.
    fn allow_stall(&mut self, may_stall: bool) {
        if std::mem::replace(&mut self.may_stall, may_stall) == may_stall {
            return;
        }
        let io = self.io.borrow();
        let socket = TaskSocket::of(&io);
        // If this fails, the connection is broken, and the write will say so.
        drop(if may_stall {
            socket.keep_alive(Duration::ZERO)
        } else {
            socket.keep_alive_closely()
        });
    }

    /// Sends the request, which has this method, and waits for the head of the final response.
    /// Calls `interim` with each response before it.
    pub(crate) fn poll_response(
        &mut self,
        context: &mut Context<'_>,
        method: &Method,
        interim: &mut impl FnMut(ResponseHead),
    ) -> Poll<Result<Response<BodyReader>, Http1Error>> {
        let head = ready!(self.poll_head(context, interim))?;
        let length = framing::response_body(method, head.status, head.version, &head.headers)?;
        self.keeps_alive &= length != BodyLength::UntilClose
            && head.status != StatusCode::SWITCHING_PROTOCOLS
            && framing::keeps_alive(head.version, &head.headers);
        if !self.writer.is_idle() {
            // A client may send its whole body before it reads the response, so neither may wait
            // for the other.
            let writer = Rc::clone(&self.writer);
            let upload = poll_fn(move |context| writer.poll(context).map_err(Http1Error::from));
            self.upload = Some(AbortOnDropHandle::new(spawn_local(upload)));
        }
        Poll::Ready(Ok(response(head, BodyReader::new(length))))
    }

    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        interim: &mut impl FnMut(ResponseHead),
    ) -> Poll<Result<ResponseHead, Http1Error>> {
        match self.writer.poll_or_queue(context) {
            // A task may refuse a long body with a response and close the connection. That response
            // can still be read.
            Poll::Ready(Err(SendError::Broken(_))) => self.keeps_alive = false,
            Poll::Ready(Ok(())) | Poll::Pending => {}
            Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
        }
        loop {
            match self.heads.response(&mut self.received, &self.limits)? {
                Some(head) if is_interim(head.status) => interim(head),
                Some(head) => return Poll::Ready(Ok(head)),
                None if ready!(self.poll_read_head(context))? == 0 => {
                    return Poll::Ready(Err(Http1Error::Closed));
                }
                None => {}
            }
        }
    }

    /// Waits until something has come behind the head of a response, and `is_too_little` no longer
    /// holds for it.
    pub(crate) fn poll_readable(
        &mut self,
        context: &mut Context<'_>,
        is_too_little: impl Fn(&[u8]) -> bool,
    ) -> Poll<Result<(), Http1Error>> {
        self.poll_upload(context)?;
        while self.received.is_empty() || is_too_little(&self.received) {
            if ready!(self.poll_read(context, HEAD_READ_BYTES))? == 0 {
                return Poll::Ready(Err(Http1Error::Closed));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads more of a response's body.
    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        body: &mut BodyReader,
    ) -> Poll<Option<Result<Frame<Bytes>, Http1Error>>> {
        self.poll_upload(context)?;
        while !body.is_over() {
            match body.read(&mut self.received)? {
                Some(frame) => return Poll::Ready(Some(Ok(frame))),
                None if body.is_over() => break,
                None => {}
            }
            if ready!(self.poll_read(context, body.next_read()))? == 0 {
                body.ended()?;
            }
        }
        Poll::Ready(None)
    }

    /// Fails if the rest of the request's body is invalid, because the response would then be for
    /// an incomplete request.
    fn poll_upload(&mut self, context: &mut Context<'_>) -> Result<(), Http1Error> {
        let Some(upload) = &mut self.upload else { return Ok(()) };
        let Poll::Ready(ended) = Pin::new(upload).poll(context) else { return Ok(()) };
        self.upload = None;
        match ended {
            Ok(Ok(())) => Ok(()),
            Ok(Err(Http1Error::Upload(error))) => Err(error.into()),
            // The task wants no more of the body. It may still answer.
            Ok(Err(_)) | Err(_) => {
                self.keeps_alive = false;
                Ok(())
            }
        }
    }

    fn poll_read_head(&mut self, context: &mut Context<'_>) -> Poll<Result<usize, Http1Error>> {
        let Some(buffers) = self.buffers.as_ref().filter(|_| self.received.is_empty()) else {
            return self.poll_read(context, HEAD_READ_BYTES);
        };
        let io = &mut *self.io.borrow_mut();
        let read = buffers.poll_read(context, io, &mut self.received, HEAD_READ_BYTES);
        read.map_err(Http1Error::Broken)
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Result<usize, Http1Error>> {
        self.buffers = None;
        self.received.reserve(bytes);
        let mut io = self.io.borrow_mut();
        poll_read_buf(Pin::new(&mut *io), context, &mut self.received).map_err(Http1Error::Broken)
    }

    /// Waits until the request's body is written. After an early response the client may still be
    /// sending it.
    pub(crate) async fn sent(&mut self) -> Result<(), Http1Error> {
        match self.upload.take() {
            // An upload is only aborted together with its connection.
            Some(upload) => upload.await.unwrap_or(Err(Http1Error::Closed)),
            None => Ok(()),
        }
    }

    /// Returns the socket after a switch to another protocol, with the bytes that came behind the
    /// response.
    pub(crate) fn into_parts(self) -> Option<(Io, Bytes)> {
        drop(self.writer);
        Some((Rc::into_inner(self.io)?.into_inner(), self.received.freeze()))
    }
}

/// Returns true if another response follows. After 101 there is another protocol.
fn is_interim(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

fn response(head: ResponseHead, body: BodyReader) -> Response<BodyReader> {
    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    *response.version_mut() = head.version;
    *response.headers_mut() = head.headers;
    let reason = head.reason.and_then(|reason| ReasonPhrase::try_from(&*reason).ok());
    if let Some(reason) = reason {
        response.extensions_mut().insert(reason);
    }
    response
}
