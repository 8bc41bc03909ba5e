//! The waits of requests and moves for the store. Without a store, none of them waits.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::select;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::store_report::StoreReach;
use mandoline_core::owner::key_table::{
    CopyVoid, Export, FlushStatus, KeyRight, NamedKey, StateVersion, Ticket, UnflushedCopy,
};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::STORE_TIMEOUT;
use tokio::time::{Instant, timeout};

use crate::key_engine::application::{CALL_TIMEOUT, ExportError};
use crate::key_engine::loaded_keys::{ExportedState, KeyUse, LoadedKeys, Table};
use crate::key_engine::store_backlogs::StoreBacklogs;

/// A loaded key, for a reader of output that cannot borrow its [`KeyUse`]. It does not keep the key
/// loaded, so it has a meaning only while that user lives.
#[derive(Clone)]
pub struct WorkingCopy {
    keys: Arc<LoadedKeys>,
    key: NamedKey,
}

/// The store is behind, so a request that would add to its work is refused before it has an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store is overloaded, so the key was not changed: retry later")]
pub struct Overloaded;

/// Why the changes of a ticket are not known to be saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveError {
    /// The key has to be loaded again.
    Voided,
    /// [`STORE_TIMEOUT`] has passed.
    TimedOut,
}

impl WorkingCopy {
    /// Returns the ticket for output that was just read, and may show any change.
    pub fn note_output(&self) -> Result<Ticket, CopyVoid> {
        self.keys.with(|table, _| table.note_change(&self.key))
    }

    /// Like [`KeyUse::until_saved`].
    pub async fn until_saved(self, ticket: Ticket) -> Result<(), SaveError> {
        self.keys.until_saved(&self.key, ticket).await
    }

    /// Returns the key to its last saved state.
    pub fn void(&self) {
        self.keys.change(|table, _| table.void_copy(&self.key));
    }
}

impl KeyUse {
    /// Fails if the saves are behind. Call this before a request changes its key.
    pub fn admit_write(&self) -> Result<(), Overloaded> {
        self.keys.refuse_if(self.keys.has_store() && self.keys.backlogs.saves.is_full())
    }

    /// Returns true if the key is loaded for a request with this fencing token.
    pub(super) fn try_load(&self, token: Generation) -> Result<bool, CopyVoid> {
        self.with_store(true, |table| table.load(self.key(), token))
    }

    /// Waits until it is. The store may be away for any time, so the caller needs a timeout.
    pub(super) async fn load(&self, token: Generation) -> Result<(), CopyVoid> {
        let is_done = |table: &mut Table| finished(table.load(self.key(), token));
        self.keys.ask_after_each_chain(self.key(), is_done).await
    }

    /// Records a change. Call this under the lock of the key's state, so that no export can come
    /// between the call and the change.
    pub fn note_change(&self) -> Result<Option<Ticket>, CopyVoid> {
        self.with_store(None, |table| table.note_change(self.key()).map(Some))
    }

    /// Returns the ticket for a response that shows at most this version, if it has to wait.
    pub fn note_version(&self, version: StateVersion) -> Result<Option<Ticket>, CopyVoid> {
        self.with_store(None, |table| table.note_version(self.key(), version))
    }

    /// Returns the ticket for a read, if it has to wait. Call this under that lock too.
    pub fn ticket(&self) -> Result<Option<Ticket>, CopyVoid> {
        self.with_store(None, |table| table.ticket(self.key()))
    }

    /// Waits until the changes of a ticket are saved.
    pub async fn until_saved(&self, ticket: Ticket) -> Result<(), SaveError> {
        self.keys.until_saved(self.key(), ticket).await
    }

    /// Returns the key's working copy, if the task has a store.
    pub fn working_copy(&self) -> Option<WorkingCopy> {
        let copy = || WorkingCopy { keys: Arc::clone(&self.keys), key: self.key().clone() };
        self.keys.has_store().then(copy)
    }

    /// Returns the key to its last saved state. Returns false if the task has no store.
    pub fn void_copy(&self) -> bool {
        if self.keys.has_store() {
            self.keys.change(|table, _| table.void_copy(self.key()));
        }
        self.keys.has_store()
    }

    /// Records that the application has forgotten the key by itself. With a store the key is loaded
    /// again, and without one its state is lost.
    pub fn note_forgotten(&self) {
        self.keys.change(|table, _| table.note_forgotten(self.key()));
    }

    /// Returns true if the key has to be loaded again, so no further output may pass.
    pub fn is_void(&self) -> bool {
        self.keys.with(|table, _| table.is_void(self.key()))
    }

    /// Waits until the key has to be loaded again, possibly for ever.
    pub async fn until_void(&self) {
        loop {
            let voided = self.keys.interrupted.notified();
            if self.is_void() {
                return;
            }
            voided.await;
        }
    }

    fn with_store<R>(
        &self,
        without_store: R,
        event: impl FnOnce(&mut Table) -> Result<R, CopyVoid>,
    ) -> Result<R, CopyVoid> {
        match self.keys.has_store() {
            true => self.keys.with(|table, _| event(table)),
            false => Ok(without_store),
        }
    }
}

