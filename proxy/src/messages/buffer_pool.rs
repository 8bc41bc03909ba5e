//! Empty buffers. A connection takes one when it has something to read or to write, so idle
//! connections need no memory.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;

/// The buffers of one worker.
#[derive(Default)]
pub(crate) struct BufferPool(RefCell<Vec<BytesMut>>);

/// The most buffers to keep: more than requests of one worker begin at the same moment.
const BUFFERS_MAX: usize = 64;

impl BufferPool {
    /// Reads into the buffer of a connection. As long as the buffer has nothing in it, its memory
    /// belongs to the pool.
    pub(crate) fn poll_read(
        &self,
        context: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
        received: &mut BytesMut,
        bytes: usize,
    ) -> Poll<io::Result<usize>> {
        if received.capacity() == 0 {
            *received = self.take();
        }
        received.reserve(bytes);
        let read = poll_read_buf(Pin::new(stream), context, received);
        if read.is_pending() && received.is_empty() {
            self.give_back(std::mem::take(received));
        }
        read
    }

    /// Returns an empty buffer, which may have room already.
    pub(crate) fn take(&self) -> BytesMut {
        self.0.borrow_mut().pop().unwrap_or_default()
    }

    /// Empties a buffer, and keeps it for the next connection.
    pub(crate) fn give_back(&self, mut buffer: BytesMut) {
        buffer.clear();
        let mut buffers = self.0.borrow_mut();
        if buffers.len() < BUFFERS_MAX {
            buffers.push(buffer);
        }
    }
}
