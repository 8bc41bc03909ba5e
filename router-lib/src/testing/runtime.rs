//! The thread of a test service: a runtime with a paused clock.
//!
//! If nothing else runs, tokio moves a paused clock on to the next timer. A running blocking task
//! prevents this, so one waits here until the end.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::testing::control_plane::ControlPlane;

/// The number of turns for ready tasks before time advances. A heartbeat with all its consequences
/// takes about ten.
const TURNS: usize = 64;

/// The runtime of a service, with its own time.
pub(super) struct TestRuntime {
    runtime: Handle,
    control_plane: Arc<ControlPlane>,
    /// The running callbacks that time waits for.
    pub(super) callbacks: TaskTracker,
    /// The thread ends when this is dropped.
    _running: std::sync::mpsc::Sender<()>,
}

impl TestRuntime {
    /// Starts the thread.
    pub(super) fn start(control_plane: Arc<ControlPlane>) -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().start_paused(true).build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::Builder::new().name("mandoline-testing".to_owned());
        thread.spawn(move || {
            let waiting = runtime.spawn_blocking(move || ended.recv().is_ok());
            drop(runtime.block_on(waiting));
            // A blocking callback must not keep the test from ending.
            runtime.shutdown_background();
        })?;
        let callbacks = TaskTracker::new();
        // So `wait` returns whenever none is running.
        callbacks.close();
        Ok(Self { runtime: handle, control_plane, callbacks, _running: running })
    }

    /// Runs a future in the background.
    pub(super) fn run(&self, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.runtime.spawn(work)
    }

    /// Advances the time in one step.
    pub(super) async fn step(&self, length: Duration) {
        let control_plane = Arc::clone(&self.control_plane);
        let callbacks = self.callbacks.clone();
        let stepped = self.runtime.spawn(async move {
            turn(&callbacks).await;
            let added = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
            control_plane.nanos.fetch_add(added, Ordering::SeqCst);
            if !length.is_zero() {
                tokio::time::advance(length).await;
            }
            turn(&callbacks).await;
            control_plane.tick();
            turn(&callbacks).await;
        });
        stepped.await.expect("the thread lives as long as the service");
    }
}

/// Runs the ready tasks, the callbacks that they start, and all that follows from these.
async fn turn(callbacks: &TaskTracker) {
    let mut quiet_turns = 0;
    while quiet_turns < TURNS {
        tokio::task::yield_now().await;
        quiet_turns += 1;
        if !callbacks.is_empty() {
            callbacks.wait().await;
            quiet_turns = 0;
        }
    }
}

/// A switch that pauses a task's session, as if the process were stopped: the connection stays open
/// but silent.
#[derive(Default)]
pub(super) struct PauseSwitch {
    paused: AtomicBool,
    waker: AtomicWaker,
}

impl PauseSwitch {
    pub(super) fn pause(&self) {
        self.paused.store(true, Ordering::SeqCst);
    }

    pub(super) fn resume(&self) {
        self.paused.store(false, Ordering::SeqCst);
        self.waker.wake();
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused.load(Ordering::SeqCst)
    }

    /// Runs a future, except while paused.
    pub(super) async fn run(self: Arc<Self>, work: impl Future<Output = ()>) {
        let mut work = pin!(work);
        std::future::poll_fn(|context| {
            self.waker.register(context.waker());
            if self.is_paused() {
                return std::task::Poll::Pending;
            }
            work.as_mut().poll(context)
        })
        .await;
    }
}
