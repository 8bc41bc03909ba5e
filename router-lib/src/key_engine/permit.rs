//! The right of a request to use a key.

use std::sync::Arc;

use mandoline_core::generation::Generation;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::key_table::{NamedKey, Pressure};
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

impl Permit {
    /// Admits a request by the lease alone, as a task without an engine does. It waits while the
    /// key is closed for a move.
    pub async fn acquire(status: &Arc<TaskStatus>, key: SliceKey) -> Result<Self, NotOwner> {
        let slicelet = status.slicelet().ok_or(NOT_REGISTERED)?;
        let guard = slicelet.acquire_when_open(key, 0.0).await?;
        Self::new(status, slicelet, guard)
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
