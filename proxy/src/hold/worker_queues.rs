//! The queues of one worker. Requests in a queue wait for the same kind of event: a settled slice
//! or the end of a pause. They leave in order of arrival, at the pace of a ramp. Each has a ticket,
//! and counts against the limits.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use mandoline_core::caller::ramp::{BURST, Ramp};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::time::Time;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::hold::pause_registry::{PauseRegistry, PauseState, WaitEnd};
use crate::metrics::counters::{CounterId, Counters};
use crate::own_responses::refusals::PauseRefusalReason;

/// A queue of waiting requests. `F` is the condition that each one waits for.
pub(crate) struct WaitQueue<F> {
    // By arrival. A released request stays here until it has left, so no later request for its key
    // can overtake it.
    members: BTreeMap<u64, QueuedRequest<F>>,
    by_key: BTreeSet<(SliceKey, u64)>,
    ramp: Ramp,
}

struct QueuedRequest<F> {
    key: SliceKey,
    waits_for: F,
    // `None` once the request was released.
    sender: Option<oneshot::Sender<ReleaseSignal>>,
}

/// The signal to end a request's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseSignal {
    /// The request continues.
    Go,
    /// The request is rejected, because its condition will not be met.
    Fail,
}

impl<F> WaitQueue<F> {
    pub(crate) const fn new(ramp: Ramp) -> Self {
        Self { members: BTreeMap::new(), by_key: BTreeSet::new(), ramp }
    }

    /// Adds a request at its position, which must be unique.
    pub(crate) fn join(
        &mut self,
        arrival: u64,
        key: SliceKey,
        waits_for: F,
    ) -> oneshot::Receiver<ReleaseSignal> {
        let (sender, signal) = oneshot::channel();
        // While earlier requests are being released, the head leaves in exchange.
        self.ramp.joined();
        self.members.insert(arrival, QueuedRequest { key, waits_for, sender: Some(sender) });
        self.by_key.insert((key, arrival));
        signal
    }

    /// Removes a request that was released or has stopped waiting.
    pub(crate) fn leave(&mut self, arrival: u64) {
        if let Some(member) = self.members.remove(&arrival) {
            self.by_key.remove(&(member.key, arrival));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the condition of the last request for this key.
    pub(crate) fn last_with_key(&self, key: SliceKey) -> Option<&F> {
        let (_, arrival) = self.by_key.range((key, 0)..=(key, u64::MAX)).next_back()?;
        self.members.get(arrival).map(|member| &member.waits_for)
    }

    /// Sets the pace of the release.
    pub(crate) fn set_ramp(&mut self, ramp: Ramp) {
        self.ramp = ramp;
    }

    /// Releases the next requests whose condition is met. Returns the time of the next step if
    /// others remain.
    pub(crate) fn release(
        &mut self,
        now: Time,
        signal: ReleaseSignal,
        is_ready: impl Fn(SliceKey, &F) -> bool,
    ) -> Option<Time> {
        let ready = |member: &QueuedRequest<F>| {
            member.sender.is_some() && is_ready(member.key, &member.waits_for)
        };
        let ready_arrivals = self.members.iter().filter(|(_, member)| ready(member));
        // One more than the largest burst, to see whether any remain.
        let ready_arrivals: Vec<u64> =
            ready_arrivals.map(|(arrival, _)| *arrival).take(BURST + 1).collect();
        let release_count = self.ramp.tick(now, ready_arrivals.len());
        for arrival in &ready_arrivals[..release_count] {
            let sender = self.members.get_mut(arrival).and_then(|member| member.sender.take());
            // The request may have left at this moment.
            let _: Option<Result<(), ReleaseSignal>> = sender.map(|sender| sender.send(signal));
        }
        (ready_arrivals.len() > release_count).then(|| self.ramp.deadline())
    }
}

/// The state that all queues of one worker share.
pub(crate) struct WorkerQueues {
    pub(crate) registry: Arc<PauseRegistry>,
    pub(crate) counters: Arc<Counters>,
    /// The index of the worker.
    pub(crate) worker: usize,
    origin: Instant,
    arrivals: Cell<u64>,
}

/// A wait queue with limits on the number and size of its requests.
pub(crate) struct BoundedQueue<F> {
    shared: Rc<WorkerQueues>,
    // The pause that holds these requests, if there is one.
    pause: Option<Arc<PauseState>>,
    pub(crate) waiting: RefCell<WaitQueue<F>>,
    // Wakes the loop that releases them.
    wakeup: Rc<Notify>,
}

/// A request's ticket in a queue. Dropping it ends the wait, which is counted exactly once.
pub(crate) struct QueueTicket<'a, F> {
    queue: &'a BoundedQueue<F>,
    arrival: u64,
    bytes: Cell<usize>,
    since: Instant,
    /// The reason for the end of the wait.
    pub(crate) end: WaitEnd,
}

impl WorkerQueues {
    pub(crate) fn new(registry: Arc<PauseRegistry>, counters: Arc<Counters>) -> Self {
        let worker = registry.add_worker();
        Self { registry, counters, worker, origin: Instant::now(), arrivals: Cell::new(0) }
    }

