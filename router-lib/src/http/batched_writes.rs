//! A connection that lets the other tasks of its thread run once before a short write.
//!
//! hyper queues the headers of a call, and another task queues its message. Without the pause each is a system call and a
//! packet of its own. After the pause both leave together, with the calls that were made meanwhile. grpc-go does the same.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that has no buffer of its own: the writer keeps its bytes, and offers them again with those that came since.
#[derive(Debug)]
pub(super) struct BatchedWrites<S> {
    stream: S,
    has_paused: bool,
}

impl<S> BatchedWrites<S> {
    pub(super) const fn new(stream: S) -> Self {
        Self { stream, has_paused: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchedWrites<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedWrites<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_paused && pieces.iter().map(|piece| piece.len()).sum::<usize>() < SHORT_BYTES {
            self.has_paused = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        self.has_paused = written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Less than a packet holds. A longer write is worth its system call.
const SHORT_BYTES: usize = 1_000;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn only_a_short_write_pauses_and_only_once() {
        let mut stream = BatchedWrites::new(Vec::new());
        let mut write = |bytes| stream.write(&vec![7; bytes]).now_or_never().map(Result::unwrap);
        let written = [10, 30, SHORT_BYTES, 10].map(&mut write);
        assert_eq!(written, [None, Some(30), Some(SHORT_BYTES), None]);
        stream.write_all(b"end").await.unwrap();
        stream.write_all(b"wakes itself").await.unwrap();
        assert!(stream.stream.ends_with(b"endwakes itself"));
    }
}
