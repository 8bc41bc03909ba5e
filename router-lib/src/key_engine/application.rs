//! What the engine asks of the holder of the state.

use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::key_table::{Export, NamedKey, StateDigest, StateVersion, UnloadReason};
use ring::digest::{Context, SHA256};

/// How long a move waits for one call. The batch's keys are closed meanwhile, and their requests
/// fail after 10 s.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The holder of the keys' state. No request uses a key during a call for it, except during
/// [`Application::export_if_changed`].
///
/// A call must not panic. Operators read its error, so that has the cause and what to do.
#[tonic::async_trait]
pub trait Application: Send + Sync + 'static {
    /// Serialises a key's state, and keeps it. Fails rather than exceed [`CALL_TIMEOUT`] or
    /// [`STATE_MAX_BYTES`](mandoline_core::owner::store::STATE_MAX_BYTES).
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, ExportError>;

    /// Does the same for a save. May return `None` if the state still has the digest `saved`.
    async fn export_if_changed(
        &self,
        key: &NamedKey,
        _saved: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        self.export(key).await?.try_into().map(Some)
    }

    /// Returns the version of the state that the last such call has found, if states have versions.
    fn exported_version(&self, _key: &NamedKey) -> Option<StateVersion> {
        None
    }

    /// Returns the state with this version, if a response has brought it along.
    fn take_offer(&self, _key: &NamedKey, _version: StateVersion) -> Option<HashedState> {
        None
    }

    /// Returns true if state can change without a call of `KeyUse::note_change`.
    fn has_hidden_changes(&self) -> bool {
        false
    }

    /// Returns true if the last export has found work on the key that no request stands for.
    fn was_busy(&self, _key: &NamedKey) -> bool {
        false
    }

    /// Returns false if only other kinds of key have an alarm that follows from their state.
    fn reads_alarm_of(&self, _key: &NamedKey) -> bool {
        true
    }

    /// Returns the alarm of a state that was just imported, or an earlier time if that is unknown.
    fn imported_alarm(&self, _key: &NamedKey) -> Option<WallTime> {
        None
    }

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

/// Why an export has failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Failed(String),
    /// This state can never be saved.
    #[error("{0}")]
    InvalidState(String),
    /// The application has lost what it had imported, so any state that it has is wrong.
    #[error("{0}")]
    Forgotten(String),
}

/// A key's state on its way to the store. Empty bytes stand for none.
pub struct HashedState {
    /// The serialised state.
    pub bytes: Bytes,
    /// Its alarm.
    pub alarm: Option<WallTime>,
    /// False if another version of the application may know an alarm. The row then keeps its time.
    pub is_alarm_known: bool,
    /// The digest of the state and its alarm.
    pub digest: StateDigest,
}

impl HashedState {
    /// Computes the digest.
    pub fn new(bytes: Bytes, alarm: Option<WallTime>) -> Self {
        Self { digest: digest_of(&bytes, alarm), bytes, alarm, is_alarm_known: true }
    }
}

impl TryFrom<Export<Bytes>> for HashedState {
    type Error = ExportError;

    fn try_from(export: Export<Bytes>) -> Result<Self, ExportError> {
        let bytes = match export {
            Export::State(bytes) => bytes,
            Export::Empty => Bytes::new(),
            Export::Busy => return Err(ExportError::Failed(BUSY.to_owned())),
        };
        Ok(Self::new(bytes, None))
    }
}

/// A new version of the application may find another alarm in the same bytes. The digest covers the
/// alarm, so that counts as a change, and is saved.
pub(super) fn digest_of(state: &[u8], alarm: Option<WallTime>) -> StateDigest {
    let mut context = Context::new(&SHA256);
    context.update(state);
    context.update(&alarm.map_or(u64::MAX, WallTime::as_millis).to_be_bytes());
    StateDigest(context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

const BUSY: &str = "the key is busy, so its state cannot be saved yet";
