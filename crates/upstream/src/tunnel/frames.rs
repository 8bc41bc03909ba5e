//! Finds the borders between WebSocket frames (RFC 6455, 5.2), where a close frame may be added.
//!
//! It reads only the headers, and refuses nothing. Compression and masks do not change a frame's
//! length, and a control frame may stand between the fragments of a message.

/// The close frame for a client: 1012, "service restart". Clients reconnect after it.
pub const CLOSE_FOR_CLIENT: &[u8] = b"\x88\x13\x03\xf4the key has moved";
/// The close frame for a server: 1001, "going away". A client's frames need a mask. The mask guards
/// against payloads that an attacker chose, so a fixed one does for a fixed payload.
pub const CLOSE_FOR_SERVER: &[u8] = b"\x88\x82\0\0\0\0\x03\xe9";

/// A position in the frames of one direction.
#[derive(Clone, Debug, Default)]
pub struct FrameCursor {
    /// The part of a header that has passed.
    header: [u8; HEADER_MAX_BYTES],
    header_bytes: u8,
    /// The bytes of the current payload that have not passed.
    payload_left: u64,
    has_closed: bool,
    messages: u64,
}

impl FrameCursor {
    /// Moves over bytes, but not beyond the end of a frame. Returns the number of passed bytes.
    pub fn pass_frame(&mut self, bytes: &[u8]) -> usize {
        let mut passed = 0;
        while self.payload_left == 0 {
            let Some(byte) = bytes.get(passed) else { return passed };
            passed += 1;
            if self.pass_header_byte(*byte) {
                break;
            }
        }
        let payload = self.payload_left.min((bytes.len() - passed) as u64);
        self.payload_left -= payload;
        passed + payload as usize
    }

    /// Returns true if no frame has begun, or the last one is complete.
    pub const fn is_between_frames(&self) -> bool {
        self.header_bytes == 0 && self.payload_left == 0
    }

    /// Returns true if a close frame has begun. No frame may follow it.
    pub const fn has_closed(&self) -> bool {
        self.has_closed
    }

    /// Returns the number of data messages since the last call.
    pub fn take_messages(&mut self) -> u64 {
        std::mem::take(&mut self.messages)
    }

    /// Returns true if the byte completes the header.
    fn pass_header_byte(&mut self, byte: u8) -> bool {
        self.header[usize::from(self.header_bytes)] = byte;
        self.header_bytes += 1;
        let [first, second, rest @ ..] = &self.header[..usize::from(self.header_bytes)] else {
            return false;
        };
        let length_bytes = match second & LENGTH {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if rest.len() < length_bytes + if second & MASKED == 0 { 0 } else { 4 } {
            return false;
        }
        self.payload_left = match &rest[..length_bytes] {
            [] => u64::from(second & LENGTH),
            long => long.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)),
        };
        self.has_closed |= first & OPCODE == CLOSE;
        self.messages += u64::from(first & (FINAL | CONTROL) == FINAL);
        self.header_bytes = 0;
        true
    }
}

/// Two bytes, a length of 64 bits, and a mask.
const HEADER_MAX_BYTES: usize = 14;
// The first byte of a header.
const FINAL: u8 = 0x80;
const OPCODE: u8 = 0x0f;
const CONTROL: u8 = 0x08;
const CLOSE: u8 = 0x08;
// The second byte.
const MASKED: u8 = 0x80;
const LENGTH: u8 = 0x7f;
