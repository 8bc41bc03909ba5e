//! A request's access to the value of its key.

use std::fmt;
use std::sync::Arc;

use http::Extensions;
use mandoline_core::model::generation::Generation;

use crate::keyed::error::Error;
use crate::keyed::hold::Hold;
use crate::keyed::values::{Value, Values};

/// Access to the value of one key that this task owns.
///
/// A move of the key waits until the entry and its clones are dropped, so keep it only as long as
/// the work takes. If the key cannot wait any longer, every method returns [`Error::KeyLeft`].
///
/// An entry is no lock: other requests may use the key between two calls. Each closure has the
/// value to itself and runs on the caller's thread, so it should not block.
///
/// With a store, `read`, `update` and `remove` return only once the value that they saw is saved,
/// or with [`Error::NotSaved`] after ten seconds. Dropping their future cancels no save.
///
/// With the feature `axum`, this is an extractor.
pub struct Entry<T>(Arc<EntryInner<T>>);

struct EntryInner<T> {
    values: Arc<Values<T>>,
    hold: Arc<Hold>,
    token: Generation,
}

impl<T: Value> Entry<T> {
    pub(super) fn new(values: Arc<Values<T>>, hold: Arc<Hold>, token: Generation) -> Self {
        Self(Arc::new(EntryInner { values, hold, token }))
    }

    /// Returns the entry of a gRPC call. Fails unless the call has passed the map's layer.
    pub fn of<M>(request: &tonic::Request<M>) -> Result<Self, Error> {
        Self::from_extensions(request.extensions())
    }

    /// Does the same for any HTTP request, by its extensions.
    pub fn from_extensions(extensions: &Extensions) -> Result<Self, Error> {
        extensions.get().cloned().ok_or(Error::NoLayer)
    }

    /// Calls `read` with the value. A key without one reads as the default, and stores nothing.
    pub async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, Error> {
        self.hold().run(|user| self.0.values.read(user, read)).await
    }

    /// Calls `change` with the value. A key without one gets the default first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Full`] without the call if the key is new and the task is at its limit.
    ///
    /// The update is undone if `change` panics ([`Error::Panicked`]), or if the value cannot be
    /// serialised and read back ([`Error::InvalidValue`]). Fields that serde skips are then reset.
    pub async fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> Result<R, Error> {
        self.hold().write(|user| self.0.values.update(user, change)).await
    }

    /// Deletes the value and returns it, which makes room for another key. After
    /// [`Error::Damaged`], the returned value may be half changed.
    pub async fn remove(&self) -> Result<Option<T>, Error> {
        self.hold().write(|user| self.0.values.remove(user)).await
    }

    /// Waits until the key is about to move, possibly for ever. Then drop the entry, because the
    /// key's other requests wait until then. A last update still moves with the key.
    ///
    /// From the first wait on, moves interrupt this entry instead of letting it finish. So use this
    /// only for work whose client reconnects, such as a socket or a subscription. Cancel safe.
    pub async fn leaving(&self) {
        self.hold().leaving().await;
    }

    /// Returns the key.
    pub fn key(&self) -> &str {
        &self.hold().key.text
    }

    /// Returns the key's fencing token, for storage of your own: see [`crate::fence`].
    pub fn fencing_token(&self) -> Generation {
        self.0.token
    }

    pub(super) fn hold(&self) -> &Arc<Hold> {
        &self.0.hold
    }

    pub(super) fn is_in(&self, values: &Arc<Values<T>>) -> bool {
        Arc::ptr_eq(&self.0.values, values)
    }
}

impl<T> Drop for EntryInner<T> {
    fn drop(&mut self) {
        self.hold.release();
    }
}

impl<T> Clone for Entry<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Entry<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("key", &self.0.hold.key.hash).finish_non_exhaustive()
    }
}

impl<T: Value, S: Sync> axum_core::extract::FromRequestParts<S> for Entry<T> {
    type Rejection = Error;

    async fn from_request_parts(head: &mut http::request::Parts, _: &S) -> Result<Self, Error> {
        Self::from_extensions(&head.extensions)
    }
}
