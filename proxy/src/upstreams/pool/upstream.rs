//! One task, gateway or server, as one worker knows it: its connections, and a request's hold on
//! one of them.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::HeaderValue;
use http::{HeaderMap, Method, Response};
use http_body::{Frame, SizeHint};
use mandoline::http::verdict;
use mandoline::{Call, RequestCounter, RequestUnderWay, Verdict};
use mandoline_core::model::task::{Address, Task};
use mandoline_http1::body::BodyReader;
use mandoline_http1::head::ResponseHead;
use mandoline_upstream::cut::Cut;
use mandoline_upstream::demanded_tls::DemandedTls;
use mandoline_upstream::dial::{ConnectError, HttpVersion, Io};
use mandoline_upstream::tls::UpstreamTls;
use mandoline_upstream::transport::{Endpoint, UpstreamProtocol, UpstreamTransport};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::limits::task_queue::TaskQueue;
use crate::messages::client_body::upload::Upload;
use crate::messages::http2_streams::StreamBody;
use crate::messages::task_request::TaskRequest;
use crate::metrics::counters::{TaskCounterId, TaskCounters};
use crate::upstreams::pool::fate::Fate;
use crate::upstreams::pool::http1::{Http1Connection, Http1Error};
use crate::upstreams::pool::http2::{Http2Error, Http2Request};
use crate::upstreams::pool::shared_connections::{SharedConnections, StreamSlot};

/// One task, gateway or server, as one worker knows it.
pub(crate) struct Upstream {
    /// The task; none for a gateway.
    pub(crate) task: Option<Arc<Task>>,
    /// The task's name; empty for a gateway.
    pub(crate) name: HeaderValue,
    pub(crate) endpoint: Endpoint,
    pub(crate) transport: Rc<UpstreamTransport>,
    demanded_tls: Option<Box<DemandedTls>>,
    // Oldest first.
    idle: RefCell<Vec<Idle>>,
    pub(crate) shared: SharedConnections,
    // The version negotiated by ALPN, once it is known.
    pub(crate) negotiated: Cell<Option<HttpVersion>>,
    // Handles to abort the open connections. Some may belong to closed ones.
    cuts: RefCell<Vec<Weak<Cut>>>,
    last_used: Cell<Instant>,
    // A connection that is pooled counts as idle since the last `sweep`, because reading the clock
    // would cost more than pooling it.
    last_sweep: Cell<Instant>,
    limit: usize,
    /// Held by the request that looks whether the task accepts connections again.
    pub(crate) probe_lock: Mutex<()>,
    pub(crate) counters: Arc<TaskCounters>,
    /// Its requests over all workers, once somebody counts them.
    pub(crate) queue: OnceCell<Arc<TaskQueue>>,
    /// This worker's requests there, for the task's agent.
    pub(crate) requests: OnceCell<Option<RequestCounter>>,
}

struct Idle {
    connection: Box<Http1Connection>,
    since: Instant,
}

/// A request's hold on a connection.
pub(crate) struct Checkout {
    pub(crate) sender: Sender,
    pub(crate) upstream: Rc<Upstream>,
    /// Whether it has carried a request before: if so, the task may be closing it at this moment.
    pub(crate) reused: bool,
    /// The call that gets its verdict from the trailers, if the head has no status.
    pub(crate) pending_call: Option<Call>,
    /// The deadline for the rest of the response.
    pub(crate) until: Option<Instant>,
    pub(crate) under_way: Option<ResponseGuard>,
}

/// Makes the stops of this proxy and of the task's agent wait, for as long as it lives.
pub(crate) struct ResponseGuard {
    pub(super) _worker: Rc<()>,
    pub(super) _task: Option<RequestUnderWay>,
}

/// How a request is sent.
pub(crate) enum Sender {
    /// On a connection that carries only this request.
    Http1(Box<Http1Connection>),
    /// On a shared connection.
    Http2(StreamSlot),
}

/// A request that was sent, until the head of its response comes.
pub(crate) enum SentRequest {
    Http1,
    Http2(Http2Request),
}

