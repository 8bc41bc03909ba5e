//! Waits for an assignment: the first one, a given generation, or the one that ends a hand-off.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::assignment::Assignment;
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::HandOffPhase;
use mandoline_core::key_hash::SliceKey;

use crate::clerk::error::{NotReady, WaitMovedError, WaitTimeout};
use crate::clerk::{Clerk, SnapshotGuard};
use crate::snapshot::Target;

/// The pause before a caller asks again for a key that its owner is storing.
const CLOSED_KEY_PAUSE: Duration = Duration::from_millis(20);

/// Returns true if an assignment shows the slice of a key settled. It must be newer than
/// `task_generation`, the generation in the releasing task's response. It must not show the slice
/// as being released.
pub fn is_settled(assignment: &Assignment, key: SliceKey, task_generation: Generation) -> bool {
    assignment.generation > task_generation && !assignment.get(key).1.is_releasing()
}

impl Clerk {
    /// Waits until an assignment is known, however old.
    pub async fn ready(&self) -> Arc<Assignment> {
        self.wait_until(|_| true).await
    }

    /// Waits until an assignment is known, with a timeout. The error names the last problem; the
    /// clerk keeps trying. Needs a tokio runtime with time.
    pub async fn ready_within(&self, limit: Duration) -> Result<Arc<Assignment>, NotReady> {
        let ready = tokio::time::timeout(limit, self.ready()).await;
        ready.map_err(|_| NotReady { job: self.inner.job.clone(), limit, state: self.state() })
    }

    /// Waits until a generation or a later one is known. Needs a tokio runtime with time.
    pub async fn wait_for(
        &self,
        wanted: Generation,
        timeout: Duration,
    ) -> Result<Arc<Assignment>, WaitTimeout> {
        self.refresh(wanted);
        let reached = self.wait_until(|newest| newest.generation >= wanted);
        let reached = tokio::time::timeout(timeout, reached).await;
        reached.map_err(|_| WaitTimeout { wanted, waited: timeout, state: self.state() })
    }

    /// Waits for the end of a slice's hand-off and returns the new owner. Call it after a task
    /// answered that it is releasing the key's slice.
    ///
    /// `task_generation` is the generation in that response: `mandoline-generation`, beside
    /// `mandoline-transit`, in an HTTP 503. The request had no effect, so any request may be sent
    /// again to the new owner. Needs a tokio runtime with time. [`crate::retry::Attempts`] does
    /// this and all other retries of a request.
    pub async fn wait_moved(
        &self,
        key: SliceKey,
        task_generation: Generation,
        timeout: Duration,
    ) -> Result<Target<SnapshotGuard>, WaitMovedError> {
        self.refresh(task_generation);
        let settled = async {
            let newest = self.wait_until(|newest| is_settled(newest, key, task_generation)).await;
            let transit = newest.get(key).1.transit.as_deref();
            // The owner has closed the key for a moment, and may open it without a new assignment.
            if transit.is_some_and(|it| {
                it.step == HandOffPhase::Finishing && task_generation < it.id.began
            }) {
                tokio::time::sleep(CLOSED_KEY_PAUSE).await;
            }
        };
        match tokio::time::timeout(timeout, settled).await {
            Ok(()) => Ok(self.route_at(key)?),
            Err(_) => {
                let state = self.state();
                Err(WaitMovedError::TimedOut { key, told: task_generation, waited: timeout, state })
            }
        }
    }

    /// Waits for an assignment that meets a condition.
    async fn wait_until(&self, condition: impl Fn(&Assignment) -> bool) -> Arc<Assignment> {
        let mut current = self.inner.current.clone();
        let condition =
            |current: &Option<Arc<Assignment>>| current.as_deref().is_some_and(&condition);
        match current.wait_for(condition).await.ok().and_then(|newest| newest.clone()) {
            Some(newest) => newest,
            None => std::future::pending().await, // no more changes
        }
    }
}
