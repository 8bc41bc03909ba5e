//! One worker's connections to tasks, gateways and servers. HTTP/1.1 carries one request at a time
//! on each, the last used first, so that the rest grow old and are closed: as many as there are
//! requests in flight, and `idle_per_task` more for each task. HTTP/2 carries many on few.

pub(crate) mod fate;
mod http2;
mod shared_connections;
pub(crate) mod http1;
pub(crate) mod upstream;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline::RequestUnderWay;
use mandoline_core::task::{Address, SessionId, Task};
use mandoline_upstream::dial::{self, ConnectError, HttpVersion, TaskSocket};
use mandoline_upstream::transport::{Endpoint, UpstreamTransport};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::config::limits::ProxyLimits;
use crate::config::timeouts::Timeouts;
use crate::messages::buffer_pool::BufferPool;
use crate::messages::write_batch::WriteBatch;
use crate::metrics::counters::{CounterId, Counters, TaskCounters};
use crate::upstreams::pool::http1::Http1Connection;
use crate::upstreams::pool::http2::Http2Connection;
use crate::upstreams::pool::upstream::{AnswerUnderWay, Checkout, ResponseBody, Sender, Upstream};

/// Connections to tasks, by session: a task that comes back is another one, and gets no old
/// connection.
pub(crate) struct ConnectionPool {
    // Each request looks here, and a tree of few entries costs less than a hash.
    upstreams: Rc<RefCell<BTreeMap<SessionId, Rc<Upstream>>>>,
    // As many as the configuration names.
    gateways: RefCell<HashMap<Address, Rc<Upstream>>>,
    plain: Rc<UpstreamTransport>,
    timeouts: Cell<Timeouts>,
    limits: Cell<ProxyLimits>,
    counters: Arc<Counters>,
    writes: Rc<WriteBatch>,
    // Read buffers. Short responses all reuse one buffer, which stays in the processor's cache.
    buffers: Rc<BufferPool>,
    drivers: TaskTracker,
    // Each answer under way has a share of this.
    answers: Rc<()>,
}

/// A task that nothing was sent to for so long is forgotten, its counters too. Longer than any
/// scrape interval.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// How long a connection may take to become ready for its next request before it is closed. It
/// waits only for a request body that the task did not want to the end, or for the end of a
/// refusal.
const READY_WAIT: Duration = Duration::from_secs(1);

/// How long a task has left whose lease is over: an answer that it gave before may be on its way.
const LAST_ANSWER_WAIT: Duration = Duration::from_secs(1);

/// How often a task that was not reached is asked for a connection. A server that restarts is down
/// for longer; and one that broke off a request may be about to end, which the next look shows.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What is read of an answer that nobody wants: more costs more than a new connection.
const UNREAD_MAX_BYTES: usize = 16 << 10;

impl ConnectionPool {
    pub(crate) fn new(
        timeouts: Timeouts,
        limits: ProxyLimits,
        counters: Arc<Counters>,
        writes: Rc<WriteBatch>,
    ) -> Self {
        let drivers = TaskTracker::new();
        let timeouts = Cell::new(timeouts);
        let limits = Cell::new(limits);
        Self {
            upstreams: Default::default(),
            gateways: Default::default(),
            plain: Default::default(),
            timeouts,
            limits,
            counters,
            writes,
            buffers: Default::default(),
            drivers,
            answers: Rc::default(),
        }
    }

    /// Counts an answer as under way, for a stop of this proxy and for the `request` at its task.
    pub(crate) fn begin_answer(&self, request: Option<RequestUnderWay>) -> AnswerUnderWay {
        AnswerUnderWay { _worker: Rc::clone(&self.answers), _task: request }
    }

    /// Returns true if an answer is under way.
    pub(crate) fn has_answers(&self) -> bool {
        Rc::strong_count(&self.answers) > 1
    }

    /// Goes by other time-outs and limits, for connections that are opened from now on.
    pub(crate) fn set(&self, timeouts: Timeouts, limits: ProxyLimits) {
        self.timeouts.set(timeouts);
        self.limits.set(limits);
    }