/// A task's response, boxed so that the dozen futures on its way do not copy it.
pub(crate) type TaskResponse = Box<Response<ResponseBody>>;

/// The body of a task's response. [`Checkout::poll_frame`] reads it.
pub(crate) enum ResponseBody {
    Http1(BodyReader),
    Http2(StreamBody),
}

impl ResponseBody {
    /// Returns true if nothing is left to read.
    pub(crate) fn is_over(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_over(),
            Self::Http2(body) => body.is_over(),
        }
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.left().map_or_else(SizeHint::default, SizeHint::with_exact),
            Self::Http2(body) => body.size_hint(),
        }
    }
}

/// A request got no response, or only a part of one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error(transparent)]
    Http1(#[from] Http1Error),
    #[error(transparent)]
    Http2(#[from] Http2Error),
}

impl ExchangeError {
    /// Returns true if the task has enough requests at the moment.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::Http2(error) if error.is_refusal())
    }
}

impl Upstream {
    pub(crate) fn new(
        task: Option<&Arc<Task>>,
        endpoint: Endpoint,
        transport: &Rc<UpstreamTransport>,
        limit: usize,
        counters: Arc<TaskCounters>,
    ) -> Self {
        let name = task.map_or("", |task| task.info.name.as_str());
        let own = transport.own_certificate.as_ref().zip(task);
        Self {
            task: task.cloned(),
            name: HeaderValue::from_str(name).expect("names fit a header"),
            endpoint,
            transport: Rc::clone(transport),
            demanded_tls: own
                .and_then(|(own, task)| DemandedTls::new(own, &task.info))
                .map(Box::new),
            idle: RefCell::default(),
            shared: SharedConnections::default(),
            negotiated: Cell::new(None),
            cuts: RefCell::default(),
            last_used: Cell::new(Instant::now()),
            last_sweep: Cell::new(Instant::now()),
            limit,
            probe_lock: Mutex::default(),
            counters,
            queue: OnceCell::new(),
            requests: OnceCell::new(),
        }
    }

    /// Returns its address, if it is not a socket of this machine.
    pub(crate) const fn address(&self) -> Option<&Address> {
        match &self.endpoint {
            Endpoint::Tcp(address) => Some(address),
            Endpoint::Unix(_) => None,
        }
    }

    /// Returns the TLS settings for a new connection.
    pub(crate) fn tls(&self) -> Result<Option<Arc<UpstreamTls>>, ConnectError> {
        let Some(demanded) = &self.demanded_tls else { return Ok(self.transport.tls.clone()) };
        let unusable = |why| ConnectError::Tls(self.endpoint.clone(), io::Error::other(why));
        demanded.current().map(Some).map_err(unusable)
    }

