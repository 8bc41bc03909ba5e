//! The work of a task's own thread.

use std::mem::{Discriminant, discriminant};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::OptionFuture;

use crate::disk_cache::{SAVE_EVERY, save_newest};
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
    /// Runs until the session ends.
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
