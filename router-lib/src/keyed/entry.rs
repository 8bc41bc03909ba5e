//! A request's access to the value of its key.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use futures_util::Stream;
use futures_util::stream::unfold;
use http::Extensions;
use mandoline_core::model::generation::Generation;

use crate::keyed::error::Error;
use crate::keyed::hold::Hold;
use crate::keyed::request_id::Purpose;
use crate::keyed::shared::SharedMap;
use crate::keyed::slot_value::SlotValue;
use crate::keyed::values::{Effect, Value, Values};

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

pub(super) struct EntryInner<T> {
    pub(super) values: Arc<Values<T>>,
    pub(super) map: Weak<SharedMap>,
    pub(super) hold: Arc<Hold>,
    pub(super) token: Generation,
    pub(super) purpose: Purpose,
}

impl<T: Value> Entry<T> {
    pub(super) fn new(inner: EntryInner<T>) -> Self {
        Self(Arc::new(inner))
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
        let read = |value: Option<&T>| match value {
            Some(value) => read(value),
            None => read(&T::default()),
        };
        self.hold().run(|user| self.0.values.read(user, read)).await
    }

    /// Returns a copy of the value, or `None` if the key has no value.
    pub async fn get(&self) -> Result<Option<T>, Error>
    where
        T: Clone,
    {
        self.hold().run(|user| self.0.values.read(user, |value| value.cloned())).await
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
        let change = |held: &mut SlotValue<T>| (change(held.value_or_default()), Effect::Changed);
        self.hold().write(|user| self.0.values.update(user, change)).await
    }

    /// Calls `change` with a copy of the value, or with `None` if the key has no value. If it
    /// returns `Ok`, the copy takes the value's place, and `None` deletes the value. If it returns
    /// an error, the key stays as it was.
    ///
    /// ```
    /// # use mandoline::keyed::Entry;
    /// async fn withdraw(wallet: Entry<u64>, amount: u64) -> Result<(), Box<dyn std::error::Error>> {
    ///     wallet
    ///         .try_update(|balance| {
    ///             let balance = balance.as_mut().ok_or("there is no such wallet")?;
    ///             *balance = balance.checked_sub(amount).ok_or("the balance is too low")?;
    ///             Ok(())
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the closure's error, or one of those of [`Self::update`]. So a full task does not
    /// call it for an absent key.
    pub async fn try_update<R, E: From<Error>>(
        &self,
        change: impl FnOnce(&mut Option<T>) -> Result<R, E>,
    ) -> Result<R, E>
    where
        T: Clone,
    {
        self.try_change(|held| {
            let mut copy = held.value()?.cloned();
            let result = change(&mut copy)?;
            held.replace(copy);
            Ok((result, Effect::Changed))
        })
        .await
    }

    /// Yields what `view` makes of the value: at once, and then after each change, once that is
    /// saved. A reader that falls behind skips to the newest value.
    ///
    /// The stream ends when the key is about to move, or cannot be read, so its client has to
    /// reconnect. It makes the entry interruptible, as [`Self::leaving`] does. Keep polling it,
    /// because the key's move waits until the stream has ended or is dropped.
    pub fn watch<V, F>(self, view: F) -> impl Stream<Item = V> + Send + use<T, V, F>
    where
        V: Send,
        F: FnMut(&T) -> V + Send,
    {
        let changes = self.0.values.watchers.subscribe(&self.hold().key.text);
        unfold((self, changes, view), |(entry, mut changes, mut view)| async move {
            tokio::select! {
                biased;
                () = entry.leaving() => return None,
                () = changes.changed() => {}
            }
            let item = entry.read(&mut view).await.ok()?;
            Some((item, (entry, changes, view)))
        })
    }

    /// Deletes the value and returns it. That makes room for another key, once this one has
    /// forgotten its requests. After [`Error::Damaged`], the returned value may be half changed.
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

    /// Returns the time by the clock of the map's alarms. That is the system's, except in a test
    /// service.
    pub fn now(&self) -> SystemTime {
        self.0.values.clock().system_time()
    }

    /// Returns the key.
    pub fn key(&self) -> &str {
        &self.hold().key.text
    }

    /// Returns the id by which [`Self::once`] knows the request, if its kind remembers requests.
    pub fn request_id(&self) -> Option<&str> {
        if let Purpose::Request(Some(id)) = self.purpose() { Some(&id.text) } else { None }
    }

    /// Returns the key's fencing token, for storage of your own: see [`crate::fence`].
    pub fn fencing_token(&self) -> Generation {
        self.0.token
    }

    pub(super) fn hold(&self) -> &Arc<Hold> {
        &self.0.hold
    }

    pub(super) fn values(&self) -> &Arc<Values<T>> {
        &self.0.values
    }

    pub(super) fn map(&self) -> Result<Arc<SharedMap>, Error> {
        self.0.map.upgrade().ok_or(Error::KeyLeft)
    }

    pub(super) fn purpose(&self) -> &Purpose {
        &self.0.purpose
    }

    /// Runs a change that leaves the state alone if it fails.
    pub(super) async fn try_change<R, E: From<Error>>(
        &self,
        change: impl FnOnce(&mut SlotValue<T>) -> Result<(R, Effect), E>,
    ) -> Result<R, E> {
        let change = |held: &mut SlotValue<T>| match change(held) {
            Ok((result, effect)) => (Ok(result), effect),
            Err(error) => (Err(error), Effect::Unchanged),
        };
        self.hold().write(|user| self.0.values.update(user, change)).await?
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
