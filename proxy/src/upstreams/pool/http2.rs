//! An HTTP/2 connection to a task, which carries many requests at a time.
//!
//! Each stream has a flow-control window of its own, and the connection's window covers all of
//! them. So even a hundred clients that do not read cannot block another request.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use http::{Response, Version, header};
use http_body::Body;
use mandoline_http2::connection::{Connection, ConnectionLimits};
use mandoline_http2::event::StreamError;
use mandoline_http2::frame::ErrorCode;
use mandoline_upstream::dial::Io;
use tokio::task::spawn_local;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::config::limits::ProxyLimits;
use crate::messages::client_body::source::UploadError;
use crate::messages::client_body::upload::Upload;
use crate::messages::http2_bodies::OutgoingBody;
use crate::messages::http2_streams::{
    Failure, Inbox, StreamBody, StreamFailure, StreamHandle, Streams, close_connection,
};
use crate::messages::task_request::TaskRequest;
use crate::upstreams::pool::fate::Fate;

/// Opens streams on a connection. The connection closes when this is dropped and the last stream
/// has ended.
pub(crate) struct Http2Connection {
    streams: Rc<RefCell<Streams>>,
    is_abandoned: Rc<Cell<bool>>,
}

/// A request that was sent, until the head of its response comes.
pub(crate) struct Http2Request {
    stream: Rc<StreamHandle>,
    upload: Option<OutgoingBody<Upload>>,
}

/// The reasons why a request got no response, or only a part of one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Http2Error {
    /// The connection ended before the request.
    #[error("the connection was closed before the request")]
    Untouched,
    /// The stream ended early.
    #[error(transparent)]
    Stream(#[from] StreamFailure),
    /// The request's body cannot be sent to its end.
    #[error(transparent)]
    Upload(#[from] UploadError),
}

impl Http2Error {
    /// Returns true if the task has enough requests on this connection (RFC 9113, 8.7).
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Stream(StreamFailure::Stream(StreamError::Reset(ErrorCode::REFUSED_STREAM)))
        )
    }

    /// Returns what is known of the request.
    pub(crate) const fn fate(&self) -> Fate {
        match self {
            Self::Untouched
            | Self::Stream(StreamFailure::Stream(
                StreamError::Unprocessed | StreamError::Reset(ErrorCode::REFUSED_STREAM),
            )) => Fate::Untouched,
            Self::Upload(_)
            | Self::Stream(
                StreamFailure::Stream(StreamError::Reset(_))
                | StreamFailure::Connection(Failure::Closed | Failure::Broken(_)),
            ) => Fate::Unknown,
            Self::Stream(_) => Fate::Garbled,
        }
    }
}

impl Http2Connection {
    /// Begins a connection. The future reads and writes the socket, and has to be spawned.
    pub(crate) fn new(io: Io, limits: ConnectionLimits) -> (Self, impl Future<Output = ()>) {
        let scheme = if matches!(io, Io::Right(_)) { "https" } else { "http" };
        let streams = Streams::new(Connection::client(scheme, limits));
        let is_abandoned = Rc::new(Cell::new(false));
        let driver = drive(io, Rc::clone(&streams), Rc::clone(&is_abandoned));
        (Self { streams, is_abandoned }, driver)
    }

    /// Returns true if more requests may follow, now or later.
    pub(crate) fn is_open(&self) -> bool {
        let streams = self.streams.borrow();
        streams.failure.is_none() && !streams.connection.is_leaving()
    }

    /// Returns true if the task allows another request at this moment.
    pub(crate) fn has_capacity(&self) -> bool {
        self.streams.borrow().connection.stream_capacity() > 0
    }

    /// Returns how many requests the task allows at a time, or a little more: some may be over that
    /// are still read.
    pub(crate) fn streams_max(&self) -> usize {
        let streams = self.streams.borrow();
        streams.connection.stream_capacity().saturating_add(streams.inboxes.len())
    }

