//! Releases a queue gradually, to protect the tasks behind it from all requests at once.
//!
//! The requests waiting at the start are spread evenly over a set time. Each has an interval of its
//! own and leaves at a random moment within it. So the rate is constant, and proxies do not release
//! requests together, even if they start together.
//!
//! The head of the queue always leaves first. A new request joins the end and releases the head in
//! exchange. So the order is kept, the queue shrinks at the set rate, and it is empty in time. The
//! tasks see the usual load plus the set rate.
//!
//! Even with a set time of zero, requests do not leave all at once: there is a maximum rate. After
//! a late call, a ramp catches up at that rate.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::model::time::Time;

/// The most requests to release at once, and the time until the next burst. A shorter queue is
/// released without delay. A queue of 10,000 takes a third of a second, long enough for a task to
/// accept the connections.
pub const BURST: usize = 32;
/// See [`BURST`].
pub const BURST_EVERY: Duration = Duration::from_millis(1);

/// The release schedule of a queue.
#[derive(Clone, Debug)]
pub struct Ramp {
    began: Time,
    interval: Duration,
    // The number of intervals whose moment has passed, and the moment in the next one.
    passed: u64,
    next: Time,
    // Requests to release in exchange for new ones.
    owed: usize,
    // No request is released before this time.
    next_burst: Time,
    prng: SplitMix64,
}

impl Ramp {
    /// Starts to release `waiting` requests over a set time.
    pub fn new(now: Time, waiting: usize, over: Duration, seed: u64) -> Self {
        let waiting = u32::try_from(waiting.max(1)).unwrap_or(u32::MAX);
        let mut ramp = Self {
            began: now,
            interval: over / waiting,
            passed: 0,
            next: now,
            owed: 0,
            next_burst: now,
            prng: SplitMix64::seed_from_u64(seed),
        };
        ramp.next = ramp.draw();
        ramp
    }

    /// Starts to release all requests at the maximum rate.
    pub fn fastest(now: Time) -> Self {
        Self::new(now, 1, Duration::ZERO, 0)
    }

    /// Records a new request at the end of the queue, which releases the head in exchange.
    pub const fn joined(&mut self) {
        self.owed = self.owed.saturating_add(1);
    }

    /// Returns how many of the `waiting` requests leave now. It may be called early, late or twice.
    pub fn tick(&mut self, now: Time, waiting: usize) -> usize {
        if now < self.next_burst {
            return 0;
        }
        let max_burst = waiting.min(BURST);
        let exchanged = self.owed.min(max_burst);
        self.owed -= exchanged;
        let mut released = exchanged;
        while released < max_burst && self.next <= now {
            released += 1;
            self.passed += 1;
            self.next = self.draw();
        }
        if released == BURST {
            self.next_burst = now + BURST_EVERY;
        }
        released
    }

    /// Returns when to call `tick` next, while any request waits.
    pub fn deadline(&self) -> Time {
        let due = if self.owed > 0 { self.next_burst } else { self.next };
        due.max(self.next_burst)
    }

