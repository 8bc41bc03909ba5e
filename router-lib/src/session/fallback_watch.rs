//! The watch of a task that has lost its leader.
//!
//! After a leader's death, its last assignment may have reached the callers but not the tasks. The
//! tasks would then refuse requests until there is a new leader. In an affinity job two tasks may
//! serve a slice for a moment, so any assigner's assignment is good enough. The task therefore
//! watches like a caller until it is attached again. The ownership of exclusive slices never comes
//! from here.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_distributor::clock::TokioClock;
use mandoline_distributor::follow::{AssignmentFollower, FollowerEvent, WatchUpstreams};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::session::config::SessionConfig;

/// The delay before the watch starts. A regular change of leaders takes less, and then no watch is
/// needed.
const START_DELAY: Duration = Duration::from_millis(100);

/// The most other tasks to ask.
const PEERS_MAX: usize = 8;

/// A watch of other sources, until it is dropped.
pub(crate) struct FallbackWatch {
    assignments: watch::Receiver<Option<Arc<Assignment>>>,
    _watch: AbortOnDropHandle<()>,
}

impl FallbackWatch {
    /// Starts the watch, if there are other sources.
    pub(crate) fn begin(config: &SessionConfig, known: &Arc<Assignment>) -> Option<Self> {
        let task = &config.info.name;
        let connector = config.transport.connector()?;
        // The fallbacks while no assigner answers. The callers' newest assignment has mostly
        // reached other tasks too.
        let others = known.tasks.values().filter(|other| other.info.name != *task);
        let upstream = WatchUpstreams {
            sources: config.assigners.clone(),
            peers: others.filter_map(|other| other.info.watch.clone()).take(PEERS_MAX).collect(),
            connector: connector.clone(),
            watcher: format!("task {task}"),
        };
        // Nothing here reports generations seen elsewhere.
        let (_, seen) = watch::channel::<Option<Generation>>(None);
        let known = (known.generation > Generation::ZERO).then(|| Arc::clone(known));
        let follower =
            AssignmentFollower::new(config.job.clone(), upstream, known, seen, TokioClock::start())
                .ok()?;
        let (sender, assignments) = watch::channel(None);
        let watch = tokio::spawn(async move {
            sleep(START_DELAY).await;
            let on_event = move |event: FollowerEvent<'_>| {
                if let FollowerEvent::Installed { assignment, .. } = event {
                    sender.send_replace(Some(Arc::clone(assignment)));
                }
            };
            follower.run(on_event, CancellationToken::new()).await;
        });
        Some(Self { assignments, _watch: AbortOnDropHandle::new(watch) })
    }

    /// Waits for the next assignment; older ones are skipped. Returns `None` after the end of the
    /// watch. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Arc<Assignment>> {
        self.assignments.changed().await.ok()?;
        self.assignments.borrow_and_update().clone()
    }
}