    /// Returns true for the gate of a server.
    pub(crate) fn is_gate(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.info.abilities.is_gate)
    }

    /// Returns true for a task with a `Keyed<T>`.
    pub(crate) fn is_keyed(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.info.abilities.is_keyed())
    }

    /// Returns the HTTP version for a request. `protocol` is the route's setting, if it has one.
    pub(crate) fn http_version(
        &self,
        protocol: Option<UpstreamProtocol>,
        is_grpc: bool,
    ) -> HttpVersion {
        match protocol.unwrap_or(self.transport.protocol) {
            UpstreamProtocol::Http1 => HttpVersion::Http1,
            UpstreamProtocol::Http2 => HttpVersion::Http2,
            UpstreamProtocol::Auto if is_grpc => HttpVersion::Http2,
            UpstreamProtocol::Auto if self.transport.tls.is_none() => HttpVersion::Http1,
            // A long body can wait for its key only by `100 Continue`, which HTTP/2 does not show.
            UpstreamProtocol::Auto if self.is_gate() => HttpVersion::Http1,
            UpstreamProtocol::Auto => self.negotiated.get().unwrap_or(HttpVersion::Negotiated),
        }
    }

    /// Takes a pooled connection that is still open. Calls `stale` for each closed one.
    pub(crate) fn take_pooled(
        self: &Rc<Self>,
        version: HttpVersion,
        stale: impl Fn(),
    ) -> Option<Box<Checkout>> {
        if version != HttpVersion::Http1
            && let Some(slot) = self.shared.slot()
        {
            return Some(self.checkout(Sender::Http2(slot), true));
        }
        if version == HttpVersion::Http2 {
            return None;
        }
        let mut idle = self.idle.borrow_mut();
        while let Some(Idle { connection, .. }) = idle.pop() {
            if connection.is_open() {
                return Some(self.checkout(Sender::Http1(connection), true));
            }
            stale();
        }
        None
    }

    pub(crate) fn checkout(self: &Rc<Self>, sender: Sender, reused: bool) -> Box<Checkout> {
        let upstream = Rc::clone(self);
        Box::new(Checkout {
            sender,
            upstream,
            reused,
            pending_call: None,
            until: None,
            under_way: None,
        })
    }

    /// Keeps a connection for the next request, or closes it if there can be none.
    pub(crate) fn keep(&self, mut connection: Box<Http1Connection>) {
        if !connection.is_reusable() {
            return;
        }
        connection.release_buffer();
        let since = self.last_sweep.get();
        self.last_used.set(since);
        let mut idle = self.idle.borrow_mut();
        if idle.len() < self.limit {
            idle.push(Idle { connection, since });
        }
    }

    /// Closes connections that were idle for `idle_for`. If none remain, returns the time of the
    /// last use.
    pub(crate) fn sweep(&self, now: Instant, idle_for: Duration) -> Option<Instant> {
        self.last_sweep.set(now);
        let mut idle = self.idle.borrow_mut();
        let old = idle.partition_point(|idle| idle.since + idle_for <= now);
        idle.drain(..old);
        idle.retain(|idle| idle.connection.is_open());
        if let Some(last_used) = self.shared.sweep(now) {
            self.last_used.set(last_used);
            return None;
        }
        idle.is_empty().then(|| self.last_used.get())
    }

    /// Notes a new connection, which `cut` ends.
    pub(crate) fn opened(&self, cut: &Arc<Cut>) {
        let mut cuts = self.cuts.borrow_mut();
        if cuts.len() == cuts.capacity() {
            // Prune only when the vector is full, which keeps the amortized cost low.
            cuts.retain(|cut| cut.strong_count() > 0);
        }
        cuts.push(Arc::downgrade(cut));
    }

    /// Ends all connections, with all that they carry.
    pub(crate) fn cut(&self) {
        self.close();
        self.cuts.take().iter().filter_map(Weak::upgrade).for_each(|cut| cut.cut());
    }

    /// Closes all connections that carry nothing.
    pub(crate) fn close(&self) {
        self.idle.borrow_mut().clear();
        self.shared.clear();
    }
}

impl Checkout {
    /// Returns true if it is HTTP/2.
    pub(crate) const fn is_shared(&self) -> bool {
        matches!(self.sender, Sender::Http2(_))
    }

    /// Sets whether closing the connection resets it, unless other requests share it.
    pub(crate) fn reset_on_close(&self, resets: bool) {
        if let Sender::Http1(connection) = &self.sender {
            connection.reset_on_close(resets);
        }
    }

    /// Closes the connection without a reset, unless other requests share it.
    pub(crate) fn end_orderly(&self) {
        if let Sender::Http1(connection) = &self.sender {
            connection.end_orderly();
        }
    }

    /// Waits until the connection takes a request. An error says what is known of the request.
    pub(crate) fn poll_capacity(
        &self,
        context: &Context<'_>,
    ) -> Poll<Result<(), (Fate, ExchangeError)>> {
        match &self.sender {
            Sender::Http1(_) => Poll::Ready(Ok(())),
            Sender::Http2(slot) => {
                slot.poll_capacity(context).map_err(|error| (error.fate(), error.into()))
            }
        }
    }

    /// Begins to send a request. Call this as soon as there is capacity.
    pub(crate) fn send(&mut self, request: TaskRequest<'_, Upload>) -> SentRequest {
        match &mut self.sender {
            Sender::Http1(connection) => {
                connection.send(request, self.reused);
                SentRequest::Http1
            }
            Sender::Http2(slot) => SentRequest::Http2(slot.send(request)),
        }
    }

