//! One life of the server as a task: from a good health check to the end of its drain.

use std::sync::Arc;
use std::time::Duration;

use mandoline::{SliceKey, Slicelet};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::gate::key_table::KeyRight;

/// The longest wait for requests and the hook after a drain. The agent gives its server as long to
/// stop.
pub(super) const LAST_RELEASE: Duration = Duration::from_secs(10);

/// The present registration. There is none before the server is healthy, and after its drain.
pub(super) type CurrentRegistration = watch::Sender<Option<Arc<Registration>>>;

/// A slicelet, and the requests that it has admitted.
pub(super) struct Registration {
    pub(super) slicelet: Arc<Slicelet>,
    /// Cancelled when the session is about to end. That releases the keys that no task has taken.
    pub(super) ending: CancellationToken,
    pub(super) requests: TaskTracker,
}

impl Registration {
    pub(super) fn new(slicelet: Arc<Slicelet>) -> Self {
        Self { slicelet, ending: CancellationToken::new(), requests: TaskTracker::new() }
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.slicelet.assignment().is_exclusive()
    }

    /// Returns the task's right to a key.
    pub(super) fn right_to(&self, key: SliceKey) -> KeyRight {
        // A release may begin or be aborted between two looks, so `Gone` needs three.
        let is_releasing = || self.slicelet.is_releasing_at(key);
        let was_releasing = is_releasing();
        match self.slicelet.owns_at(key) {
            true if !self.ending.is_cancelled() => KeyRight::Owned,
            is_owned if is_owned || was_releasing || is_releasing() => KeyRight::Releasing,
            _ => KeyRight::Gone,
        }
    }
}
