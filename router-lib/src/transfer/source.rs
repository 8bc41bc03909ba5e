//! The channel from the connection to an import: one chunk is ready, and one is being read.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

/// A message from the connection to the import.
pub(crate) enum SourcePart {
    Chunk(Bytes),
    /// Every byte arrived unchanged.
    End,
}

/// Makes the channel. The connection waits while a chunk is ready. If it drops the sender, the
/// source fails.
pub(crate) fn source_channel() -> (mpsc::Sender<SourcePart>, Source) {
    let (sender, feed) = mpsc::channel(1);
    (sender, Source { feed, chunk: Bytes::new(), is_whole: false })
}

/// The reader for an import.
///
/// It ends only after every byte has arrived unchanged. Otherwise it fails with an error of kind
/// `ConnectionAborted`: return that error.
pub struct Source {
    feed: mpsc::Receiver<SourcePart>,
    chunk: Bytes,
    is_whole: bool,
}

impl Source {
    /// Checks that the application has read everything, after its import has returned.
    pub(crate) fn check_exhausted(mut self) -> io::Result<()> {
        match self.fill_buf()?.len() {
            0 => Ok(()),
            some => Err(io::Error::other(format!("the import left {some} bytes or more unread"))),
        }
    }
}

impl BufRead for Source {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.chunk.is_empty() && !self.is_whole {
            match self.feed.blocking_recv() {
                Some(SourcePart::Chunk(chunk)) => self.chunk = chunk,
                Some(SourcePart::End) => self.is_whole = true,
                None => {
                    let broken = "the transfer broke off: do not use its data";
                    return Err(io::Error::new(io::ErrorKind::ConnectionAborted, broken));
                }
            }
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, amount: usize) {
        self.chunk.advance(amount);
    }
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(into)?;
        self.consume(len);
        Ok(len)
    }
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").field("is_whole", &self.is_whole).finish_non_exhaustive()
    }
}
