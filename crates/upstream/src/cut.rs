//! Aborts a connection to a task, whether a request, hyper or a tunnel holds it.
//!
//! The owner of an exclusive slice may hang and come back after its lease, when another task owns
//! the slice. So its unfinished responses have to end with its lease.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

/// Ends one connection.
#[derive(Debug, Default)]
pub struct Cut {
    is_cut: AtomicBool,
    reader: AtomicWaker,
}

impl Cut {
    /// Ends the connection as soon as a read would block. Bytes that have arrived are still
    /// delivered.
    pub fn cut(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Returns an error once the connection is cut. Call this when a read would block.
    pub fn poll(&self, context: &Context<'_>) -> Poll<io::Error> {
        self.reader.register(context.waker());
        if !self.is_cut.load(Ordering::Acquire) {
            return Poll::Pending;
        }
        Poll::Ready(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the task was declared lost, and its lease is over",
        ))
    }
}
