//! The requests in flight at a task, and those that wait in the proxy. A *turn* is a request's
//! permission to go to the task, under its concurrency limit.

use std::collections::VecDeque;
use std::time::Duration;

use crate::adaptive_limit::{AdaptiveLimit, TaskAnswer};
use crate::fair_queue::{FairQueue, Flows, QueuePosition};

/// The requests of one task. `T` tells a waiting request that its turn has come. Times are on any
/// clock that never goes back.
#[derive(Debug)]
pub struct TaskTurns<T> {
    /// Set by the operator; otherwise the limit follows the latency.
    fixed: Option<u32>,
    adaptive: AdaptiveLimit,
    /// The requests that count against the limit.
    in_flight: u32,
    /// When each of them was sent, in order; `None` for those that have ended. The first one has
    /// the number `first`.
    sent: VecDeque<Option<Duration>>,
    first: TurnNumber,
    /// When the task is done with requests whose clients have left.
    abandoned_until: VecDeque<Duration>,
    queue: FairQueue<T>,
}

/// The number of a turn among all of a task.
pub type TurnNumber = u64;

/// How a turn ends.
#[derive(Clone, Copy, Debug)]
pub enum TurnEnd {
    /// The task has answered at this tick of the clock, as in [`TaskAnswer`].
    Answered(u64),
    /// The task was not reached, or has sent an error. That tells nothing of its load.
    Failed,
    /// The client has left, and the task may work on.
    ClientLeft,
}

/// A task's limit and current requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnCounts {
    /// The most requests at a time, if that is limited.
    pub limit: Option<u32>,
    /// The requests that it has.
    pub in_flight: u32,
    /// The requests that wait in the proxy.
    pub waiting: usize,
}

/// A request that lasts longer than this many times the usual latency counts no longer, unless the
/// limit is fixed. Long polls and exports would keep all others out.
const LONG_FACTOR: u32 = 8;
const LONG_MIN: Duration = Duration::from_secs(1);

impl<T> TaskTurns<T> {
    /// Begins without requests. Without a fixed limit, the limit follows the latency.
    pub fn new(fixed: Option<u32>) -> Self {
        Self {
            fixed,
            adaptive: Default::default(),
            in_flight: Default::default(),
            sent: Default::default(),
            first: Default::default(),
            abandoned_until: Default::default(),
            queue: Default::default(),
        }
    }

    /// Changes the fixed limit.
    pub const fn set_fixed(&mut self, fixed: Option<u32>) {
        self.fixed = fixed;
    }

    fn limit(&self) -> u32 {
        self.fixed.unwrap_or_else(|| self.adaptive.limit())
    }

    /// Lets a request go to the task if it need not wait.
    pub fn begin(&mut self, now: Duration) -> Option<TurnNumber> {
        self.expire(now);
        if self.in_flight < self.limit() && self.queue.is_empty() {
            return Some(self.send(now));
        }
        self.adaptive.reached();
        None
    }

    /// Lets a request go to the task, whatever the limit is.
    pub fn send(&mut self, now: Duration) -> TurnNumber {
        self.in_flight += 1;
        self.sent.push_back(Some(now));
        self.first + self.sent.len() as u64 - 1
    }

    /// Adds a request to the queue. `T` is dropped if the queue overflows.
    pub fn wait(&mut self, flows: Flows, has_session: bool, request: T) -> QueuePosition {
        self.queue.join(flows, has_session, request)
    }

    /// Removes a request that has waited for too long.
    pub fn leave(&mut self, position: QueuePosition) {
        self.queue.leave(position);
    }

    /// Returns how long a request may wait, if the operator has set no timeout. A slow task needs
    /// longer for each.
    pub fn queue_timeout(&self, min_timeout: Duration) -> Duration {
        self.adaptive.usual_latency().map_or(min_timeout, |usual| min_timeout.max(usual * 2))
    }

    /// Ends a turn.
    pub fn end(&mut self, turn: TurnNumber, now: Duration, end: TurnEnd) {
        let index = turn.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let Some(sent) = index.and_then(|index| self.sent.get_mut(index)).and_then(Option::take)
        else {
            // The turn has expired already.
            return;
        };
        if let TurnEnd::ClientLeft = end {
            let usual = self.adaptive.usual_latency().unwrap_or_default();
            self.abandoned_until.push_back(now + usual);
            return;
        }
        self.in_flight -= 1;
        if let TurnEnd::Answered(tick) = end {
            self.adaptive.answered(&TaskAnswer { sent, now, in_flight: self.in_flight, tick });
        }
    }

