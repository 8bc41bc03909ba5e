//! Copies bytes in both directions, until either side closes or both are idle for too long.
//!
//! An idle tunnel needs no buffer. Bytes are read into a shared buffer, and copied only if the other side cannot take
//! them at once.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

/// The reasons why a tunnel ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelEnd {
    #[error("both sides ended the tunnel")]
    Over,
    #[error("the client broke the connection")]
    Client(#[source] io::Error),
    #[error("the task broke the connection")]
    Task(#[source] io::Error),
    #[error("the tunnel was idle for {0:?}")]
    Silent(Duration),
    #[error("the proxy is shutting down, and the tunnel did not end in time")]
    Stopped,
}

/// The longest idle time after one side has closed. The other side has nothing to wait for, and has most likely gone.
const HALF_WAIT: Duration = Duration::from_secs(30);

/// The two directions of a tunnel: up to the task, and down to the client.
pub(crate) struct TunnelFlow {
    up: FlowDirection,
    down: FlowDirection,
}

/// One direction of a tunnel.
struct FlowDirection {
    /// Bytes read but not yet written.
    left: Bytes,
    state: FlowState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowState {
    Flowing,
    /// Written bytes must be flushed before the next wait.
    Unflushed,
    /// The sender has closed its side.
    Ending,
    /// The receiver's side is closed too, or it accepts nothing more.
    Over,
}

/// The side that failed.
enum CopyError {
    Read(io::Error),
    Write,
}

/// The size of the shared buffer.
const PIECE_BYTES: usize = 16 << 10;

impl TunnelFlow {
    /// Begins with the bytes that came right after the heads.
    pub(crate) fn new(up: Bytes, down: Bytes) -> Self {
        let way = |left| FlowDirection { left, state: FlowState::Unflushed };
        Self { up: way(up), down: way(down) }
    }

    /// Copies bytes until the tunnel ends or is idle for `limit`. Calls `took` with the number of bytes up and down.
    pub(crate) async fn carry(
        mut self,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        task: &mut (impl AsyncRead + AsyncWrite + Unpin),
        limit: Duration,
        mut took: impl FnMut(u64, u64),
    ) -> TunnelEnd {
        let mut moved = Instant::now();
        let mut quiet = pin!(sleep_until(moved + limit));
        poll_fn(|context| {
            let polled = self.poll(context, client, task, |up, down| {
                moved = Instant::now();
                took(up, down);
            });
            if polled.is_ready() {
                return polled;
            }
            let limit = if self.is_half() { limit.min(HALF_WAIT) } else { limit };
            if moved + limit < quiet.deadline() {
                quiet.as_mut().reset(moved + limit);
            }
            // The timer is set again only when it expires, so each piece costs no more than a look at the clock.
            loop {
                ready!(quiet.as_mut().poll(context));
                if moved + limit <= Instant::now() {
                    return Poll::Ready(TunnelEnd::Silent(limit));
                }
                quiet.as_mut().reset(moved + limit);
            }
        })
        .await
    }

    /// Returns true if one side has closed.
    const fn is_half(&self) -> bool {
        matches!(self.up.state, FlowState::Over) || matches!(self.down.state, FlowState::Over)
    }

    /// Copies the available bytes, and reports their number up and down. Ready when the tunnel has ended.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        task: &mut (impl AsyncRead + AsyncWrite + Unpin),
        mut took: impl FnMut(u64, u64),
    ) -> Poll<TunnelEnd> {
        let up = self.up.poll(context, client, task, |bytes| took(bytes, 0));
        if let Poll::Ready(Err(error)) = up {
            return Poll::Ready(TunnelEnd::Client(error));
        }
        let down = self.down.poll(context, task, client, |bytes| took(0, bytes));
        if let Poll::Ready(Err(error)) = down {
            return Poll::Ready(TunnelEnd::Task(error));
        }
        if up.is_ready() && down.is_ready() { Poll::Ready(TunnelEnd::Over) } else { Poll::Pending }
    }
}

impl FlowDirection {
    /// Copies the available bytes. Ready when this direction has ended. A failed write alone is no error, because that
    /// side may still be sending. A failed read shows that it has gone.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        took: impl FnMut(u64),
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_on(context, from, to, took)) {
            Ok(()) | Err(CopyError::Write) => {
                self.state = FlowState::Over;
                Poll::Ready(Ok(()))
            }
            Err(CopyError::Read(error)) => Poll::Ready(Err(error)),
        }
    }

    fn poll_on(
        &mut self,
        context: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        mut took: impl FnMut(u64),
    ) -> Poll<Result<(), CopyError>> {
        let mut room = [const { MaybeUninit::uninit() }; PIECE_BYTES];
        loop {
            while !self.left.is_empty() {
                let taken = ready!(write(context, to, &self.left))?;
                took(taken as u64);
                self.left.advance(taken);
            }
            // An empty slice may still keep the parser's whole buffer in memory.
            self.left = Bytes::new();
            match self.state {
                FlowState::Over => return Poll::Ready(Ok(())),
                FlowState::Ending => {
                    return Pin::new(to).poll_shutdown(context).map_err(|_| CopyError::Write);
                }
                FlowState::Flowing | FlowState::Unflushed => {}
            }
            let mut piece = ReadBuf::uninit(&mut room);
            let read = Pin::new(&mut *from).poll_read(context, &mut piece);
            match read.map_err(CopyError::Read)? {
                Poll::Ready(()) if piece.filled().is_empty() => self.state = FlowState::Ending,
                Poll::Ready(()) => {
                    let mut rest = piece.filled();
                    self.state = FlowState::Unflushed;
                    if let Poll::Ready(taken) = write(context, to, rest)? {
                        took(taken as u64);
                        rest = &rest[taken..];
                    }
                    self.left = Bytes::copy_from_slice(rest);
                }
                Poll::Pending => {
                    if self.state == FlowState::Unflushed {
                        ready!(Pin::new(&mut *to).poll_flush(context))
                            .map_err(|_| CopyError::Write)?;
                        self.state = FlowState::Flowing;
                    }
                    return Poll::Pending;
                }
            }
        }
    }
}