    /// Sends the request, which has this method, and waits for the head of the final response.
    /// Calls `interim` with each response before it, which only HTTP/1.1 shows. An error says what
    /// is known of the request.
    pub(crate) fn poll_response(
        &mut self,
        context: &mut Context<'_>,
        sent: &mut SentRequest,
        method: &Method,
        interim: &mut impl FnMut(ResponseHead),
    ) -> Poll<Result<TaskResponse, (Fate, ExchangeError)>> {
        Poll::Ready(match (&mut self.sender, sent) {
            (Sender::Http1(connection), SentRequest::Http1) => {
                match ready!(connection.poll_response(context, method, interim)) {
                    Ok(response) => Ok(Box::new(response.map(ResponseBody::Http1))),
                    Err(error) => Err((error.fate(), error.into())),
                }
            }
            (Sender::Http2(slot), SentRequest::Http2(request)) => {
                match ready!(slot.poll_response(context, request)) {
                    Ok(response) => Ok(Box::new(response.map(ResponseBody::Http2))),
                    Err(error) => Err((error.fate(), error.into())),
                }
            }
            _ => unreachable!("a request belongs to the connection that it was sent on"),
        })
    }

    /// Waits until a response's body has something to read, and leaves it there. In HTTP/1.1 it
    /// waits for more of a stream while `is_too_little` holds for its data. In HTTP/2 the stream's
    /// window would not allow that.
    pub(crate) fn poll_body(
        &mut self,
        context: &mut Context<'_>,
        body: &ResponseBody,
        is_too_little: fn(&[u8]) -> bool,
    ) -> Poll<Result<(), ExchangeError>> {
        match (&mut self.sender, body) {
            (Sender::Http1(connection), ResponseBody::Http1(body)) => {
                let waits = |bytes: &[u8]| {
                    body.left().is_none() && body.peek(bytes).is_some_and(|it| is_too_little(&it))
                };
                connection.poll_readable(context, waits).map_err(ExchangeError::from)
            }
            (_, ResponseBody::Http2(body)) => {
                body.poll_readable(context).map_err(|error| Http2Error::from(error).into())
            }
            (Sender::Http2(_), ResponseBody::Http1(_)) => {
                unreachable!("a response belongs to the connection that it came on")
            }
        }
    }

    /// Reads more of a response's body.
    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        body: &mut ResponseBody,
    ) -> Poll<Option<Result<Frame<Bytes>, ExchangeError>>> {
        match (&mut self.sender, body) {
            (Sender::Http1(connection), ResponseBody::Http1(body)) => {
                connection.poll_frame(context, body).map_err(ExchangeError::from)
            }
            (_, ResponseBody::Http2(body)) => {
                body.poll_frame(context).map_err(|error| Http2Error::from(error).into())
            }
            (Sender::Http2(_), ResponseBody::Http1(_)) => {
                unreachable!("a response belongs to the connection that it came on")
            }
        }
    }

    /// Returns the socket after a switch to another protocol, with the bytes that came behind the
    /// response.
    pub(crate) fn into_stream(self) -> Option<(Io, Bytes)> {
        match self.sender {
            Sender::Http1(connection) => connection.into_parts(),
            Sender::Http2(_) => None,
        }
    }

    /// Finishes the pending call with the status in the trailers.
    pub(crate) fn record_trailers(&mut self, trailers: &HeaderMap) {
        if let Some(pending_call) = self.pending_call.take() {
            self.record_verdict(pending_call, verdict::of_trailers(trailers));
        }
    }

    /// Finishes the pending call as failed: the response broke off, or had no status.
    pub(crate) fn record_break(&mut self) {
        if let Some(pending_call) = self.pending_call.take() {
            self.record_verdict(pending_call, Verdict::Failed);
        }
    }

    fn record_verdict(&self, pending_call: Call, verdict: Verdict) {
        let has_failed = verdict == Verdict::Failed;
        let what = if has_failed { TaskCounterId::Failed } else { TaskCounterId::Answered };
        self.upstream.counters.count(what);
        pending_call.finish(verdict);
    }
}
