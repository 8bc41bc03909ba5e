//! Counts the requests that reach the right task at the first attempt.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_plumbing::lock::lock;
use mandoline_proxy::request_record::{RequestObserver, RequestOutcome, RequestRecord};
use tokio::time::Instant;

use crate::dev::newest_assignment::{AssignmentHistory, NewestAssignment};

/// Counts requests, and those that succeeded at the first attempt. Such a request went to a task
/// that the newest committed assignment named for its key while the request was running, and the
/// task answered neither 421 nor 503.
#[derive(Debug, Default)]
pub(crate) struct FirstAttemptCounter {
    all: AtomicU64,
    right: AtomicU64,
}

impl FirstAttemptCounter {
    /// Creates the observer that a proxy calls for each request.
    pub(crate) fn observer(self: &Arc<Self>, newest: &NewestAssignment) -> RequestObserver {
        let tally = Arc::clone(self);
        let history = Arc::clone(&newest.history);
        RequestObserver::new(move |record| tally.count(record, &history))
    }

    fn count(&self, record: &RequestRecord, history: &Mutex<AssignmentHistory>) {
        // Without a key there is no right task, and without a caller there is no response.
        let Some(key) = record.key else { return };
        if record.outcome == RequestOutcome::Abandoned {
            return;
        }
        let began = Instant::now() - record.duration;
        let was_replica = |first| lock(history).was_replica(key, first, began);
        let right = record.first_try_right && record.first.is_some_and(was_replica);
        self.all.fetch_add(1, Ordering::Relaxed);
        self.right.fetch_add(u64::from(right), Ordering::Relaxed);
    }

    /// Returns the number of all requests, and of those that succeeded at the first attempt.
    pub(crate) fn sums(&self) -> (u64, u64) {
        (self.all.load(Ordering::Relaxed), self.right.load(Ordering::Relaxed))
    }
}
