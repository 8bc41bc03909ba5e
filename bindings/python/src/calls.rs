//! Calls Python from our own threads, and ends these calls before the interpreter ends.
//!
//! Up to Python 3.13, the ending interpreter kills threads that wait for its lock. Rust's frames
//! cannot be unwound like that, so the whole process would crash.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::sleep;
use std::time::Duration;

use pyo3::{Python, pyfunction};
use tokio::time::Instant;

static RUNNING: AtomicUsize = AtomicUsize::new(0);
static IS_OVER: AtomicBool = AtomicBool::new(false);

/// How long the interpreter's end waits for a callback. A callback that waits for the main thread
/// would never return.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// Calls Python, unless the interpreter is ending.
pub(crate) fn call(act: impl FnOnce(Python<'_>)) {
    // Counted before the check. So `_end_calls` either sees this call, or the call does nothing.
    RUNNING.fetch_add(1, SeqCst);
    if !IS_OVER.load(SeqCst) {
        Python::try_attach(act);
    }
    RUNNING.fetch_sub(1, SeqCst);
}

/// Waits for running calls, and prevents new ones. For `atexit`.
#[pyfunction]
pub(crate) fn _end_calls(py: Python<'_>) {
    IS_OVER.store(true, SeqCst);
    py.detach(|| {
        let began = Instant::now();
        while RUNNING.load(SeqCst) > 0 && began.elapsed() < EXIT_TIMEOUT {
            sleep(LOOK_EVERY);
        }
    });
}

/// Forgets the parent's calls after a fork, since their threads do not exist in this process.
#[pyfunction]
pub(crate) fn _forget_calls() {
    RUNNING.store(0, SeqCst);
}
