//! The requests of one worker waiting for an owner of their key, because its slice is moving or its
//! owner is lost.
//!
//! During a hand-off an exclusive slice has no owner for some milliseconds. After a crash the
//! slices of the task have none for a second or more. The requests here had no effect yet or may be
//! repeated, so they wait for the next assignment instead of failing.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use mandoline::Clerk;
use mandoline::clerk::is_settled;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::SessionId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::hold::task_departures::TaskDepartures;
use crate::hold::worker_queues::{BoundedQueue, ReleaseSignal, WorkerQueues};

/// The longest wait for a new owner after the old one could not be reached. The leader takes up to
/// 3 s to declare a task lost. In an exclusive job the default lease (5 s) has to expire first. The
/// assigners may also have to elect a leader.
pub(crate) const OWNER_WAIT: Duration = Duration::from_secs(10);

/// The condition that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitCondition {
    /// An assignment newer than this one in which the slice of the key has settled.
    Settled(Generation),
    /// A task that serves the key, other than this one.
    Owner { not: Option<SessionId> },
}

impl WaitCondition {
    /// Returns true if the assignment meets the condition.
    fn is_met(&self, newest: &Assignment, key: SliceKey) -> bool {
        match self {
            Self::Settled(task_generation) => is_settled(newest, key, *task_generation),
            Self::Owner { not } => {
                let assigned = newest.get(key).1;
                let mut owners = assigned.replicas.as_slice().iter();
                !assigned.is_releasing() && owners.any(|owner| Some(owner.session) != *not)
            }
        }
    }
}

/// The requests of one worker waiting for an owner of their key.
pub(crate) struct OwnerQueue {
    pub(crate) clerk: Clerk,
    pub(crate) queue: BoundedQueue<WaitCondition>,
    /// The longest total wait of a request.
    pub(crate) wait_max: Duration,
    wakeup: Rc<Notify>,
    is_retired: Cell<bool>,
    /// The tasks that have left the job. The loop in `run` keeps them up to date.
    pub(crate) departures: TaskDepartures,
}

impl OwnerQueue {
    pub(crate) fn new(clerk: Clerk, wait_max: Duration, shared: &Rc<WorkerQueues>) -> Self {
        let wakeup = Rc::new(Notify::new());
        let queue = BoundedQueue::new(Rc::clone(shared), None, Rc::clone(&wakeup));
        Self {
            clerk,
            queue,
            wait_max,
            wakeup,
            is_retired: Cell::default(),
            departures: TaskDepartures::default(),
        }
    }

    /// Ends the loop once no request can arrive any more.
    pub(crate) fn retire(&self) {
        self.is_retired.set(true);
        self.wakeup.notify_one();
    }

    /// Returns the condition of the last request for this key.
    pub(crate) fn last_with_key(&self, key: SliceKey) -> Option<WaitCondition> {
        self.queue.waiting.borrow().last_with_key(key).copied()
    }

    /// Returns true if a key without an owner will probably get one soon: the job has tasks, or had
    /// one a moment ago that may be restarting.
    pub(crate) fn expects_owner(&self) -> bool {
        // The clerk may know of a new task before this worker does. And if the clerk has just lost
        // the last task, only the worker still knows that there was one.
        self.clerk.assignment().is_some_and(|newest| !newest.tasks.is_empty())
            || self.departures.had_tasks_within(OWNER_WAIT)
    }

    /// Releases requests once their key has an owner, until `retire` is called. Calls
    /// `on_lease_end` for each task that an exclusive job has lost, because its lease has ended.
    pub(crate) async fn run(&self, on_lease_end: impl Fn(SessionId)) {
        let mut changes = self.clerk.changes();
        let mut is_source_open = true;
        loop {
            let newest = changes.borrow_and_update().clone();
            let due = newest.and_then(|newest| {
                self.departures.follow(&newest, &on_lease_end);
                self.release_ready(&newest)
            });
            if self.is_retired.get() {
                return;
            }

            tokio::select! {
                // A closed channel is always ready, so we stop polling it once the clerk has ended.
                changed = changes.changed(), if is_source_open => is_source_open = changed.is_ok(),
                () = self.wakeup.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    /// Releases the next requests whose condition an assignment meets. They are released in steps,
    /// so this returns the time of the next step if others remain.
    fn release_ready(&self, newest: &Assignment) -> Option<Instant> {
        let is_ready = |key, awaited: &WaitCondition| awaited.is_met(newest, key);
        self.queue.release(Instant::now(), ReleaseSignal::Go, is_ready)
    }
}
