//! A queue in which no client or key can take the share of others, however many requests it sends.
//!
//! Each request belongs to two *flows*: its client and its key. The least served flows go first.
//! This is start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM '96): each request gets a *start
//! tag*, and the lowest tag is next. Each request raises the next tag of its flows. A quiet flow
//! begins below the *virtual time*, the tag that is being served, so flows with long queues cannot
//! delay it.

use std::collections::BTreeMap;

use crate::hashed_map::HashedMap;

/// Requests that wait for their turn.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// By start tag, and then in order of arrival.
    waiting: BTreeMap<QueuePosition, Waiting<T>>,
    /// The start tag of the next request of each flow that has had more than others.
    next: HashedMap<u64>,
    /// The start tag that is being served.
    virtual_time: u64,
    /// The requests that were served since the virtual time last advanced.
    served_since_advance: usize,
    arrivals: u64,
}

/// The position of a request in the queue: its start tag, and its arrival number.
pub type QueuePosition = (u64, u64);

#[derive(Debug)]
struct Waiting<T> {
    flows: Flows,
    request: T,
}

/// The hashes of a request's client and key. Two equal hashes count as one flow.
pub type Flows = [u64; 2];

/// The most requests that wait. More would wait for too long.
const WAITING_MAX: usize = 1024;
/// How far below the virtual time a quiet flow begins, so that it does not wait for flows with long
/// queues.
const LEAD: u64 = 2;
/// The lead of a flow with a session. That is enough for a page with its images.
const SESSION_LEAD: u64 = 16;
/// The most flows to remember. Beyond it, all begin anew.
const FLOWS_MAX: usize = 65_536;

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        // Sessions begin below the initial virtual time.
        let virtual_time = SESSION_LEAD;
        Self {
            waiting: Default::default(),
            next: Default::default(),
            virtual_time,
            served_since_advance: Default::default(),
            arrivals: Default::default(),
        }
    }
}

impl<T> FairQueue<T> {
    /// Returns true if no request waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the number of requests that wait.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a request. If the queue overflows, the request with the highest start tag is dropped.
    /// That may be the new one.
    pub fn join(&mut self, flows: Flows, has_session: bool, request: T) -> QueuePosition {
        let begin = self.virtual_time - if has_session { SESSION_LEAD } else { LEAD };
        if self.next.len() >= FLOWS_MAX {
            self.next.clear();
        }
        let mut start_tag = begin;
        for flow in distinct(flows) {
            // Each flow counts for itself. A key does not get the tag of a busy client that asks
            // for it once.
            let next = self.next.entry(flow).or_default();
            let flow_tag = begin.max(*next);
            *next = flow_tag + 1;
            start_tag = start_tag.max(flow_tag);
        }
        self.arrivals += 1;
        let position = (start_tag, self.arrivals);
        self.waiting.insert(position, Waiting { flows, request });
        if self.waiting.len() > WAITING_MAX
            && let Some((position, _)) = self.waiting.last_key_value()
        {
            let position = *position;
            self.leave(position);
        }
        position
    }

    /// Removes a request that does not wait any longer.
    pub fn leave(&mut self, position: QueuePosition) -> Option<T> {
        let Waiting { flows, request } = self.waiting.remove(&position)?;
        for flow in distinct(flows) {
            if let Some(next) = self.next.get_mut(&flow) {
                *next -= 1;
            }
        }
        self.reset_if_empty();
        Some(request)
    }

    /// Removes the next request.
    pub fn take_next(&mut self) -> Option<T> {
        let ((start_tag, _), Waiting { request, .. }) = self.waiting.pop_first()?;
        self.served_since_advance += 1;
        if start_tag > self.virtual_time || self.served_since_advance > self.waiting.len() {
            // The virtual time also advances after a round of requests with low tags. Otherwise new
            // clients could keep known ones out for ever.
            self.virtual_time = start_tag.max(self.virtual_time + 1);
            self.served_since_advance = 0;
        }
        self.reset_if_empty();
        Some(request)
    }

