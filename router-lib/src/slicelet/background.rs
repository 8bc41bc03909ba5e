//! The work of a task's own threads.

use std::io;
use std::mem::{Discriminant, discriminant};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::OptionFuture;
use tokio_util::sync::CancellationToken;

use crate::disk_cache::{SAVE_EVERY, save_newest};
use crate::runtime_thread::{CALLBACKS_MAX, spawn_thread};
use crate::session::{Session, SessionConfig, SessionProblem, State, next_step};
use crate::slicelet::task_port::TaskPort;
use crate::startup_warning::warn_while_starting;

/// The session, the port for other processes, and the file for the last assignment.
pub(super) struct BackgroundWork {
    pub(super) session: SessionConfig,
    pub(super) port: Option<TaskPort>,
    pub(super) cache: Option<PathBuf>,
}

impl BackgroundWork {
    /// Starts the threads. Nothing joins them: they end with the session, and the state shows that.
    ///
    /// The port and the pulls of state get a second thread. A drain begins hundreds of transfers at
    /// once, and heartbeats must not queue behind their signatures and data.
    pub(super) fn spawn(mut self) -> io::Result<()> {
        let session_ended = CancellationToken::new();
        let stop = self.session.control.stop.clone();
        let ends_peers = [&session_ended, &stop].map(|token| token.clone().drop_guard());
        if self.port.is_some() || self.session.transfers.is_some() {
            let serve = OptionFuture::from(self.port.take().map(|port| port.serve(stop)));
            let peers = spawn_thread("mandoline-peers", CALLBACKS_MAX, async move {
                tokio::join!(serve, session_ended.cancelled());
            })?;
            if let Some(transfers) = &self.session.transfers {
                transfers.pull_on(&peers);
            }
        }
        let session = async move {
            Box::pin(self.run()).await;
            drop(ends_peers);
        };
        spawn_thread("mandoline-slicelet", CALLBACKS_MAX, session).map(drop)
    }

    /// Runs on the current runtime until the session ends.
    pub(super) async fn run(self) {
        let Self { session, port, cache } = self;
        let stop = session.control.stop.clone();
        let changes = session.hub.watch_changes(&session.job);
        let save = save_newest(cache, session.cached.clone(), changes, SAVE_EVERY, stop.clone());
        let warn = warn_while_starting(session.started.clone(), startup_problem(&session));
        let session = async {
            Session::new(session).run().await;
            // After a drain, nothing else has stopped it.
            stop.cancel();
        };
        let serve = OptionFuture::from(port.map(|port| port.serve(stop.clone())));
        tokio::join!(session, serve, save, warn);
    }
}

/// Returns the problem of a new task that serves nothing, and its kind.
fn startup_problem(
    session: &SessionConfig,
) -> impl Fn() -> Option<(Discriminant<SessionProblem>, String)> + use<> {
    let job = session.job.clone();
    let task = session.info.name.clone();
    let state = session.state.subscribe();
    let control = Arc::clone(&session.control);
    move || {
        let State::Alone { why, .. } = state.borrow().clone() else { return None };
        let next = next_step(&why);
        let warning = format!("task {task} of job {job} serves nothing yet: {why}{next}");
        let is_serving = control.serves_for_predecessor.load(Ordering::Relaxed);
        (!is_serving).then(|| (discriminant(&why), warning))
    }
}
