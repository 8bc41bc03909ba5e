//! Holds a server's output until the state that it may show is saved.
//!
//! The gate cannot see which output acknowledges a change: Socket.IO does so in the response to a
//! GET. So each piece waits for an export that began after the gate read that piece, and for its
//! save. Pieces that come meanwhile share the next round. A response that names its version
//! waits only for the save of that version.
//!
//! The gate goes on reading while it waits. A synchronous server would otherwise block in its
//! write, and never get to the export.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use hyper::body::Frame;
use mandoline::key_engine::{CopyVoid, STORE_TIMEOUT, SaveError, Ticket, WorkingCopy};

/// The most bytes that are read ahead for one response or socket, and for all of a server. Beyond
/// that the server's write blocks until the save, which harms only a synchronous server.
const READ_AHEAD_MAX_BYTES: usize = 32 << 20;
const ALL_READ_AHEAD_MAX_BYTES: usize = 256 << 20;

/// A server's output. It passes straight through, unless it has a [`Hold`].
pub(super) struct HeldOutput<S: Stream> {
    source: S,
    /// The pieces that were read ahead. `None` is the end, which can acknowledge a change too.
    queue: VecDeque<(Option<S::Item>, Ticket)>,
    /// Whether the source has ended or failed, or its pieces were dropped.
    has_ended: bool,
    hold: Option<Hold>,
}

/// The wait of some output for the store.
pub(super) struct Hold {
    copy: WorkingCopy,
    kind: OutputKind,
    /// The ticket for all pieces, if their response has named its version.
    ticket: Option<Ticket>,
    /// The bytes that were read ahead for this output, and for all of its server.
    bytes: usize,
    all_bytes: Arc<AtomicUsize>,
    wait: Option<BoxFuture<'static, Result<(), Unsaved>>>,
}

/// What a server makes of it when the gate gives its output up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputKind {
    /// Nothing, so the key keeps its unsaved changes, and the gate goes on trying to save them.
    Response,
    /// It takes the client for gone, and may drop its player and the room. So the key returns to
    /// its last saved state.
    Connection,
}

/// Why output must not reach its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsaved {
    #[error(
        "the key had to return to its last saved state, so the request may or may not have had an effect: retry, and see the gate's log for the cause"
    )]
    Voided,
    #[error(
        "the key's state was not saved within {STORE_TIMEOUT:?}, so the request may or may not have had an effect: see the gate's log for the cause"
    )]
    TimedOut,
    #[error(
        "the key's state was not saved within {STORE_TIMEOUT:?}, and the response is too large for the gate to hold: if the server handles one request at a time, give it threads"
    )]
    Blocked,
}

/// A piece of output.
pub(super) trait Piece: Unpin {
    fn size_bytes(&self) -> usize;
}

impl<S: Stream<Item = io::Result<P>> + Unpin, P: Piece> HeldOutput<S> {
    pub(super) const fn new(source: S, hold: Option<Hold>) -> Self {
        Self { source, queue: VecDeque::new(), has_ended: false, hold }
    }

    /// Waits until the head that came before this output may go.
    pub(super) async fn until_head_is_saved(&mut self) -> Result<(), Unsaved> {
        // A body that has come with its head shares its round.
        poll_fn(|context| Poll::Ready(self.read_ahead(context))).await?;
        let Some(hold) = &self.hold else { return Ok(()) };
        let first = self.queue.front().map(|(_, ticket)| *ticket);
        let ticket = first.map_or_else(|| hold.note_output(), Ok)?;
        poll_fn(|context| self.poll_saved(context, ticket)).await
    }

    pub(super) const fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns true if the server has sent all of the output.
    pub(super) fn is_complete(&self) -> bool {
        matches!(self.queue.back(), Some((None, _)))
    }

    /// Lets the rest pass unsaved, because no caller is going to get it.
    pub(super) fn stop_holding(&mut self) {
        self.hold = None;
    }

    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<S::Item>, Unsaved>> {
        if self.queue.is_empty() {
            self.read_ahead(context)?;
        }
        let Some(&(_, ticket)) = self.queue.front() else {
            return match (self.has_ended, &self.hold) {
                (true, _) => Poll::Ready(Ok(None)),
                (false, Some(_)) => Poll::Pending,
                (false, None) => self.source.poll_next_unpin(context).map(Ok),
            };
        };

        ready!(self.poll_saved(context, ticket))?;
        let (piece, _) = self.queue.pop_front().expect("it has a front");
        if let (Some(hold), Some(Ok(piece))) = (&mut self.hold, &piece) {
            hold.bytes -= piece.size_bytes();
            hold.all_bytes.fetch_sub(piece.size_bytes(), Ordering::Relaxed);
        }
        Poll::Ready(Ok(piece))
    }

