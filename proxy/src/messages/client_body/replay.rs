//! Keeps a request's body in memory, so that a later attempt can send it again.
//!
//! A *piece* is the data of one frame from the client. A body is *replayable* as long as the buffer
//! has every piece that was read.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};

use crate::messages::byte_budget::ByteBudget;

/// The buffered pieces of a body. Their bytes count against a budget until they are dropped.
pub(super) struct ReplayBuffer {
    pieces: VecDeque<Bytes>,
    /// How many of `pieces` the current attempt has sent.
    sent_pieces: usize,
    bytes: usize,
    /// A longer body is not replayable. Zero makes the next attempt the last.
    pub(super) max_bytes: usize,
    /// With more pieces than this, short ones are joined.
    join_threshold: usize,
    is_replayable: bool,
    budget: Rc<ByteBudget>,
}

impl ReplayBuffer {
    pub(super) fn new(budget: &Rc<ByteBudget>) -> Self {
        Self {
            pieces: VecDeque::new(),
            sent_pieces: 0,
            bytes: 0,
            max_bytes: REPLAY_MAX_BYTES,
            join_threshold: PIECES_MAX,
            is_replayable: true,
            budget: Rc::clone(budget),
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn is_replayable(&self) -> bool {
        self.is_replayable
    }

    pub(super) fn budget(&self) -> &ByteBudget {
        &self.budget
    }

    /// Moves the buffered bytes to another budget.
    pub(super) fn set_budget(&mut self, budget: &Rc<ByteBudget>) {
        budget.take(self.bytes);
        let previous = std::mem::replace(&mut self.budget, Rc::clone(budget));
        previous.give_back(self.bytes);
    }

    /// Keeps the buffered pieces for only one more attempt.
    pub(super) const fn make_next_attempt_last(&mut self) {
        self.max_bytes = 0;
    }

    /// Starts a replayable body again. If `max_bytes` is zero, this attempt is the last.
    pub(super) const fn rewind(&mut self) {
        self.sent_pieces = 0;
        self.is_replayable = self.max_bytes > 0;
    }

    /// Returns the next buffered piece that the current attempt has not sent.
    pub(super) fn next_unsent(&mut self) -> Option<Bytes> {
        let data = self.pieces.get(self.sent_pieces)?.clone();
        self.sent_pieces += 1;
        if !self.is_replayable {
            self.disable_replay();
        }
        Some(data)
    }

    /// Keeps a piece that the current attempt sends. Disables replay if the piece does not fit.
    pub(super) fn push_sent(&mut self, data: &Bytes) {
        if !self.is_replayable {
            return;
        }
        let pieces_max = PIECES_MAX.max(self.max_bytes / PIECE_USUAL_BYTES);
        let is_full = self.bytes + data.len() > self.max_bytes || self.pieces.len() >= pieces_max;
        if is_full || !self.budget.fits(data.len()) {
            return self.disable_replay();
        }
        self.push(data);
        self.sent_pieces += 1;
    }

    /// Keeps a piece, regardless of the limits.
    pub(super) fn push(&mut self, data: &Bytes) {
        self.budget.take(data.len());
        self.bytes += data.len();
        self.pieces.push_back(copy_if_short(data, self.pieces.len()));
    }

    pub(super) fn is_fragmented(&self) -> bool {
        self.pieces.len() > self.join_threshold
    }

    /// Joins short pieces. The current attempt loses its position, and must not continue.
    pub(super) fn compact(&mut self) {
        self.sent_pieces = 0;
        join(&mut self.pieces);
        // A long body has many pieces that cannot be joined. Doubling keeps the scans rare.
        self.join_threshold = PIECES_MAX.max(2 * self.pieces.len());
    }

    /// Drops the pieces that were sent. The others stay until the current attempt sends them.
    pub(super) fn disable_replay(&mut self) {
        self.is_replayable = false;
        for data in self.pieces.drain(..self.sent_pieces) {
            self.bytes -= data.len();
            self.budget.give_back(data.len());
        }
        self.sent_pieces = 0;
    }

    /// Drops all pieces, and disables replay.
    pub(super) fn clear(&mut self) {
        self.sent_pieces = self.pieces.len();
        self.disable_replay();
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.pieces.iter().map(|piece| &**piece).collect::<Vec<_>>().concat()
    }
}

impl Drop for ReplayBuffer {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

/// Copies a short piece, unless it is one of the first few. Otherwise each piece would keep its
/// whole read buffer in memory.
fn copy_if_short(data: &Bytes, index: usize) -> Bytes {
    if index >= 16 && data.len() < JOINED_BYTES {
        Bytes::copy_from_slice(data)
    } else {
        data.clone()
    }
}

/// Joins short pieces that follow each other, into longer ones.
fn join(pieces: &mut VecDeque<Bytes>) {
    let mut joined = BytesMut::new();
    for piece in std::mem::take(pieces) {
        if piece.len() < JOINED_BYTES {
            joined.extend_from_slice(&piece);
            if joined.len() >= JOINED_BYTES {
                pieces.push_back(joined.split().freeze());
            }
            continue;
        }
        if !joined.is_empty() {
            pieces.push_back(joined.split().freeze());
        }
        pieces.push_back(piece);
    }
    if !joined.is_empty() {
        pieces.push_back(joined.freeze());
    }
}

/// The default for the longest replayable body. Most writes to a cache or a shop fit, and the
/// bodies of slow clients do not pile up.
const REPLAY_MAX_BYTES: usize = 64 << 10;

/// Limits the number of pieces, so that the list for a body of single bytes does not cost more
/// memory than its data.
const PIECES_MAX: usize = 1024;

/// A long body may have a piece for each packet of a slow network.
const PIECE_USUAL_BYTES: usize = 1 << 10;

/// Pieces shorter than this are joined where there are too many. Longer ones are not copied again,
/// so that each byte is copied a few times at most, however a body is cut.
const JOINED_BYTES: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_pieces_are_joined_in_their_order_and_long_ones_stay() {
        let long = Bytes::from(vec![b'l'; JOINED_BYTES]);
        let mut pieces: VecDeque<Bytes> =
            (0..JOINED_BYTES + 3).map(|n| Bytes::from(vec![n as u8])).collect();
        pieces.push_back(long.clone());
        pieces.push_back(Bytes::from_static(b"end"));
        let whole: Vec<u8> = pieces.iter().flatten().copied().collect();
        join(&mut pieces);
        let lengths: Vec<usize> = pieces.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [JOINED_BYTES, 3, JOINED_BYTES, 3]);
        assert_eq!(pieces[2].as_ptr(), long.as_ptr(), "it is not copied");
        assert!(pieces.iter().flatten().eq(&whole));
    }
}