fn write(
    context: &mut Context<'_>,
    to: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Poll<Result<usize, CopyError>> {
    match ready!(Pin::new(to).poll_write(context, bytes)) {
        Ok(taken) if taken > 0 => Poll::Ready(Ok(taken)),
        _ => Poll::Ready(Err(CopyError::Write)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::task::JoinHandle;
    use tokio::time::sleep;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(300);

    /// Returns the far ends of a tunnel with small buffers, and its result.
    fn tunnel() -> (DuplexStream, DuplexStream, JoinHandle<(TunnelEnd, u64, u64)>) {
        let ((client, mut near_client), (task, mut near_task)) = (duplex(8), duplex(8));
        let carrying = tokio::spawn(async move {
            let (mut up, mut down) = (0, 0);
            let flow = TunnelFlow::new(Bytes::from_static(b"ahead "), Bytes::new());
            let end = flow.carry(&mut near_client, &mut near_task, LIMIT, |more, less| {
                (up, down) = (up + more, down + less);
            });
            let end = end.await;
            (end, up, down)
        });
        (client, task, carrying)
    }

    async fn read(stream: &mut DuplexStream) -> String {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test(start_paused = true)]
    async fn what_came_ahead_goes_first_and_each_side_may_end_first() {
        let (mut client, mut task, carrying) = tunnel();
        let asking = tokio::spawn(async move {
            client.write_all(b"this is more than there is room for").await.unwrap();
            client.shutdown().await.unwrap();
            read(&mut client).await
        });
        assert_eq!(read(&mut task).await, "ahead this is more than there is room for");
        task.write_all(b"so is this here").await.unwrap();
        task.shutdown().await.unwrap();
        assert_eq!(asking.await.unwrap(), "so is this here");
        assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Over, 41, 15)));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_it_and_sooner_when_one_side_has_ended() {
        let (mut client, mut task, carrying) = tunnel();
        let began = Instant::now();
        sleep(LIMIT - Duration::from_secs(1)).await;
        client.write_all(b"x").await.unwrap();
        let mut got = [0; 7];
        task.read_exact(&mut got).await.unwrap();
        assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Silent(LIMIT), 7, 0)));
        let lasted = began.elapsed();
        assert!(lasted >= 2 * LIMIT - Duration::from_secs(1) && lasted < 2 * LIMIT, "{lasted:?}");

        let (client, mut task, carrying) = tunnel();
        task.shutdown().await.unwrap();
        let began = Instant::now();
        assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Silent(HALF_WAIT), 6, 0)));
        assert!(began.elapsed() < LIMIT);
        drop((client, task));
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_side_said_before_it_left_arrives() {
        let (mut client, mut task, carrying) = tunnel();
        task.write_all(b"goodbye").await.unwrap();
        drop(task);
        assert_eq!(read(&mut client).await, "goodbye");
        // Nobody reads the client's bytes.
        assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Over, _, 7)));
    }
}
