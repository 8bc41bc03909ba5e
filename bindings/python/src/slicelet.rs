//! The slices of a task, and their load.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mandoline::SliceKey;
use mandoline::slicelet::{
    Builder, Claim, NotOwner, Shutdown, Slicelet as Inner, State, StayReason, StayingKey,
};
use pyo3::prelude::PyAnyMethods;
use pyo3::{Bound, IntoPyObject, Py, PyAny, PyResult, Python, pyclass, pymethods};

use crate::calls;
use crate::connect::{Addresses, connector};
use crate::failure::{self, Failure};
use crate::generation::Generation;
use crate::guard::Guard;
use crate::key::{self, Slice};
use crate::wait::{Done, length, wait};

/// The owner of a key, as far as a task knows.
#[pyclass(frozen, module = "mandoline_sharding")]
pub(crate) struct Owner {
    owner: mandoline::slicelet::Owner,
}

#[pymethods]
impl Owner {
    /// The address of the task that serves the key, if any.
    #[getter]
    fn address(&self) -> Option<&str> {
        self.owner.address.as_ref().map(|address| address.as_str())
    }

    /// The generation of the assignment that names this owner.
    #[getter]
    fn generation(&self) -> Generation {
        Generation(self.owner.generation)
    }

    fn __repr__(&self) -> String {
        format!("<Owner {} as of {}>", self.address().unwrap_or("nobody"), self.owner.generation)
    }
}

/// The slices that this task owns.
#[pyclass(frozen, subclass, module = "mandoline_sharding")]
pub(crate) struct Slicelet {
    slicelet: Arc<Inner>,
}

#[pymethods]
impl Slicelet {
    #[new]
    #[pyo3(signature = (
        job, task, address, assigners, *, labels=BTreeMap::new(), capacity=1.0, revision="",
        watch_address=None, grace=25.0, on_added=None, on_removed=None, on_prepare=None,
        on_release=None, on_resume=None, token=None, token_file=None, ca=None, finish_within=None,
        on_finish=None
    ))]
    #[allow(clippy::too_many_arguments)] // Python passes them by name
    fn new(
        job: &str,
        task: &str,
        address: &str,
        assigners: Addresses,
        labels: BTreeMap<String, String>,
        capacity: f64,
        revision: &str,
        watch_address: Option<&str>,
        grace: f64,
        on_added: Option<Py<PyAny>>,
        on_removed: Option<Py<PyAny>>,
        on_prepare: Option<Py<PyAny>>,
        on_release: Option<Py<PyAny>>,
        on_resume: Option<Py<PyAny>>,
        token: Option<&str>,
        token_file: Option<PathBuf>,
        ca: Option<&[u8]>,
        finish_within: Option<f64>,
        on_finish: Option<Py<PyAny>>,
    ) -> PyResult<Self> {
        let mut builder = Inner::builder(job, task, address)
            .assigners(assigners.0)
            .capacity(capacity)
            .revision(revision)
            .grace(length(grace)?)
            .connector(connector(token, token_file, ca)?);
        for (key, value) in &labels {
            builder = builder.label(key, value);
        }
        let with_callback =
            |builder: Builder, call, tell: fn(Builder, Py<PyAny>) -> Builder| match call {
                Some(call) => tell(builder, call),
                None => builder,
            };
        builder = match watch_address {
            Some(address) => builder.watch_address(address),
            None => builder,
        };
        builder =
            with_callback(builder, on_added, |b, call| b.on_added(move |all| tell_all(&call, all)));
        builder = with_callback(builder, on_removed, |b, call| {
            b.on_removed(move |all| tell_all(&call, all))
        });
        builder = with_callback(builder, on_prepare, |b, call| {
            b.on_prepare(move |one| tell(&call, Slice(one)))
        });
        builder = with_callback(builder, on_release, |b, call| {
            b.on_release(move |one| tell(&call, Slice(one)))
        });
        builder = with_callback(builder, on_resume, |b, call| {
            b.on_resume(move |one| tell(&call, Slice(one)))
        });
        builder =
            with_callback(builder, on_finish, |b, call| b.on_finish(move |all| store(&call, all)));
        if let Some(limit) = finish_within {
            builder = builder.finish_within(length(limit)?);
        }
        let slicelet = builder.start().map_err(|error| Failure::config(&error))?;
        Ok(Self { slicelet: Arc::new(slicelet) })
    }

    /// Returns true if this task owns a key right now. Counts no load.
    fn owns(&self, key: &Bound<'_, PyAny>) -> PyResult<bool> {
        Ok(self.slicelet.owns(key::bytes(key)?))
    }

    /// Returns true if this task owns a slice key, such as a grouped one.
    fn owns_at(&self, slice_key: u64) -> bool {
        self.slicelet.owns_at(SliceKey(slice_key))
    }

    /// Accepts a request and counts its cost. Raises `NotOwner` if another task owns the key.
    #[pyo3(signature = (key, cost=1.0, *, spilled=false))]
    fn claim(&self, key: &Bound<'_, PyAny>, cost: f64, spilled: bool) -> PyResult<()> {
        self.claim_at(SliceKey::of(key::bytes(key)?).0, cost, spilled)
    }

    /// Accepts a request for a slice key, such as a grouped one.
    #[pyo3(signature = (slice_key, cost=1.0, *, spilled=false))]
    fn claim_at(&self, slice_key: u64, cost: f64, spilled: bool) -> PyResult<()> {
        let key = SliceKey(slice_key);
        let claimed = match spilled {
            true => self.slicelet.claim_spilled_at(key, cost),
            false => self.slicelet.claim_at(key, cost),
        };
        match claimed.map_err(|error| Failure::config(&error))? {
            Claim::Mine => Ok(()),
            Claim::Elsewhere(owner) => {
                let generation = owner.generation;
                let owner = owner.address;
                Err(Failure::NotOwner(NotOwner::Elsewhere { owner, generation }).into())
            }
        }
    }

    /// Returns a guard for a key, and counts the request's cost. Raises `NotOwner`.
    #[pyo3(signature = (key, cost=1.0))]
    fn acquire(&self, key: &Bound<'_, PyAny>, cost: f64) -> PyResult<Guard> {
        let key = key::bytes(key)?;
        let guard = self.slicelet.acquire_at(SliceKey::of(key), cost).inspect(|it| it.name(key));
        Ok(Guard::new(guard.map_err(Failure::NotOwner)?))
    }

    /// Returns a guard for a slice key, such as a grouped one.
    #[pyo3(signature = (slice_key, cost=1.0))]
    fn acquire_at(&self, slice_key: u64, cost: f64) -> PyResult<Guard> {
        let guard = self.slicelet.acquire_at(SliceKey(slice_key), cost);
        Ok(Guard::new(guard.map_err(Failure::NotOwner)?))
    }

    /// Counts the cost of a request that is known only afterwards.
    fn count(&self, key: &Bound<'_, PyAny>, cost: f64) -> PyResult<()> {
        let counted = self.slicelet.count(key::bytes(key)?, cost);
        counted.map_err(|error| Failure::config(&error).into())
    }

    /// Returns the owner of another task's key.
    fn owner_of(&self, key: &Bound<'_, PyAny>) -> PyResult<Owner> {
        Ok(Owner { owner: self.slicelet.owner_of(key::bytes(key)?) })
    }

    /// The generation of the current assignment.
    #[getter]
    fn generation(&self) -> Generation {
        Generation(self.slicelet.generation())
    }

    /// The number of slices that the task owns right now.
    #[getter]
    fn owned(&self) -> usize {
        self.slicelet.owned()
    }

    /// The address for watches by peers, if any.
    #[getter]
    fn watch_address(&self) -> Option<&str> {
        self.slicelet.watch_address().map(|address| address.as_str())
    }

    /// Returns `attached`, `alone` or `stopped`, the session, if any, and the current problem, if
    /// any.
    fn _state(&self) -> (&'static str, Option<u64>, Option<String>) {
        state(&self.slicelet)
    }

    #[pyo3(signature = (timeout, done=None))]
    fn _ready(&self, py: Python<'_>, timeout: Option<f64>, done: Done) -> PyResult<Py<PyAny>> {
        let slicelet = Arc::clone(&self.slicelet);
        let late = Arc::clone(&self.slicelet);
        let late = move || failure::late("the task was not ready", state(&late).2);
        let ready = async move {
            slicelet.ready().await.map_err(Failure::NotReady)?;
            Ok(Generation(slicelet.generation()))
        };
        wait(py, timeout, done, late, ready)
    }

    /// Returns the number of slices that the task still owned at the end.
    #[pyo3(signature = (done=None))]
    fn _shutdown(&self, py: Python<'_>, done: Done) -> PyResult<Py<PyAny>> {
        let slicelet = Arc::clone(&self.slicelet);
        let shutdown = async move {
            Ok(match slicelet.shutdown().await {
                Shutdown::Drained => 0,
                Shutdown::GraceOver { slices } => slices,
            })
        };
        wait(py, None, done, String::new, shutdown)
    }

    fn __repr__(&self) -> String {
        let generation = self.slicelet.generation();
        let owned = self.owned();
        format!("<Slicelet with {owned} slices as of {generation}, {}>", self._state().0)
    }
}

