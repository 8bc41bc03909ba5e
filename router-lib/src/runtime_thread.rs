//! Threads with a runtime of their own, so that a busy application delays neither heartbeats nor
//! updates.
//!
//! Each task has one, since nothing may delay its heartbeats. Clerks and followers share one.

use std::future::pending;
use std::io;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The most callbacks of a task at once.
pub(crate) const CALLBACKS_MAX: usize = 512;
/// The most threads that write caches and look up host names for the shared thread. A look-up at a
/// dead name server keeps its thread for a while, and must not stop those of other jobs.
const SHARED_HELPERS_MAX: usize = 64;
/// How long a thread for blocking calls waits for the next one. Idle threads take turns, so with
/// tokio's ten seconds a few calls each second keep all threads of a past burst alive.
const IDLE_THREAD_ENDS_AFTER: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// Counts the running callbacks of a session, so that the clock of a test service can wait for
    /// them. Only such a service sets it.
    pub(crate) static RUNNING_CALLBACKS: TaskTracker;
}

/// Counts a callback of the current session as running, until the result is dropped.
pub(crate) fn track_callback() -> Option<TaskTrackerToken> {
    RUNNING_CALLBACKS.try_with(TaskTracker::token).ok()
}

/// Starts a callback on a thread that may block. It counts as running until the future has its
/// result, so spawn the future.
pub(crate) fn start_callback<R: Send + 'static>(
    call: impl FnOnce() -> R + Send + 'static,
) -> impl Future<Output = Result<R, JoinError>> {
    let running = track_callback();
    let thread = spawn_blocking(call);
    async move {
        let _running = running;
        thread.await
    }
}

/// Runs a future on the thread that all clerks and followers of this process share.
pub(crate) fn spawn_shared(
    work: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    static SHARED: Mutex<Option<(u32, Handle)>> = Mutex::new(None);
    let mut shared = lock(&SHARED);
    // Threads do not survive a fork, so the child needs another one.
    let process = std::process::id();
    let runtime = match shared.take() {
        Some((owner, runtime)) if owner == process => runtime,
        _ => spawn_thread("mandoline-watch", SHARED_HELPERS_MAX, pending())?,
    };
    Ok(shared.insert((process, runtime)).1.spawn(work))
}

/// Runs a future on a thread and a runtime of its own. The runtime has further threads for calls
/// that block.
pub(crate) fn spawn_thread(
    name: &str,
    blocking_max: usize,
    work: impl Future<Output = ()> + Send + 'static,
) -> io::Result<Handle> {
    let (sender, receiver) = mpsc::sync_channel::<Runtime>(1);
    let thread = thread::Builder::new().name(name.into()).spawn(move || {
        // Without a runtime there is nothing to do, and the caller has the error.
        if let Ok(runtime) = receiver.recv() {
            runtime.block_on(work);
        }
    });
    thread.map_err(|error| name_limit(&error))?;
    // Made once there is a thread for it: an asynchronous caller must not drop a runtime.
    let mut builder = Builder::new_current_thread();
    builder.max_blocking_threads(blocking_max).thread_keep_alive(IDLE_THREAD_ENDS_AFTER);
    let runtime = builder.enable_all().build()?;
    let handle = runtime.handle().clone();
    drop(sender.send(runtime));
    Ok(handle)
}

/// Says which limit keeps a thread from starting. The system's own text is "resource temporarily
/// unavailable".
fn name_limit(error: &io::Error) -> io::Error {
    let advice = "raise the limit on threads (ulimit -u, TasksMax of systemd, pids of a container) or on memory (ulimit -v)";
    io::Error::new(error.kind(), format!("{error}: {advice}"))
}
