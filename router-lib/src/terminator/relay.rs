//! Copies the bytes of one connection between a caller and the program.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, split};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::info;

use crate::http::forwarding::UpstreamSocket;
use crate::startup_warning::warn_or_print;

/// Shows whether any connection is passing the program's bytes on.
#[derive(Default)]
pub(super) struct Downloads {
    /// Has a token for each piece that is read and not yet written.
    in_flight: TaskTracker,
    pieces: AtomicU64,
    /// Set once a wait has given up, so that the next one on the way out does not begin anew.
    has_timed_out: AtomicBool,
}

impl Downloads {
    /// Counts as a download until the result is dropped.
    pub(super) fn begin(&self) -> TaskTrackerToken {
        self.in_flight.token()
    }

    /// Waits until callers have read what the program has written. Returns the number of
    /// connections that are still behind at the timeout.
    pub(super) async fn flush(self: Arc<Self>) -> usize {
        if timeout(REPORT_AFTER, self.until_quiet()).await.is_ok() {
            return 0;
        }
        if !self.has_timed_out.load(Ordering::Relaxed) {
            let callers = self.in_flight.len();
            info!(callers, "Task waits for callers to read their last responses");
            if timeout(FLUSH_TIMEOUT, self.until_quiet()).await.is_ok() {
                return 0;
            }
            self.has_timed_out.store(true, Ordering::Relaxed);
            warn_or_print(&format!(
                "an exit cuts the responses that callers have not read within {FLUSH_TIMEOUT:?}"
            ));
        }
        self.in_flight.len()
    }

    /// Waits until no connection has had anything to pass on for a moment. This has to run on the
    /// thread of the relays, because only there does a pause prove that they have had their turn.
    async fn until_quiet(&self) {
        let mut quiet_rounds = 0;
        // The first round may end in the same turn in which the sockets become readable.
        while quiet_rounds < 2 {
            let before = self.pieces.load(Ordering::Relaxed);
            sleep(ROUND).await;
            let is_quiet =
                self.in_flight.is_empty() && self.pieces.load(Ordering::Relaxed) == before;
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
        }
    }
}

/// Returns once the program has closed the connection, or once either side has broken it.
pub(super) async fn relay(
    caller: impl AsyncRead + AsyncWrite,
    program: impl AsyncRead + AsyncWrite + Unpin,
    downloads: &Downloads,
) -> io::Result<()> {
    let (mut from_caller, mut to_caller) = split(caller);
    // A program may refuse an upload and close. This socket then still reads the response.
    let (mut from_program, mut to_program) = split(UpstreamSocket::from(program));
    let upload = async {
        copy(&mut from_caller, &mut to_program).await?;
        // The program may have closed already, which the download notices.
        drop(to_program.shutdown().await);
        pending::<io::Result<Infallible>>().await
    };
    let download = async {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        while from_program.read_buf(&mut piece).await? > 0 {
            let _in_flight = downloads.begin();
            downloads.pieces.fetch_add(1, Ordering::Relaxed);
            to_caller.write_all(&piece).await?;
            to_caller.flush().await?;
            piece.clear();
        }
        let _in_flight = downloads.begin();
        to_caller.shutdown().await
    };
    tokio::select! {
        biased;
        result = download => result,
        Err(error) = upload => Err(error),
    }
}

/// The content of one full TLS record.
pub(super) const PIECE_BYTES: usize = 16 << 10;
/// The shortest sleep that tokio's timer has.
const ROUND: Duration = Duration::from_millis(1);
/// A shorter wait for the last responses is not worth a line in the log.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// As long as a move waits for a request by default. The kernel ends a connection sooner if its
/// caller reads nothing at all.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::duplex;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::pause;

    use super::*;

    /// Starts a relay. Returns the caller's end, which has a small buffer, and the program's.
    async fn start(downloads: &Arc<Downloads>) -> (tokio::io::DuplexStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (caller, relayed) = duplex(64);
        let downloads = Arc::clone(downloads);
        tokio::spawn(async move { relay(relayed, near, &downloads).await });
        (caller, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_flush_waits_for_a_slow_caller_and_counts_one_that_is_too_slow() {
        let downloads = Arc::default();
        let (mut caller, mut program) = start(&downloads).await;
        program.write_all(&[7; 1_000]).await.unwrap();
        drop(program);
        caller.read_u8().await.unwrap();

        pause();
        let mut flush = pin!(Arc::clone(&downloads).flush());
        assert!(timeout(FLUSH_TIMEOUT, &mut flush).await.is_err());
        assert_eq!(flush.await, 1);
        assert_eq!(caller.read_to_end(&mut Vec::new()).await.unwrap(), 999);
        assert_eq!(downloads.flush().await, 0);
    }

    #[tokio::test]
    async fn a_response_arrives_although_the_program_has_refused_the_upload() {
        let (caller, mut program) = start(&Arc::default()).await;
        let (mut from_relay, mut to_relay) = split(caller);
        tokio::spawn(async move { while to_relay.write_all(&[0; 64]).await.is_ok() {} });
        program.read_u8().await.unwrap();
        program.write_all(&[7; 1_000]).await.unwrap();
        drop(program);
        from_relay.read_exact(&mut [0; 1_000]).await.unwrap();
    }
}