fn state(slicelet: &Inner) -> (&'static str, Option<u64>, Option<String>) {
    match slicelet.state() {
        State::Attached { session, .. } => ("attached", Some(session.0), None),
        State::Alone { why, .. } => ("alone", None, Some(why.to_string())),
        State::Stopped => ("stopped", None, None),
    }
}

/// Calls Python from the session's thread. Python prints exceptions, since no caller could catch
/// them.
fn tell(call: &Py<PyAny>, what: impl for<'py> IntoPyObject<'py>) {
    calls::call(|py| {
        if let Err(error) = call.bind(py).call1((what,)) {
            error.write_unraisable(py, Some(call.bind(py)));
        }
    });
}

/// Calls `on_finish`, which returns `None` or the keys that are busy. After an exception all keys
/// stay.
fn store(call: &Py<PyAny>, ranges: &[mandoline::Slice]) -> io::Result<Vec<StayingKey>> {
    let mut result = Err(io::Error::other("the interpreter is ending"));
    calls::call(|py| {
        let ranges: Vec<Slice> = ranges.iter().copied().map(Slice).collect();
        let busy = call.bind(py).call1((ranges,)).and_then(|returned| {
            if returned.is_none() {
                return Ok(Vec::new());
            }
            returned.try_iter()?.map(|key| busy_key(&key?)).collect()
        });
        result = busy.map_err(|error| {
            let failure = io::Error::other(error.to_string());
            error.write_unraisable(py, Some(call.bind(py)));
            failure
        });
    });
    result
}

/// Reads a key, or a slice key such as a grouped one.
fn busy_key(key: &Bound<'_, PyAny>) -> PyResult<StayingKey> {
    match key.extract() {
        Ok(key_hash) => {
            Ok(StayingKey { key: SliceKey(key_hash), text: None, reason: StayReason::Busy })
        }
        Err(_) => Ok(StayingKey::new(key::bytes(key)?, StayReason::Busy)),
    }
}

fn tell_all(call: &Py<PyAny>, all: &[mandoline::Slice]) {
    tell(call, all.iter().copied().map(Slice).collect::<Vec<_>>());
}