    /// Calls `wake` for each request whose turn has come, with its number. It returns false if that
    /// request has gone.
    pub fn release(&mut self, now: Duration, mut wake: impl FnMut(T, TurnNumber) -> bool) {
        self.expire(now);
        while self.in_flight < self.limit()
            && let Some(next) = self.queue.take_next()
        {
            let turn = self.send(now);
            if !wake(next, turn) {
                self.end(turn, now, TurnEnd::Failed);
            }
        }
    }

    /// Forgets requests that do not count any longer.
    fn expire(&mut self, now: Duration) {
        while self.abandoned_until.front().is_some_and(|done| *done <= now) {
            self.abandoned_until.pop_front();
            self.in_flight -= 1;
        }
        let usual_latency = self.adaptive.usual_latency().unwrap_or_default();
        let max_age = self.fixed.is_none().then(|| LONG_MIN.max(usual_latency * LONG_FACTOR));
        while let Some(sent) = self.sent.front() {
            match (sent, max_age) {
                (None, _) => {}
                (Some(sent), Some(max_age)) if *sent + max_age < now => self.in_flight -= 1,
                (Some(_), _) => return,
            }
            self.sent.pop_front();
            self.first += 1;
        }
    }

    /// Returns the task's limit and current requests.
    pub fn counts(&self) -> TurnCounts {
        let limit = Some(self.limit()).filter(|limit| *limit < u32::MAX);
        TurnCounts { limit, in_flight: self.in_flight, waiting: self.queue.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(100);

    fn after(millis: u64) -> Duration {
        START + Duration::from_millis(millis)
    }

    #[test]
    fn a_task_has_no_more_requests_than_its_limit() {
        let mut turns = TaskTurns::new(Some(2));
        let mut begin = || turns.begin(START);
        assert_eq!([begin(), begin(), begin()], [Some(0), Some(1), None]);
        let first = turns.wait([1, 1], false, "first");
        turns.wait([2, 2], false, "gone");
        turns.wait([3, 3], false, "third");
        assert_eq!(turns.counts(), TurnCounts { limit: Some(2), in_flight: 2, waiting: 3 });
        turns.leave(first);
        let mut released = Vec::new();
        turns.end(1, START, TurnEnd::Failed);
        turns.release(START, |request, turn| {
            released.push((request, turn));
            request != "gone"
        });
        assert_eq!(released, [("gone", 2), ("third", 3)]);
        assert_eq!(turns.counts(), TurnCounts { limit: Some(2), in_flight: 2, waiting: 0 });
        for turn in [0, 3, 3, 2] {
            turns.end(turn, START, TurnEnd::Failed);
        }
        assert_eq!(turns.counts().in_flight, 0);
    }

    #[test]
    fn nobody_overtakes_the_queue() {
        let mut turns = TaskTurns::new(Some(1));
        assert!(turns.begin(START).is_some() && turns.begin(START).is_none());
        turns.wait([1, 1], false, ());
        turns.set_fixed(Some(5));
        assert_eq!(turns.begin(START), None, "one waits");
        turns.release(START, |(), _| true);
        assert!(turns.begin(START).is_some());
    }

    /// Answers some requests, each after 10 ms.
    fn answer(turns: &mut TaskTurns<()>, count: u64) {
        for millis in (0..count).map(|nth| nth * 10) {
            let turn = turns.begin(after(millis)).unwrap();
            turns.end(turn, after(millis + 10), TurnEnd::Answered(7));
        }
    }

    #[test]
    fn long_requests_keep_nobody_out() {
        let mut turns = TaskTurns::new(None);
        answer(&mut turns, 20);
        let limit = turns.counts().limit.unwrap();
        assert!(limit < 100, "{limit}");
        let polls: Vec<_> = (0..limit).map(|_| turns.begin(after(500)).unwrap()).collect();
        assert_eq!(turns.begin(after(1_400)), None);
        assert!(turns.begin(after(1_600)).is_some());
        for poll in polls {
            turns.end(poll, after(1_700), TurnEnd::Answered(7));
        }
        assert_eq!(turns.counts().in_flight, 1);
        // The operator may know that the task does one thing at a time.
        let mut turns = TaskTurns::<()>::new(Some(1));
        assert!(turns.begin(START).is_some());
        assert_eq!(turns.begin(after(3_600_000)), None);
    }

    #[test]
    fn a_client_that_leaves_makes_no_place_at_once() {
        let mut turns = TaskTurns::new(Some(1));
        answer(&mut turns, 20);
        let turn = turns.begin(after(500)).unwrap();
        turns.end(turn, after(501), TurnEnd::ClientLeft);
        assert_eq!(turns.begin(after(502)), None);
        assert!(turns.begin(after(511)).is_some());
    }
}
