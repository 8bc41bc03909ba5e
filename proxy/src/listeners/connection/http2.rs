//! A connection of HTTP/2: its requests, side by side, and what a client may do wrong before it is
//! ended.
//!
//! # Limits
//!
//! - A stream beyond the listener's `http2_streams` is refused.
//! - A head beyond `limits.header_bytes` or `limits.headers` gets a 431, and the connection stays
//!   open.
//! - A stream with `"`, `<`, `>` or a backtick in its `:path` is reset.
//! - The connection closes if a head is incomplete after `timeouts.header`, even within a frame, if
//!   no request comes for `timeouts.client_idle`, or if the client does not answer a ping.
//! - It also closes after a flood of resets, or of frames without content: settings, pings,
//!   priorities, continuations and empty data. `mandoline_proxy_floods` counts that.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use mandoline_http2::connection::{Connection, ConnectionLimits};
use mandoline_http2::event::{ConnectionError, Event};
use mandoline_http2::frame::ErrorCode;
use mandoline_http2::head::Http2RequestHead;
use tokio::time::Instant;
use tracing::debug;

use crate::config::listener::Http2Limits;
use crate::config::timeouts::Timeouts;
use crate::identity::client::ClientInfo;
use crate::listeners::connection::ClientConnection;
use crate::listeners::connection::http2_request::{RequestContext, answer};
use crate::listeners::connection::stream_admission::Usher;
use crate::messages::client_stream::ClientStream;
use crate::messages::deadline::Deadline;
use crate::messages::http2_streams::{Failure, Inbox, StreamHandle, Streams, say_goodbye};
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;

/// Serves requests side by side.
pub(super) async fn serve_http2(connection: ClientConnection<'_>, limits: Http2Limits) {
    let ClientConnection { worker, stream, peer, stop } = connection;
    let Some(stream) = Rc::into_inner(stream) else { return };
    let setup = worker.setup();
    let timeouts = setup.config.timeouts;
    let header_bytes = setup.config.limits.header_bytes;
    drop(setup);
    let client = Rc::new(ClientInfo::new(&peer));
    let context = RequestContext::new(worker, &client, &timeouts, stop);
    let mut driver = Http2Driver {
        io: stream.into_inner(),
        streams: Streams::new(Connection::server(ConnectionLimits {
            header_bytes,
            stream_window: limits.stream_window,
            connection_window: limits.connection_window,
            streams: limits.streams,
        })),
        received: BytesMut::new(),
        context: Rc::new(context),
        usher: Usher::new(Instant::now()),
        timeouts,
        life: Life::new(Instant::now()),
    };
    let mut stopped = pin!(stop.cancelled());
    let ended = poll_fn(|context| driver.poll(context, stopped.as_mut())).await;
    let failure = match ended {
        Ok(()) => Failure::Closed,
        Err(end) => {
            if let Some(what) = end.count() {
                worker.counters.count(what);
            }
            debug!(error = %end, peer = %client.address(), "Client connection broke");
            if let Http2End::Failure(failure) = end { failure } else { Failure::Closed }
        }
    };
    say_goodbye(&driver.streams, failure, driver.io).await;
}

/// The reasons why a connection is ended.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Http2End {
    #[error(transparent)]
    Failure(#[from] Failure),
    /// The client began something and did not go on.
    #[error("{SlowHead}")]
    Slow,
    /// The client does not answer a ping.
    #[error("the client does not answer")]
    Gone,
}

impl From<ConnectionError> for Http2End {
    fn from(error: ConnectionError) -> Self {
        Self::Failure(error.into())
    }
}

impl Http2End {
    /// Says what to count where a client broke the rules.
    const fn count(self) -> Option<CounterId> {
        match self {
            Self::Failure(Failure::Protocol(ConnectionError(ErrorCode::ENHANCE_YOUR_CALM))) => {
                Some(CounterId::Floods)
            }
            Self::Slow | Self::Failure(Failure::Protocol(_)) => Some(CounterId::Malformed),
            Self::Gone | Self::Failure(_) => None,
        }
    }
}

/// Reads and writes the client's socket.
struct Http2Driver {
    io: ClientStream,
    streams: Rc<RefCell<Streams>>,
    received: BytesMut,
    context: Rc<RequestContext>,
    usher: Rc<Usher>,
    timeouts: Timeouts,
    life: Life,
}

/// The state for a connection's timeouts. A *tick* is the periodic check for activity.
struct Life {
    /// Set while a head is incomplete: the number of heads before it.
    partial_head: Option<u32>,
    head_deadline: Deadline,
    tick: Deadline,
    /// The last tick that found a request.
    busy: Instant,
    /// The last tick that found that the client had sent bytes.
    heard: Instant,
    /// True if the client has sent bytes since the last tick.
    has_read: bool,
    /// The number of heads at the last tick.
    heads: u32,
    is_asked: bool,
    /// Set once the proxy has sent GOAWAY.
    ends: Option<Instant>,
    counted: Instant,
}

impl Life {
    const fn new(now: Instant) -> Self {
        Self {
            partial_head: None,
            head_deadline: Deadline::new(now),
            tick: Deadline::new(now),
            busy: now,
            heard: now,
            has_read: false,
            heads: 0,
            is_asked: false,
            ends: None,
            counted: now,
        }
    }
}

