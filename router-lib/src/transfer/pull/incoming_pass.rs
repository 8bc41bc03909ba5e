//! Checks the data of a pass, and feeds it to the application's import.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mandoline_proto::transfer::{Pass, PassEnd};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use xxhash_rust::xxh3::Xxh3;

use crate::transfer::pull::error::{PullError, corrupt_error};
use crate::transfer::source::{SourcePart, source_channel};
use crate::transfer::{HandOff, State};

/// The staged state of the application. It is discarded with its last reference, unless it was
/// committed.
pub(super) struct StagedState {
    pub(super) state: Arc<dyn State>,
    pub(super) hand_off: HandOff,
    pub(super) is_used: bool,
}

/// Locked, so that there is one call at a time.
pub(super) type SharedStage = Mutex<StagedState>;

impl Drop for StagedState {
    fn drop(&mut self) {
        if !self.is_used {
            self.state.discard(&self.hand_off);
        }
    }
}

/// The data of one attempt, over any number of connections.
pub(super) struct IncomingPass {
    pass: Pass,
    pub(super) offset: u64,
    checksum: Xxh3,
    feed: Option<mpsc::Sender<SourcePart>>,
    import: Option<JoinHandle<std::io::Result<()>>>,
}

impl IncomingPass {
    /// Starts the application's import on a thread of its own.
    pub(super) fn new(stage: Arc<SharedStage>, pass: Pass) -> Self {
        let (feed, mut source) = source_channel();
        let import = tokio::task::spawn_blocking(move || {
            // A panic spoils only this transfer, and the next call reports it again.
            let stage = stage.lock().map_err(|_| std::io::Error::other("an import panicked"))?;
            stage.state.import(&stage.hand_off, pass, &mut source)?;
            source.check_exhausted()
        });
        let feed = Some(feed);
        let import = Some(import);
        Self { pass, offset: 0, checksum: Xxh3::new(), feed, import }
    }

    /// Passes a chunk on, once the application has room for it.
    pub(super) async fn take(&mut self, offset: u64, bytes: Bytes) -> Result<(), PullError> {
        if offset != self.offset {
            let problem = format!("is {offset}, and {} comes next", self.offset);
            return Err(corrupt_error("chunk.offset", problem));
        }
        let Some(feed) = &self.feed else {
            return Err(corrupt_error("chunk", "comes after the end"));
        };
        self.checksum.update(&bytes);
        self.offset += bytes.len() as u64;
        if feed.send(SourcePart::Chunk(bytes)).await.is_err() {
            // The import returned too early.
            return Err(match self.join_import().await {
                Ok(()) => PullError::Import(std::io::Error::other("the import left bytes unread")),
                Err(error) => error,
            });
        }
        Ok(())
    }

    /// Checks the end, and waits for the application's import. Does so once: if the connection
    /// breaks right after, the end comes again.
    pub(super) async fn end(&mut self, hand_off: HandOff, end: &PassEnd) -> Result<(), PullError> {
        let expected = PassEnd {
            hand_off: hand_off.id,
            pass: self.pass,
            length: self.offset,
            checksum: self.checksum.digest(),
        };
        if *end != expected {
            let PassEnd { hand_off, pass, length, checksum } = end;
            let declared =
                format!("says {hand_off}, {pass}, {length} bytes, checksum {checksum:016x}");
            let PassEnd { hand_off, pass, length, checksum } = expected;
            let found = format!("{hand_off}, {pass}, {length} bytes, checksum {checksum:016x}");
            return Err(corrupt_error("end", format!("{declared}, but received {found}")));
        }
        let Some(feed) = self.feed.take() else { return Ok(()) };
        // If the receiver is gone, the import has returned, and its result says why.
        drop(feed.send(SourcePart::End).await);
        drop(feed);
        self.join_import().await
    }

    async fn join_import(&mut self) -> Result<(), PullError> {
        let import = self.import.as_mut().expect("it is awaited once, at the end or at an error");
        let outcome = import.await;
        self.import = None;
        match outcome {
            Ok(result) => result.map_err(PullError::Import),
            Err(_) => Err(PullError::Panicked),
        }
    }

    pub(super) fn is_imported(&self) -> bool {
        self.feed.is_none() && self.import.is_none()
    }

    /// Ends the application's import before the end of the data.
    pub(super) async fn break_off(mut self) {
        self.feed = None;
        if let Some(import) = self.import.take() {
            // Its result does not matter, since the data was incomplete.
            drop(import.await);
        }
    }
}