    /// Gives a task's counters and connections.
    pub(crate) fn upstream(
        &self,
        task: &Arc<Task>,
        transport: &Rc<UpstreamTransport>,
    ) -> Rc<Upstream> {
        let session = task.session;
        let address = &task.info.address;
        let mut upstreams = self.upstreams.borrow_mut();
        let is_it = |upstream: &&Rc<Upstream>| {
            matches!(&upstream.endpoint, Endpoint::Tcp(known) if known == address)
                && Rc::ptr_eq(&upstream.transport, transport)
        };
        if let Some(upstream) = upstreams.get(&session).filter(is_it) {
            return Rc::clone(upstream);
        }
        let counters = self.counters.task(session, address);
        let upstream = self.fresh(Some(task), address.clone().into(), transport, counters);
        upstreams.insert(session, Rc::clone(&upstream));
        upstream
    }

    /// Gives a gateway's connections. What is sent there is counted by `Gateways`.
    pub(crate) fn gateway(&self, address: &Address) -> Rc<Upstream> {
        let mut gateways = self.gateways.borrow_mut();
        let fresh = || self.fresh(None, address.clone().into(), &self.plain, Arc::default());
        Rc::clone(gateways.entry(address.clone()).or_insert_with(fresh))
    }

    /// Makes a place to send requests to, that has no connection yet.
    pub(crate) fn fresh(
        &self,
        task: Option<&Arc<Task>>,
        endpoint: Endpoint,
        transport: &Rc<UpstreamTransport>,
        counters: Arc<TaskCounters>,
    ) -> Rc<Upstream> {
        let limit = self.limits.get().idle_per_task;
        Rc::new(Upstream::new(task, endpoint, transport, limit, counters))
    }

