//! Tells the end of a proxy from the departure of its client.
//!
//! While `mandoline proxy` carries a WebSocket or an event stream, it sets `SO_LINGER` to zero on
//! its connection to the gate. So the kernel resets that connection if the proxy dies, or if it
//! stops with the connection open. The departure of a client arrives as an orderly end instead.
//! A gate that forwards does the same.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use http::HeaderMap;
use http::header::VIA;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// What requests know of their caller's connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct CallerLink(Arc<LinkState>);

#[derive(Default)]
struct LinkState {
    is_broken: AtomicBool,
    endless_requests: watch::Sender<usize>,
}

/// A forwarded request for which a stop must not wait, until this is dropped.
pub(super) struct EndlessRequest(CallerLink);

/// A caller's connection, which records its break.
pub(super) struct WatchedConnection<T> {
    io: T,
    link: CallerLink,
}

impl CallerLink {
    pub(super) fn watch<T>(&self, io: T) -> WatchedConnection<T> {
        WatchedConnection { io, link: self.clone() }
    }

    /// Returns true if the connection was reset, or if its peer has vanished.
    pub(super) fn is_broken(&self) -> bool {
        self.0.is_broken.load(Ordering::Relaxed)
    }

    pub(super) fn begin_endless_request(&self) -> EndlessRequest {
        self.0.endless_requests.send_modify(|count| *count += 1);
        EndlessRequest(self.clone())
    }

    pub(super) async fn until_endless_request(&self) {
        drop(self.0.endless_requests.subscribe().wait_for(|count| *count > 0).await);
    }

    /// A write after an orderly end fails too, but with `BrokenPipe`.
    fn note<R>(&self, polled: Poll<io::Result<R>>) -> Poll<io::Result<R>> {
        use ErrorKind::{ConnectionReset, HostUnreachable, TimedOut};
        if let Poll::Ready(Err(error)) = &polled
            && matches!(error.kind(), ConnectionReset | HostUnreachable | TimedOut)
        {
            self.0.is_broken.store(true, Ordering::Relaxed);
        }
        polled
    }
}

impl Drop for EndlessRequest {
    fn drop(&mut self) {
        self.0.0.endless_requests.send_modify(|count| *count -= 1);
    }
}

/// Returns true if the last hop of a request is a `mandoline proxy`, or a gate that forwards. Other
/// proxies may reset a connection because its client has left.
pub(super) fn is_via_own_proxy(headers: &HeaderMap) -> bool {
    let line = headers.get_all(VIA).iter().next_back().and_then(|line| line.to_str().ok());
    let name = line.and_then(|line| line.rsplit(',').next()?.split_whitespace().nth(1));
    name.is_some_and(|name| name.starts_with("mandoline-"))
}

impl<T: AsyncRead + Unpin> AsyncRead for WatchedConnection<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { io, link } = self.get_mut();
        // The kernel reports a reset only once. If a write has got it, a read looks like an orderly
        // end, which would be passed on to the server.
        if link.is_broken() {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        link.note(Pin::new(io).poll_read(context, buffer))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WatchedConnection<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { io, link } = self.get_mut();
        link.note(Pin::new(io).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { io, link } = self.get_mut();
        link.note(Pin::new(io).poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, link } = self.get_mut();
        link.note(Pin::new(io).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_hop_counts() {
        for (lines, expected) in [
            (&["1.1 nginx", "2 edge, 1.1 mandoline-eu"][..], true),
            (&["1.1 mandoline-eu, 1.1 envoy"], false),
            (&["1.1 mandoline-eu", "1.1 envoy"], false),
            (&[], false),
        ] {
            let headers = lines.iter().map(|line| (VIA, line.parse().unwrap())).collect();
            assert_eq!(is_via_own_proxy(&headers), expected, "{lines:?}");
        }
    }
}
