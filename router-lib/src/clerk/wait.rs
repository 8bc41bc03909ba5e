//! Waits for an assignment: the first one, a given generation, or the one that ends a hand-off.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffPhase;
use mandoline_core::model::key_hash::SliceKey;

use crate::clerk::error::{NotReady, WaitMovedError, WaitTimeout};
use crate::clerk::{Clerk, SnapshotGuard};
use crate::snapshot::Target;

/// How long a caller waits before it retries a key that the owner has closed in order to save it.
const CLOSED_KEY_PAUSE: Duration = Duration::from_millis(20);

/// Returns true if it is worth retrying a key that a task has refused because of a hand-off.
///
/// That is so once the assignment is newer than `task_generation`, the generation in the task's
/// response, and does not show the key's slice as being released.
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
            if is_closed_by_owner(&newest, key, task_generation) {
                // If the save fails, the owner serves the key again and no new assignment arrives.
                // So there is nothing to wait for, and we retry after a pause. Without the pause,
                // the caller would retry in a tight loop.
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
            // The clerk gets no more updates, as with a frozen one, so the condition will never
            // hold. Only the caller's timeout ends the wait.
            None => std::future::pending().await,
        }
    }
}

/// Returns true if a refusal probably came from an owner that has closed the key to save it.
///
/// In the phase `Finishing`, the assignment still names the old owner, which closes its keys one by
/// one. It refuses a closed key with a generation from before the hand-off began, as if it lagged,
/// so that callers of every version retry without waiting for a newer assignment.
fn is_closed_by_owner(newest: &Assignment, key: SliceKey, task_generation: Generation) -> bool {
    let (_, assigned) = newest.get(key);
    let Some(transit) = assigned.transit.as_deref() else { return false };
    transit.step == HandOffPhase::Finishing && task_generation < transit.id.began
}
