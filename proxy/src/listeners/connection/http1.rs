//! A connection of HTTP/1.1: its requests, one after the other, and the tunnel that the last of
//! them may become. One task reads the socket, serves the requests and writes the responses.

use std::fmt::Display;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use mandoline_http1::framing::keeps_alive;
use mandoline_http1::head::{HeadError, HeadLimits, HeadReader, RequestHead};
use socket2::SockRef;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::config::timeouts::Timeouts;
use crate::identity::client::ClientInfo;
use crate::listeners::connection::{ClientConnection, SlowHead, last_request};
use crate::messages::client_input::{ClientInput, HEAD_READ_BYTES};
use crate::messages::client_stream::{BufferedSocket, ClientStream};
use crate::messages::deadline::Deadline;
use crate::messages::interim_responses::{InterimQueue, InterimSender};
use crate::messages::request_body::RequestBody;
use crate::messages::write_batch::MessageWriter;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::download::Download;
use crate::stages::incoming_request::ClientLink;
use crate::stages::respond::{LINGER_BYTES, LINGER_WAIT};
use crate::stages::serve::serve;
use crate::stages::tunnel::{ProtocolSwitch, Tunnel};
use crate::workers::Worker;

/// A client's connection while it is busy. In between only the socket is left: there may be many of
/// them.
struct BusyConnection<'a> {
    worker: &'a Rc<Worker>,
    client: Rc<ClientInfo>,
    input: Rc<ClientInput>,
    writer: Rc<MessageWriter<Download, ClientStream>>,
    heads: HeadReader,
    limits: HeadLimits,
    timeouts: Timeouts,
    interims: InterimQueue,
    deadline: Deadline,
    /// When the connection closes unless a request begins.
    idle_until: Instant,
    stop: &'a CancellationToken,
    /// The waker that is registered for the proxy's shutdown.
    waker: Option<Waker>,
}

/// The reasons why no request follows on a connection that is open.
enum NoRequest {
    /// Its head cannot be read.
    Refused(HeadError),
    /// None has come for `BUSY_WAIT`. The connection closes at this time unless one begins.
    Quiet(Instant),
}

/// A connection that has switched to another protocol, and what the client has sent in it already.
type Switched = (Box<Tunnel>, Bytes);

/// What a connection does once it is not busy any more.
enum NextState {
    Quiet(Instant),
    Switched(Switched),
}

/// What the response has to know of its request.
struct RequestSummary {
    method: Method,
    version: Version,
    keeps_alive: bool,
}

/// The time that a connection counts as busy after a request. Then it gives back the memory for
/// serving requests.
const BUSY_WAIT: Duration = Duration::from_secs(2);

/// Serves requests until the connection ends or switches to another protocol.
pub(super) async fn serve_http1(connection: &ClientConnection<'_>) -> Option<Switched> {
    let mut stopped = pin!(last_request(connection.stop));
    // A new client should send its first request at once.
    let mut idle_until = Instant::now() + connection.worker.setup().config.timeouts.header;
    loop {
        let received = tokio::select! {
            biased;
            received = first_bytes(connection) => received?,
            () = stopped.as_mut() => return None,
            () = sleep_until(idle_until) => return None,
        };
        let busy = BusyConnection::serve_while_busy(connection, received, stopped.as_mut());
        match Box::pin(busy).await? {
            NextState::Quiet(until) => idle_until = until,
            NextState::Switched(switched) => return Some(switched),
        }
    }
}

/// Waits for what a client sends next. Returns `None` if it disconnects.
async fn first_bytes(connection: &ClientConnection<'_>) -> Option<BytesMut> {
    poll_fn(|context| {
        let mut received = BytesMut::new();
        let stream = &mut *connection.stream.borrow_mut();
        let read =
            connection.worker.buffers.poll_read(context, stream, &mut received, HEAD_READ_BYTES);
        read.map(|read| matches!(read, Ok(1..)).then_some(received))
    })
    .await
}

impl<'a> BusyConnection<'a> {
    fn new(connection: &'a ClientConnection<'a>, received: BytesMut) -> Self {
        let ClientConnection { worker, stream, peer, stop } = connection;
        let setup = worker.setup();
        let limits = setup.config.limits;
        let timeouts = setup.config.timeouts;
        let idle_until = Instant::now() + timeouts.header;
        Self {
            worker,
            client: Rc::new(ClientInfo::new(peer)),
            input: Rc::new(ClientInput::new(stream, received, &worker.buffers)),
            writer: MessageWriter::new(stream, &worker.writes),
            heads: HeadReader::default(),
            limits: HeadLimits { bytes: limits.header_bytes, headers: limits.headers },
            timeouts,
            interims: InterimQueue::default(),
            deadline: Deadline::new(idle_until),
            idle_until,
            stop,
            waker: None,
        }
    }

