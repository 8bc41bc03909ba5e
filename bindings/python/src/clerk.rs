//! Finds the owner of a key.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline::clerk::{SnapshotGuard, State, WaitMovedError};
use mandoline::{Address, JobName, SliceKey, Task};
use mandoline_core::caller::retry::Idempotence;
use pyo3::types::{IntoPyDict, PyDict};
use pyo3::{Bound, Py, PyAny, PyResult, Python, pyclass, pymethods};

use crate::connect::{Addresses, connector};
use crate::failure::{self, Failure};
use crate::generation::{Generation, Given};
use crate::key;
use crate::wait::{Done, length, wait};

/// The task that serves a key.
#[pyclass(frozen, module = "mandoline_sharding")]
pub(crate) struct Target {
    task: Arc<Task>,
    generation: mandoline::Generation,
    is_spilled: bool,
    is_exclusive: bool,
}

#[pymethods]
impl Target {
    /// The task's address: `host:port`.
    #[getter]
    fn address(&self) -> &str {
        self.task.info.address.as_str()
    }

    /// The task's name.
    #[getter]
    fn task(&self) -> &str {
        self.task.info.name.as_str()
    }

    /// The task's labels, such as its zone.
    #[getter]
    fn labels<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        self.task.info.labels.iter().into_py_dict(py)
    }

    /// The generation of the assignment that names this task.
    #[getter]
    fn generation(&self) -> Generation {
        Generation(self.generation)
    }

    /// True if the task does not own the key, and gets the request because the owners' load is
    /// above the job's cap.
    #[getter]
    fn is_spilled(&self) -> bool {
        self.is_spilled
    }

    /// Returns true if a request with this HTTP method may be sent again although the task may
    /// have carried it out. In an exclusive job, that holds only for GET, HEAD and OPTIONS.
    fn is_idempotent(&self, method: &str) -> bool {
        Idempotence::of_method(method).holds(self.is_exclusive)
    }

    fn __repr__(&self) -> String {
        format!("<Target {} at {} as of {}>", self.task(), self.address(), self.generation)
    }
}

/// Finds the owner of every key of a job.
#[pyclass(frozen, subclass, module = "mandoline_sharding")]
pub(crate) struct Clerk {
    clerk: mandoline::Clerk,
}

#[pymethods]
impl Clerk {
    #[new]
    #[pyo3(signature = (job, sources, *, peers=Addresses(vec![]), cache=None, token=None, token_file=None, ca=None, name="python"))]
    #[allow(clippy::too_many_arguments)] // Python passes them by name
    fn new(
        job: &str,
        sources: Addresses,
        peers: Addresses,
        cache: Option<PathBuf>,
        token: Option<&str>,
        token_file: Option<PathBuf>,
        ca: Option<&[u8]>,
        name: &str,
    ) -> PyResult<Self> {
        let job = JobName::new(job).map_err(|error| Failure::config(&error))?;
        let builder = mandoline::Clerk::builder(job)
            .sources(addresses(sources)?)
            .peers(addresses(peers)?)
            .connector(connector(token, token_file, ca)?)
            .named(name);
        let builder = match cache {
            Some(path) => builder.cache(path),
            None => builder,
        };
        let clerk = builder.start().map_err(|error| Failure::config(&error))?;
        Ok(Self { clerk })
    }

    /// Returns the task that serves a key. Never waits.
    fn route(&self, key: &Bound<'_, PyAny>) -> PyResult<Target> {
        self.target(SliceKey::of(key::bytes(key)?))
    }

    /// Returns the task that serves a slice key, such as a grouped one. Never waits.
    fn route_at(&self, slice_key: u64) -> PyResult<Target> {
        self.target(SliceKey(slice_key))
    }

    /// Tells the clerk about a generation from elsewhere, such as from a task's refusal.
    fn refresh(&self, generation: Given) {
        self.clerk.refresh(generation.0);
    }

    /// The job's name.
    #[getter]
    fn job(&self) -> &str {
        self.clerk.job().as_str()
    }

    /// The generation of the newest known assignment.
    #[getter]
    fn generation(&self) -> Option<Generation> {
        self.clerk.assignment().map(|newest| Generation(newest.generation))
    }

