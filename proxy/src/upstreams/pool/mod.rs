//! One worker's connections to tasks, gateways and servers. HTTP/1.1 needs a connection for each
//! request in flight, and keeps up to `idle_per_task` more for each task. The most recently used
//! one is taken first, so that the others expire. HTTP/2 shares a few connections.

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
use mandoline_core::model::task::{Address, SessionId, Task};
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
use crate::upstreams::pool::upstream::{Checkout, ResponseBody, ResponseGuard, Sender, Upstream};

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
    // Each response in progress holds a reference, so the reference count is their number.
    open_responses: Rc<()>,
}

/// A task that nothing was sent to for so long is forgotten, its counters too. Longer than any
/// scrape interval.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// How long a connection may take to become ready for its next request before it is closed. It
/// waits only for a request body that the task did not want to the end, or for the end of a
/// refusal.
const READY_WAIT: Duration = Duration::from_secs(1);

/// How long connections stay open after a task's lease has ended, because an earlier response may
/// be on its way.
const LAST_RESPONSE_WAIT: Duration = Duration::from_secs(1);

/// The interval between attempts to connect to an unreachable task. A restart takes longer than
/// this. A server that broke off a request may be about to exit, which the next probe shows.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The most bytes to read of an unwanted response. Beyond that, a new connection is cheaper.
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
            open_responses: Rc::default(),
        }
    }

    /// Counts a response as under way, for a stop of this proxy and for the `request` at its task.
    pub(crate) fn begin_response(&self, request: Option<RequestUnderWay>) -> ResponseGuard {
        ResponseGuard { _worker: Rc::clone(&self.open_responses), _task: request }
    }

    /// Returns true if a response is under way.
    pub(crate) fn has_open_responses(&self) -> bool {
        Rc::strong_count(&self.open_responses) > 1
    }

    /// Sets the timeouts and limits for new connections.
    pub(crate) fn set(&self, timeouts: Timeouts, limits: ProxyLimits) {
        self.timeouts.set(timeouts);
        self.limits.set(limits);
    }

    /// Returns a task's counters and connections.
    pub(crate) fn upstream(
        &self,
        task: &Arc<Task>,
        transport: &Rc<UpstreamTransport>,
    ) -> Rc<Upstream> {
        let session = task.session;
        let address = &task.info.address;
        let mut upstreams = self.upstreams.borrow_mut();
        let is_same = |upstream: &&Rc<Upstream>| {
            matches!(&upstream.endpoint, Endpoint::Tcp(known) if known == address)
                && Rc::ptr_eq(&upstream.transport, transport)
        };
        if let Some(upstream) = upstreams.get(&session).filter(is_same) {
            return Rc::clone(upstream);
        }
        let counters = self.counters.task(session, address);
        let upstream = self.new_upstream(Some(task), address.clone().into(), transport, counters);
        upstreams.insert(session, Rc::clone(&upstream));
        upstream
    }

    /// Returns a gateway's connections. What is sent there is counted by `Gateways`.
    pub(crate) fn gateway(&self, address: &Address) -> Rc<Upstream> {
        let mut gateways = self.gateways.borrow_mut();
        let new_upstream =
            || self.new_upstream(None, address.clone().into(), &self.plain, Arc::default());
        Rc::clone(gateways.entry(address.clone()).or_insert_with(new_upstream))
    }

    /// Creates an upstream without connections.
    pub(crate) fn new_upstream(
        &self,
        task: Option<&Arc<Task>>,
        endpoint: Endpoint,
        transport: &Rc<UpstreamTransport>,
        counters: Arc<TaskCounters>,
    ) -> Rc<Upstream> {
        let limit = self.limits.get().idle_per_task;
        Rc::new(Upstream::new(task, endpoint, transport, limit, counters))
    }

    /// Takes a pooled connection that is still good.
    pub(crate) fn take_pooled(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Option<Box<Checkout>> {
        upstream.take_pooled(version, || self.counters.count(CounterId::Stale))
    }

    /// Opens a connection, or waits for an HTTP/2 connection that another request is opening.
    pub(crate) async fn connect(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Result<Box<Checkout>, ConnectError> {
        if version == HttpVersion::Http1 {
            return self.open_with_timeout(upstream, version).await;
        }
        let shared = &upstream.shared;
        let failures = shared.failures.get();
        let _turn = shared.opening.lock().await;
        if let Some(slot) = shared.slot() {
            return Ok(upstream.checkout(Sender::Http2(slot), true));
        }
        // Share the failure. Otherwise the waiting requests would each wait for a timeout in turn.
        if shared.failures.get() != failures {
            return Err(ConnectError::RecentlyFailed(upstream.endpoint.clone()));
        }
        let opened = self.open_with_timeout(upstream, version).await;
        if opened.is_err() {
            shared.failures.set(failures + 1);
        }
        opened
    }

    /// Waits until an unreachable task accepts connections again. Only one request probes at a
    /// time.
    pub(crate) async fn wait_until_reachable(&self, upstream: &Rc<Upstream>, version: HttpVersion) {
        sleep(PROBE_INTERVAL).await;
        let _turn = upstream.probe_lock.lock().await;
        loop {
            match self.connect(upstream, version).await {
                Ok(checkout) => return self.give_back(*checkout),
                Err(_) => sleep(PROBE_INTERVAL).await,
            }
        }
    }

    async fn open_with_timeout(
        &self,
        upstream: &Rc<Upstream>,
        version: HttpVersion,
    ) -> Result<Box<Checkout>, ConnectError> {
        let late = |_| ConnectError::TimedOut(upstream.endpoint.clone());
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
        let tls = upstream.tls()?;
        let (io, is_http2) = dial::dial(&upstream.endpoint, tls.as_deref(), version).await?;
        upstream.opened(&TaskSocket::of(&io).cut);
        let refused = |error| ConnectError::Refused(upstream.endpoint.clone(), error);
        TaskSocket::of(&io).keep_alive_closely().map_err(refused)?;
        let limits = self.limits.get();
        if is_http2 {
            upstream.negotiated.set(Some(HttpVersion::Http2));
            let (connection, driver) = Http2Connection::new(io, http2::limits(&limits));
            self.drivers.spawn_local(driver);
            return Ok(upstream.checkout(Sender::Http2(upstream.shared.add(connection)), false));
        }
        if version == HttpVersion::Negotiated {
            upstream.negotiated.set(Some(HttpVersion::Http1));
        }
        let connection = Box::new(Http1Connection::new(io, &limits, &self.writes, &self.buffers));
        Ok(upstream.checkout(Sender::Http1(connection), false))
    }

    /// Keeps a connection whose response has been read to the end.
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

    /// Discards the rest of a response, and then pools its connection. This saves connections
    /// during a move, when a task rejects many requests, each with a short body.
    pub(crate) fn give_back_unread(&self, mut body: ResponseBody, mut checkout: Box<Checkout>) {
        if body.is_over() {
            return self.give_back(*checkout);
        }
        // In HTTP/2, dropping the body resets only its stream.
        if checkout.is_shared() {
            return;
        }
        self.drivers.spawn_local(async move {
            let mut left = UNREAD_MAX_BYTES;
            let read = async {
                while let Some(frame) =
                    poll_fn(|context| checkout.poll_frame(context, &mut body)).await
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

    /// Returns a callback that aborts a task's connections and their requests when its lease has
    /// ended.
    pub(crate) fn cuts(&self) -> impl Fn(SessionId) + use<> {
        let upstreams = Rc::clone(&self.upstreams);
        let drivers = self.drivers.clone();
        move |session| {
            let Some(upstream) = upstreams.borrow().get(&session).cloned() else { return };
            drivers.spawn_local(async move {
                sleep(LAST_RESPONSE_WAIT).await;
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
            let is_gone = unused_since.is_some_and(|last_used| last_used + FORGET_AFTER <= now);
            if is_gone {
                self.counters.forget(*session);
            }
            !is_gone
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
