//! Copies bytes in both directions, until either side closes, both are idle for too long, or the
//! key moves.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until};

use crate::tunnel::direction::FlowDirection;
use crate::tunnel::frames::{CLOSE_FOR_CLIENT, CLOSE_FOR_SERVER};

/// The reasons why a tunnel ended.
#[derive(Debug, thiserror::Error)]
pub enum TunnelEnd {
    /// Both sides closed it.
    #[error("both sides ended the tunnel")]
    Over,
    /// Reading from the client failed.
    #[error("the client broke the connection")]
    Client(#[source] io::Error),
    /// Reading from the task failed.
    #[error("the task broke the connection")]
    Task(#[source] io::Error),
    /// No byte passed for this long.
    #[error("the tunnel was idle for {0:?}")]
    Silent(Duration),
    /// Its key has left the task.
    #[error("the key has moved to another task")]
    Moved,
    /// The process stops.
    #[error("the proxy is shutting down, and the tunnel did not end in time")]
    Stopped,
}

/// The traffic through a tunnel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TunnelTraffic {
    /// The bytes to the task.
    pub up: u64,
    /// The bytes to the client.
    pub down: u64,
    /// The WebSocket messages in both directions.
    pub messages: u64,
}

/// The longest idle time after one side has closed. The other side has nothing to wait for, and has
/// most likely gone.
pub(super) const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after a move in which frames may end and both sides may close. Meanwhile the key has
/// sockets at two tasks.
pub(super) const MOVE_WAIT: Duration = Duration::from_secs(1);

/// The two directions of a tunnel: up to the task, and down to the client.
pub struct TunnelFlow {
    up: FlowDirection,
    down: FlowDirection,
    was_dropped_by_task: bool,
}

impl TunnelFlow {
    /// Begins with the bytes that came right after the heads.
    pub fn new(up: Bytes, down: Bytes, is_websocket: bool) -> Self {
        let direction = |ahead| FlowDirection::new(ahead, is_websocket);
        Self { up: direction(up), down: direction(down), was_dropped_by_task: false }
    }

    /// Returns true if the task was the first to end the tunnel, and has sent no close frame.
    pub const fn was_dropped_by_task(&self) -> bool {
        self.was_dropped_by_task
    }

    /// Copies bytes until the tunnel ends or is idle for `idle_timeout`. Calls `on_traffic` with
    /// each increment of traffic.
    ///
    /// When `moved` returns, each side of a WebSocket gets a close frame after its current frame.
    /// Other protocols just end. The caller then drops both sides, which cuts what has not ended.
    ///
    /// Until then it is cancel safe, so a caller can pause the tunnel and call this again.
    pub async fn carry(
        &mut self,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        task: &mut (impl AsyncRead + AsyncWrite + Unpin),
        idle_timeout: Duration,
        moved: impl Future<Output = ()>,
        mut on_traffic: impl FnMut(TunnelTraffic),
    ) -> TunnelEnd {
        let mut moved = pin!(moved);
        let mut has_moved = false;
        let mut last_active = Instant::now();
        let mut timer = pin!(sleep_until(last_active + idle_timeout));
        poll_fn(|context| {
            if !has_moved && moved.as_mut().poll(context).is_ready() {
                has_moved = true;
                self.up.close(CLOSE_FOR_SERVER);
                self.down.close(CLOSE_FOR_CLIENT);
                timer.as_mut().reset(Instant::now() + MOVE_WAIT);
            }
            let polled = self.poll(context, client, task);
            let traffic = self.take_traffic();
            if traffic != TunnelTraffic::default() {
                last_active = Instant::now();
                on_traffic(traffic);
            }
            if has_moved {
                let is_done = polled.is_ready() || timer.as_mut().poll(context).is_ready();
                return if is_done { Poll::Ready(TunnelEnd::Moved) } else { Poll::Pending };
            }
            if polled.is_ready() {
                return polled;
            }
            let is_half_closed = self.up.is_done() || self.down.is_done();
            let idle_timeout =
                if is_half_closed { idle_timeout.min(HALF_CLOSED_TIMEOUT) } else { idle_timeout };
            if last_active + idle_timeout < timer.deadline() {
                timer.as_mut().reset(last_active + idle_timeout);
            }
            // The timer is set again only when it expires, so each piece costs no more than a read
            // of the clock.
            loop {
                ready!(timer.as_mut().poll(context));
                if last_active + idle_timeout <= Instant::now() {
                    return Poll::Ready(TunnelEnd::Silent(idle_timeout));
                }
                timer.as_mut().reset(last_active + idle_timeout);
            }
        })
        .await
    }

    /// Copies the available bytes. Ready when the tunnel has ended.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        task: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> Poll<TunnelEnd> {
        let up = self.up.poll(context, client, task);
        if let Poll::Ready(Err(error)) = up {
            return Poll::Ready(TunnelEnd::Client(error));
        }
        let down = self.down.poll(context, task, client);
        self.was_dropped_by_task |= self.down.has_lost_sender() && self.up.is_open();
        if let Poll::Ready(Err(error)) = down {
            return Poll::Ready(TunnelEnd::Task(error));
        }
        if up.is_ready() && down.is_ready() { Poll::Ready(TunnelEnd::Over) } else { Poll::Pending }
    }

    fn take_traffic(&mut self) -> TunnelTraffic {
        let (up, sent) = self.up.take_traffic();
        let (down, received) = self.down.take_traffic();
        TunnelTraffic { up, down, messages: sent + received }
    }
}
