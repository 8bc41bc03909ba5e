//! The right of a request to use a key.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::owner::key_table::{KeyRight, NamedKey, Pressure, SocketStep};
use mandoline_core::owner::store::STORE_TIMEOUT;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::key_engine::loaded_keys::{KeyUse, LoadedKeys};
use crate::key_engine::status::TaskStatus;
use crate::slicelet::{Guard, NotOwner, Slicelet};

const NOT_REGISTERED: NotOwner = NotOwner::NoLease { generation: Generation::ZERO };

/// An admitted request. A move of its key waits until this is dropped.
pub struct Permit {
    /// The request's place in the table. Each permit from an engine has one. It is dropped before
    /// the guard, so a key that the slicelet finds quiet has no user either.
    pub key_use: Option<KeyUse>,
    /// The proof of ownership.
    pub guard: Arc<Guard>,
    /// The slicelet that gave the guard.
    pub slicelet: Arc<Slicelet>,
    status: Arc<TaskStatus>,
    _request: TaskTrackerToken,
}

/// How the pause of a socket has ended. `P` is the socket's right to its key.
pub enum PauseEnd<P> {
    /// The key stays, so the socket goes on.
    Resumed(P),
    /// The socket has to close, without passing on further output.
    Closing(ClosingSocket),
}

/// A socket that closes. Its key is neither evicted nor restored until this is dropped.
pub struct ClosingSocket {
    /// The socket's place in the table.
    pub key_use: KeyUse,
    _request: TaskTrackerToken,
}

/// Why a key was not loaded. The request has had no effect.
#[derive(Debug)]
pub enum LoadError {
    /// The key has left meanwhile, so the caller may try the next owner.
    NotOwner(NotOwner),
    /// The store has not provided the key in time, or the application has not taken it.
    Unavailable,
}

impl Permit {
    /// Admits a request by the lease alone, as a task without an engine does. It waits while the
    /// key is closed for a move.
    pub async fn acquire(status: &Arc<TaskStatus>, key: SliceKey) -> Result<Self, NotOwner> {
        let slicelet = status.slicelet().ok_or(NOT_REGISTERED)?;
        let guard = slicelet.acquire_when_open(key, 0.0).await?;
        Self::new(status, slicelet, guard)
    }

    /// Returns true if the request may use its key. Otherwise it has to [`Self::load`] it first.
    pub fn try_load(&self) -> bool {
        self.key_use.as_ref().is_none_or(|it| it.try_load(self.guard.fencing_token()) == Ok(true))
    }

    /// Waits until the store has provided the key's state.
    pub async fn load(&self) -> Result<(), LoadError> {
        let Some(key_use) = &self.key_use else { return Ok(()) };
        let loaded = timeout(STORE_TIMEOUT, key_use.load(self.guard.fencing_token())).await;
        if !self.guard.still_owned() {
            let generation = self.slicelet.generation();
            return Err(LoadError::NotOwner(NotOwner::NoLease { generation }));
        }
        if loaded.is_err() {
            key_use.keys.store_health.note_failed_request();
        }
        if matches!(loaded, Ok(Ok(()))) { Ok(()) } else { Err(LoadError::Unavailable) }
    }

    /// Waits until the request has to end, because its key leaves. Use this only for requests whose
    /// client retries by itself. A move does not wait for a request that waits here.
    pub async fn leaving(&self) {
        tokio::select! {
            () = self.guard.leaving() => {}
            () = self.status.until(|it| it.pressure() >= Pressure::Close) => {}
        }
    }

    /// Waits until the request has to be aborted.
    pub async fn overdue(&self) {
        tokio::select! {
            () = self.guard.overdue() => {}
            () = self.status.until(|it| it.pressure() == Pressure::Cut) => {}
            Some(()) = OptionFuture::from(self.key_use.as_ref().map(KeyUse::until_void)) => {}
        }
    }

    /// Waits until the state of a leaving socket's key is copied, or until the key stays. The
    /// socket must pass no byte meanwhile. Only for the permits of an engine that carries state.
    ///
    /// A socket that `is_orphan` has lost its proxy, and asks for that copy although its key stays.
    pub async fn pause(self, is_orphan: bool) -> PauseEnd<Self> {
        let Self { key_use, guard, slicelet, status, _request: request } = self;
        let mut key_use = key_use.expect("an engine made the permit");
        key_use.pause(is_orphan);
        if !guard.still_owned() {
            // The table has to learn of the lapse, even if a new lease has begun already.
            key_use.next_socket_step(KeyRight::Gone);
        }
        // Without the guard, the slicelet finds the key quiet and begins its move.
        drop((guard, slicelet));

        let keys = Arc::clone(&key_use.keys);
        let key = key_use.key().hash;
        loop {
            let changed = keys.changed();
            let permit = Self::try_acquire(&status, key).ok().flatten();
            let right = match (&permit, status.right_to(key)) {
                (Some(_), _) => KeyRight::Owned,
                (None, KeyRight::Gone) => KeyRight::Gone,
                (None, _) => KeyRight::Releasing,
            };
            match (key_use.next_socket_step(right), permit) {
                (SocketStep::Resume, Some(permit)) => {
                    return PauseEnd::Resumed(Self { key_use: Some(key_use), ..permit });
                }
                (SocketStep::Close, _) => {
                    return PauseEnd::Closing(ClosingSocket { key_use, _request: request });
                }
                (_, permit) => drop(permit),
            }
            changed.await;
        }
    }

    /// Like [`Self::acquire`], but returns `None` instead of waiting.
    pub(super) fn try_acquire(
        status: &Arc<TaskStatus>,
        key: SliceKey,
    ) -> Result<Option<Self>, NotOwner> {
        let slicelet = status.slicelet().ok_or(NOT_REGISTERED)?;
        match slicelet.acquire_at(key, 0.0) {
            // A key that is only closed is refused with a generation from before its hand-off.
            Err(NotOwner::InTransit { id, generation }) if generation < id.began => Ok(None),
            acquired => Self::new(status, slicelet, acquired?).map(Some),
        }
    }

    /// Adds the request to the table, unless it has to wait. The guard comes first, so that a
    /// release finds each key that it has waited for.
    pub(super) fn enter(mut self, keys: &Arc<LoadedKeys>, key: &NamedKey) -> Option<Self> {
        if !keys.with(|table, now| table.enter(now, key)) {
            return None;
        }
        self.key_use = Some(KeyUse::new(keys, key));
        // If the key was lost between the guard and the entry, the table has missed that.
        self.guard.still_owned().then_some(self)
    }

    fn new(
        status: &Arc<TaskStatus>,
        slicelet: Arc<Slicelet>,
        guard: Guard,
    ) -> Result<Self, NotOwner> {
        // The token comes before the check, so a stop either waits for the request or refuses it.
        let request = status.requests.token();
        if status.conditions().pressure() != Pressure::None {
            return Err(NotOwner::NoLease { generation: slicelet.generation() });
        }
        let status = Arc::clone(status);
        Ok(Self { key_use: None, guard: Arc::new(guard), slicelet, status, _request: request })
    }
}