    /// Takes a kept connection that is still good.
    pub(crate) fn kept(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Option<Box<Checkout>> {
        upstream.kept(version, || self.counters.count(CounterId::Stale))
    }

    /// Opens a connection; or waits for one that is being opened and carries many.
    pub(crate) async fn connect(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Result<Box<Checkout>, ConnectError> {
        if version == HttpVersion::Http1 {
            return self.counted(upstream, version).await;
        }
        let shared = &upstream.shared;
        let failures = shared.failures.get();
        let _turn = shared.opening.lock().await;
        if let Some(slot) = shared.slot() {
            return Ok(upstream.checkout(Sender::Http2(slot), true));
        }
        // Else each of many that wait would wait for as long as the first, one after the other.
        if shared.failures.get() != failures {
            return Err(ConnectError::Along(upstream.endpoint.clone()));
        }
        let opened = self.counted(upstream, version).await;
        if opened.is_err() {
            shared.failures.set(failures + 1);
        }
        opened
    }

    /// Waits until a task that was not reached accepts connections again. One request looks while
    /// the others wait for it, however many there are.
    pub(crate) async fn reached(&self, upstream: &Rc<Upstream>, version: HttpVersion) {
        sleep(LOOK_EVERY).await;
        let _turn = upstream.looking.lock().await;
        loop {
            match self.connect(upstream, version).await {
                Ok(checkout) => return self.give_back(*checkout),
                Err(_) => sleep(LOOK_EVERY).await,
            }
        }
    }

    async fn counted(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Result<Box<Checkout>, ConnectError> {
        let late = |_| ConnectError::Late(upstream.endpoint.clone());
        let opening = timeout(self.timeouts.get().connect, self.open(upstream, version));
        let opened = opening.await.map_err(late).flatten();
        self.counters.count(if opened.is_ok() {
            CounterId::Connects
        } else {
            CounterId::ConnectFailures
        });
        opened
    }

    async fn open(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Result<Box<Checkout>, ConnectError> {
        let tls = upstream.transport.tls.as_deref();
        let (io, is_http2) = dial::dial(&upstream.endpoint, tls, version).await?;
        upstream.opened(&TaskSocket::of(&io).cut);
        let refused = |error| ConnectError::Refused(upstream.endpoint.clone(), error);
        TaskSocket::of(&io).keep_alive_closely().map_err(refused)?;
        let limits = self.limits.get();
        if is_http2 {
            upstream.chosen.set(Some(HttpVersion::Http2));
            let (connection, driver) = Http2Connection::new(io, http2::limits(&limits));
            self.drivers.spawn_local(driver);
            return Ok(upstream.checkout(Sender::Http2(upstream.shared.add(connection)), false));
        }
        if version == HttpVersion::Negotiated {
            upstream.chosen.set(Some(HttpVersion::Http1));
        }
        let connection = Box::new(Http1Connection::new(io, &limits, &self.writes, &self.buffers));
        Ok(upstream.checkout(Sender::Http1(connection), false))
    }

    /// Keeps a connection whose answer has been read to the end.
    pub(crate) fn give_back(&self, checkout: Checkout) {
        let Checkout { sender: Sender::Http1(mut connection), upstream, .. } = checkout else {
            return;
        };
        if !connection.is_sending() {
            return upstream.keep(connection);
        }
        // A task that has answered may neither read the rest nor close the connection.
        let limit = self.timeouts.get().stall;
        self.drivers.spawn_local(async move {
            if let Ok(Ok(())) = timeout(limit, connection.sent()).await {
                upstream.keep(connection);
            }
        });
    }

    /// Keeps a connection whose answer nobody reads to the end, once that has come: a task that
    /// gives slices away refuses many requests, and each with a sentence.
    pub(crate) fn give_back_unread(&self, mut answer: ResponseBody, mut checkout: Box<Checkout>) {
        if answer.is_over() {
            return self.give_back(*checkout);
        }
        // On one that carries many, the rest of the answer is cut off alone.
        if checkout.is_shared() {
            return;
        }
        self.drivers.spawn_local(async move {
            let mut left = UNREAD_MAX_BYTES;
            let read = async {
                while let Some(frame) =
                    poll_fn(|context| checkout.poll_frame(context, &mut answer)).await
                {
                    let length = frame.ok()?.data_ref().map_or(0, Bytes::len);
                    left = left.checked_sub(length)?;
                }
                let Sender::Http1(connection) = &mut checkout.sender else { return None };
                connection.sent().await.ok()
            };
            if let Ok(Some(())) = timeout(READY_WAIT, read).await
                && let Sender::Http1(connection) = checkout.sender
            {
                checkout.upstream.keep(connection);
            }
        });
    }

    /// Gives what ends the connections to a task, with all that they carry, when its lease is over.
    pub(crate) fn cuts(&self) -> impl Fn(SessionId) + use<> {
        let upstreams = Rc::clone(&self.upstreams);
        let drivers = self.drivers.clone();
        move |session| {
            let Some(upstream) = upstreams.borrow().get(&session).cloned() else { return };
            drivers.spawn_local(async move {
                sleep(LAST_ANSWER_WAIT).await;
                upstream.cut();
            });
        }
    }

    /// Runs something beside the requests, for as long as the worker lives.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.drivers.spawn_local(task);
    }

    /// Closes connections that were not used for too long, and forgets tasks that are gone.
    pub(crate) fn sweep(&self, now: Instant) {
        let idle_for = self.timeouts.get().idle;
        self.upstreams.borrow_mut().retain(|session, upstream| {
            let unused_since = upstream.sweep(now, idle_for);
            let gone = unused_since.is_some_and(|used| used + FORGET_AFTER <= now);
            if gone {
                self.counters.forget(*session);
            }
            !gone
        });
        for gateway in self.gateways.borrow().values() {
            gateway.sweep(now, idle_for);
        }
    }

    /// Closes all connections that are not in use, and lets no more be kept.
    pub(crate) fn close(&self) {
        let upstreams = self.upstreams.take().into_values();
        upstreams.chain(self.gateways.take().into_values()).for_each(|upstream| upstream.close());
    }
}
