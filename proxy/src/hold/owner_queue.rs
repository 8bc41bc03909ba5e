//! The requests of one worker waiting for an owner of their key, because its slice is moving or its
//! owner is lost.
//!
//! During a hand-off an exclusive slice has no owner for some milliseconds. After a crash the
//! slices of the task have none for a second or more. The requests here had no effect yet or may be
//! repeated, so they wait for the next assignment instead of failing.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mandoline::Clerk;
use mandoline::clerk::is_settled;
use mandoline_core::assignment::Assignment;
use mandoline_core::generation::Generation;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::reload::share_process;
use mandoline_core::task::{SessionId, Task};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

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
    // The latest assignment that this worker has applied.
    newest: RefCell<Option<Arc<Assignment>>>,
    // Sessions that have ended while their process goes on in another one, after a reload or a
    // lapse of its lease. That session may be answering the requests on their connections.
    replaced: RefCell<Vec<Arc<Task>>>,
    // Wakes requests in flight when a task has gone.
    departures: Notify,
    // The time at which the job lost its last task, while it has none.
    all_tasks_lost_at: Cell<Option<Instant>>,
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
            newest: RefCell::default(),
            replaced: RefCell::default(),
            departures: Notify::default(),
            all_tasks_lost_at: Cell::default(),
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

    /// Waits until a task is no longer part of the job, because the leader declared it lost or it
    /// left. The assignment `chosen_by` named the task.
    ///
    /// Call this as soon as the task is chosen. The task was in the worker's latest assignment
    /// then, so its removal cannot be missed.
    pub(crate) async fn task_gone(&self, session: SessionId, chosen_by: Generation) {
        loop {
            self.departures.notified().await;
            let newest = self.newest.borrow();
            let is_gone = |newest: &Arc<Assignment>| {
                newest.generation >= chosen_by && !newest.tasks.contains_key(&session)
            };
            if newest.as_ref().is_some_and(is_gone) {
                return;
            }
        }
    }

    /// Returns true if a key without an owner will probably get one soon: the job has tasks, or had
    /// one a moment ago that may be restarting.
    pub(crate) fn expects_owner(&self) -> bool {
        let has_tasks = |known: Arc<Assignment>| !known.tasks.is_empty();
        let was_lately = |since: Instant| since.elapsed() < OWNER_WAIT;
        self.clerk.assignment().is_some_and(has_tasks)
            || self.newest.borrow().clone().is_some_and(has_tasks)
            || self.all_tasks_lost_at.get().is_some_and(was_lately)
    }

    /// Applies an assignment, and wakes requests in flight if a task has gone. Calls `on_lease_end`
    /// for tasks whose lease has ended.
    fn apply_assignment(&self, newest: &Arc<Assignment>, on_lease_end: &impl Fn(SessionId)) {
        let Some(before) = self.newest.replace(Some(Arc::clone(newest))) else { return };
        match (before.tasks.is_empty(), newest.tasks.is_empty()) {
            (false, true) => self.all_tasks_lost_at.set(Some(Instant::now())),
            (_, false) => self.all_tasks_lost_at.set(None),
            (true, true) => {}
        }
        let is_gone = |task: &&Arc<Task>| !newest.tasks.contains_key(&task.session);
        let mut gone = before.tasks.values().filter(is_gone).peekable();
        if gone.peek().is_none() {
            return;
        }
        self.departures.notify_waiters();
        if newest.is_exclusive() {
            let mut replaced = self.replaced.borrow_mut();
            replaced.extend(gone.cloned());
            let has_ended = |task: &mut Arc<Task>| {
                !newest.tasks.values().any(|other| share_process(&task.info, &other.info))
            };
            replaced.extract_if(.., has_ended).for_each(|task| on_lease_end(task.session));
        }
    }

    /// Releases requests once their key has an owner, until `retire` is called. Calls
    /// `on_lease_end` for each task that an exclusive job has lost, because its lease has ended.
    pub(crate) async fn run(&self, on_lease_end: impl Fn(SessionId)) {
        let mut changes = self.clerk.changes();
        let mut is_source_open = true;
        loop {
            let newest = changes.borrow_and_update().clone();
            let due = newest.and_then(|newest| {
                self.apply_assignment(&newest, &on_lease_end);
                let is_ready = |key, awaited: &WaitCondition| awaited.is_met(&newest, key);
                self.queue.release(Instant::now(), ReleaseSignal::Go, is_ready)
            });
            if self.is_retired.get() {
                return;
            }
            tokio::select! {
                // Without the clerk's thread there are no more changes.
                changed = changes.changed(), if is_source_open => is_source_open = changed.is_ok(),
                () = self.wakeup.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }
}
