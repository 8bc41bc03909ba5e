//! Flow control (RFC 9113, 5.2): how many bytes of bodies each side may still send.

use bytes::BytesMut;

use crate::frame::{WINDOW_UPDATE, frame};

/// The window of a new stream, and of a connection, unless a setting changes it.
pub const WINDOW_BYTES: u32 = 65_535;
/// No window may be larger.
pub const WINDOW_MAX: u32 = (1 << 31) - 1;

/// What the other side may still send.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveWindow {
    step: u32,
    left: u32,
    // Taken by the reader, and not yet given back to the sender.
    taken: u32,
}

impl ReceiveWindow {
    /// A window that the other side knows of. `step` bytes are given back at once, so that few
    /// frames do.
    pub const fn new(size: u32, step: u32) -> Self {
        Self { step, left: size, taken: 0 }
    }

    /// Counts what came. Returns false if it was more than the window allows.
    #[must_use]
    pub fn receive(&mut self, bytes: u32) -> bool {
        let left = self.left.checked_sub(bytes);
        self.left = left.unwrap_or(0);
        left.is_some()
    }

    /// Counts what the reader took, and gives it back once there is enough.
    pub fn take(&mut self, bytes: u32, stream: u32, to: &mut BytesMut) {
        self.taken += bytes;
        if self.taken >= self.step.max(1) {
            frame(WINDOW_UPDATE, 0, stream, &self.taken.to_be_bytes(), to);
            self.left += self.taken;
            self.taken = 0;
        }
    }
}

/// What this side may still send. A setting can make it negative.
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

    /// Counts what is sent.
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
