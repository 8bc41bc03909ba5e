//! The body of a caller's request, which the gate can cut.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A body that fails when its request is overdue. The server sees a broken request then.
pub(super) struct Upload {
    body: Incoming,
    overdue: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Upload {
    pub(super) fn new(body: Incoming, overdue: CancellationToken) -> Self {
        Self { body, overdue: Box::pin(overdue.cancelled_owned()) }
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
        Pin::new(&mut self.body).poll_frame(context).map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