impl Http2Driver {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        mut stopped: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<Result<(), Http2End>> {
        let streams = Rc::clone(&self.streams);
        loop {
            let streams = &mut *streams.borrow_mut();
            if self.life.ends.is_none() && stopped.as_mut().poll(context).is_ready() {
                self.leave(streams);
            }
            let is_over = streams.connection.is_leaving() && streams.inboxes.is_empty();
            if streams.poll_write(context, &mut self.io)? && is_over {
                return Poll::Ready(Ok(()));
            }
            if streams.connection.output().len() > UNREAD_MAX {
                // The socket wakes this task when the client reads on.
                return Poll::Pending;
            }
            let Poll::Ready(read) = streams.poll_read(context, &mut self.io, &mut self.received)
            else {
                return self.poll_quiet(context, streams);
            };
            read?;
            self.life.has_read = true;
            let now = Instant::now();
            while let Some(event) = streams.connection.read(&mut self.received)? {
                match event {
                    Event::Request { id, head, is_end } => {
                        self.begin(streams, now, id, head, is_end);
                    }
                    event => streams.take_in(event),
                }
            }
            let empty = streams.connection.empty_frames();
            if *empty >= EMPTY_MAX {
                if now < self.life.counted + EMPTY_WITHIN {
                    return Poll::Ready(Err(ConnectionError(ErrorCode::ENHANCE_YOUR_CALM).into()));
                }
                *empty = 0;
                self.life.counted = now;
            }
        }
    }

    /// Begins a request, when it is its turn.
    fn begin(
        &self,
        streams: &mut Streams,
        now: Instant,
        id: u32,
        head: Option<Box<Http2RequestHead>>,
        is_end: bool,
    ) {
        let token = streams.inboxes.insert(Inbox::of_request(is_end));
        streams.connection.accept(id, token);
        let stream = Rc::new(StreamHandle { streams: Rc::clone(&self.streams), token, id });
        let may_be_reset = streams.connection.resets() > RESETS_USUAL;
        let context = Rc::clone(&self.context);
        self.usher.admit(now, async move {
            let Some(head) = head else {
                let (head, _) = ProxyError::HeadTooLong.response().into_parts();
                return stream.respond(head.status, &head.headers, true);
            };
            // Boxed, since the runtime copies a new task several times, and this is by far its
            // largest part.
            Box::pin(answer(&context, stream, *head, is_end, may_be_reset)).await;
        });
    }

    /// Asks the client to send no more requests.
    fn leave(&mut self, streams: &mut Streams) {
        streams.connection.leave_gently();
        self.life.ends = Some(Instant::now() + self.timeouts.header);
    }

    /// Looks at the clock, while nothing comes.
    fn poll_quiet(
        &mut self,
        context: &mut Context<'_>,
        streams: &mut Streams,
    ) -> Poll<Result<(), Http2End>> {
        let heads = streams.connection.heads();
        if streams.connection.is_in_head(&self.received) {
            // Another head has a time of its own.
            if self.life.partial_head.replace(heads) != Some(heads) {
                self.life.head_deadline.set(Instant::now() + self.timeouts.header);
            }
            ready!(self.life.head_deadline.poll(context));
            return Poll::Ready(Err(Http2End::Slow));
        }
        self.life.partial_head = None;
        while self.life.tick.poll(context).is_ready() {
            let now = Instant::now();
            if std::mem::take(&mut self.life.has_read) {
                self.life.heard = now;
                self.life.is_asked = false;
            } else if self.received.is_empty() {
                // An idle connection needs no memory for reading.
                self.received = BytesMut::new();
            }
            if std::mem::replace(&mut self.life.heads, heads) != heads
                || !streams.inboxes.is_empty()
            {
                self.life.busy = now;
            }
            let is_idle = streams.inboxes.is_empty();
            if is_idle && self.life.ends.is_some_and(|ends| ends <= now) {
                return Poll::Ready(Ok(()));
            }
            if self.life.ends.is_none() && now >= self.life.busy + self.timeouts.client_idle {
                self.leave(streams);
            }
            if self.life.is_asked && now >= self.life.heard + PING_EVERY + PONG_WAIT {
                return Poll::Ready(Err(Http2End::Gone));
            }
            if !self.life.is_asked && now >= self.life.heard + PING_EVERY {
                self.life.is_asked = true;
                streams.connection.ping();
            }
            let tick = (self.timeouts.client_idle / 8).min(TICK_MAX);
            self.life.tick.set(now + tick);
        }
        // What the clock made the connection say.
        if !streams.connection.output().is_empty() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// The bytes that a client may leave unread before the proxy reads no more of it. Otherwise it
/// could fill the memory with answers.
const UNREAD_MAX: usize = 256 << 10;
/// How often a silent client is asked whether it is still there, and how long it may take to say
/// so.
const PING_EVERY: Duration = Duration::from_secs(30);
const PONG_WAIT: Duration = Duration::from_secs(20);
/// How often a connection looks at the clock, at least.
const TICK_MAX: Duration = Duration::from_secs(5);
/// From so many on the client's requests wait for a moment, whether they are reset right away.
const RESETS_USUAL: u32 = 8;
/// Frames that carry nothing, in one second. Measuring a path's bandwidth takes a ping in each
/// round trip, on a LAN thousands a second.
const EMPTY_MAX: u32 = 10_000;
const EMPTY_WITHIN: Duration = Duration::from_secs(1);