    /// Serves requests as long as one follows the other. Returns `None` if the connection ends.
    async fn serve_while_busy(
        connection: &'a ClientConnection<'a>,
        received: BytesMut,
        mut stopped: Pin<&mut impl Future<Output = ()>>,
    ) -> Option<NextState> {
        let mut busy = Self::new(connection, received);
        loop {
            let next = busy.next(stopped.as_mut()).await;
            poll_fn(|context| busy.poll_last_response(context)).await?;
            let head = match next? {
                Ok(head) => head,
                Err(NoRequest::Refused(error)) => return busy.refuse(error).await,
                Err(NoRequest::Quiet(until)) => return Some(NextState::Quiet(until)),
            };
            let RequestHead { version, keeps_alive, .. } = *head;
            let request = RequestSummary { method: head.method.clone(), version, keeps_alive };
            let switch =
                head.headers.contains_key(header::UPGRADE).then(ProtocolSwitch::connection);
            let response = {
                let pending_response = pin!(busy.serve(*head, switch.clone()));
                busy.response(pending_response).await?
            };
            busy.send(&request, response).await?;
            if let Some(tunnel) = switch.and_then(|switch| switch.take()) {
                return Some(NextState::Switched((Box::new(tunnel), busy.input.take_unread())));
            }
            let now = Instant::now();
            busy.idle_until = now + busy.timeouts.client_idle;
            busy.deadline.set(busy.idle_until.min(now + BUSY_WAIT));
        }
    }

    /// Waits for the next request. Returns `None` if the connection ends.
    async fn next(
        &mut self,
        mut stopped: Pin<&mut impl Future<Output = ()>>,
    ) -> Option<Result<Box<RequestHead>, NoRequest>> {
        let mut has_begun = false;
        poll_fn(|context| {
            if !self.writer.is_queued() && ready!(self.poll_last_response(context)).is_none() {
                return Poll::Ready(None);
            }
            let read = self.input.poll_head(context, &mut self.heads, &self.limits);
            if let Poll::Ready(read) = read {
                return Poll::Ready(read.map(|read| read.map_err(NoRequest::Refused)));
            }
            if !has_begun && self.input.is_in_head() {
                has_begun = true;
                self.deadline.set(Instant::now() + self.timeouts.header);
            }
            // Skip the poll if the proxy is running and this task's waker is registered.
            let has_waker =
                self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
            if !has_waker || self.stop.is_cancelled() {
                if stopped.as_mut().poll(context).is_ready() {
                    return Poll::Ready(None);
                }
                self.waker = Some(context.waker().clone());
            }
            ready!(self.deadline.poll(context));
            if has_begun {
                self.worker.counters.count(CounterId::Malformed);
                self.log_broken(&SlowHead);
                return Poll::Ready(None);
            }
            let is_quiet = Instant::now() < self.idle_until;
            Poll::Ready(is_quiet.then_some(Err(NoRequest::Quiet(self.idle_until))))
        })
        .await
    }

    /// Writes the rest of the previous response. Ready with `None` if that fails.
    fn poll_last_response(&self, context: &mut Context<'_>) -> Poll<Option<()>> {
        let written = ready!(self.writer.poll(context));
        Poll::Ready(written.map_err(|error| self.log_broken(&error)).ok())
    }

    fn log_broken(&self, error: &impl Display) {
        debug!(%error, peer = %self.client.address(), "Client connection broke");
    }

    /// Refuses a head that cannot be read, and ends the connection.
    async fn refuse(&self, error: HeadError) -> Option<NextState> {
        self.worker.counters.count(CounterId::Malformed);
        self.log_broken(&error);
        // Discard unsent interim responses of the previous request.
        drop(self.interims.take());
        let refusal = match error {
            HeadError::Malformed => ProxyError::Malformed(BAD_HEAD),
            HeadError::TooLarge => ProxyError::HeadTooLong,
        };
        let response = refusal.response().map(|text| Download::Own(Some(text)));
        let request =
            RequestSummary { method: Method::GET, version: Version::HTTP_11, keeps_alive: false };
        self.send(&request, response).await;
        self.linger().await;
        None
    }

    /// Begins to serve a request.
    fn serve(
        &self,
        head: RequestHead,
        switch: Option<ProtocolSwitch>,
    ) -> impl Future<Output = Response<Download>> + use<> {
        let body = self.input.begin_body(head.length);
        let mut request = Request::new(body.map_or(RequestBody::Empty, RequestBody::Http1));
        *request.method_mut() = head.method;
        *request.uri_mut() = head.target;
        *request.version_mut() = head.version;
        *request.headers_mut() = head.headers;
        // Discard unsent interim responses of the previous request.
        drop(self.interims.take());
        let interims = InterimSender::Connection(self.interims.clone());
        let link = ClientLink {
            ambiguity: head.ambiguity,
            presence: self.input.presence(),
            may_be_reset: false,
            // A client of HTTP/1.0 must not get interim responses (RFC 9110, 15.2).
            interims: Some(interims).filter(|_| head.version == Version::HTTP_11),
            switch,
        };
        serve(Rc::clone(self.worker), Rc::clone(&self.client), request, link)
    }

