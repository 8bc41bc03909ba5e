//! What the engine asks of the holder of the state.

use std::time::Duration;

use bytes::Bytes;
use mandoline_core::generation::Generation;
use mandoline_core::key_table::{Export, NamedKey, UnloadReason};

/// The most bytes of one key's serialised state.
pub const STATE_MAX_BYTES: usize = 16 << 20;
/// How long a move waits for one call. The batch's keys are closed meanwhile, and their requests
/// fail after 10 s.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The holder of the keys' state. No request uses a key during a call for it.
///
/// A call must not panic. Operators read its error, so that has the cause and what to do.
#[tonic::async_trait]
pub trait Application: Send + Sync + 'static {
    /// Serialises a key's state, and keeps it. Fails rather than exceed [`CALL_TIMEOUT`] or
    /// [`STATE_MAX_BYTES`].
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, String>;

    /// Replaces a key's state by an exported one.
    async fn import(
        &self,
        key: &NamedKey,
        state: Bytes,
        ownership: Ownership,
    ) -> Result<(), ImportError>;

    /// Takes keys out of memory. Returns those that are busy, and so stay.
    async fn evict(&self, reason: UnloadReason, keys: &[NamedKey])
    -> Result<Vec<NamedKey>, String>;
}

/// The ownership under which an imported key will be served.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    /// The generation in which it began.
    pub since: Generation,
    /// Its fencing token.
    pub token: Generation,
}

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The application has not taken the state.
    #[error("{0}")]
    Refused(String),
    /// The application gave no response, so it may still take the state later.
    #[error("{0}")]
    Unanswered(String),
}