    /// Makes all flows equal once the queue is empty.
    fn reset_if_empty(&mut self) {
        if self.waiting.is_empty() {
            self.next.clear();
        }
    }
}

/// Returns each flow once.
fn distinct([client, key]: Flows) -> impl Iterator<Item = u64> {
    std::iter::once(client).chain((key != client).then_some(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the next requests, in order.
    fn order(queue: &mut FairQueue<&'static str>, count: usize) -> String {
        let next = std::iter::from_fn(|| queue.take_next());
        next.take(count).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_client_with_few_requests_does_not_wait_for_one_with_many() {
        let mut queue = FairQueue::default();
        for request in ["a1", "a2", "a3", "a4"] {
            queue.join([1, 1], false, request);
        }
        queue.join([2, 2], false, "b1");
        queue.join([2, 2], false, "b2");
        assert_eq!(order(&mut queue, 3), "a1 b1 a2");
        queue.join([3, 3], false, "c1");
        assert_eq!(order(&mut queue, 9), "c1 b2 a3 a4");
    }

    #[test]
    fn a_key_with_many_requests_does_not_delay_others() {
        let mut queue = FairQueue::default();
        let hot = 9;
        for (client, request) in [(1, "hot1"), (2, "hot2"), (3, "hot3")] {
            queue.join([client, hot], false, request);
        }
        queue.join([4, 8], false, "cold");
        assert_eq!(order(&mut queue, 9), "hot1 cold hot2 hot3");
    }

    #[test]
    fn sessions_go_first_until_they_have_had_enough() {
        let mut queue = FairQueue::default();
        queue.join([1, 1], false, "new");
        for _ in 0..SESSION_LEAD {
            queue.join([2, 2], true, "s");
        }
        let order = order(&mut queue, 99);
        assert_eq!(order, format!("{}new s s", "s ".repeat((SESSION_LEAD - LEAD) as usize)));
    }

    #[test]
    fn a_full_queue_drops_who_has_most() {
        let mut queue = FairQueue::default();
        let positions: Vec<QueuePosition> =
            (0..WAITING_MAX).map(|_| queue.join([1, 1], false, "a")).collect();
        let light = queue.join([2, 2], false, "b");
        assert_eq!((queue.len(), queue.leave(positions[WAITING_MAX - 1])), (WAITING_MAX, None));
        // One more of the first client has no place.
        let late = queue.join([1, 1], false, "a");
        assert_eq!(queue.leave(late), None);
        assert_eq!(queue.leave(light), Some("b"));
    }

    #[test]
    fn a_busy_client_does_not_make_a_key_busy() {
        let mut queue = FairQueue::default();
        for _ in 0..9 {
            queue.join([1, 1], false, "a");
        }
        // It asks once for the key of others.
        queue.join([1, 8], false, "a");
        queue.join([2, 8], false, "b");
        queue.join([2, 7], false, "b");
        assert_eq!(order(&mut queue, 4), "a a b b");
    }

    #[test]
    fn new_clients_do_not_keep_known_ones_out() {
        let mut queue = FairQueue::default();
        for _ in 0..40 {
            queue.join([1, 1], true, "known");
        }
        let mut gone = 0;
        for client in 2..1_000 {
            queue.join([client, client], false, "new");
            gone += usize::from(queue.take_next() == Some("known"));
        }
        assert!(gone > 30, "{gone}");
    }

    #[test]
    fn requests_that_leave_are_not_counted() {
        let mut queue = FairQueue::default();
        queue.join([1, 1], false, "a1");
        for _ in 0..100 {
            let position = queue.join([2, 2], false, "gone");
            assert_eq!(queue.leave(position), Some("gone"));
        }
        queue.join([1, 1], false, "a2");
        queue.join([2, 2], false, "b1");
        assert_eq!(order(&mut queue, 9), "a1 b1 a2");
    }
}
