//! The body of a caller's request, which the gate can cut.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::gate::key_headers::remove_forged;

/// A body that fails when its request is overdue. The server sees a broken request then.
pub(super) struct Upload {
    body: Incoming,
    overdue: Pin<Box<WaitForCancellationFutureOwned>>,
    clock: ServerClock,
}

/// Measures the time since the last part of a request, so that a slow caller does not make the
/// server look slow. It stops for good if the caller breaks off.
#[derive(Clone)]
pub(super) struct ServerClock(Arc<Mutex<Option<Instant>>>);

impl ServerClock {
    /// Returns `None` if the caller has cancelled its upload. Whatever the server does then says
    /// nothing about its health.
    pub(super) fn elapsed(&self) -> Option<Duration> {
        self.began().as_ref().map(Instant::elapsed)
    }

    fn began(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.0)
    }
}

impl Upload {
    pub(super) fn new(body: Incoming, overdue: CancellationToken) -> Self {
        let clock = ServerClock(Arc::new(Mutex::new(Some(Instant::now()))));
        Self { body, overdue: Box::pin(overdue.cancelled_owned()), clock }
    }

    pub(super) fn clock(&self) -> ServerClock {
        self.clock.clone()
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.overdue.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err(io::Error::other("the key left during the upload"))));
        }
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_cancelled = matches!(frame, Some(Err(_)));
        *self.clock.began() = (!is_cancelled).then(Instant::now);
        // Trailers reach a server of HTTP/2, which may merge them into the head.
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            remove_forged(trailers);
        }
        Poll::Ready(frame).map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
