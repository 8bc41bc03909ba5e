//! Proof that a task owns a key, as a context manager.

use std::sync::{Arc, Mutex};

use mandoline::slicelet::Guard as Inner;
use mandoline_plumbing::lock::lock;
use pyo3::types::PyTuple;
use pyo3::{Bound, Py, PyAny, PyRef, PyResult, Python, pyclass, pymethods};
use tokio::sync::watch;

use crate::failure::Failure;
use crate::generation::Generation;
use crate::wait::{Done, wait};

/// Proof that this task owns a key while it works on a request:
/// `with slicelet.acquire(key) as guard:`.
#[pyclass(frozen, module = "mandoline_sharding")]
pub(crate) struct Guard {
    /// `None` after the release.
    held: Mutex<Option<Held>>,
    token: mandoline::Generation,
    since: mandoline::Generation,
}

struct Held {
    guard: Arc<Inner>,
    /// Dropped with the guard, so that each wait drops its share, too. A hand-off waits until every
    /// share is dropped.
    open: watch::Sender<()>,
}

impl Guard {
    pub(crate) fn new(guard: Inner) -> Self {
        let token = guard.fencing_token();
        let since = guard.since();
        let held = Held { guard: Arc::new(guard), open: watch::Sender::new(()) };
        Self { held: Mutex::new(Some(held)), token, since }
    }

    fn held<T>(&self, look: impl FnOnce(&Held) -> T) -> Option<T> {
        lock(&self.held).as_ref().map(look)
    }

    /// Waits for an event of the key, or for the release of the guard.
    fn until<F: Future<Output = ()>>(
        &self,
        event: fn(Arc<Inner>) -> F,
    ) -> impl Future<Output = Result<(), Failure>> + use<F> {
        let held = self.held(|held| (event(Arc::clone(&held.guard)), held.open.subscribe()));
        async move {
            if let Some((event, mut open)) = held {
                tokio::select! {
                    () = event => {}
                    _ = open.changed() => {}
                }
            }
            Ok(())
        }
    }
}

#[pymethods]
impl Guard {
    /// Returns true if the task has owned the key without a break since it took the guard. Call
    /// this before you answer. Once false, the result stays false. It is also false after the
    /// release.
    fn still_owned(&self) -> bool {
        self.held(|held| held.guard.still_owned()).unwrap_or(false)
    }

    /// Returns true if the key is being handed to another task, or is no longer owned. End the work
    /// then: no task serves the key while its hand-off waits for a guard.
    fn is_leaving(&self) -> bool {
        self.held(|held| held.guard.is_leaving()).unwrap_or(true)
    }

    /// The key's fencing token. With it, a storage rejects writes of earlier owners.
    #[getter]
    fn fencing_token(&self) -> Generation {
        Generation(self.token)
    }

    /// The generation since which the task has owned the key without a break.
    #[getter]
    fn since(&self) -> Generation {
        Generation(self.since)
    }

    /// Releases the key. A second call does nothing.
    fn release(&self) {
        drop(lock(&self.held).take());
    }

    /// Waits until the task no longer owns the key, or has released the guard.
    #[pyo3(signature = (timeout, done=None))]
    fn _lost(&self, py: Python<'_>, timeout: Option<f64>, done: Done) -> PyResult<Py<PyAny>> {
        let lost = self.until(|guard| async move { guard.lost().await });
        wait(py, timeout, done, || "the key is still owned".to_owned(), lost)
    }

    /// Waits until the key is leaving, or the task has released the guard.
    #[pyo3(signature = (timeout, done=None))]
    fn _leaving(&self, py: Python<'_>, timeout: Option<f64>, done: Done) -> PyResult<Py<PyAny>> {
        let leaving = self.until(|guard| async move { guard.leaving().await });
        wait(py, timeout, done, || "the key is not leaving".to_owned(), leaving)
    }

    /// Waits until a move waits no longer for the work, or the task has released the guard.
    #[pyo3(signature = (timeout, done=None))]
    fn _overdue(&self, py: Python<'_>, timeout: Option<f64>, done: Done) -> PyResult<Py<PyAny>> {
        let overdue = self.until(|guard| async move { guard.overdue().await });
        wait(py, timeout, done, || "the work is not overdue".to_owned(), overdue)
    }

    fn __enter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    #[pyo3(signature = (*_error))]
    fn __exit__(&self, _error: &Bound<'_, PyTuple>) {
        self.release();
    }

    fn __repr__(&self) -> String {
        let state = if self.still_owned() { "held" } else { "over" };
        format!("<Guard {state}, token {}>", self.token)
    }
}
