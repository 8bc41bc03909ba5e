//! The window between an export and its connection. It is bounded, and keeps data until the other
//! side acknowledges it.
//!
//! One limit has two effects. An export that is too far ahead waits. After a broken connection, all
//! unacknowledged data is still here, so the other side can resume. Older data is gone; nothing is
//! written to disk.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use bytes::{Bytes, BytesMut};
use mandoline_plumbing::lock::lock;
use mandoline_proto::transfer::{CHUNK_MAX_BYTES, PullRefusal, RefusalCode};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::Xxh3;

use crate::transfer::{Limits, WINDOW_BYTES};

/// The data of one attempt at a pass.
pub(crate) struct SendWindow {
    limits: Limits,
    inner: Mutex<WindowState>,
    // Wakes the export's thread: there is room, or the rest is not needed.
    writable: Condvar,
    // Wakes the connection: there is more data, or the end.
    readable: Notify,
}

#[derive(Default)]
struct WindowState {
    // Unacknowledged data. Invariant: together the chunks span `start` to `end`.
    chunks: VecDeque<Bytes>,
    start: u64,
    end: u64,
    // Of all data up to `end`.
    checksum: Xxh3,
    outcome: ExportOutcome,
    // The newest connection: only this one reads.
    reader: u64,
    // The time since which no connection reads.
    unread_since: Option<Instant>,
}

#[derive(Default)]
enum ExportOutcome {
    #[default]
    Writing,
    Whole,
    Failed(PullRefusal),
}

/// The next part for a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExportPart {
    Chunk(Bytes),
    End { length: u64, checksum: u64 },
}

/// A reading connection. When it is dropped, the export waits for another one.
pub(crate) struct WindowReader {
    window: Arc<SendWindow>,
    number: u64,
    /// The offset of the next part.
    pub(crate) at: u64,
}

impl SendWindow {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        let inner = WindowState { unread_since: Some(Instant::now()), ..WindowState::default() };
        let writable = Condvar::new();
        let readable = Notify::new();
        Arc::new(Self { limits, inner: Mutex::new(inner), writable, readable })
    }

    /// Starts to read at `offset`, and replaces the former reader. Returns `None` if that data is
    /// gone or not there yet.
    pub(crate) fn read_from(self: &Arc<Self>, offset: u64) -> Option<WindowReader> {
        let mut inner = lock(&self.inner);
        if !(inner.start..=inner.end).contains(&offset) {
            return None;
        }
        inner.acknowledge(offset);
        let number = inner.replace_reader();
        drop(inner);
        self.writable.notify_one();
        self.readable.notify_waiters();
        Some(WindowReader { window: Arc::clone(self), number, at: offset })
    }

    /// Ends all writing and reading.
    pub(crate) fn close(&self, code: RefusalCode, message: impl Into<String>) {
        let mut inner = lock(&self.inner);
        if !matches!(inner.outcome, ExportOutcome::Failed(_)) {
            inner.outcome = ExportOutcome::Failed(refusal(code, message));
        }
        inner.chunks.clear();
        inner.start = inner.end;
        drop(inner);
        self.writable.notify_one();
        self.readable.notify_waiters();
    }

    /// Adds a chunk, once there is room.
    fn push(&self, chunk: Bytes) -> io::Result<()> {
        let mut inner = lock(&self.inner);
        loop {
            if !matches!(inner.outcome, ExportOutcome::Writing) {
                return Err(broken_pipe());
            }
            if inner.held() + chunk.len() <= WINDOW_BYTES {
                break;
            }
            let waits = inner
                .unread_since
                .map(|since| self.limits.resume_within.checked_sub(since.elapsed()));
            inner = match waits {
                None => self.writable.wait(inner).unwrap_or_else(PoisonError::into_inner),
                Some(Some(left)) => {
                    let waited = self.writable.wait_timeout(inner, left);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
                Some(None) => {
                    drop(inner);
                    self.close(RefusalCode::CannotResume, "the puller was away for too long");
                    return Err(broken_pipe());
                }
            };
        }
        inner.end += chunk.len() as u64;
        inner.checksum.update(&chunk);
        inner.chunks.push_back(chunk);
        drop(inner);
        self.readable.notify_waiters();
        Ok(())
    }

    fn finish(&self, outcome: ExportOutcome) {
        let mut inner = lock(&self.inner);
        if matches!(inner.outcome, ExportOutcome::Writing) {
            inner.outcome = outcome;
        }
        drop(inner);
        self.readable.notify_waiters();
    }
}

