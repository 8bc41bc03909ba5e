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

/// Requests at a time on one connection: what servers commonly allow, so that none waits for leave
/// (RFC 9113, 6.5.2).
pub(crate) const STREAMS_MAX: usize = 100;
/// Connections to one task: 3,200 requests at a time for each worker, after which they share.
const CONNECTIONS_MAX: usize = 32;
/// How long a connection is kept that carries nothing. Longer than one of HTTP/1.1, for its end
/// never catches a request half way: a server that closes says which requests it has not looked at.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// One worker's connections to one task.
#[derive(Default)]
pub(crate) struct SharedConnections {
    /// How many requests the latest connection could carry, if that is known. The next one begins
    /// with it, until the task says more.
    known: Rc<Cell<Option<usize>>>,
    all: RefCell<Vec<Rc<SharedConnection>>>,
    /// One request opens a connection, and those that come meanwhile wait for it. Held while it is
    /// opened.
    pub(crate) opening: Mutex<()>,
    /// How often that failed.
    pub(crate) failures: Cell<u64>,
}

struct SharedConnection {
    connection: Http2Connection,
    known: Rc<Cell<Option<usize>>>,
    streams: Cell<usize>,
    /// The most requests to send at a time.
    most: Cell<usize>,
    /// True once the task has refused one: then its own limit is not all that counts.
    has_refused: Cell<bool>,
    used: Cell<Instant>,
}

/// A request's place on a connection.
pub(crate) struct StreamSlot {
    shared: Rc<SharedConnection>,
}

impl SharedConnections {
    /// Takes a place, if there is one.
    pub(crate) fn slot(&self) -> Option<StreamSlot> {
        let all = self.all.borrow();
        let usable = all.iter().filter(|shared| shared.connection.is_open());
        // With so many connections the rest queues where there is least.
        let is_full = all.len() >= CONNECTIONS_MAX;
        let least = || usable.clone().filter(|_| is_full).min_by_key(|shared| shared.streams.get());
        usable.clone().find(|shared| shared.has_room()).or_else(least).map(StreamSlot::on)
    }

    /// Adds a connection, and takes the first place.
    pub(crate) fn add(&self, connection: Http2Connection) -> StreamSlot {
        let shared = Rc::new(SharedConnection {
            connection,
            known: Rc::clone(&self.known),
            streams: Cell::new(0),
            most: Cell::new(self.known.get().unwrap_or(STREAMS_MAX)),
            has_refused: Cell::new(false),
            used: Cell::new(Instant::now()),
        });
        let slot = StreamSlot::on(&shared);
        self.all.borrow_mut().push(shared);
        slot
    }

    /// Lets go of connections that have ended, or were not used for long. Says when one was used
    /// last, if any is left.
    pub(crate) fn sweep(&self, now: Instant) -> Option<Instant> {
        let mut all = self.all.borrow_mut();
        all.retain(|shared| {
            shared.connection.is_open()
                && (shared.streams.get() > 0 || now < shared.used.get() + IDLE_MAX)
        });
        all.iter()
            .map(|shared| if shared.streams.get() > 0 { now } else { shared.used.get() })
            .max()
    }

    /// Lets go of all. Those that carry something end with that.
    pub(crate) fn clear(&self) {
        self.all.borrow_mut().clear();
    }
}

impl SharedConnection {
    fn has_room(&self) -> bool {
        self.streams.get() < self.most.get() && self.connection.has_room()
    }

    /// Notes that the task has answered, and so has said how many requests it allows.
    fn answered(&self) {
        // One that is about to end allows none.
        if !self.has_refused.get() && self.connection.is_open() {
            self.most.set(STREAMS_MAX);
            self.known.set(Some(self.connection.streams_max().clamp(1, STREAMS_MAX)));
        }
    }

    /// Notes that the task has enough on this connection: one less is what it can do.
    fn refused(&self) {
        let most = self.streams.get().saturating_sub(1).clamp(1, self.most.get());
        self.has_refused.set(true);
        self.most.set(most);
        self.known.set(Some(most));
    }
}

impl StreamSlot {
    fn on(shared: &Rc<SharedConnection>) -> Self {
        shared.streams.set(shared.streams.get() + 1);
        Self { shared: Rc::clone(shared) }
    }

    /// Waits until the task allows another request.
    pub(crate) fn poll_room(&self, context: &Context<'_>) -> Poll<Result<(), Http2Error>> {
        self.shared.connection.poll_room(context)
    }

    /// Begins to send a request. Call this as soon as there is room.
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
            Ok(_) => self.shared.answered(),
            Err(error) if error.is_refusal() => self.shared.refused(),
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
            self.shared.used.set(Instant::now());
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
            slots.pop().unwrap().shared.refused();
        }
        assert!(shared.slot().is_none(), "four are under way");
        let (connection, _second) = connect().await;
        let mut others = vec![shared.add(connection)];
        others.extend((1..4).map(|_| shared.slot().unwrap()));
        assert!(shared.slot().is_none(), "the second one takes no more either");
        others[0].shared.answered();
        assert!(shared.slot().is_some(), "it has said what it allows");
    }
}
