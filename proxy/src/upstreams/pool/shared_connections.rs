//! One worker's HTTP/2 connections to one task.
//!
//! A request takes a *slot* on the first connection that has capacity, so that the other
//! connections become idle and close. A new connection is opened if all are full or about to end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::Response;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::messages::client_body::upload::Upload;
use crate::messages::http2_streams::StreamBody;
use crate::messages::task_request::TaskRequest;
use crate::upstreams::pool::http2::{Http2Connection, Http2Error, Http2Request};

/// The concurrent requests on one connection. Servers commonly allow this many, so no request has
/// to wait for a stream (RFC 9113, 6.5.2).
pub(crate) const STREAMS_MAX: usize = 100;
/// Connections to one task: 3,200 requests at a time for each worker, after which they share.
const CONNECTIONS_MAX: usize = 32;
/// How long an idle connection stays open. Longer than in HTTP/1.1, because a close cannot lose a
/// request: the server's GOAWAY says which requests it has not processed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// One worker's connections to one task.
#[derive(Default)]
pub(crate) struct SharedConnections {
    /// How many requests the latest connection could carry, if that is known. The next one begins
    /// with it, until the task says more.
    learned_limit: Rc<Cell<Option<usize>>>,
    all: RefCell<Vec<Rc<SharedConnection>>>,
    /// One request opens a connection, and those that come meanwhile wait for it. Held while it is
    /// opened.
    pub(crate) opening: Mutex<()>,
    /// How often that failed.
    pub(crate) failures: Cell<u64>,
}

struct SharedConnection {
    connection: Http2Connection,
    learned_limit: Rc<Cell<Option<usize>>>,
    streams: Cell<usize>,
    /// The most requests to send at a time.
    max_streams: Cell<usize>,
    /// True once the task has refused one: then its own limit is not all that counts.
    has_refused: Cell<bool>,
    last_used: Cell<Instant>,
}

/// A request's slot on a connection.
pub(crate) struct StreamSlot {
    shared: Rc<SharedConnection>,
}

impl SharedConnections {
    /// Takes a slot, if one is available.
    pub(crate) fn slot(&self) -> Option<StreamSlot> {
        let all = self.all.borrow();
        let usable = all.iter().filter(|shared| shared.connection.is_open());

        if let Some(shared) = usable.clone().find(|shared| shared.has_capacity()) {
            return Some(StreamSlot::on(shared));
        }
        if all.len() < CONNECTIONS_MAX {
            return None;
        }
        // At the connection limit, further requests queue on the least loaded connection.
        usable.min_by_key(|shared| shared.streams.get()).map(StreamSlot::on)
    }

    /// Adds a connection, and takes its first slot.
    pub(crate) fn add(&self, connection: Http2Connection) -> StreamSlot {
        let shared = Rc::new(SharedConnection {
            connection,
            learned_limit: Rc::clone(&self.learned_limit),
            streams: Cell::new(0),
            max_streams: Cell::new(self.learned_limit.get().unwrap_or(STREAMS_MAX)),
            has_refused: Cell::new(false),
            last_used: Cell::new(Instant::now()),
        });
        let slot = StreamSlot::on(&shared);
        self.all.borrow_mut().push(shared);
        slot
    }

    /// Drops connections that are closed or idle for too long. Returns the latest use of the
    /// others, if any remain.
    pub(crate) fn sweep(&self, now: Instant) -> Option<Instant> {
        let mut all = self.all.borrow_mut();
        all.retain(|shared| {
            shared.connection.is_open()
                && (shared.streams.get() > 0 || now < shared.last_used.get() + IDLE_MAX)
        });
        all.iter()
            .map(|shared| if shared.streams.get() > 0 { now } else { shared.last_used.get() })
            .max()
    }

    /// Drops all connections. A busy one closes after its last request.
    pub(crate) fn clear(&self) {
        self.all.borrow_mut().clear();
    }
}

impl SharedConnection {
    fn has_capacity(&self) -> bool {
        self.streams.get() < self.max_streams.get() && self.connection.has_capacity()
    }

    /// Notes that the task has answered, and so has said how many requests it allows.
    fn record_response(&self) {
        // A closing connection allows no streams, so it does not show the task's limit.
        if !self.has_refused.get() && self.connection.is_open() {
            self.max_streams.set(STREAMS_MAX);
            self.learned_limit.set(Some(self.connection.streams_max().clamp(1, STREAMS_MAX)));
        }
    }

    /// Records a refused stream, and lowers the limit to one below the current number.
    fn record_refusal(&self) {
        let max_streams = self.streams.get().saturating_sub(1).clamp(1, self.max_streams.get());
        self.has_refused.set(true);
        self.max_streams.set(max_streams);
        self.learned_limit.set(Some(max_streams));
    }
}

impl StreamSlot {
    fn on(shared: &Rc<SharedConnection>) -> Self {
        shared.streams.set(shared.streams.get() + 1);
        Self { shared: Rc::clone(shared) }
    }

    /// Waits until the task allows another request.
    pub(crate) fn poll_capacity(&self, context: &Context<'_>) -> Poll<Result<(), Http2Error>> {
        self.shared.connection.poll_capacity(context)
    }

    /// Begins to send a request. Call this as soon as there is capacity.
    pub(crate) fn send(&self, request: TaskRequest<'_, Upload>) -> Http2Request {
        self.shared.connection.send(request)
    }

    /// Waits for the head of the response.
    pub(crate) fn poll_response(
        &self,
        context: &mut Context<'_>,
        sent: &mut Http2Request,
    ) -> Poll<Result<Response<StreamBody>, Http2Error>> {
        let response = ready!(sent.poll_response(context));
        match &response {
            Ok(_) => self.shared.record_response(),
            Err(error) if error.is_refusal() => self.shared.record_refusal(),
            Err(_) => {}
        }
        Poll::Ready(response)
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let left = self.shared.streams.get() - 1;
        self.shared.streams.set(left);
        if left == 0 {
            self.shared.last_used.set(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_upstream::dial::Io;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::either::Either;

    use super::*;
    use crate::config::limits::ProxyLimits;
    use crate::upstreams::pool::http2::limits;

    #[tokio::test]
    async fn a_new_connection_begins_with_the_room_of_the_last_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = async || {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            Http2Connection::new(
                Io::Left(Either::Left(client).into()),
                limits(&ProxyLimits::default()),
            )
        };
        let shared = SharedConnections::default();
        // The drivers are not running, so the task says nothing.
        let (connection, _first) = connect().await;
        let mut slots = vec![shared.add(connection)];
        slots.extend((1..7).map(|_| shared.slot().unwrap()));
        // It takes four of seven.
        for _ in 0..3 {
            slots.pop().unwrap().shared.record_refusal();
        }
        assert!(shared.slot().is_none(), "four are under way");
        let (connection, _second) = connect().await;
        let mut others = vec![shared.add(connection)];
        others.extend((1..4).map(|_| shared.slot().unwrap()));
        assert!(shared.slot().is_none(), "the second one takes no more either");
        others[0].shared.record_response();
        assert!(shared.slot().is_some(), "it has said what it allows");
    }
}
