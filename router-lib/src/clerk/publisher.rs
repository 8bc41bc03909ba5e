//! The writing side of the state that all clones of a clerk read.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mandoline_core::caller::watch::WatchState;
use mandoline_core::model::assignment::Assignment;
use mandoline_distributor::clock::TokioClock;
use mandoline_distributor::follow::FollowerEvent;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clerk::offer_report::OfferCounters;
use crate::clerk::state::LastContact;
use crate::replica_choice::TaskHealthTable;
use crate::snapshot::Snapshot;
use crate::sockets::SocketTable;

/// The writing side of the clerk's shared state, for its thread.
pub(super) struct ClerkPublisher {
    pub(super) snapshot: Arc<ArcSwap<Snapshot>>,
    pub(super) offered: Option<Arc<OfferCounters>>,
    pub(super) sockets: SocketTable,
    pub(super) task_health: Arc<TaskHealthTable>,
    pub(super) last_contact: Arc<LastContact>,
    pub(super) current: watch::Sender<Option<Arc<Assignment>>>,
    pub(super) state: watch::Sender<WatchState>,
    pub(super) leaderless: watch::Sender<Option<Instant>>,
    pub(super) clock: TokioClock,
}

impl ClerkPublisher {
    pub(super) fn publish(&mut self, event: FollowerEvent<'_>) {
        match event {
            FollowerEvent::Installed { assignment, .. } => {
                let snapshot =
                    Arc::new(Snapshot::counted(Arc::clone(assignment), &self.task_health));
                if let Some(offered) = &self.offered {
                    offered.install(Arc::clone(&snapshot));
                }
                self.sockets.install(assignment);
                // Replace the snapshot under the lock of `current`. So a caller that was routed by
                // the new assignment also finds it in `current`, and a watcher that was woken finds
                // it in use.
                self.current.send_modify(|current| {
                    self.snapshot.store(snapshot);
                    *current = Some(Arc::clone(assignment));
                });
            }
            FollowerEvent::StateChanged(state) => {
                self.last_contact.update(state, self.clock.now());
                self.state.send_replace(state.clone());
            }
            FollowerEvent::Leaderless(since) => {
                self.leaderless.send_replace(since);
            }
        }
    }
}
