//! A deadline that moves with each request. Its timer is set again only when it has expired, so
//! moving it costs nothing.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, Sleep, sleep_until};

/// A deadline that moves often.
pub(crate) struct Deadline {
    at: Instant,
    // Expires at the deadline or before it.
    timer: Option<Pin<Box<Sleep>>>,
    // The waker that is registered with the timer.
    waker: Option<Waker>,
}

impl Deadline {
    pub(crate) const fn new(at: Instant) -> Self {
        Self { at, timer: None, waker: None }
    }

    pub(crate) fn set(&mut self, at: Instant) {
        // Most deadlines move later and skip the timer, which saves a cache miss.
        let is_earlier = at < std::mem::replace(&mut self.at, at);
        if let Some(timer) = self.timer.as_mut().filter(|timer| is_earlier && at < timer.deadline())
        {
            timer.as_mut().reset(at);
            self.waker = None;
        }
    }

    /// Waits until the deadline.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(self.at)));
        // A running timer that already has this task's waker need not be polled.
        let is_set = self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
        if is_set && !timer.is_elapsed() {
            return Poll::Pending;
        }
        while timer.as_mut().poll(context).is_ready() {
            if timer.deadline() >= self.at {
                return Poll::Ready(());
            }
            timer.as_mut().reset(self.at);
        }
        // If the task has used up its budget, the timer has not taken the waker.
        self.waker = has_budget_remaining().then(|| context.waker().clone());
        Poll::Pending
    }
}

/// Deadlines that one request uses after the other, so that most requests set no timer.
#[derive(Default)]
pub(crate) struct DeadlinePool(RefCell<Vec<Deadline>>);

/// The maximum size of the pool. A deadline takes about 200 bytes.
const POOLED_MAX: usize = 1024;

impl DeadlinePool {
    pub(crate) fn take(&self, at: Instant) -> Deadline {
        let mut deadline = self.0.borrow_mut().pop().unwrap_or_else(|| Deadline::new(at));
        deadline.set(at);
        deadline
    }

    /// Keeps a deadline for the next request.
    pub(crate) fn give_back(&self, deadline: Deadline) {
        let mut pool = self.0.borrow_mut();
        if pool.len() < POOLED_MAX {
            pool.push(deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_expires_at_the_time_that_was_set_last() {
        let began = Instant::now();
        let second = Duration::from_secs(1);
        let mut deadline = Deadline::new(began + 5 * second);
        for at in [7, 3, 4, 9] {
            deadline.set(began + at * second);
            assert!(poll_fn(|context| Poll::Ready(deadline.poll(context))).await.is_pending());
        }
        poll_fn(|context| deadline.poll(context)).await;
        assert_eq!(began.elapsed(), 9 * second);
    }

    #[tokio::test(start_paused = true)]
    async fn it_expires_though_its_task_had_no_budget_at_first() {
        let began = Instant::now();
        let second = Duration::from_secs(1);
        let mut deadline = Deadline::new(began + second);
        while has_budget_remaining() {
            tokio::task::coop::consume_budget().await;
        }
        let expired = poll_fn(|context| deadline.poll(context));
        tokio::time::timeout(10 * second, expired).await.unwrap();
        assert_eq!(began.elapsed(), second);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_from_the_pool_knows_nothing_of_the_last_request() {
        let pool = DeadlinePool::default();
        let second = Duration::from_secs(1);
        for length in [5, 9, 2, 7] {
            let began = Instant::now();
            let mut deadline = pool.take(began + length * second);
            poll_fn(|context| deadline.poll(context)).await;
            assert_eq!(began.elapsed(), length * second);
            pool.give_back(deadline);
            let mut unused = pool.take(began + 60 * second);
            assert!(poll_fn(|context| Poll::Ready(unused.poll(context))).await.is_pending());
            pool.give_back(unused);
            assert_eq!(pool.0.borrow().len(), 1);
        }
    }
}