    /// Waits for a response, and writes interim ones. Returns `None` if the client disconnects
    /// first.
    async fn response(
        &self,
        mut pending_response: Pin<&mut impl Future<Output = Response<Download>>>,
    ) -> Option<Response<Download>> {
        poll_fn(|context| {
            if let Poll::Ready(response) = pending_response.as_mut().poll(context) {
                return Poll::Ready(Some(response));
            }
            let written = self.interims.poll_write(context, &mut *self.input.stream.borrow_mut());
            if ready!(written).is_err() {
                return Poll::Ready(None);
            }
            self.input.poll_disconnect(context).map(|()| None)
        })
        .await
    }

    /// Sends a response. Returns `None` if it was the last one.
    async fn send(&self, request: &RequestSummary, mut response: Response<Download>) -> Option<()> {
        let keeps_alive = self.add_connection_headers(request, &mut response);
        let (head, body) = response.into_parts();
        // Only the wait for the next request finishes a queued response, so queue only if another
        // request may follow.
        let may_queue = keeps_alive
            && head.status != StatusCode::SWITCHING_PROTOCOLS
            && self.input.is_body_over();
        self.writer.begin(may_queue, |message| {
            message.buffer().extend_from_slice(&self.interims.take());
            message.begin_response(&request.method, head, body);
        });
        poll_fn(|context| self.poll_send(context, request)).await?;
        let is_body_over = poll_fn(|context| self.input.poll_body_end(context)).await;
        if keeps_alive && is_body_over {
            return Some(());
        }
        let shut_down = poll_fn(|context| {
            Pin::new(&mut *self.input.stream.borrow_mut()).poll_shutdown(context)
        });
        // The connection ends in any case.
        drop(shut_down.await);
        if !is_body_over {
            self.linger().await;
        }
        None
    }

    /// Reads on for a moment after the last response. Closing a socket with unread bytes would
    /// reset it, and the client might lose the response.
    async fn linger(&self) {
        let mut left = LINGER_BYTES;
        let discarded = poll_fn(|context| self.input.poll_discard(context, &mut left));
        drop(timeout(LINGER_WAIT, discarded).await);
    }

    /// Adds the headers that each response has. Returns true if another request may follow it.
    fn add_connection_headers(
        &self,
        request: &RequestSummary,
        response: &mut Response<Download>,
    ) -> bool {
        *response.version_mut() = request.version;
        let is_http10 = request.version == Version::HTTP_10;
        // HTTP/1.0 has no chunks, so that the end of the connection ends the body.
        let has_end = !is_http10 || response.body().size_hint().exact().is_some();
        let has_switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        if !headers.contains_key(header::DATE) {
            headers.insert(header::DATE, self.worker.date.now());
        }
        if has_switched {
            return true;
        }
        let keeps_alive = request.keeps_alive && has_end && keeps_alive(Version::HTTP_11, headers);
        if !keeps_alive || is_http10 {
            let option = if keeps_alive { "keep-alive" } else { "close" };
            headers.insert(header::CONNECTION, HeaderValue::from_static(option));
        }
        keeps_alive
    }

    /// Writes the response, or queues it. Ready with `None` if it cannot be written to its end.
    fn poll_send(&self, context: &mut Context<'_>, request: &RequestSummary) -> Poll<Option<()>> {
        match self.writer.poll_or_queue(context) {
            Poll::Ready(Ok(())) => return Poll::Ready(Some(())),
            Poll::Ready(Err(error)) => {
                self.log_broken(&error);
                if request.version == Version::HTTP_10 {
                    // Reset the connection, because a clean close would mean that the response is
                    // complete. If this fails, there is no other way to tell the client.
                    let stream = self.input.stream.borrow();
                    let socket = SockRef::from(BufferedSocket::of(&stream));
                    drop(socket.set_linger(Some(Duration::ZERO)));
                }
                return Poll::Ready(None);
            }
            Poll::Pending => {}
        }
        self.input.poll_disconnect(context).map(|()| None)
    }
}

/// The reason why a head that is not valid HTTP/1.1 is refused.
const BAD_HEAD: &str = "the request head is malformed: end each line with CR LF, send each header as `name: value` on one line, and leave spaces and control characters out of the target";