    /// Converts a moment to the time scale of ramps.
    pub(crate) fn ramp_time(&self, now: Instant) -> Time {
        Time::ZERO + now.saturating_duration_since(self.origin)
    }

    /// Converts a time of a ramp back to a moment. Returns `None` if no clock can represent it.
    pub(crate) fn instant(&self, time: Time) -> Option<Instant> {
        self.origin.checked_add(time.since(Time::ZERO))
    }

    fn next_arrival(&self) -> u64 {
        self.arrivals.set(self.arrivals.get() + 1);
        self.arrivals.get()
    }
}

impl<F> BoundedQueue<F> {
    pub(crate) fn new(
        shared: Rc<WorkerQueues>,
        pause: Option<Arc<PauseState>>,
        wakeup: Rc<Notify>,
    ) -> Self {
        let waiting = RefCell::new(WaitQueue::new(Ramp::fastest(Time::ZERO)));
        Self { shared, pause, waiting, wakeup }
    }

    /// Adds a request if there is capacity. It keeps its earlier position if it has waited before;
    /// otherwise it joins at the end. The receiver gets the signal to end the wait.
    pub(crate) fn enter(
        &self,
        first_arrival: &mut Option<u64>,
        bytes: usize,
        (key, waits_for): (SliceKey, F),
    ) -> Result<(QueueTicket<'_, F>, oneshot::Receiver<ReleaseSignal>), PauseRefusalReason> {
        self.reserve(bytes).inspect_err(|_| {
            self.shared.counters.count(CounterId::HoldsRefused);
            if let Some(pause) = &self.pause {
                pause.count_refused();
            }
        })?;
        let arrival = *first_arrival.get_or_insert_with(|| self.shared.next_arrival());
        let signal = self.waiting.borrow_mut().join(arrival, key, waits_for);
        self.shared.counters.count(CounterId::Holds);
        self.wakeup.notify_one();
        let bytes = Cell::new(bytes);
        let since = Instant::now();
        Ok((QueueTicket { queue: self, arrival, bytes, since, end: WaitEnd::ClientLeft }, signal))
    }

    fn reserve(&self, bytes: usize) -> Result<(), PauseRefusalReason> {
        let capacity = &self.shared.registry.capacity;
        capacity.enter(bytes)?;
        match &self.pause {
            None => Ok(()),
            Some(pause) => pause.enter(bytes).inspect_err(|_| capacity.leave(bytes)),
        }
    }

