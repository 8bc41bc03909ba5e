//! A client's connection as a byte stream: TCP or Unix socket, with or without TLS. Bytes that were
//! read too early can be put back.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mandoline_upstream::dial::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::time::{Sleep, sleep};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// A client's connection, with or without TLS.
pub(crate) type ClientStream = Either<BufferedSocket, Box<TlsStream<BufferedSocket>>>;

/// A listening socket.
pub(crate) enum ClientListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// A client that was accepted, and its address if it has one.
pub(crate) type AcceptedClient = (Socket, Option<SocketAddr>);

impl ClientListener {
    /// Wraps a socket according to the type of its address.
    pub(crate) fn new(socket: socket2::Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        if socket.local_addr()?.is_unix() {
            UnixListener::from_std(socket.into()).map(Self::Unix)
        } else {
            TcpListener::from_std(socket.into()).map(Self::Tcp)
        }
    }

    /// Accepts the next client.
    pub(crate) fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<AcceptedClient>> {
        match self {
            Self::Tcp(listener) => listener
                .poll_accept(context)
                .map_ok(|(stream, peer)| (Either::Left(stream), Some(peer))),
            Self::Unix(listener) => {
                listener.poll_accept(context).map_ok(|(stream, _)| (Either::Right(stream), None))
            }
        }
    }

    /// Accepts all waiting clients, and closes the socket.
    pub(crate) fn drain(self) -> Vec<AcceptedClient> {
        let mut waiting = Vec::new();
        let listener = match self {
            Self::Tcp(listener) => listener.into_std().map(socket2::Socket::from),
            Self::Unix(listener) => listener.into_std().map(socket2::Socket::from),
        };
        let Ok(listener) = listener else { return waiting };
        loop {
            match listener.accept() {
                Ok((socket, peer)) => waiting.extend(accepted(socket, peer.as_socket())),
                Err(error) if has_left(&error) => {}
                Err(_) => return waiting,
            }
        }
    }
}

fn accepted(socket: socket2::Socket, peer: Option<SocketAddr>) -> io::Result<AcceptedClient> {
    socket.set_nonblocking(true)?;
    let socket = match peer {
        Some(_) => Either::Left(TcpStream::from_std(socket.into())?),
        None => Either::Right(UnixStream::from_std(socket.into())?),
    };
    Ok((socket, peer))
}

fn has_left(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted)
}

/// A client's socket, with bytes that were read but not used yet.
pub(crate) struct BufferedSocket {
    socket: Socket,
    ahead: Bytes,
    // Set if the kernel does not give up a client that reads nothing.
    stall: Option<Box<StallTimeout>>,
}

/// Fails a write if the client has read nothing for `limit`.
struct StallTimeout {
    limit: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl BufferedSocket {
    /// `stall` is how long a client may read nothing.
    pub(crate) fn new(socket: Socket, stall: Duration) -> Self {
        // The proxy sets this timeout when it accepts a TCP connection.
        let has_timeout = cfg!(target_os = "linux") && matches!(socket, Either::Left(_));
        let stall = (!has_timeout).then(|| Box::new(StallTimeout { limit: stall, timer: None }));
        Self { socket, ahead: Bytes::new(), stall }
    }

    /// Returns the socket of a connection.
    pub(crate) fn of(stream: &ClientStream) -> &Self {
        match stream {
            Either::Left(socket) => socket,
            Either::Right(stream) => stream.get_ref().0,
        }
    }

    /// Passes on the result of a write, or fails if writes have been blocked for too long.
    fn check_stall(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let Some(StallTimeout { limit, timer }) = self.stall.as_deref_mut() else { return written };
        if written.is_ready() {
            *timer = None;
            return written;
        }
        ready!(timer.get_or_insert_with(|| Box::pin(sleep(*limit))).as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Puts bytes back, so that the next read returns them first.
    pub(crate) fn unread(&mut self, bytes: Bytes) {
        self.ahead = if self.ahead.is_empty() {
            bytes
        } else {
            [bytes, std::mem::take(&mut self.ahead)].concat().into()
        };
    }
}

impl AsFd for BufferedSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Either::Left(stream) => stream.as_fd(),
            Either::Right(stream) => stream.as_fd(),
        }
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let next = self.ahead.len().min(buffer.remaining());
            buffer.put_slice(&self.ahead.split_to(next));
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_stall(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        self.check_stall(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
