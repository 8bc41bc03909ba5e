//! The handle of a map: its entries, and the ways to stop it.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_core::model::key_source::KeyError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::clerk::Clerk;
use crate::http::rejection::Rejection;
use crate::key_engine::STORED_KEY_MAX_BYTES;
use crate::keyed::entry::{Entry, EntryInner};
use crate::keyed::error::{DrainError, Error, StartError};
use crate::keyed::request_id::Purpose;
use crate::keyed::shared::SharedMap;
use crate::keyed::task::MapTask;
use crate::keyed::values::{Value, Values};
use crate::slicelet::Slicelet;
use crate::startup_warning::warn_or_print;

/// The longest wait for a closed key. A proxy holds a request as long.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);

const NO_KIND: &str =
    "the map has no kind of key with this type of value: give one to Builder::kind";

tokio::task_local! {
    /// The `Entry` of the request whose handler or body is being polled.
    pub(super) static REQUEST_ENTRY: Arc<dyn Any + Send + Sync>;
}

/// One task's part of a sharded map from strings to values. [The module](super) has an example.
///
/// Clones and layers share the map. Dropping the last of them ends the task at once and loses its
/// values, so drain it first.
pub struct Keyed<T> {
    pub(super) shared: Arc<SharedMap>,
    pub(super) values: Arc<Values<T>>,
}

impl<T: Value> Keyed<T> {
    /// Returns the entry of a key that this task owns, and counts one unit of load. It waits while
    /// the key is closed for a move, or is being loaded from the store.
    ///
    /// Behind a layer, the request's own key gives the request's entry, without a wait. Elsewhere,
    /// clone an entry instead of asking for its key again: a move may be waiting for the first
    /// entry, and the second would wait for the move.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] if this task cannot serve the key, with the owner if it is
    /// known. A key must have 1 byte to 8 KiB, or to 1 KiB with a store.
    pub async fn entry(&self, key: &str) -> Result<Entry<T>, Error> {
        self.check_key(key)?;
        if let Ok(Some(entry)) = REQUEST_ENTRY.try_with(|it| it.downcast_ref::<Entry<T>>().cloned())
            && Arc::ptr_eq(entry.values(), &self.values)
            && entry.key() == key
        {
            return Ok(entry);
        }
        let entry = self.admit(key, false, Purpose::OwnWork).await?;
        self.count_load(&entry);
        Ok(entry)
    }

    /// Returns the handle for the kind of key whose values have the type `U`: see
    /// [`Builder::kind`](super::Builder::kind). It shares this one's task.
    pub fn kind<U: Value>(&self) -> Result<Keyed<U>, Error> {
        Keyed::of_kind(Arc::clone(&self.shared))
    }

    /// Returns the address at which the program has to listen for requests.
    pub fn address(&self) -> &str {
        &self.shared.listen_address
    }

    /// Counts the values of this kind in this task's memory. During a move, both tasks may count a
    /// value. A deleted key counts while it remembers requests.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns true if this task has no value in its memory.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the task's slicelet. Stop the task by [`Keyed::drain`] and not by the slicelet.
    pub fn slicelet(&self) -> &Arc<Slicelet> {
        &self.shared.task.slicelet
    }

    /// Returns a clerk of the job, which finds the owners of other keys.
    pub fn clerk(&self) -> &Clerk {
        &self.shared.clerk
    }

    /// Waits until the task owns its first keys, as [`Slicelet::ready`] does. A server need not
    /// wait for this. Fails if the leader refuses the task, or if the job is not exclusive.
    pub async fn ready(&self) -> Result<(), StartError> {
        let ready = self.slicelet().ready().await;
        if self.shared.task.has_affinity_job() { Err(StartError::NotExclusive) } else { Ok(ready?) }
    }

    /// Waits for SIGTERM or Ctrl-C, and then drains as [`Keyed::drained_on`] does. A second signal
    /// gives up the keys that have not moved yet. Signals count from this call on, even before the
    /// future is polled.
    pub fn drained_on_signal(&self) -> impl Future<Output = ()> + Send + use<T> {
        if let Err(error) = follow_signals(&self.shared.task) {
            warn_or_print(&format!(
                "cannot listen for signals ({error}): run `mandoline task drain` before you stop this task"
            ));
        }
        self.drained_on(std::future::pending::<()>())
    }