    /// Draws the moment in the next interval.
    fn draw(&mut self) -> Time {
        let interval_nanos = u64::try_from(self.interval.as_nanos()).unwrap_or(u64::MAX);
        let begins = interval_nanos.saturating_mul(self.passed);
        self.began + Duration::from_nanos(begins) + self.interval.mul_f64(self.prng.random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Calls `tick` at each deadline until the queue is empty. `arrivals` are the times of new
    /// requests. Returns the time at which each request leaves, in order.
    fn run(mut ramp: Ramp, mut waiting: usize, arrivals: &[Time]) -> Vec<Time> {
        let mut arrivals = arrivals.iter().copied().peekable();
        let mut now = Time::ZERO;
        let mut gone = Vec::new();
        while waiting > 0 {
            while arrivals.next_if(|at| *at <= now).is_some() {
                waiting += 1;
                ramp.joined();
            }
            let released = ramp.tick(now, waiting);
            waiting -= released;
            gone.extend(std::iter::repeat_n(now, released));
            let due = ramp.deadline();
            now = arrivals.peek().map_or(due, |next| due.min(*next)).max(now);
        }
        gone
    }

    /// Counts the moments between two times.
    fn within(gone: &[Time], from: u64, to: u64) -> usize {
        let stretch = Time::from_millis(from)..Time::from_millis(to);
        gone.iter().filter(|at| stretch.contains(at)).count()
    }

    #[test]
    fn in_every_stretch_the_rate_is_the_set_one() {
        for seed in 0..50 {
            let over = Duration::from_secs(10);
            let gone = run(Ramp::new(Time::ZERO, 2_000, over, seed), 2_000, &[]);
            assert_eq!(gone.len(), 2_000);
            for second in 0..10 {
                let went = within(&gone, second * 1_000, (second + 1) * 1_000);
                assert!((199..=201).contains(&went), "seed {seed}, second {second}: {went}");
            }
        }
    }

    #[test]
    fn two_that_begin_together_do_not_let_go_together() {
        let over = Duration::from_secs(1);
        let [one, two] = [1, 2].map(|seed| run(Ramp::new(Time::ZERO, 100, over, seed), 100, &[]));
        let apart = one.iter().zip(&two).filter(|(a, b)| a.since(**b) + b.since(**a) > MS);
        assert!(apart.count() > 50);
    }

    #[test]
    fn whoever_comes_lets_the_head_go_and_the_queue_ends_in_time() {
        // As many new requests arrive as leave, and the queue still ends up empty.
        let arrivals: Vec<Time> = (0..2_000).map(|n| Time::from_millis(n * 5)).collect();
        let over = Duration::from_secs(10);
        let gone = run(Ramp::new(Time::ZERO, 2_000, over, 7), 2_000, &arrivals);
        assert!(gone.len() > 3_990, "{}", gone.len());
        assert!(*gone.last().unwrap() <= Time::ZERO + over, "{:?}", gone.last());
        for second in 0..9 {
            let went = within(&gone, second * 1_000, (second + 1) * 1_000);
            assert!((398..=402).contains(&went), "second {second}: {went}");
        }
    }

    #[test]
    fn not_even_a_time_of_zero_means_all_at_once() {
        let gone = run(Ramp::fastest(Time::ZERO), 1_000, &[]);
        assert_eq!(gone.iter().filter(|at| **at == Time::ZERO).count(), BURST);
        assert_eq!(*gone.last().unwrap(), Time::from_millis(31));
        for ms in 0..31 {
            assert_eq!(within(&gone, ms, ms + 1), BURST);
        }
    }

    #[test]
    fn a_late_look_catches_up_at_the_fastest_pace() {
        let mut ramp = Ramp::new(Time::ZERO, 1_000, Duration::from_secs(1), 3);
        let late = Time::from_millis(500);
        assert_eq!(ramp.tick(late, 1_000), BURST);
        // A second call does no harm.
        assert_eq!(ramp.tick(late, 1_000 - BURST), 0);
        assert_eq!(ramp.deadline(), late + BURST_EVERY);
        assert_eq!(ramp.tick(late + BURST_EVERY, 1_000 - BURST), BURST);
    }

    #[test]
    fn one_alone_goes_some_time_in_the_set_time() {
        let over = Duration::from_secs(1);
        let moments: Vec<u64> = (0..100)
            .map(|seed| run(Ramp::new(Time::ZERO, 1, over, seed), 1, &[])[0].as_nanos())
            .collect();
        let early = moments.iter().filter(|at| **at < 500_000_000).count();
        assert!((30..=70).contains(&early), "{early}");
        assert!(moments.iter().all(|at| *at < 1_000_000_000));
    }

    #[test]
    fn times_without_end_do_no_harm() {
        let mut ramp = Ramp::new(Time::ZERO, 0, Duration::MAX, 1);
        assert_eq!(ramp.tick(Time::ZERO, 5), 0);
        assert_eq!(ramp.tick(Time::from_nanos(u64::MAX), 0), 0);
    }
}