impl WindowState {
    /// Invalidates the current reader, and returns the number of the next one.
    const fn replace_reader(&mut self) -> u64 {
        self.reader += 1;
        self.unread_since = None;
        self.reader
    }

    fn held(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// Drops the data that the other side has.
    fn acknowledge(&mut self, taken: u64) {
        while let Some(chunk) = self.chunks.front_mut()
            && self.start < taken
        {
            let len = (taken - self.start).min(chunk.len() as u64);
            self.start += len;
            drop(chunk.split_to(len as usize));
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }

    /// Returns the data at an offset in the window.
    fn at(&self, offset: u64) -> Option<Bytes> {
        let mut skip = (offset - self.start) as usize;
        for chunk in &self.chunks {
            if skip < chunk.len() {
                return Some(chunk.slice(skip..));
            }
            skip -= chunk.len();
        }
        None
    }
}

impl WindowReader {
    /// Waits for the next part. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<ExportPart, PullRefusal> {
        loop {
            let readable = self.window.readable.notified();
            tokio::pin!(readable);
            readable.as_mut().enable();
            let is_export_due = {
                let inner = lock(&self.window.inner);
                if inner.reader != self.number {
                    let why = "a newer pull of this hand-off has taken over";
                    return Err(refusal(RefusalCode::Superseded, why));
                }
                if let ExportOutcome::Failed(refusal) = &inner.outcome {
                    return Err(refusal.clone());
                }
                if let Some(bytes) = inner.at(self.at) {
                    self.at += bytes.len() as u64;
                    return Ok(ExportPart::Chunk(bytes));
                }
                if matches!(inner.outcome, ExportOutcome::Whole) {
                    let length = inner.end;
                    let checksum = inner.checksum.digest();
                    return Ok(ExportPart::End { length, checksum });
                }
                inner.held() + CHUNK_MAX_BYTES <= WINDOW_BYTES
            };
            if !is_export_due {
                readable.await;
            } else if timeout(self.window.limits.stall, readable).await.is_err() {
                let stall = self.window.limits.stall;
                let why = format!("the export has written nothing for {stall:?}");
                self.window.close(RefusalCode::ExportStalled, why);
            }
        }
    }

    /// Ends all writing and reading.
    pub(crate) fn close(&self, refusal: &PullRefusal) {
        self.window.close(refusal.code, &*refusal.message);
    }

    /// Drops the data that the other side has, at most up to the offset of this reader.
    pub(crate) fn acknowledge(&self, taken: u64) {
        let mut inner = lock(&self.window.inner);
        if inner.reader == self.number {
            inner.acknowledge(taken.min(self.at));
        }
        drop(inner);
        self.window.writable.notify_one();
    }
}

impl Drop for WindowReader {
    fn drop(&mut self) {
        let mut inner = lock(&self.window.inner);
        if inner.reader == self.number {
            inner.unread_since = Some(Instant::now());
        }
        drop(inner);
        // From now on the export waits for a limited time.
        self.window.writable.notify_one();
    }
}

/// The writer for an export.
///
/// It sends chunks of 256 KiB; flushing does nothing. Writing blocks while the other side is far
/// behind, and fails if the rest is not needed any more.
pub struct Sink {
    window: Arc<SendWindow>,
    buffer: BytesMut,
    is_done: bool,
}

impl Sink {
    pub(crate) fn new(window: Arc<SendWindow>) -> Self {
        Self { window, buffer: BytesMut::new(), is_done: false }
    }

    /// Ends the pass with the result of the application's export.
    pub(crate) fn finish(mut self, result: io::Result<()>) {
        self.is_done = true;
        let sent = result.and_then(|()| self.send());
        self.window.finish(match sent {
            Ok(()) => ExportOutcome::Whole,
            Err(error) => {
                let why = format!("the export failed: {error}");
                ExportOutcome::Failed(refusal(RefusalCode::ExportFailed, why))
            }
        });
    }

