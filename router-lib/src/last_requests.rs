//! A caller's requests under way, task by task.
//!
//! An agent without a gate does not see its server's requests. So callers report those that a
//! drained task still has, and the agent stops the server only after them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::task::{SessionId, TaskPhase};
use mandoline_plumbing::lock::lock;

/// Counts requests to one task. Use one for each thread, so that they share no cache line.
#[derive(Debug)]
pub struct RequestCounter(Arc<Count>);

/// A request that counts until this is dropped.
#[derive(Debug)]
#[must_use = "the request counts only while this lives"]
pub struct RequestUnderWay(Arc<Count>);

#[derive(Debug, Default)]
#[repr(align(128))]
struct Count {
    requests: AtomicU64,
    /// Whether new requests do not count.
    is_closed: AtomicBool,
}

impl RequestCounter {
    /// Counts a request, unless its task drains and no other task can take its keys. Such a task
    /// gets new requests until it stops, so it must not wait for them.
    pub fn begin(&self) -> Option<RequestUnderWay> {
        (!self.0.is_closed.load(Ordering::Relaxed)).then(|| {
            self.0.requests.fetch_add(1, Ordering::Relaxed);
            RequestUnderWay(Arc::clone(&self.0))
        })
    }
}

impl Drop for RequestUnderWay {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The counters of a clerk.
#[derive(Debug, Default)]
pub(crate) struct RequestCounters(Mutex<Vec<(SessionId, Weak<Count>)>>);

impl RequestCounters {
    pub(crate) fn add(&self, task: SessionId) -> RequestCounter {
        let count = Arc::default();
        let mut counters = lock(&self.0);
        if counters.len() == counters.capacity() {
            counters.retain(|(_, count)| count.strong_count() > 0);
        }
        counters.push((task, Arc::downgrade(&count)));
        RequestCounter(count)
    }

    /// Follows a new assignment. Returns true if it has a task that is about to stop.
    pub(crate) fn install(&self, assignment: &Assignment) -> bool {
        let is_closed = assignment.serving_tasks().next().is_none();
        for count in lock(&self.0).iter().filter_map(|(_, count)| count.upgrade()) {
            count.is_closed.store(is_closed, Ordering::Relaxed);
        }
        stopping_tasks(assignment).next().is_some()
    }

    /// Returns the requests of each task that is about to stop, if it has any.
    pub(crate) fn at_stopping(&self, assignment: &Assignment) -> BTreeMap<SessionId, u64> {
        let mut sums: BTreeMap<_, u64> = stopping_tasks(assignment).map(|it| (it, 0)).collect();
        for (task, count) in lock(&self.0).iter() {
            if let Some((sum, count)) = sums.get_mut(task).zip(count.upgrade()) {
                *sum += count.requests.load(Ordering::Relaxed);
            }
        }
        sums.retain(|_, sum| *sum > 0);
        sums
    }
}

/// Returns the tasks whose drain is over, because they have no slices or nobody can take them.
fn stopping_tasks(assignment: &Assignment) -> impl Iterator<Item = SessionId> {
    let has_no_taker = assignment.serving_tasks().next().is_none();
    let draining = assignment.tasks.values().filter(|task| task.phase == TaskPhase::Draining);
    let sessions = draining.map(|task| task.session);
    sessions.filter(move |task| has_no_taker || assignment.has_nothing_for(*task))
}