    /// Returns `empty`, `live` or `stale`, the duration of this state in seconds, and the last
    /// error, if any.
    fn _state(&self) -> (&'static str, f64, Option<String>) {
        state(&self.clerk)
    }

    #[pyo3(signature = (timeout, done=None))]
    fn _ready(&self, py: Python<'_>, timeout: Option<f64>, done: Done) -> PyResult<Py<PyAny>> {
        let clerk = self.clerk.clone();
        let late = self.clerk.clone();
        let late = move || failure::late("no assignment", state(&late).2);
        let ready = async move { Ok(Generation(clerk.ready().await.generation)) };
        wait(py, timeout, done, late, ready)
    }

    #[pyo3(signature = (generation, timeout, done=None))]
    fn _wait_for(
        &self,
        py: Python<'_>,
        generation: Given,
        timeout: Option<f64>,
        done: Done,
    ) -> PyResult<Py<PyAny>> {
        let clerk = self.clerk.clone();
        let wanted = generation.0;
        let limit = wait_limit(timeout)?;
        let reached = async move {
            let reached = clerk.wait_for(wanted, limit).await;
            let newest = reached.map_err(|error| Failure::TimedOut(error.to_string()))?;
            Ok(Generation(newest.generation))
        };
        wait(py, None, done, String::new, reached)
    }

    #[pyo3(signature = (slice_key, generation, timeout, done=None))]
    fn _wait_moved(
        &self,
        py: Python<'_>,
        slice_key: u64,
        generation: Given,
        timeout: Option<f64>,
        done: Done,
    ) -> PyResult<Py<PyAny>> {
        let clerk = self.clerk.clone();
        let task_generation = generation.0;
        let key = SliceKey(slice_key);
        let limit = wait_limit(timeout)?;
        let moved = async move {
            match clerk.wait_moved(key, task_generation, limit).await {
                Ok(target) => Ok(Target::of(&target)),
                Err(WaitMovedError::NoTask(why)) => Err(Failure::NoTask(why)),
                Err(error @ WaitMovedError::TimedOut { .. }) => {
                    Err(Failure::TimedOut(error.to_string()))
                }
            }
        };
        wait(py, None, done, String::new, moved)
    }

    fn __repr__(&self) -> String {
        let generation = self.generation().map(|newest| newest.0.to_string());
        let generation = generation.as_deref().unwrap_or("none");
        format!("<Clerk of {} as of {generation}, {}>", self.job(), self._state().0)
    }
}

impl Clerk {
    fn target(&self, key: SliceKey) -> PyResult<Target> {
        let target = self.clerk.route_at(key).map_err(Failure::NoTask)?;
        Ok(Target::of(&target))
    }
}

impl Target {
    fn of(target: &mandoline::Target<SnapshotGuard>) -> Self {
        let task = Arc::clone(target.task());
        let generation = target.generation();
        let is_exclusive = target.is_exclusive();
        Self { task, generation, is_spilled: target.is_spilled(), is_exclusive }
    }
}

fn state(clerk: &mandoline::Clerk) -> (&'static str, f64, Option<String>) {
    let (state, lasting, why) = match clerk.state() {
        State::Empty { lasting, why } => ("empty", lasting, Some(why)),
        State::Live { lasting } => ("live", lasting, None),
        State::Stale { lasting, why } => ("stale", lasting, Some(why)),
    };
    (state, lasting.as_secs_f64(), why)
}

/// Used without a timeout: some thirty years, the longest time that timers support.
const FOR_EVER: Duration = Duration::from_secs(1 << 30);

fn wait_limit(seconds: Option<f64>) -> PyResult<Duration> {
    Ok(seconds.map(length).transpose()?.unwrap_or(FOR_EVER))
}

fn addresses(given: Addresses) -> PyResult<Vec<Address>> {
    let addresses = given.0.into_iter().map(|text| text.parse());
    addresses
        .collect::<Result<_, _>>()
        .map_err(|error: <Address as std::str::FromStr>::Err| Failure::config(&error).into())
}
