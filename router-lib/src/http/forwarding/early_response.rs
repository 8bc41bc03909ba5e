//! Keeps the response of a server that refuses an upload and closes (RFC 9112, 9.5).
//!
//! hyper's client gives a request up at the first failed write, although the response may be there
//! to read. So this socket reports a failed write only when nothing is left to read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection to a server.
#[derive(Debug)]
pub struct UpstreamSocket<S> {
    stream: S,
    /// The error of a write, until a read has returned it.
    failed_write: Option<io::Error>,
    is_read_to_end: bool,
}

impl<S> From<S> for UpstreamSocket<S> {
    fn from(stream: S) -> Self {
        Self { stream, failed_write: None, is_read_to_end: false }
    }
}

impl<S> UpstreamSocket<S> {
    /// Takes the result of a write of `length` bytes.
    fn defer_error(&mut self, written: io::Result<usize>, length: usize) -> io::Result<usize> {
        match written {
            Err(error) if !self.is_read_to_end => {
                self.failed_write.get_or_insert(error);
                Ok(length)
            }
            written => written,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UpstreamSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let free_bytes = buffer.remaining();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if free_bytes == 0 || buffer.remaining() < free_bytes {
            return Poll::Ready(read);
        }
        self.is_read_to_end = true;
        // The write has taken the reset from the socket. Without it, a cut body might look whole.
        Poll::Ready(self.failed_write.take().map_or(read, Err))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for UpstreamSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        Poll::Ready(self.defer_error(written, bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, buffers));
        Poll::Ready(self.defer_error(written, buffers.iter().map(|it| it.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With TLS, a flush writes too.
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(context));
        Poll::Ready(self.defer_error(flushed.map(|()| 0), 0).map(drop))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<S> Connection for UpstreamSocket<S> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
