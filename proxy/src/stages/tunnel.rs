//! Tunnels: connections that have switched to another protocol, from the switch to their end.
//!
//! A tunnel is a request in flight until it ends. The access log then has it with status 101 and
//! the bytes sent to the client. `response_timeout` and `total_timeout` apply only until the 101.
//!
//! If a move closes tunnels, it closes all tunnels of the key at once: when other servers have the
//! key, or in an exclusive job when the release begins. A split, a merge, a further replica or a
//! new agent for the same server closes none, and a socket that was spilled to another task stays
//! open. If the key moves during the handshake, the client gets the 101 and then the close frame.

use std::cell::RefCell;
use std::error::Error;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use mandoline::OpenSocket;
use mandoline_upstream::dial::{Io, TaskSocket};
use mandoline_upstream::tunnel::flow::{TunnelEnd, TunnelFlow, TunnelTraffic};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::messages::permit::Permit;
use crate::metrics::counters::CounterId;
use crate::request_record::RequestOutcome;
use crate::session_loads::CountedSocket;
use crate::stages::observe::Exchange;
use crate::workers::Worker;

/// The client's side of a protocol switch. The tunnel is left here for the task that serves the
/// client.
#[derive(Clone)]
pub(crate) struct ProtocolSwitch {
    tunnel: Rc<RefCell<Option<Tunnel>>>,
    is_stream: bool,
}

/// A connection before its switch: the task's side with the bytes read ahead, and the request that
/// began it.
pub(crate) struct Tunnel {
    pub(crate) worker: Rc<Worker>,
    pub(crate) task: (Io, Bytes),
    pub(crate) exchange: Box<Exchange>,
    /// Counts against the limit on tunnels, from before the request is sent until the tunnel ends.
    pub(crate) permit: Permit,
    /// Counts as load of its key, and tells when the key has moved.
    pub(crate) socket: Option<OpenSocket>,
    /// Counts as load of its task, on a route with sessions.
    pub(crate) counted: Option<CountedSocket>,
    pub(crate) is_websocket: bool,
    /// Whether the task is a gate, which has to tell the end of this proxy from that of the client.
    pub(crate) is_gate: bool,
}

impl ProtocolSwitch {
    /// Switches the whole connection.
    pub(crate) fn connection() -> Self {
        Self { tunnel: Rc::default(), is_stream: false }
    }

    /// Switches a stream of HTTP/2.
    pub(crate) fn stream() -> Self {
        Self { tunnel: Rc::default(), is_stream: true }
    }

    pub(crate) const fn is_stream(&self) -> bool {
        self.is_stream
    }

    /// Leaves the tunnel, which begins after the response.
    pub(crate) fn set(&self, tunnel: Tunnel) {
        self.tunnel.replace(Some(tunnel));
    }

    pub(crate) fn is_set(&self) -> bool {
        self.tunnel.borrow().is_some()
    }

    /// Returns the tunnel that the client has switched to, if any.
    pub(crate) fn take(&self) -> Option<Tunnel> {
        self.tunnel.take()
    }
}

const fn outcome_of(end: &TunnelEnd) -> RequestOutcome {
    match end {
        TunnelEnd::Over | TunnelEnd::Silent(_) | TunnelEnd::Moved | TunnelEnd::Stopped => {
            RequestOutcome::Answered
        }
        TunnelEnd::Client(_) => RequestOutcome::Abandoned,
        TunnelEnd::Task(_) => RequestOutcome::Failed,
    }
}

/// The time that both sides get to close a tunnel that the proxy ends.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

impl Tunnel {
    /// Copies bytes in both directions until the tunnel ends. `ahead` has the bytes that the client
    /// sent right after its request.
    pub(crate) async fn run(
        self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        ahead: Bytes,
        stop: &CancellationToken,
    ) {
        let Self {
            worker,
            task,
            mut exchange,
            permit: _permit,
            socket,
            counted: _counted,
            is_websocket,
            is_gate,
        } = self;
        let (task, task_ahead) = task;
        // Without keep-alive, nobody would notice a lost machine while the client keeps sending.
        if let Err(error) = TaskSocket::of(&task).keep_alive(worker.setup().config.timeouts.stall) {
            debug!(%error, "Cannot enable keep-alive for a tunnel: the proxy may not notice a lost task");
        }
        let mut open = OpenTunnel::new(&worker, task, is_gate);
        let limit = worker.setup().config.timeouts.tunnel;
        let moved = async {
            match &socket {
                Some(socket) => socket.moved().await,
                None => pending().await,
            }
        };
        let count = |TunnelTraffic { up, down, messages }| {
            worker.counters.add(CounterId::TunnelBytesUp, up);
            worker.counters.add(CounterId::TunnelBytesDown, down);
            exchange.record.bytes_out += down;
            if let (Some(socket), None) = (&socket, &exchange.llm) {
                socket.count_traffic(messages, up + down);
            }
        };
        let mut flow = TunnelFlow::new(ahead, task_ahead, is_websocket);
        let carrying = flow.carry(&mut client, &mut open.task, limit, moved, count);
        let end = tokio::select! {
            end = carrying => end,
            () = shutdown_deadline(&worker, stop) => TunnelEnd::Stopped,
        };
        debug!(parent: &exchange.span, error = &end as &dyn Error, "Tunnel ended");
        match end {
            TunnelEnd::Silent(_) => worker.counters.count(CounterId::TunnelsSilent),
            TunnelEnd::Moved => worker.counters.count(CounterId::TunnelsMoved),
            TunnelEnd::Stopped => worker.counters.count(CounterId::TunnelsCut),
            TunnelEnd::Over | TunnelEnd::Client(_) | TunnelEnd::Task(_) => {}
        }
        if !matches!(end, TunnelEnd::Stopped) {
            open.close_orderly();
        }
        if !matches!(end, TunnelEnd::Over) {
            exchange.set_reason(&end);
            let task_closed = OptionFuture::from((!open.resets).then(|| open.task.shutdown()));
            let closing = async { tokio::join!(client.shutdown(), task_closed) };
            // After the timeout, the connection closes anyway.
            drop(timeout(CLOSE_WAIT, closing).await);
        }
        exchange.record.outcome = outcome_of(&end);
    }
}

/// Waits until the proxy stops, and then for most of the grace period. The rest is for closing the
/// tunnel properly.
async fn shutdown_deadline(worker: &Worker, stop: &CancellationToken) {
    stop.cancelled().await;
    let grace = worker.setup().config.timeouts.grace;
    sleep(grace - grace / 10).await;
}

/// The task's side of a tunnel, which counts as open until it is dropped.
struct OpenTunnel<'a> {
    worker: &'a Worker,
    task: Io,
    /// Whether closing the task's connection resets it.
    resets: bool,
}

impl<'a> OpenTunnel<'a> {
    fn new(worker: &'a Worker, task: Io, resets: bool) -> Self {
        worker.counters.count(CounterId::TunnelsOpened);
        if resets {
            TaskSocket::of(&task).reset_on_close(true);
        }
        Self { worker, task, resets }
    }

    fn close_orderly(&mut self) {
        if std::mem::take(&mut self.resets) {
            TaskSocket::of(&self.task).reset_on_close(false);
        }
    }
}

impl Drop for OpenTunnel<'_> {
    fn drop(&mut self) {
        self.worker.counters.count(CounterId::TunnelsClosed);
        // A tunnel is also dropped together with the HTTP/2 connection of its client.
        if !self.worker.stopping.get() {
            self.close_orderly();
        }
    }
}