    /// Reads ahead only while it waits, so a slow caller still slows the server down.
    fn poll_saved(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
    ) -> Poll<Result<(), Unsaved>> {
        let Some(hold) = &mut self.hold else { return Poll::Ready(Ok(())) };
        let saved = hold.poll_saved(context, ticket);
        if saved.is_pending() {
            self.read_ahead(context)?;
        }
        saved
    }

    /// Reads all that has arrived and has room, and takes one ticket for it.
    fn read_ahead(&mut self, context: &mut Context<'_>) -> Result<(), CopyVoid> {
        let Some(hold) = &mut self.hold else { return Ok(()) };
        let mut pieces = Vec::new();
        while !self.has_ended
            && hold.has_room()
            && let Poll::Ready(piece) = self.source.poll_next_unpin(context)
        {
            if let Some(Ok(piece)) = &piece {
                hold.bytes += piece.size_bytes();
                hold.all_bytes.fetch_add(piece.size_bytes(), Ordering::Relaxed);
            } else {
                self.has_ended = true;
            }
            pieces.push(piece);
        }
        if !pieces.is_empty() {
            // Without these pieces, later ones would make no sense.
            let ticket = hold.note_output().inspect_err(|_| self.has_ended = true)?;
            self.queue.extend(pieces.into_iter().map(|piece| (piece, ticket)));
        }
        Ok(())
    }
}

impl<S: Stream<Item = io::Result<P>> + Unpin, P: Piece> Stream for HeldOutput<S> {
    type Item = io::Result<P>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let piece = ready!(self.get_mut().poll_piece(context));
        Poll::Ready(piece.unwrap_or_else(|why| Some(Err(io::Error::other(why)))))
    }
}

impl Hold {
    pub(super) const fn new(
        copy: WorkingCopy,
        kind: OutputKind,
        ticket: Option<Ticket>,
        all_bytes: Arc<AtomicUsize>,
    ) -> Self {
        Self { copy, kind, ticket, bytes: 0, all_bytes, wait: None }
    }

    /// Returns the ticket for output that was just read.
    fn note_output(&self) -> Result<Ticket, CopyVoid> {
        self.ticket.map_or_else(|| self.copy.note_output(), Ok)
    }

    /// Each call has to name the same ticket, until one returns a result.
    fn poll_saved(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
    ) -> Poll<Result<(), Unsaved>> {
        let wait = self.wait.get_or_insert_with(|| {
            let saved = self.copy.clone().until_saved(ticket);
            Box::pin(async { Ok(saved.await?) })
        });
        let result = ready!(wait.as_mut().poll(context));
        self.wait = None;

        if result.is_err() && self.kind == OutputKind::Connection {
            self.copy.void();
        }
        let is_blocked = result == Err(Unsaved::TimedOut) && !self.has_room();
        Poll::Ready(if is_blocked { Err(Unsaved::Blocked) } else { result })
    }

    /// Each output may read one piece, so none starves.
    fn has_room(&self) -> bool {
        let all_bytes = self.all_bytes.load(Ordering::Relaxed);
        self.bytes == 0
            || (self.bytes < READ_AHEAD_MAX_BYTES && all_bytes < ALL_READ_AHEAD_MAX_BYTES)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl From<CopyVoid> for Unsaved {
    fn from(_: CopyVoid) -> Self {
        Self::Voided
    }
}

impl From<SaveError> for Unsaved {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Voided => Self::Voided,
            SaveError::TimedOut => Self::TimedOut,
        }
    }
}

impl Piece for Bytes {
    fn size_bytes(&self) -> usize {
        self.len()
    }
}

impl Piece for Frame<Bytes> {
    fn size_bytes(&self) -> usize {
        self.data_ref().map_or(0, Bytes::len)
    }
}
