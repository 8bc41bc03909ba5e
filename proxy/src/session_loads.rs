//! The load that one worker puts on each task of a job with sessions. New sessions go where it is
//! least.
//!
//! The leader's figures are up to a minute old, so all proxies would send a minute of new sessions
//! to one task. A worker sees only its own clients, but each choice shows in its counts at once. If
//! each worker evens out its part, the sum is even too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mandoline::SessionId;
use tokio::time::Instant;

/// Visitors click every few seconds, so the rate of requests is an average over this many.
const AVERAGE_SECONDS: f64 = 60.0;
/// That average rises slowly, so a flood of new sessions would all go to one empty task. So the
/// requests of the last second count in its place, as far as they exceed this number.
const BURST_ALLOWANCE: f64 = 20.0;
/// An open socket counts as this many requests a second, as it does for the leader.
const SOCKET_RATE: f64 = 0.1;
/// A task without a request for this long has no load left, or has ended.
const FORGET_AFTER_SECONDS: f64 = 10.0 * AVERAGE_SECONDS;

/// The loads by task.
#[derive(Default)]
pub(crate) struct SessionLoads(RefCell<BTreeMap<SessionId, TaskLoad>>);

/// Counts as an open socket until it is dropped.
#[derive(Clone, Default)]
pub(crate) struct CountedSocket(Rc<()>);

struct TaskLoad {
    /// Requests a second, as of `updated`: over a minute, and over a second.
    average: f64,
    burst: f64,
    updated: Instant,
    sockets: CountedSocket,
}

impl SessionLoads {
    pub(crate) fn count_request(&self, now: Instant, task: SessionId) {
        let mut loads = self.0.borrow_mut();
        if !loads.contains_key(&task) {
            loads.retain(|_, it| it.socket_count() > 0 || it.age(now) < FORGET_AFTER_SECONDS);
        }
        let load = loads.entry(task).or_insert_with(|| TaskLoad::new(now));
        let (average, burst) = load.rates(now);
        load.average = average + 1.0 / AVERAGE_SECONDS;
        load.burst = burst + 1.0;
        load.updated = now;
    }

    pub(crate) fn count_socket(&self, now: Instant, task: SessionId) -> CountedSocket {
        self.0.borrow_mut().entry(task).or_insert_with(|| TaskLoad::new(now)).sockets.clone()
    }

    /// Returns a task's load in requests a second.
    pub(crate) fn of(&self, now: Instant, task: SessionId) -> f64 {
        let loads = self.0.borrow();
        let Some(load) = loads.get(&task) else { return 0.0 };
        let (average, burst) = load.rates(now);
        (load.socket_count() as f64).mul_add(SOCKET_RATE, average.max(burst - BURST_ALLOWANCE))
    }
}

impl TaskLoad {
    fn new(now: Instant) -> Self {
        Self { average: 0.0, burst: 0.0, updated: now, sockets: CountedSocket::default() }
    }

    fn rates(&self, now: Instant) -> (f64, f64) {
        let age = self.age(now);
        (self.average * (-age / AVERAGE_SECONDS).exp(), self.burst * (-age).exp())
    }

    fn age(&self, now: Instant) -> f64 {
        now.duration_since(self.updated).as_secs_f64()
    }

    fn socket_count(&self) -> usize {
        Rc::strong_count(&self.sockets.0) - 1
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Sends each request to the least loaded of some tasks, and returns the share of the last one.
    fn share_of_last(loads: &SessionLoads, now: &mut Instant, tasks: u64, rate: u32) -> f64 {
        let mut to_last = 0;
        for _ in 0..10 * rate {
            *now += Duration::from_secs(1) / rate;
            let all = (1..=tasks).map(SessionId);
            let least = all.min_by(|a, b| loads.of(*now, *a).total_cmp(&loads.of(*now, *b)));
            loads.count_request(*now, least.unwrap());
            to_last += u32::from(least == Some(SessionId(tasks)));
        }
        f64::from(to_last) / f64::from(10 * rate)
    }

    #[test]
    fn a_task_that_joins_gets_all_of_a_trickle_but_of_a_flood_no_more_than_the_others_had() {
        for (rate, expected) in [(5, 1.0..=1.0), (3_000, 0.3..=0.5)] {
            let (loads, mut now) = (SessionLoads::default(), Instant::now());
            for _ in 0..12 {
                share_of_last(&loads, &mut now, 2, rate);
            }
            let share = share_of_last(&loads, &mut now, 3, rate);
            assert!(expected.contains(&share), "{share} of {rate} a second");
        }
    }

    #[test]
    fn a_socket_counts_for_as_long_as_it_is_open() {
        let (loads, now) = (SessionLoads::default(), Instant::now());
        let socket = loads.count_socket(now, SessionId(1));
        let later = now + Duration::from_secs(3_600);
        loads.count_request(later, SessionId(2));
        assert!(loads.of(later, SessionId(1)) > loads.of(later, SessionId(2)));
        drop(socket);
        assert!(loads.of(later, SessionId(1)) < loads.of(later, SessionId(2)));
    }
}