    /// Waits until the task allows another request.
    pub(crate) fn poll_capacity(&self, context: &Context<'_>) -> Poll<Result<(), Http2Error>> {
        let streams = &mut *self.streams.borrow_mut();
        if streams.failure.is_some() || streams.connection.is_leaving() {
            return Poll::Ready(Err(Http2Error::Untouched));
        }
        if streams.connection.stream_capacity() == 0 {
            streams.waiting.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Begins to send a request. Call this as soon as there is capacity.
    pub(crate) fn send(&self, mut request: TaskRequest<'_, Upload>) -> Http2Request {
        let is_end = request.body.is_end_stream();
        if let Some(length) = request.body.size_hint().exact()
            && !is_end
            && !request.headers.contains_key(header::CONTENT_LENGTH)
        {
            request.headers.to_mut().insert(header::CONTENT_LENGTH, length.into());
        }
        let TaskRequest { method, target, headers, body } = request;
        let streams = &mut *self.streams.borrow_mut();
        let token = streams.inboxes.insert(Inbox::default());
        let id = streams.connection.open(token, method, &target, &headers, is_end);
        streams.flush();
        let stream = Rc::new(StreamHandle { streams: Rc::clone(&self.streams), token, id });
        Http2Request { stream, upload: (!is_end).then(|| OutgoingBody::new(body)) }
    }
}

impl Http2Request {
    /// Sends the body, and waits for the head of the final response. Not called again after that.
    pub(crate) fn poll_response(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Response<StreamBody>, Http2Error>> {
        let Self { stream, upload } = self;
        if let Some(body) = upload
            && let Poll::Ready(sent) = body.poll(context, stream)
        {
            *upload = None;
            sent?;
        }
        let head = ready!(stream.poll_head(context))?;
        // A client may send its whole body before it reads the response, so neither may wait for
        // the other.
        let mut body = StreamBody::new(Rc::clone(stream), &head.headers);
        body.upload = upload.take().map(|mut body| {
            let stream = Rc::clone(stream);
            AbortOnDropHandle::new(spawn_local(async move {
                let sent = poll_fn(|context| body.poll(context, &stream)).await;
                if sent.is_err() {
                    // The response would be for an incomplete request.
                    stream.fail(StreamError::Body.into());
                }
            }))
        });
        let mut response = Response::new(body);
        *response.status_mut() = head.status;
        *response.version_mut() = Version::HTTP_2;
        *response.headers_mut() = head.headers;
        Poll::Ready(Ok(response))
    }
}

impl Drop for Http2Connection {
    fn drop(&mut self) {
        self.is_abandoned.set(true);
        self.streams.borrow_mut().wake_driver();
    }
}

/// Reads and writes the socket until either side closes it.
async fn drive(mut io: Io, streams: Rc<RefCell<Streams>>, is_abandoned: Rc<Cell<bool>>) {
    let mut received = BytesMut::new();
    let ended = poll_fn(|context| {
        let streams = &mut *streams.borrow_mut();
        loop {
            let is_over = is_abandoned.get() && streams.inboxes.is_empty();
            if is_over && !streams.connection.is_leaving() {
                streams.connection.leave(ErrorCode::NO_ERROR);
            }
            if streams.poll_write(context, &mut io)? && is_over {
                return Poll::Ready(Ok(()));
            }
            ready!(streams.poll_read(context, &mut io, &mut received))?;
            while let Some(event) = streams.connection.read(&mut received)? {
                streams.dispatch(event);
            }
        }
    });
    if let Err(failure) = ended.await {
        debug!(error = %failure, "Connection to a task broke");
        close_connection(&streams, failure, io).await;
    }
}

/// The bytes of one response that a task may send ahead of the client: the protocol's default.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The window of all responses together: a hundred windows, and a little more.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// What each connection may use.
pub(crate) const fn limits(limits: &ProxyLimits) -> ConnectionLimits {
    ConnectionLimits {
        header_bytes: limits.header_bytes,
        stream_window: STREAM_WINDOW_BYTES,
        connection_window: CONNECTION_WINDOW_BYTES,
        // Only a server states this limit.
        streams: 0,
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;
    use std::future::poll_fn;
    use std::io;
    use std::pin::pin;
    use std::time::Duration;

    use http::{HeaderMap, Method, StatusCode, Uri};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::{LocalSet, spawn_local};
    use tokio::time::{pause, timeout};
    use tokio_util::either::Either;

    use super::*;
    use crate::messages::byte_budget::ByteBudget;
    use crate::messages::client_body::ClientBody;
    use crate::messages::request_body::RequestBody;
    use mandoline_upstream::dial::Io;

    const SETTINGS: u8 = 4;
    const PING: u8 = 6;

    /// Reads the type of the next frame.
    async fn frame(stream: &mut TcpStream) -> io::Result<u8> {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await?;
        Ok(head[3])
    }

    #[tokio::test]
    async fn a_connection_may_be_silent_without_being_asked_whether_it_lives() {
        let talk = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            let io = Io::Left(Either::Left(client).into());
            let (_connection, driver) = Http2Connection::new(io, limits(&ProxyLimits::default()));
            drop(spawn_local(driver));
            server.read_exact(&mut [0; 24]).await.unwrap(); // the preface
            server.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap(); // SETTINGS
            pause();
            let mut pings = 0;
            let silence = async {
                while let Ok(kind) = frame(&mut server).await {
                    pings += u32::from(kind == PING);
                }
            };
            assert!(timeout(Duration::from_secs(600), silence).await.is_err(), "it was closed");
            assert_eq!(pings, 0);
        };
        LocalSet::new().run_until(talk).await;
    }

    #[tokio::test]
    async fn a_request_waits_until_the_task_allows_another() {
        let talk = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            let io = Io::Left(Either::Left(client).into());
            let (connection, driver) = Http2Connection::new(io, limits(&ProxyLimits::default()));
            drop(spawn_local(driver));
            // SETTINGS: one request at a time.
            server.write_all(&[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1]).await.unwrap();
            server.read_exact(&mut [0; 24]).await.unwrap(); // the preface
            // SETTINGS, a larger window and the acknowledgement.
            while frame(&mut server).await.unwrap() != SETTINGS {}
            while frame(&mut server).await.unwrap() != SETTINGS {}
            let budget = ByteBudget::new(0);
            let body = ClientBody::new(RequestBody::Empty, &Rc::new(budget), None, false);
            let request = TaskRequest {
                method: &Method::GET,
                target: Cow::Owned(Uri::from_static("http://a/")),
                headers: Cow::Owned(HeaderMap::new()),
                body: body.begin_upload().unwrap(),
            };
            let mut sent = connection.send(request);
            let mut waits = pin!(poll_fn(|context| connection.poll_capacity(context)));
            let is_pending =
                poll_fn(|context| Poll::Ready(waits.as_mut().poll(context).is_pending()));
            assert!(is_pending.await);
            // HEADERS with `:status: 200` and the end of the stream.
            server.write_all(&[0, 0, 1, 1, 5, 0, 0, 0, 1, 0x88]).await.unwrap();
            waits.await.unwrap();
            let response = poll_fn(|context| sent.poll_response(context)).await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);
        };
        let talk = timeout(Duration::from_secs(10), talk);
        LocalSet::new().run_until(talk).await.expect("the waiting request goes on");
    }
}
