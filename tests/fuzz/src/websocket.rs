//! The boundaries between WebSocket frames. The input is one direction of a socket.

use std::io::Cursor;

use mandoline_upstream::tunnel::frames::FrameCursor;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;

use crate::common::pieces;

pub(crate) fn check(input: &[u8]) -> bool {
    let found = boundaries([input].into_iter());
    assert_eq!(found, boundaries(pieces(input)), "pieces change nothing");
    let (expected, is_valid) = boundaries_by_library(input);
    // The library stops at a reserved opcode, but an extension may use one.
    assert!(found == expected || !is_valid && found.starts_with(&expected), "{found:?}");
    !found.is_empty()
}

/// Returns the end of each complete frame.
fn boundaries<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> Vec<u64> {
    let mut cursor = FrameCursor::default();
    let mut position = 0;
    let mut boundaries = Vec::new();
    for mut piece in pieces {
        while !piece.is_empty() {
            let passed = cursor.pass_frame(piece);
            assert!(passed > 0, "the cursor moves");
            piece = &piece[passed..];
            position += passed as u64;
            boundaries.extend(cursor.is_between_frames().then_some(position));
        }
    }
    boundaries
}

/// Returns the same, and false if the library refuses a header.
fn boundaries_by_library(input: &[u8]) -> (Vec<u64>, bool) {
    let mut cursor = Cursor::new(input);
    let mut boundaries = Vec::new();
    loop {
        let end = match FrameHeader::parse(&mut cursor) {
            Ok(Some((_, length))) => cursor.position().saturating_add(length),
            other => return (boundaries, other.is_ok()),
        };
        if end > input.len() as u64 {
            return (boundaries, true);
        }
        boundaries.push(end);
        cursor.set_position(end);
    }
}
