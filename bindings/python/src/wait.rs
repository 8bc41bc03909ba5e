//! Waits for futures, for threads and for asyncio.

use std::future::Future;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::PyErr;
use pyo3::types::PyNone;
use pyo3::{IntoPyObject, IntoPyObjectExt, Py, PyAny, PyResult, Python, pyclass, pymethods};
use tokio::runtime::Runtime;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::calls;
use crate::failure::Failure;

/// How often a waiting thread checks for signals such as Ctrl-C.
const SIGNALS_EVERY: Duration = Duration::from_millis(100);

/// The callback of asyncio, `done(result, error)`; nothing if a thread waits.
pub(crate) type Done = Option<Py<PyAny>>;

/// A running wait of asyncio.
#[pyclass(frozen, module = "mandoline_sharding")]
pub(crate) struct Waiting(AbortHandle);

#[pymethods]
impl Waiting {
    /// Stops waiting. The operation itself continues.
    fn cancel(&self) {
        self.0.abort();
    }
}

/// Waits for a future, at most for `seconds`, without the interpreter's lock.
///
/// Without `done`, it returns the result, and after a timeout an error with the text of `late`.
/// With `done`, it returns a [`Waiting`] at once, and calls `done(result, error)` from another
/// thread later.
pub(crate) fn wait<T>(
    py: Python<'_>,
    seconds: Option<f64>,
    done: Done,
    late: impl FnOnce() -> String + Send + 'static,
    future: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> PyResult<Py<PyAny>>
where
    T: for<'py> IntoPyObject<'py> + Send + 'static,
{
    let runtime = runtime()?;
    let limit = seconds.map(length).transpose()?;
    let future = async move {
        match limit {
            None => future.await,
            Some(limit) => match timeout(limit, future).await {
                Ok(done) => done,
                Err(_) => Err(Failure::TimedOut(late())),
            },
        }
    };
    let Some(done) = done else {
        let value = block(py, runtime, future)??;
        return value.into_py_any(py);
    };
    let call = async move {
        let output = future.await;
        calls::call(|py| {
            let result = output.map_err(PyErr::from).and_then(|value| value.into_py_any(py));
            let delivery = match result {
                Ok(value) => done.call1(py, (value, PyNone::get(py))),
                Err(error) => done.call1(py, (PyNone::get(py), error)),
            };
            if let Err(error) = delivery {
                error.write_unraisable(py, None);
            }
        });
    };
    let waiting = Waiting(runtime.spawn(call).abort_handle());
    Ok(Py::new(py, waiting)?.into_any())
}

/// Waits in this thread, and still handles signals.
fn block<F>(py: Python<'_>, runtime: &Runtime, future: F) -> PyResult<F::Output>
where
    F: Future<Output: Send> + Send,
{
    let mut future = pin!(future);
    loop {
        let look = || {
            runtime.block_on(async {
                timeout_at(Instant::now() + SIGNALS_EVERY, future.as_mut()).await.ok()
            })
        };
        if let Some(output) = py.detach(look) {
            return Ok(output);
        }
        py.check_signals()?;
    }
}

/// Converts seconds from Python.
pub(crate) fn length(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|error| {
        Failure::Config(format!("{seconds} is not a valid number of seconds: {error}")).into()
    })
}

/// Returns the runtime for waits. Its only thread does not survive a fork.
fn runtime() -> PyResult<&'static Runtime> {
    static RUNTIME: OnceLock<(u32, std::io::Result<Runtime>)> = OnceLock::new();
    let start = || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).thread_name("mandoline-python").enable_time();
        (std::process::id(), runtime.build())
    };
    match RUNTIME.get_or_init(start) {
        (process, Ok(runtime)) if *process == std::process::id() => Ok(runtime),
        (_, Ok(_)) => Err(PyRuntimeError::new_err(
            "mandoline was used before this process was forked, and its threads do not exist here: \
             start clerks and slicelets after the fork",
        )),
        (_, Err(error)) => Err(PyRuntimeError::new_err(format!("cannot start a thread: {error}"))),
    }
}