    /// Waits for `stop`, moves all keys to other tasks, and gives callers time to learn of that.
    ///
    /// Pass this to your server's graceful shutdown: the server has to accept requests until this
    /// returns, and then to finish those that it is forwarding. It also returns if the task stops
    /// for another reason. Losses are logged, or printed if the program has no log.
    pub fn drained_on<F: Future>(&self, stop: F) -> impl Future<Output = ()> + use<T, F> {
        let map = self.clone();
        async move {
            let task = &map.shared.task;
            task.steps.left.run_until_cancelled(stop).await;
            task.begin_drain();
            task.steps.left.cancelled().await;
        }
    }

    /// Drains the task, and waits for its forwarded requests too. The drain goes on if this future
    /// is dropped. A task drains only once, so call this after your server has ended to get the
    /// result for an exit code.
    ///
    /// # Errors
    ///
    /// Fails if values were lost or responses cut, such as when this is the last task of a job
    /// without a store.
    pub async fn drain(&self) -> Result<(), DrainError> {
        let task = &self.shared.task;
        task.begin_drain();
        task.steps.ended.cancelled().await;
        let outcome = task.outcome.get().expect("a task has an outcome before it ends").clone();
        let Some(port) = &task.slicelet.request_port else { return outcome };
        match port.flushed().await as u64 {
            0 => outcome,
            responses => {
                let cause = "their callers read too slowly".into();
                outcome.and(Err(DrainError::WorkLost { keys: 0, responses, cause }))
            }
        }
    }

    pub(super) fn of_kind(shared: Arc<SharedMap>) -> Result<Self, Error> {
        let values = shared.values.of_type().ok_or(Error::Misconfigured(NO_KIND))?;
        Ok(Self { shared, values })
    }

    pub(super) fn check_key(&self, key: &str) -> Result<(), Error> {
        match key.len() {
            0 => Err(Rejection::NoKey(KeyError::Empty).into()),
            length if length > KEY_MAX_BYTES => {
                Err(Rejection::NoKey(KeyError::TooLong(length)).into())
            }
            length if length > STORED_KEY_MAX_BYTES && self.shared.store.is_some() => {
                Err(Error::KeyTooLong)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn count_load(&self, entry: &Entry<T>) {
        self.slicelet().count_at(entry.hold().key.hash, 1.0).expect("1 is a valid cost");
    }

    /// Makes an entry without counting load. Operators see the text of a key that `is_public`.
    pub(super) async fn admit(
        &self,
        text: &str,
        is_public: bool,
        purpose: Purpose,
    ) -> Result<Entry<T>, Error> {
        let task = &self.shared.task;
        self.check_key(text)?;
        let key = self.values.key(text);
        task.engine.admit_load(&key)?;
        let admitted = match task.engine.try_admit(&key).transpose() {
            Some(admitted) => admitted,
            // Boxed, so that the rare wait does not enlarge the future of every request.
            None => Box::pin(timeout(ADMIT_TIMEOUT, task.engine.admit(&key)))
                .await
                .map_err(|_| Error::Busy)?,
        };
        // After the admission, which may have used the very first assignment.
        if task.has_affinity_job() {
            return Err(Error::NotExclusive);
        }
        let permit = admitted.map_err(Rejection::from)?;
        let token = permit.guard.fencing_token();
        if !permit.try_load() {
            Box::pin(permit.load()).await?;
        }

        if is_public {
            task.slicelet.name_at(key.hash, text.as_bytes());
            permit.guard.name(text.as_bytes());
        }
        let hold = task.holds.add(key, permit, Arc::clone(&task.status));
        let (values, map) = (Arc::clone(&self.values), Arc::downgrade(&self.shared));
        Ok(Entry::new(EntryInner { values, map, hold, token, purpose }))
    }

    /// Returns the part of the map that a test service runs.
    #[cfg(feature = "testing")]
    pub(crate) fn task(&self) -> &Arc<MapTask> {
        &self.shared.task
    }
}

impl<T: Value> Entry<T> {
    /// Does what [`Keyed::kind`] does, so that any handler can call the keys of any kind.
    pub fn kind<U: Value>(&self) -> Result<Keyed<U>, Error> {
        Keyed::of_kind(self.map()?)
    }
}

/// Starts the drain at the first signal, and forces it at the second. This runs on the engine's
/// thread and ends with it.
fn follow_signals(task: &MapTask) -> io::Result<()> {
    let _runtime = task.runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let steps = [task.steps.requested.clone(), task.steps.forced.clone()];
    drop(tokio::spawn(async move {
        for step in steps {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            step.cancel();
        }
    }));
    Ok(())
}

impl<T> Clone for Keyed<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), values: Arc::clone(&self.values) }
    }
}

impl<T> fmt::Debug for Keyed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyed")
            .field("slicelet", &self.shared.task.slicelet)
            .finish_non_exhaustive()
    }
}
