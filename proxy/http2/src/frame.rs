//! The head of a frame, and frames of a few bytes (RFC 9113, 4.1 and 6).
//!
//! Every frame begins with these nine bytes:
//!
//! ```text
//! | length of the payload: 24 bits | kind: 8 | flags: 8 | reserved: 1 | stream: 31 |
//! ```
//!
//! Kinds, flags, settings and error codes are numbers with named constants, and not enums, because
//! a peer may send values that we do not know, and those are no error.

use std::ops::BitOr;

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
    /// The type of the frame.
    pub kind: FrameKind,
    /// The flags.
    pub flags: Flags,
    /// The stream that the frame belongs to.
    pub stream: StreamId,
}

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameKind(pub u8);

impl FrameKind {
    /// Carries a part of a body.
    pub const DATA: Self = Self(0);
    /// Begins a header block.
    pub const HEADERS: Self = Self(1);
    /// Sets a priority. It is deprecated (RFC 9113, 5.3.2).
    pub const PRIORITY: Self = Self(2);
    /// Ends a stream early.
    pub const RST_STREAM: Self = Self(3);
    /// States or acknowledges one side's settings.
    pub const SETTINGS: Self = Self(4);
    /// Announces a server push.
    pub const PUSH_PROMISE: Self = Self(5);
    /// Checks that the peer is alive.
    pub const PING: Self = Self(6);
    /// Begins the shutdown of a connection.
    pub const GOAWAY: Self = Self(7);
    /// Enlarges a flow-control window.
    pub const WINDOW_UPDATE: Self = Self(8);
    /// Continues a header block.
    pub const CONTINUATION: Self = Self(9);
}

/// The flags of a frame. The meaning of a bit depends on the kind of the frame, so two flags can
/// have the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(pub u8);

impl Flags {
    /// No flag.
    pub const NONE: Self = Self(0);
    /// The last frame that its sender has for the stream.
    pub const END_STREAM: Self = Self(0x1);
    /// An answer to `SETTINGS` or `PING`.
    pub const ACK: Self = Self(0x1);
    /// The last frame of a header block.
    pub const END_HEADERS: Self = Self(0x4);
    /// The payload begins with the length of the padding at its end.
    pub const PADDED: Self = Self(0x8);
    /// The payload begins with a priority.
    pub const PRIORITY: Self = Self(0x20);
}

impl BitOr for Flags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The identifier of a stream (RFC 9113, 5.1.1). Later streams have greater ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u32);

impl StreamId {
    /// The id of frames that concern the whole connection. No stream has it.
    pub const CONNECTION: Self = Self(0);
    /// The greatest id. Ids have 31 bits and are never reused, so a connection can run out of them.
    pub const MAX: Self = Self(u32::MAX >> 1);

    /// Reads an id from its field of 32 bits. The first bit is no part of it.
    pub const fn from_wire(field: u32) -> Self {
        Self(field & Self::MAX.0)
    }

    /// Returns true for the odd ids, with which a client opens its streams.
    pub const fn is_client_initiated(self) -> bool {
        !self.0.is_multiple_of(2)
    }
}

/// The identifier of a setting (RFC 9113, 6.5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting(pub u16);

impl Setting {
    /// The size of the table of the header compression.
    pub const HEADER_TABLE_SIZE: Self = Self(1);
    /// Whether the server may push.
    pub const ENABLE_PUSH: Self = Self(2);
    /// The number of streams that may be open.
    pub const MAX_CONCURRENT_STREAMS: Self = Self(3);
    /// The window of a new stream.
    pub const INITIAL_WINDOW_SIZE: Self = Self(4);
    /// The longest payload.
    pub const MAX_FRAME_SIZE: Self = Self(5);
    /// The size of a message's headers.
    pub const MAX_HEADER_LIST_SIZE: Self = Self(6);
    /// Whether a request may become a tunnel (RFC 8441, 3).
    pub const ENABLE_CONNECT_PROTOCOL: Self = Self(8);
}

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
    /// Reads the head at the front of a buffer. Returns `None` if it has not arrived in full.
    pub fn read(buffer: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = buffer.first_chunk::<HEAD_BYTES>()?;
        Some(Self {
            length: u32::from_be_bytes([0, *a, *b, *c]) as usize,
            kind: FrameKind(*kind),
            flags: Flags(*flags),
            stream: StreamId::from_wire(u32::from_be_bytes(*stream)),
        })
    }

    /// Writes the head.
    pub fn write(&self, to: &mut BytesMut) {
        let [.., a, b, c] = self.length.to_be_bytes();
        let [d, e, f, g] = self.stream.0.to_be_bytes();
        to.put_slice(&[a, b, c, self.kind.0, self.flags.0, d, e, f, g]);
    }

    /// Returns true if the flag is set.
    pub const fn has(&self, flag: Flags) -> bool {
        self.flags.0 & flag.0 != 0
    }
}

/// Writes a frame with this payload.
pub fn write(kind: FrameKind, flags: Flags, stream: StreamId, payload: &[u8], to: &mut BytesMut) {
    to.reserve(HEAD_BYTES + payload.len());
    FrameHead { length: payload.len(), kind, flags, stream }.write(to);
    to.put_slice(payload);
}

/// Writes a frame that ends a stream.
pub fn reset(stream: StreamId, reason: ErrorCode, to: &mut BytesMut) {
    write(FrameKind::RST_STREAM, Flags::NONE, stream, &reason.0.to_be_bytes(), to);
}

/// Writes a frame that lets the other side send `increment` more bytes.
pub fn window_update(stream: StreamId, increment: u32, to: &mut BytesMut) {
    write(FrameKind::WINDOW_UPDATE, Flags::NONE, stream, &increment.to_be_bytes(), to);
}

/// Writes a frame that the other side must acknowledge with the same payload.
pub fn ping(payload: &[u8; 8], to: &mut BytesMut) {
    write(FrameKind::PING, Flags::NONE, StreamId::CONNECTION, payload, to);
}

/// Writes a frame that tells the other side that its streams after `last` will not be processed.
pub fn goaway(last: StreamId, reason: ErrorCode, to: &mut BytesMut) {
    let payload = u64::from(last.0) << 32 | u64::from(reason.0);
    write(FrameKind::GOAWAY, Flags::NONE, StreamId::CONNECTION, &payload.to_be_bytes(), to);
}

/// Writes the settings of this side.
pub fn settings(settings: &[(Setting, u32)], to: &mut BytesMut) {
    let length = settings.len() * (size_of::<Setting>() + size_of::<u32>());
    let kind = FrameKind::SETTINGS;
    FrameHead { length, kind, flags: Flags::NONE, stream: StreamId::CONNECTION }.write(to);

    for (setting, value) in settings {
        to.put_u16(setting.0);
        to.put_u32(*value);
    }
}
