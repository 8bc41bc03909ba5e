//! One direction of a tunnel: copies bytes, and ends them between two frames when the key moves.
//!
//! An idle tunnel needs no buffer. Bytes are read into a shared buffer, and copied only if the
//! other side cannot take them at once.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::tunnel::frames::FrameCursor;

/// One direction of a tunnel.
pub(super) struct FlowDirection {
    /// Bytes read but not yet written.
    unwritten: Bytes,
    state: FlowState,
    /// The position after all bytes that were read, if they are WebSocket frames.
    frames: Option<FrameCursor>,
    /// Set once the key has moved: the last bytes for the receiver.
    close_frame: Option<&'static [u8]>,
    /// The bytes written since the last `take_traffic`.
    written: u64,
    /// Whether a read has failed, or has found the end.
    has_sender_ended: bool,
}

/// The state of a direction. A failed write leads straight to `Done`.
///
/// ```text
/// Flowing <-> Unflushed -+- the sender closes -> Ending ----------------> Done
///                        +- the key moves -----> Closing -> Discarding -> Done
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowState {
    Flowing,
    /// Written bytes must be flushed before the next wait.
    Unflushed,
    /// The sender has closed its side.
    Ending,
    /// The close frame is being written.
    Closing,
    /// The receiver's side is closed, and the sender's bytes are dropped. Closing a socket with
    /// unread bytes would reset it, and its peer might lose its own close frame.
    Discarding,
    /// The receiver's side is closed too, or it accepts nothing more.
    Done,
}

/// The side that failed.
enum CopyError {
    Read(io::Error),
    Write,
}

/// The size of the shared buffer.
const BUFFER_BYTES: usize = 16 << 10;

impl FlowDirection {
    /// Begins with the bytes that came right after the head.
    pub(super) fn new(ahead: Bytes, is_websocket: bool) -> Self {
        let frames = is_websocket.then(FrameCursor::default);
        let state = FlowState::Unflushed;
        let mut direction = Self {
            unwritten: Bytes::new(),
            state,
            frames,
            close_frame: None,
            written: 0,
            has_sender_ended: false,
        };
        direction.scan(&ahead);
        Self { unwritten: ahead, ..direction }
    }

    /// Ends the direction after the current frame, with this close frame.
    pub(super) const fn close(&mut self, frame: &'static [u8]) {
        self.close_frame = Some(frame);
    }

    pub(super) const fn is_done(&self) -> bool {
        matches!(self.state, FlowState::Done)
    }

    /// Returns true if nobody has begun to end this direction.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, FlowState::Flowing | FlowState::Unflushed) && !self.is_closing()
    }

    /// Returns true if the sender's connection has ended without a close frame.
    pub(super) fn has_lost_sender(&self) -> bool {
        self.has_sender_ended && !self.is_closing()
    }

    fn is_closing(&self) -> bool {
        self.close_frame.is_some() || self.frames.as_ref().is_some_and(FrameCursor::has_closed)
    }

    /// Returns the bytes and the messages since the last call.
    pub(super) fn take_traffic(&mut self) -> (u64, u64) {
        let messages = self.frames.as_mut().map_or(0, FrameCursor::take_messages);
        (std::mem::take(&mut self.written), messages)
    }

    /// Copies the available bytes. Ready when this direction has ended. A failed write alone is no
    /// error, because that side may still be sending. A failed read shows that it has gone.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_copy(context, from, to)) {
            // After a move, the other side still needs its close frame.
            Err(CopyError::Read(error)) if self.close_frame.is_none() => Poll::Ready(Err(error)),
            Ok(()) | Err(_) => {
                self.state = FlowState::Done;
                self.unwritten = Bytes::new();
                Poll::Ready(Ok(()))
            }
        }
    }

    fn poll_copy(
        &mut self,
        context: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<Result<(), CopyError>> {
        let mut buffer = [const { MaybeUninit::uninit() }; BUFFER_BYTES];
        loop {
            while !self.unwritten.is_empty() {
                let taken = ready!(write(context, to, &self.unwritten))?;
                self.written += taken as u64;
                self.unwritten.advance(taken);
            }
            // An empty slice may still keep the parser's whole buffer in memory.
            self.unwritten = Bytes::new();
            match self.state {
                FlowState::Done => return Poll::Ready(Ok(())),
                FlowState::Ending => {
                    return Pin::new(to).poll_shutdown(context).map_err(|_| CopyError::Write);
                }
                FlowState::Closing => {
                    // The sender's end is awaited even if the receiver has gone.
                    drop(ready!(Pin::new(&mut *to).poll_shutdown(context)));
                    self.state = FlowState::Discarding;
                }
                FlowState::Flowing | FlowState::Unflushed => {
                    if let Some(close_frame) = self.due_close_frame() {
                        self.state = FlowState::Closing;
                        self.unwritten = Bytes::from_static(close_frame);
                        continue;
                    }
                }
                FlowState::Discarding => {}
            }

            let mut piece = ReadBuf::uninit(&mut buffer);
            let read = Pin::new(&mut *from).poll_read(context, &mut piece);
            self.has_sender_ended |= read.is_ready() && piece.filled().is_empty();
            match (read.map_err(CopyError::Read)?, self.state) {
                (Poll::Ready(()), FlowState::Discarding) if piece.filled().is_empty() => {
                    return Poll::Ready(Ok(()));
                }
                (Poll::Ready(()), FlowState::Discarding) => {}
                (Poll::Ready(()), _) if piece.filled().is_empty() => self.state = FlowState::Ending,
                (Poll::Ready(()), _) => {
                    let mut rest = self.scan(piece.filled());
                    self.state = FlowState::Unflushed;
                    if let Poll::Ready(taken) = write(context, to, rest)? {
                        self.written += taken as u64;
                        rest = &rest[taken..];
                    }
                    self.unwritten = Bytes::copy_from_slice(rest);
                }
                (Poll::Pending, FlowState::Unflushed) => {
                    ready!(Pin::new(&mut *to).poll_flush(context)).map_err(|_| CopyError::Write)?;
                    self.state = FlowState::Flowing;
                    return Poll::Pending;
                }
                (Poll::Pending, _) => return Poll::Pending,
            }
        }
    }

    /// Follows the frames in bytes that were read, and returns the part to pass on. After a move,
    /// that part ends with the current frame.
    fn scan<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let Some(frames) = &mut self.frames else { return bytes };
        let mut passed = frames.pass_frame(bytes);
        while passed < bytes.len() && self.close_frame.is_none() {
            passed += frames.pass_frame(&bytes[passed..]);
        }
        &bytes[..passed]
    }

    /// Returns the last bytes for the receiver, if the key has moved and they may be written now.
    fn due_close_frame(&self) -> Option<&'static [u8]> {
        let frame = self.close_frame?;
        match &self.frames {
            Some(frames) if !frames.is_between_frames() => None,
            Some(frames) if !frames.has_closed() => Some(frame),
            _ => Some(b""),
        }
    }
}

fn write(
    context: &mut Context<'_>,
    to: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Poll<Result<usize, CopyError>> {
    match ready!(Pin::new(to).poll_write(context, bytes)) {
        Ok(taken) if taken > 0 => Poll::Ready(Ok(taken)),
        _ => Poll::Ready(Err(CopyError::Write)),
    }
}
