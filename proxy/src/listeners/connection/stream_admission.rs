//! Starts the requests of an HTTP/2 connection a few at a time, so that a burst from one client
//! does not delay all other clients.
//!
//! In one *round*, a worker polls all ready futures in the order of their wake-ups. For a hundred
//! requests, a client of HTTP/1.1 needs a hundred connections, or waits for its own responses. In
//! HTTP/2, one read makes all of them ready. So each connection starts only a few in a round, and
//! the rest in later rounds. On an idle worker these rounds follow at once.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::{spawn_local, yield_now};
use tokio::time::Instant;

/// The requests of one connection, before they begin.
pub(crate) struct StreamAdmission {
    // The estimated start of the current round, and the number of requests begun in it.
    round_start: Cell<Instant>,
    started_requests: Cell<usize>,
    waiting: RefCell<VecDeque<QueuedRequest>>,
}

type QueuedRequest = Pin<Box<dyn Future<Output = ()>>>;

/// The requests that begin in one round. Their messages to one task then share a write. Together
/// they usually take a quarter of a millisecond before they wait for their tasks.
const AT_ONCE: usize = 16;
/// A round is over by then, or so short that it does not matter.
const ROUND: Duration = Duration::from_millis(1);

impl StreamAdmission {
    pub(crate) fn new(now: Instant) -> Rc<Self> {
        Rc::new(Self {
            round_start: Cell::new(now),
            started_requests: Cell::new(0),
            waiting: RefCell::default(),
        })
    }

    /// Begins a request, now or when it is its turn. They begin in the order in which they came.
    pub(crate) fn admit(
        self: &Rc<Self>,
        now: Instant,
        request: impl Future<Output = ()> + 'static,
    ) {
        if now >= self.round_start.get() + ROUND {
            self.round_start.set(now);
            self.started_requests.set(0);
        }
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() && self.started_requests.get() < AT_ONCE {
            self.started_requests.set(self.started_requests.get() + 1);
            drop(spawn_local(request));
            return;
        }
        waiting.push_back(Box::pin(request));
        if waiting.len() == 1 {
            drop(spawn_local(Rc::clone(self).run()));
        }
    }

    /// Counts the requests that have not begun. The connection stops reading if they are too many.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// Drops the requests that have not begun.
    pub(crate) fn discard_waiting(&self) {
        drop(self.waiting.take());
    }

    /// Starts a batch in each round, until the queue is empty.
    async fn run(self: Rc<Self>) {
        loop {
            yield_now().await;
            let mut waiting = self.waiting.borrow_mut();
            let batch_size = AT_ONCE.min(waiting.len());
            for request in waiting.drain(..batch_size) {
                spawn_local(request);
            }
            if waiting.is_empty() {
                // This batch counts against the current round.
                self.round_start.set(Instant::now());
                self.started_requests.set(batch_size);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn a_few_begin_in_each_round_in_their_order_and_others_get_on_between() {
        let started_requests = Rc::new(RefCell::new(Vec::new()));
        LocalSet::new()
            .run_until(async {
                let admission = StreamAdmission::new(Instant::now());
                let admit = |number: usize| {
                    let started_requests = Rc::clone(&started_requests);
                    let now = admission.round_start.get();
                    admission.admit(now, async move { started_requests.borrow_mut().push(number) });
                };
                (0..103).for_each(admit);
                let mut before = 0;
                while started_requests.borrow().len() < 103 {
                    yield_now().await;
                    let now = started_requests.borrow().len();
                    assert!(now - before <= 2 * AT_ONCE, "{before}, {now}");
                    before = now;
                }
                admit(103);
                while started_requests.borrow().len() < 104 {
                    yield_now().await;
                }
            })
            .await;
        assert_eq!(*started_requests.borrow(), (0..104).collect::<Vec<_>>());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn discarded_requests_are_freed_at_once_and_never_begin() {
        let started = Rc::new(Cell::new(0));
        let requests = LocalSet::new();
        let entered = requests.enter();
        let admission = StreamAdmission::new(Instant::now());
        for _ in 0..400 {
            let started = Rc::clone(&started);
            let request = async move { started.set(started.get() + 1) };
            admission.admit(admission.round_start.get(), request);
        }
        assert_eq!(admission.waiting(), 400 - AT_ONCE);
        admission.discard_waiting();
        assert_eq!(Rc::strong_count(&started), 1 + AT_ONCE);

        drop(entered);
        requests.await;
        assert_eq!(started.get(), AT_ONCE);
    }
}
