//! The head of a frame, and frames of a few bytes (RFC 9113, 4.1 and 6).

use bytes::{BufMut, BytesMut};

/// The length of a frame's head.
pub const HEAD_BYTES: usize = 9;
/// The longest payload that each side accepts unless it says otherwise.
pub const PAYLOAD_BYTES: usize = 16 << 10;
/// What a client sends first.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The head of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHead {
    /// The length of the payload.
    pub length: usize,
    /// The type, such as [`DATA`].
    pub kind: u8,
    /// See [`END_STREAM`] and its neighbours.
    pub flags: u8,
    /// 0 for the connection.
    pub stream: u32,
}

/// The frame type that carries a part of a body.
pub const DATA: u8 = 0;
/// The frame type that begins a header block.
pub const HEADERS: u8 = 1;
/// The frame type that sets a priority. It is deprecated (RFC 9113, 5.3.2).
pub const PRIORITY_FRAME: u8 = 2;
/// The frame type that ends a stream early.
pub const RST_STREAM: u8 = 3;
/// The frame type that states or acknowledges one side's settings.
pub const SETTINGS: u8 = 4;
/// The frame type that announces a server push.
pub const PUSH_PROMISE: u8 = 5;
/// The frame type that checks that the peer is alive.
pub const PING: u8 = 6;
/// The frame type that begins the shutdown of a connection.
pub const GOAWAY: u8 = 7;
/// The frame type that enlarges a flow-control window.
pub const WINDOW_UPDATE: u8 = 8;
/// The frame type that continues a header block.
pub const CONTINUATION: u8 = 9;

/// Flags: the last frame that its sender has for the stream.
pub const END_STREAM: u8 = 0x1;
/// An answer to `SETTINGS` or `PING`.
pub const ACK: u8 = 0x1;
/// The last frame of a header block.
pub const END_HEADERS: u8 = 0x4;
/// The payload begins with the length of the padding at its end.
pub const PADDED: u8 = 0x8;
/// The payload begins with a priority.
pub const PRIORITY: u8 = 0x20;

/// A setting: the size of the table of the header compression.
pub const HEADER_TABLE_SIZE: u16 = 1;
/// A setting: whether the server may push.
pub const ENABLE_PUSH: u16 = 2;
/// A setting: the number of streams that may be open.
pub const MAX_CONCURRENT_STREAMS: u16 = 3;
/// A setting: the window of a new stream.
pub const INITIAL_WINDOW_SIZE: u16 = 4;
/// A setting: the longest payload.
pub const MAX_FRAME_SIZE: u16 = 5;
/// A setting: the size of a message's headers.
pub const MAX_HEADER_LIST_SIZE: u16 = 6;
/// A setting: whether a request may become a tunnel (RFC 8441, 3).
pub const ENABLE_CONNECT_PROTOCOL: u16 = 8;

/// The reason why a stream or a connection ends (RFC 9113, 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode(pub u32);

impl ErrorCode {
    /// Nothing went wrong.
    pub const NO_ERROR: Self = Self(0);
    /// The other side broke a rule.
    pub const PROTOCOL_ERROR: Self = Self(1);
    /// This side has failed.
    pub const INTERNAL_ERROR: Self = Self(2);
    /// The other side sent more than the window allows.
    pub const FLOW_CONTROL_ERROR: Self = Self(3);
    /// A frame came for a stream that has ended.
    pub const STREAM_CLOSED: Self = Self(5);
    /// A frame has a length that its type does not allow.
    pub const FRAME_SIZE_ERROR: Self = Self(6);
    /// The request was not processed.
    pub const REFUSED_STREAM: Self = Self(7);
    /// The stream is not needed any more.
    pub const CANCEL: Self = Self(8);
    /// A header block cannot be decoded.
    pub const COMPRESSION_ERROR: Self = Self(9);
    /// The other side causes excessive load.
    pub const ENHANCE_YOUR_CALM: Self = Self(11);
}

impl FrameHead {
    /// Reads the head at the front of a buffer.
    pub fn read(buffer: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = buffer.first_chunk::<HEAD_BYTES>()?;
        Some(Self {
            length: u32::from_be_bytes([0, *a, *b, *c]) as usize,
            kind: *kind,
            flags: *flags,
            // The first bit is reserved.
            stream: u32::from_be_bytes(*stream) & (u32::MAX >> 1),
        })
    }

    /// Writes the head.
    pub fn write(&self, to: &mut BytesMut) {
        let [.., a, b, c] = self.length.to_be_bytes();
        let [d, e, f, g] = self.stream.to_be_bytes();
        to.put_slice(&[a, b, c, self.kind, self.flags, d, e, f, g]);
    }

    /// Returns true if the flag is set.
    pub const fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Writes a frame with this payload.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], to: &mut BytesMut) {
    to.reserve(HEAD_BYTES + payload.len());
    FrameHead { length: payload.len(), kind, flags, stream }.write(to);
    to.put_slice(payload);
}

/// Writes a frame that ends a stream.
pub fn reset(stream: u32, reason: ErrorCode, to: &mut BytesMut) {
    frame(RST_STREAM, 0, stream, &reason.0.to_be_bytes(), to);
}

/// Writes the settings of this side.
pub fn settings(settings: &[(u16, u32)], to: &mut BytesMut) {
    FrameHead { length: 6 * settings.len(), kind: SETTINGS, flags: 0, stream: 0 }.write(to);
    for (setting, value) in settings {
        to.put_u16(*setting);
        to.put_u32(*value);
    }
}
