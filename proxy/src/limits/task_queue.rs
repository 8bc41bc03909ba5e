//! The requests of one task, over all workers: those that it has, and those that wait for their
//! turn.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mandoline_core::model::task::SessionId;
use mandoline_plumbing::lock::lock;
use mandoline_shield::fair_queue::{Flows, QueuePosition};
use mandoline_shield::task_turns::{TaskTurns, TurnCounts, TurnEnd, TurnNumber};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The requests of one task.
pub(crate) struct TaskQueue {
    turns: Mutex<TaskTurns<oneshot::Sender<TurnNumber>>>,
    start: Instant,
}

/// The queues of all tasks. Each lasts as long as a worker uses it.
#[derive(Default)]
pub(crate) struct TaskQueues(Mutex<HashMap<SessionId, Weak<TaskQueue>>>);

impl TaskQueues {
    /// Returns the queue of a task.
    pub(crate) fn of(&self, task: SessionId) -> Arc<TaskQueue> {
        let mut queues = lock(&self.0);
        if let Some(queue) = queues.get(&task).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue =
            Arc::new(TaskQueue { turns: Mutex::new(TaskTurns::new(None)), start: Instant::now() });
        queues.insert(task, Arc::downgrade(&queue));
        queue
    }

    /// Returns what a task has to do, if it had any requests.
    pub(crate) fn counts(&self, task: SessionId) -> Option<TurnCounts> {
        let queues = lock(&self.0);
        let queue = queues.get(&task).and_then(Weak::upgrade)?;
        drop(queues);
        Some(lock(&queue.turns).counts())
    }
}

/// A request's turn at a task.
pub(crate) struct TaskTurn {
    queue: Arc<TaskQueue>,
    number: TurnNumber,
    end: TurnEnd,
}

/// A request that waits for its turn.
pub(crate) struct WaitingRequest {
    queue: Arc<TaskQueue>,
    position: QueuePosition,
    receiver: oneshot::Receiver<TurnNumber>,
}

/// A turn can also become free by time alone, so a waiting request checks at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl TaskQueue {
    /// Lets a request go to the task, or wait.
    pub(crate) fn enter(
        self: &Arc<Self>,
        fixed_limit: Option<u32>,
        flows: impl FnOnce() -> (Flows, bool),
    ) -> Result<TaskTurn, WaitingRequest> {
        let mut turns = lock(&self.turns);
        turns.set_fixed(fixed_limit);
        if let Some(number) = turns.begin(self.start.elapsed()) {
            return Ok(TaskTurn::new(self, number));
        }
        let (sender, receiver) = oneshot::channel();
        let (flows, has_session) = flows();
        let position = turns.wait(flows, has_session, sender);
        Err(WaitingRequest { queue: Arc::clone(self), position, receiver })
    }

    /// Lets a request go to the task in any case. The flag is true if it would have had to wait.
    pub(crate) fn enter_dry(self: &Arc<Self>, fixed_limit: Option<u32>) -> (TaskTurn, bool) {
        let mut turns = lock(&self.turns);
        let now = self.start.elapsed();
        turns.set_fixed(fixed_limit);
        let number = turns.begin(now);
        let has_to_wait = number.is_none();
        (TaskTurn::new(self, number.unwrap_or_else(|| turns.send(now))), has_to_wait)
    }

    /// Returns how long a request may wait, at least `min_wait`.
    pub(crate) fn max_wait(&self, min_wait: Duration) -> Duration {
        lock(&self.turns).queue_timeout(min_wait)
    }

    /// Lets the requests go whose turn has come.
    fn release(&self, mut turns: MutexGuard<'_, TaskTurns<oneshot::Sender<TurnNumber>>>) {
        turns.release(self.start.elapsed(), |sender, number| sender.send(number).is_ok());
    }
}

impl TaskTurn {
    fn new(queue: &Arc<TaskQueue>, number: TurnNumber) -> Self {
        Self { queue: Arc::clone(queue), number, end: TurnEnd::ClientLeft }
    }

    /// Ends the turn. An answer to real work tells how busy the task is.
    pub(crate) fn end(mut self, is_answered: bool) {
        self.end = TurnEnd::Failed;
        if is_answered {
            let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let tick = since_1970.as_secs() * 10 + u64::from(since_1970.subsec_millis() / 100);
            self.end = TurnEnd::Answered(tick);
        }
    }
}

/// Without another end, the client has left.
impl Drop for TaskTurn {
    fn drop(&mut self) {
        let mut turns = lock(&self.queue.turns);
        turns.end(self.number, self.queue.start.elapsed(), self.end);
        self.queue.release(turns);
    }
}

impl WaitingRequest {
    /// Waits for the turn. Returns `None` if it does not come in time, or if the queue is full of
    /// requests that come first.
    pub(crate) async fn turn(mut self, max_wait: Duration) -> Option<TaskTurn> {
        let end = Instant::now() + max_wait;
        loop {
            let next = end.min(Instant::now() + POLL_INTERVAL);
            match timeout_at(next, &mut self.receiver).await {
                Ok(number) => return Some(TaskTurn::new(&self.queue, number.ok()?)),
                Err(_) if next == end => return None,
                Err(_) => self.queue.release(lock(&self.queue.turns)),
            }
        }
    }
}

impl Drop for WaitingRequest {
    fn drop(&mut self) {
        lock(&self.queue.turns).leave(self.position);
        self.receiver.close();
        // Its turn came at this moment, and nobody took it.
        if let Ok(number) = self.receiver.try_recv() {
            TaskTurn::new(&self.queue, number).end(false);
        }
    }
}
