//! Notices when tasks leave a job, as one worker sees it.
//!
//! A task that hangs or is cut off does not close its connections, so requests to it would wait
//! until their timeout. The assignment tells us sooner: once the leader has ended the task's
//! session, those requests can fail or go to the next owner.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::reload::share_process;
use mandoline_core::model::task::{SessionId, Task};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The tasks that have left a job.
#[derive(Default)]
pub(crate) struct TaskDepartures {
    /// The newest assignment that this worker has followed.
    newest: RefCell<Option<Arc<Assignment>>>,
    /// Wakes requests in flight when a task has gone.
    wakeup: Notify,
    /// Sessions that have ended while their process goes on in another session.
    replaced: RefCell<Vec<Arc<Task>>>,
    /// When the job lost its last task, while it has none.
    all_tasks_lost_at: Cell<Option<Instant>>,
}

impl TaskDepartures {
    /// Follows an assignment, and wakes requests in flight if a task has gone. In an exclusive job,
    /// calls `on_lease_end` for each ended session whose process has no other session.
    pub(super) fn follow(&self, newest: &Arc<Assignment>, on_lease_end: impl Fn(SessionId)) {
        let Some(before) = self.newest.replace(Some(Arc::clone(newest))) else { return };

        if !newest.tasks.is_empty() {
            self.all_tasks_lost_at.set(None);
        } else if !before.tasks.is_empty() {
            self.all_tasks_lost_at.set(Some(Instant::now()));
        }

        let tasks = before.tasks.values();
        let mut gone = tasks.filter(|task| !newest.tasks.contains_key(&task.session)).peekable();
        if gone.peek().is_none() {
            return;
        }
        self.wakeup.notify_waiters();

        // After a reload or a lapse of its lease, a process goes on in another session, which may
        // be responding to requests on the old session's connections. So we report the old session
        // only when its process has no session left.
        if newest.is_exclusive() {
            let mut replaced = self.replaced.borrow_mut();
            replaced.extend(gone.cloned());
            for task in replaced.extract_if(.., |task| !has_process_of(newest, task)) {
                on_lease_end(task.session);
            }
        }
    }

    /// Waits until a task has left the job, whether by itself or because the leader declared it
    /// lost. `chosen_by` is the generation of the assignment that named the task.
    ///
    /// Call this as soon as the task is chosen. The task was in the worker's latest assignment
    /// then, so its removal cannot be missed.
    pub(crate) async fn task_gone(&self, session: SessionId, chosen_by: Generation) {
        loop {
            self.wakeup.notified().await;

            // An assignment from before `chosen_by` may lack the task because it had not joined
            // yet.
            if let Some(newest) = &*self.newest.borrow()
                && newest.generation >= chosen_by
                && !newest.tasks.contains_key(&session)
            {
                return;
            }
        }
    }

    /// Returns true if the job has tasks, or lost its last one less than `period` ago.
    pub(super) fn had_tasks_within(&self, period: Duration) -> bool {
        self.newest.borrow().as_ref().is_some_and(|newest| !newest.tasks.is_empty())
            || self.all_tasks_lost_at.get().is_some_and(|lost_at| lost_at.elapsed() < period)
    }
}

/// Returns true if an assignment has a session of the same process as `task`.
fn has_process_of(assignment: &Assignment, task: &Task) -> bool {
    assignment.tasks.values().any(|other| share_process(&task.info, &other.info))
}