impl LoadedKeys {
    /// Loaded keys go first, so a load is also refused while only the saves are behind. The caller
    /// of another task's key has to learn that instead.
    pub(super) fn admit_load(&self, key: &NamedKey) -> Result<(), Overloaded> {
        let StoreBacklogs { claims, saves } = &self.backlogs;
        self.refuse_if(
            self.has_store()
                && (claims.is_full() || saves.is_full())
                && self.status.right_to(key.hash) == KeyRight::Owned
                && self.with(|table, _| table.needs_claim(key)),
        )
    }

    /// Exports a key that gets no requests. With a store, the key's row has the state first.
    pub(super) async fn export(&self, key: &NamedKey) -> Result<Export<ExportedState>, String> {
        if !self.has_store() {
            return match self.application.export(key).await {
                Ok(export) => Ok(export.map(|bytes| {
                    let (date, digest) = (self.clock.now(), self.age_digest(&bytes));
                    let changed_at = self.with(|table, _| table.changed_at(date, key, digest));
                    ExportedState { bytes, version: None, is_unflushed: false, changed_at }
                })),
                Err(ExportError::Forgotten(_)) => {
                    self.change(|table, _| table.note_forgotten(key));
                    Ok(Export::Empty)
                }
                Err(error) => Err(error.to_string()),
            };
        }

        let version = match self.flush(key).await {
            FlushStatus::Saved(version) => Some(version),
            FlushStatus::NoCopy => return Ok(Export::Empty),
            FlushStatus::Pending | FlushStatus::Failing => return Err(UNSAVED.to_owned()),
        };
        self.export_stored(key, version, false).await
    }

    /// Does the same for a move. A task that is cut off from the store sends the key as it is.
    pub(super) async fn export_for_move(
        &self,
        key: &NamedKey,
    ) -> Result<Export<ExportedState>, String> {
        if self.store_health.reach() != StoreReach::CutOff {
            return self.export(key).await;
        }
        match self.with(|table, _| table.unflushed_copy(key)) {
            UnflushedCopy::Since(version) => self.export_stored(key, version, true).await,
            UnflushedCopy::Missing => Ok(Export::Empty),
        }
    }

    async fn export_stored(
        &self,
        key: &NamedKey,
        version: Option<Stamp>,
        is_unflushed: bool,
    ) -> Result<Export<ExportedState>, String> {
        let state =
            |bytes| Export::State(ExportedState { bytes, version, is_unflushed, changed_at: None });
        match self.application.export(key).await {
            Ok(Export::Busy) => Ok(Export::Busy),
            Ok(Export::State(bytes)) if !bytes.is_empty() => Ok(state(bytes)),
            // The row may lack a deletion too.
            Ok(_) if is_unflushed && version != Some(Stamp::ZERO) => Ok(state(Bytes::new())),
            Ok(_) => Ok(Export::Empty),
            Err(ExportError::Failed(why)) => Err(why),
            // The next owner gets the key from its row.
            Err(ExportError::Forgotten(_) | ExportError::InvalidState(_)) => {
                self.change(|table, _| table.void_copy(key));
                Ok(Export::Empty)
            }
        }
    }

    async fn flush(&self, key: &NamedKey) -> FlushStatus {
        let is_done =
            |table: &mut Table| Some(table.flush(key)).filter(|it| *it != FlushStatus::Pending);
        let status = timeout(CALL_TIMEOUT, self.ask_after_each_chain(key, is_done)).await;
        self.with(|table, _| table.end_flush(key));
        status.unwrap_or(FlushStatus::Pending)
    }

    async fn until_saved(&self, key: &NamedKey, ticket: Ticket) -> Result<(), SaveError> {
        let saved = self.ask_after_each_chain(key, |table| finished(table.has_saved(key, ticket)));
        let began = Instant::now();
        let saved = timeout(STORE_TIMEOUT, saved).await;
        self.rankings.note_held(key, began.elapsed());
        let Ok(saved) = saved else {
            self.store_health.note_failed_request();
            return Err(SaveError::TimedOut);
        };
        saved.map_err(|CopyVoid| SaveError::Voided)
    }

    fn refuse_if(&self, is_refused: bool) -> Result<(), Overloaded> {
        if is_refused {
            self.store_health.note_failed_request();
            return Err(Overloaded);
        }
        Ok(())
    }

    /// Asks the table after each chain of a key, until it has a result.
    async fn ask_after_each_chain<R>(
        &self,
        key: &NamedKey,
        ask: impl Fn(&mut Table) -> Option<R>,
    ) -> R {
        loop {
            let chain_ended = pin!(self.chain_ends(key).notified());
            // The key may also be lost.
            let changed = pin!(self.changed());
            if let Some(result) = self.with(|table, _| ask(table)) {
                return result;
            }
            select(chain_ended, changed).await;
        }
    }
}

fn finished(is_done: Result<bool, CopyVoid>) -> Option<Result<(), CopyVoid>> {
    is_done.map(|is_done| is_done.then_some(())).transpose()
}

const UNSAVED: &str = "the store has not confirmed a key's state: see the task's log for the cause";
