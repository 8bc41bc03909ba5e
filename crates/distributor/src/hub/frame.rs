//! A message in its gRPC frame, encoded once for all watchers.

use bytes::{BufMut, Bytes, BytesMut};

/// An encoded `pb::Update`, shared by all its receivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame(Bytes);

impl Frame {
    pub(super) fn new(message: &[u8]) -> Self {
        let len = u32::try_from(message.len()).expect("a message is at most a few MiB");
        let mut frame = BytesMut::with_capacity(FRAME_HEAD_BYTES + message.len());
        frame.put_u8(0);
        frame.put_u32(len);
        frame.put_slice(message);
        Self(frame.freeze())
    }

    /// Returns the message alone.
    pub fn message(&self) -> Bytes {
        self.0.slice(FRAME_HEAD_BYTES..)
    }

    /// Returns the message in its gRPC frame: not compressed, its length, then the message.
    pub fn framed(&self) -> Bytes {
        self.0.clone()
    }
}

/// The size of a gRPC frame's header: the flag for compression, and the length.
const FRAME_HEAD_BYTES: usize = 5;