    fn send(&mut self) -> io::Result<()> {
        match self.buffer.split().freeze() {
            nothing if nothing.is_empty() => Ok(()),
            chunk => self.window.push(chunk),
        }
    }
}

impl io::Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == CHUNK_MAX_BYTES {
            self.send()?;
        }
        if self.buffer.capacity() == 0 {
            self.buffer.reserve(CHUNK_MAX_BYTES);
        }
        let taken = bytes.len().min(CHUNK_MAX_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Sink {
    /// Marks the pass as failed if the export panicked.
    fn drop(&mut self) {
        if !self.is_done {
            let refusal = refusal(RefusalCode::ExportPanicked, "the export panicked");
            self.window.finish(ExportOutcome::Failed(refusal));
        }
    }
}

impl std::fmt::Debug for Sink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sink").finish_non_exhaustive()
    }
}

pub(crate) fn refusal(code: RefusalCode, message: impl Into<String>) -> PullRefusal {
    PullRefusal { code, message: message.into() }
}

fn broken_pipe() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the rest of this export is not needed any more")
}

/// A short timeout for tests.
#[cfg(test)]
pub(crate) const SOON: std::time::Duration = std::time::Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn chunk(byte: u8) -> Vec<u8> {
        vec![byte; CHUNK_MAX_BYTES]
    }

    #[tokio::test]
    async fn what_was_not_acknowledged_is_read_again_and_what_was_is_gone() {
        let window = SendWindow::new(Limits::default());
        let mut sink = Sink::new(Arc::clone(&window));
        sink.write_all(&chunk(1)).unwrap();
        sink.write_all(&chunk(2)).unwrap();
        sink.write_all(b"end").unwrap();
        sink.finish(Ok(()));
        let mut first = window.read_from(0).unwrap();
        assert_eq!(first.next().await, Ok(ExportPart::Chunk(chunk(1).into())));
        assert_eq!(first.next().await, Ok(ExportPart::Chunk(chunk(2).into())));
        first.acknowledge(CHUNK_MAX_BYTES as u64);
        // The other side has three more bytes than it has acknowledged.
        let mut second = window.read_from(CHUNK_MAX_BYTES as u64 + 3).unwrap();
        assert_eq!(first.next().await.unwrap_err().code, RefusalCode::Superseded);
        assert_eq!(second.next().await, Ok(ExportPart::Chunk(chunk(2)[3..].to_vec().into())));
        assert_eq!(second.next().await, Ok(ExportPart::Chunk(Bytes::from_static(b"end"))));
        let all = [chunk(1), chunk(2), b"end".to_vec()].concat();
        let length = all.len() as u64;
        let checksum = xxhash_rust::xxh3::xxh3_64(&all);
        assert_eq!(second.next().await, Ok(ExportPart::End { length, checksum }));
        assert!(window.read_from(0).is_none() && window.read_from(length + 1).is_none());
        assert!(window.read_from(length).is_some());
    }

    #[tokio::test]
    async fn an_export_waits_for_room_and_for_a_puller_that_may_come_back_but_not_for_ever() {
        let limits = Limits { resume_within: SOON, ..Limits::default() };
        let window = SendWindow::new(limits);
        let mut sink = Sink::new(Arc::clone(&window));
        let reader = window.read_from(0).unwrap();
        let export = tokio::task::spawn_blocking(move || {
            let result = (0..100).try_for_each(|_| sink.write_all(&chunk(0)));
            let kind = result.as_ref().map_err(io::Error::kind).copied();
            sink.finish(result);
            kind
        });
        drop(reader);
        assert_eq!(export.await.unwrap(), Err(io::ErrorKind::BrokenPipe));
        assert_eq!(lock(&window.inner).held(), 0);
        let end = lock(&window.inner).end;
        let mut reader = window.read_from(end).unwrap();
        assert_eq!(reader.next().await.unwrap_err().code, RefusalCode::CannotResume);
    }

    #[tokio::test]
    async fn an_export_that_is_dropped_has_panicked() {
        let window = SendWindow::new(Limits::default());
        drop(Sink::new(Arc::clone(&window)));
        let mut reader = window.read_from(0).unwrap();
        assert_eq!(reader.next().await.unwrap_err().code, RefusalCode::ExportPanicked);
    }
}
