//! Interim responses (1xx) on their way to a client, such as `100 Continue`, which asks for the
//! body, and `103 Early Hints`.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use http::header::HeaderMap;
use http::{StatusCode, Version};
use mandoline_http1::encode::response_head;
use tokio::io::AsyncWrite;
use tokio_util::io::poll_write_buf;

use crate::messages::http2_streams::StreamHandle;

/// The interim responses that wait to be written on a connection of HTTP/1.1. The final response
/// follows them.
#[derive(Clone, Default)]
pub(crate) struct InterimQueue(Rc<RefCell<BytesMut>>);

/// The most bytes that may wait. An interim response beyond that is dropped, because none of them
/// is essential.
const WAITING_MAX: usize = 64 << 10;

impl InterimQueue {
    /// Writes all that wait.
    pub(crate) fn poll_write(
        &self,
        context: &mut Context<'_>,
        stream: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        let waiting = &mut *self.0.borrow_mut();
        if waiting.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while !waiting.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut *stream), context, waiting))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Pin::new(stream).poll_flush(context)
    }

    /// Takes what is not written yet.
    pub(crate) fn take(&self) -> BytesMut {
        self.0.take()
    }
}

/// Sends interim responses to one request.
#[derive(Clone)]
pub(crate) enum InterimSender {
    /// On a connection of HTTP/1.1.
    Connection(InterimQueue),
    /// On a stream of HTTP/2, as long as it is in use.
    Stream(Weak<StreamHandle>),
}

impl InterimSender {
    pub(crate) fn of_stream(stream: &Rc<StreamHandle>) -> Self {
        Self::Stream(Rc::downgrade(stream))
    }

    /// Sends an interim response, which has no body.
    pub(crate) fn send(&self, status: StatusCode, headers: &HeaderMap) {
        match self {
            Self::Connection(InterimQueue(waiting)) => {
                let waiting = &mut *waiting.borrow_mut();
                let before = waiting.len();
                response_head(Version::HTTP_11, status, None, headers, waiting);
                if waiting.len() > WAITING_MAX {
                    waiting.truncate(before);
                }
            }
            Self::Stream(stream) => {
                if let Some(stream) = stream.upgrade() {
                    stream.respond_early(status, headers);
                }
            }
        }
    }
}
