//! A client's HTTP/2 connection: its concurrent requests, its timeouts, and its limits against
//! abuse.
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
use mandoline_http2::frame::{ErrorCode, StreamId};
use mandoline_http2::head::Http2RequestHead;
use tokio::time::Instant;
use tracing::debug;

use crate::config::listener::Http2Limits;
use crate::config::timeouts::Timeouts;
use crate::identity::client::ClientInfo;
use crate::listeners::connection::http2_request::{RequestContext, serve_stream};
use crate::listeners::connection::stream_admission::StreamAdmission;
use crate::listeners::connection::{ClientConnection, SlowHead};
use crate::messages::client_stream::ClientStream;
use crate::messages::deadline::Deadline;
use crate::messages::http2_streams::{Failure, Inbox, StreamHandle, Streams, close_connection};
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
        admission: StreamAdmission::new(Instant::now()),
        streams_max: limits.streams as usize,
        timeouts,
        timers: ConnectionTimers::new(Instant::now()),
    };

    let mut stopped = pin!(stop.cancelled());
    let ended = poll_fn(|context| driver.poll(context, stopped.as_mut())).await;
    let failure = match ended {
        Ok(()) => Failure::Closed,
        Err(end) => {
            if let Some(what) = end.count() {
                worker.counters.count(what);
            }
            if matches!(end.count(), Some(CounterId::Floods)) {
                // Hundreds of reset requests may be waiting. The client reconnects at once, so on a
                // busy worker the queues of its former connections would pile up.
                driver.admission.discard_waiting();
            }
            debug!(error = %end, peer = %client.address(), "Client connection broke");
            if let Http2End::Failure(failure) = end { failure } else { Failure::Closed }
        }
    };
    close_connection(&driver.streams, failure, driver.io).await;
}

/// The reasons why a connection is ended.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Http2End {
    #[error(transparent)]
    Failure(#[from] Failure),
    /// The client did not finish a head in time.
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
    /// Returns the counter for a client that broke the rules.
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
    admission: Rc<StreamAdmission>,
    /// The most streams that the client may have open.
    streams_max: usize,
    timeouts: Timeouts,
    timers: ConnectionTimers,
}

/// The state for a connection's timeouts. A *tick* is the periodic check for activity.
struct ConnectionTimers {
    /// Set while a head is incomplete: the number of heads before it.
    partial_head: Option<u32>,
    head_deadline: Deadline,
    tick: Deadline,
    /// The last tick that found a request.
    last_busy: Instant,
    /// The last tick that found that the client had sent bytes.
    last_read: Instant,
    /// True if the client has sent bytes since the last tick.
    has_read: bool,
    /// The number of heads at the last tick.
    heads: u32,
    awaits_pong: bool,
    /// Set once the proxy has sent GOAWAY.
    close_at: Option<Instant>,
    empty_frames_since: Instant,
}

