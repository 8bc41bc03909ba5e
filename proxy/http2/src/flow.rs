//! Flow control (RFC 9113, 5.2): how many bytes of bodies each side may still send.

use bytes::BytesMut;

use crate::frame::{self, StreamId};

/// The window of a new stream, and of a connection, unless a setting changes it.
pub const WINDOW_BYTES: u32 = 65_535;
/// No window may be larger.
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// The bytes that the peer may still send.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveWindow {
    update_threshold: u32,
    left: u32,
    // Consumed by the reader, but not yet announced in a `WINDOW_UPDATE`.
    consumed: u32,
}

impl ReceiveWindow {
    /// Creates a window whose size the peer knows. Updates wait for `update_threshold` bytes, to
    /// save frames.
    pub const fn new(size: u32, update_threshold: u32) -> Self {
        Self { update_threshold, left: size, consumed: 0 }
    }

    /// Counts received bytes. Returns false if they exceed the window.
    #[must_use]
    pub fn receive(&mut self, bytes: u32) -> bool {
        let left = self.left.checked_sub(bytes);
        self.left = left.unwrap_or(0);
        left.is_some()
    }

    /// Counts consumed bytes, and writes a `WINDOW_UPDATE` once they reach the threshold.
    pub fn take(&mut self, bytes: u32, stream: StreamId, to: &mut BytesMut) {
        self.consumed += bytes;
        if self.consumed >= self.update_threshold.max(1) {
            frame::window_update(stream, self.consumed, to);
            self.left += self.consumed;
            self.consumed = 0;
        }
    }
}

/// The bytes that this side may still send. A setting can make it negative.
#[derive(Clone, Copy, Debug)]
pub struct SendWindow(i64);

impl SendWindow {
    /// A window of this size.
    pub const fn new(size: u32) -> Self {
        Self(size as i64)
    }

    /// Returns the number of bytes that may be sent.
    pub fn left(self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    /// Counts sent bytes.
    pub const fn send(&mut self, bytes: usize) {
        self.0 -= bytes as i64;
    }

    /// Changes the size. Returns false if it is too large by then.
    #[must_use]
    pub const fn grow(&mut self, by: i64) -> bool {
        self.0 += by;
        self.0 <= WINDOW_MAX as i64
    }
}
