//! Accepts connections, and backs off while the kernel refuses them.
//!
//! A process without a free file descriptor cannot accept a connection, but its listener stays
//! ready. A loop that tries again at once would use a whole core.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{Stream, stream};
use mandoline_core::model::backoff::Backoff;
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

/// A TCP listener that pauses after errors. Its methods are safe to cancel.
#[derive(Debug)]
pub struct Acceptor {
    listener: TcpListener,
    backoff: AcceptBackoff,
    paused_until: Option<Instant>,
}

impl Acceptor {
    /// Takes a listener.
    pub fn new(listener: TcpListener) -> Self {
        Self { listener, backoff: AcceptBackoff::default(), paused_until: None }
    }

    /// Waits for the next connection, and returns it with the client's address.
    pub async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        self.accept_with(|_| ()).await
    }

    /// Waits for the next connection. Calls `on_error` before each pause, so that the caller can
    /// free a descriptor.
    pub async fn accept_with(&mut self, on_error: impl Fn(&io::Error)) -> (TcpStream, SocketAddr) {
        loop {
            if let Some(until) = self.paused_until {
                sleep_until(until).await;
                self.paused_until = None;
            }
            match self.listener.accept().await {
                Ok((stream, client)) => {
                    self.backoff.reset();
                    // Otherwise a small response waits 40 ms for the acknowledgement of earlier
                    // data. The connection works without it, too.
                    drop(stream.set_nodelay(true));
                    return (stream, client);
                }
                Err(error) => {
                    on_error(&error);
                    self.paused_until = Some(Instant::now() + self.backoff.pause_after(&error));
                }
            }
        }
    }

    /// Returns the connections as tonic takes them. The stream has no error and no end.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<TcpStream>> {
        stream::unfold(self, |mut port| async { Some((Ok(port.accept().await.0), port)) })
    }
}

/// The pauses of a loop whose accepts fail, for listeners that [`Acceptor`] does not cover.
#[derive(Debug)]
pub struct AcceptBackoff {
    pauses: Backoff,
    log: LogThrottle,
}

impl Default for AcceptBackoff {
    fn default() -> Self {
        Self { pauses: Backoff::new(FIRST_PAUSE, PAUSE_MAX), log: LogThrottle::default() }
    }
}

impl AcceptBackoff {
    /// Logs an error at a limited rate, and returns the pause before the next attempt.
    pub fn pause_after(&mut self, error: &io::Error) -> Duration {
        if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) {
            // Only this client has gone.
            return Duration::ZERO;
        }
        if self.log.is_due(Instant::now()) {
            tracing::warn!(%error, "Cannot accept connections: check the limit of open files (`ulimit -n`)");
        }
        self.pauses.pause()
    }

    /// Begins again with the shortest pause, after a connection was accepted.
    pub const fn reset(&mut self) {
        self.pauses.reset();
    }
}

/// A busy server frees a descriptor within moments.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// Ten attempts a second cost nothing, and clients hardly notice the wait after a recovery.
const PAUSE_MAX: Duration = Duration::from_millis(100);
