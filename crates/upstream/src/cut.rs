//! Ends a connection to a task from outside, wherever it is by then: with a request, in hyper, or
//! in a tunnel.
//!
//! The owner of an exclusive slice may hang and come back after its lease, when another task owns
//! the slice. What it has begun to answer ends with its lease.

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
    /// Ends the connection as soon as there is nothing to read on it: what has come is passed on.
    pub fn cut(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Is ready with an error when the connection is to end. To be asked when there is nothing to
    /// read.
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