impl ConnectionTimers {
    const fn new(now: Instant) -> Self {
        Self {
            partial_head: None,
            head_deadline: Deadline::new(now),
            tick: Deadline::new(now),
            last_busy: now,
            last_read: now,
            has_read: false,
            heads: 0,
            awaits_pong: false,
            close_at: None,
            empty_frames_since: now,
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
            if self.timers.close_at.is_none() && stopped.as_mut().poll(context).is_ready() {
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
            if self.admission.waiting() > self.streams_max {
                // A stream that is reset frees its place, but its request stays in the queue. So a
                // client could send faster than its requests begin. Each round shortens the queue.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            let Poll::Ready(read) = streams.poll_read(context, &mut self.io, &mut self.received)
            else {
                return self.poll_quiet(context, streams);
            };
            read?;
            self.timers.has_read = true;
            let now = Instant::now();
            while let Some(event) = streams.connection.read(&mut self.received)? {
                match event {
                    Event::Request { id, head, is_end } => {
                        self.begin(streams, now, id, head, is_end);
                    }
                    event => streams.dispatch(event),
                }
            }
            self.check_empty_frames(streams, now)?;
        }
    }

    /// Fails if the client floods the connection with frames without content.
    fn check_empty_frames(&mut self, streams: &mut Streams, now: Instant) -> Result<(), Http2End> {
        let empty = streams.connection.empty_frames();
        if *empty >= EMPTY_MAX {
            if now < self.timers.empty_frames_since + EMPTY_WITHIN {
                return Err(ConnectionError(ErrorCode::ENHANCE_YOUR_CALM).into());
            }
            *empty = 0;
            self.timers.empty_frames_since = now;
        }
        Ok(())
    }

    /// Begins a request, when it is its turn.
    fn begin(
        &self,
        streams: &mut Streams,
        now: Instant,
        id: StreamId,
        head: Option<Box<Http2RequestHead>>,
        is_end: bool,
    ) {
        let token = streams.inboxes.insert(Inbox::of_request(is_end));
        streams.connection.accept(id, token);
        let stream = Rc::new(StreamHandle { streams: Rc::clone(&self.streams), token, id });
        let may_be_reset = streams.connection.resets() > RESETS_USUAL;
        let context = Rc::clone(&self.context);
        self.admission.admit(now, async move {
            let Some(head) = head else {
                let (head, _) = ProxyError::HeadTooLong.response().into_parts();
                return stream.respond(head.status, &head.headers, true);
            };
            // Boxed, since the runtime copies a new task several times, and this is by far its
            // largest part.
            Box::pin(serve_stream(&context, stream, *head, is_end, may_be_reset)).await;
        });
    }

    /// Asks the client to send no more requests.
    fn leave(&mut self, streams: &mut Streams) {
        streams.connection.graceful_shutdown();
        self.timers.close_at = Some(Instant::now() + self.timeouts.header);
    }

    /// Records whether the client has sent bytes or had requests since the last tick.
    fn record_activity(&mut self, streams: &Streams, now: Instant) {
        let heads = streams.connection.heads();
        if std::mem::take(&mut self.timers.has_read) {
            self.timers.last_read = now;
            self.timers.awaits_pong = false;
        } else if self.received.is_empty() {
            // An idle connection needs no memory for reading.
            self.received = BytesMut::new();
        }
        if std::mem::replace(&mut self.timers.heads, heads) != heads || !streams.inboxes.is_empty()
        {
            self.timers.last_busy = now;
        }
    }

    /// Checks the timeouts while there is nothing to read.
    fn poll_quiet(
        &mut self,
        context: &mut Context<'_>,
        streams: &mut Streams,
    ) -> Poll<Result<(), Http2End>> {
        let heads = streams.connection.heads();
        if streams.connection.is_in_head(&self.received) {
            // Each head gets its own timeout.
            if self.timers.partial_head.replace(heads) != Some(heads) {
                self.timers.head_deadline.set(Instant::now() + self.timeouts.header);
            }
            ready!(self.timers.head_deadline.poll(context));
            return Poll::Ready(Err(Http2End::Slow));
        }
        self.timers.partial_head = None;

        while self.timers.tick.poll(context).is_ready() {
            let now = Instant::now();
            self.record_activity(streams, now);

            let is_idle = streams.inboxes.is_empty();
            if is_idle && self.timers.close_at.is_some_and(|close_at| close_at <= now) {
                return Poll::Ready(Ok(()));
            }
            if self.timers.close_at.is_none()
                && now >= self.timers.last_busy + self.timeouts.client_idle
            {
                self.leave(streams);
            }

            if self.timers.awaits_pong && now >= self.timers.last_read + PING_EVERY + PONG_WAIT {
                return Poll::Ready(Err(Http2End::Gone));
            }
            if !self.timers.awaits_pong && now >= self.timers.last_read + PING_EVERY {
                self.timers.awaits_pong = true;
                streams.connection.ping();
            }
            let tick = (self.timeouts.client_idle / 8).min(TICK_MAX);
            self.timers.tick.set(now + tick);
        }
        // A tick may have queued a ping or a GOAWAY.
        if !streams.connection.output().is_empty() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// The bytes that a client may leave unread before the proxy reads no more of it. Otherwise it
/// could fill the memory with responses.
const UNREAD_MAX: usize = 256 << 10;
/// The interval of pings to a silent client, and the timeout for its reply.
const PING_EVERY: Duration = Duration::from_secs(30);
const PONG_WAIT: Duration = Duration::from_secs(20);
/// The longest interval between ticks.
const TICK_MAX: Duration = Duration::from_secs(5);
/// After more resets than this, the client's requests yield once before they start, in case their
/// reset follows at once.
const RESETS_USUAL: u32 = 8;
/// Frames that carry nothing, in one second. Measuring a path's bandwidth takes a ping in each
/// round trip, on a LAN thousands a second.
const EMPTY_MAX: u32 = 10_000;
const EMPTY_WITHIN: Duration = Duration::from_secs(1);