    /// Releases the next requests whose condition is met. Returns the time of the next step if
    /// others remain.
    pub(crate) fn release(
        &self,
        now: Instant,
        signal: ReleaseSignal,
        is_ready: impl Fn(SliceKey, &F) -> bool,
    ) -> Option<Instant> {
        let due = self.waiting.borrow_mut().release(self.shared.ramp_time(now), signal, is_ready);
        due.and_then(|due| self.shared.instant(due))
    }
}

impl<F> QueueTicket<'_, F> {
    /// Reserves more bytes for the request, if there is capacity.
    pub(crate) fn grow(&self, more: usize) -> bool {
        let capacity = &self.queue.shared.registry.capacity;
        if !capacity.grow(more) {
            return false;
        }
        if self.queue.pause.as_ref().is_some_and(|pause| !pause.grow(more)) {
            capacity.shrink(more);
            return false;
        }
        self.bytes.set(self.bytes.get() + more);
        true
    }
}

impl<F> Drop for QueueTicket<'_, F> {
    fn drop(&mut self) {
        let queue = self.queue;
        let bytes = self.bytes.get();
        let mut waiting = queue.waiting.borrow_mut();
        waiting.leave(self.arrival);
        if waiting.is_empty() {
            // The loop may have to remove the empty queue.
            queue.wakeup.notify_one();
        }
        queue.shared.registry.capacity.leave(bytes);
        if let Some(pause) = &queue.pause {
            pause.leave(bytes, self.end);
        }
        let end = match self.end {
            WaitEnd::Released => CounterId::HoldsReleased,
            WaitEnd::Failed => CounterId::HoldsFailed,
            WaitEnd::TimedOut => CounterId::HoldsLate,
            WaitEnd::ClientLeft => CounterId::HoldsLeft,
        };
        queue.shared.counters.hold_ended(end, self.since.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the released requests.
    fn gone(waiting: &mut [(u64, oneshot::Receiver<ReleaseSignal>)]) -> Vec<u64> {
        waiting
            .iter_mut()
            .filter_map(|(arrival, signal)| signal.try_recv().is_ok().then_some(*arrival))
            .collect()
    }

    fn key(at: u64) -> SliceKey {
        SliceKey(at)
    }

    #[test]
    fn they_go_in_the_order_in_which_they_came_once_all_is_ready() {
        let mut line = WaitQueue::new(Ramp::fastest(Time::ZERO));
        let mut waiting: Vec<_> =
            [(1, 5), (2, 3), (3, 5)].map(|(n, at)| (n, line.join(n, key(at), at))).into();
        assert_eq!(line.release(Time::ZERO, ReleaseSignal::Go, |_, at| *at > 9), None);
        assert_eq!(gone(&mut waiting), Vec::<u64>::new());
        assert_eq!(line.release(Time::ZERO, ReleaseSignal::Go, |_, at| *at == 5), None);
        assert_eq!(gone(&mut waiting), [1, 3]);
        // Later requests for the same key wait behind them until they have left.
        assert_eq!(line.last_with_key(key(5)), Some(&5));
        line.leave(1);
        line.leave(3);
        assert_eq!(
            (line.last_with_key(key(5)), line.last_with_key(key(3)), line.len()),
            (None, Some(&3), 1)
        );
        line.leave(2);
        line.leave(2);
        assert!(line.is_empty());
    }

    #[test]
    fn a_ramp_lets_the_head_go_first_also_for_one_who_came_late() {
        let mut line = WaitQueue::new(Ramp::fastest(Time::ZERO));
        let mut waiting: Vec<_> = (0..4).map(|n| (n, line.join(n, key(n), ()))).collect();
        let over = Duration::from_secs(4);
        line.set_ramp(Ramp::new(Time::ZERO, line.len(), over, 1));
        waiting.push((9, line.join(9, key(0), ())));
        let due = line.release(Time::ZERO, ReleaseSignal::Go, |_, ()| true);
        assert_eq!(gone(&mut waiting), [0]);
        assert!(due.is_some_and(|due| due <= Time::from_millis(1_000)));
        let end = Time::ZERO + over;
        assert_eq!(line.release(end, ReleaseSignal::Go, |_, ()| true), None);
        assert_eq!(gone(&mut waiting), [1, 2, 3, 9]);
    }
}
