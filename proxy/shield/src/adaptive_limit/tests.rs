//! A simulated task behind several proxies, each with its own limit.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::*;

/// A task that works on some requests at a time. Others wait inside it.
struct Simulation {
    now: Duration,
    slots: usize,
    service: Duration,
    /// The requests in a second, over all proxies.
    demand: f64,
    proxies: Vec<SimulatedProxy>,
    /// Requests inside the task that wait, as the proxy and the time at which it was sent.
    waiting: VecDeque<(usize, Duration)>,
    /// The end of each request that the task works on.
    working: BinaryHeap<Reverse<(Duration, usize, Duration)>>,
    arrivals: u64,
    random: u64,
}

#[derive(Default)]
struct SimulatedProxy {
    limit: AdaptiveLimit,
    in_flight: u32,
    queue: u32,
}

/// What happened in some time.
#[derive(Debug, Default)]
struct Report {
    responses: u32,
    /// The mean latency at the task, in milliseconds.
    latency: f64,
    /// The share of requests that found the limit reached.
    held: f64,
}

/// The longest queue of a proxy.
const QUEUE_MAX: u32 = 50;

impl Simulation {
    fn new(proxies: usize, slots: usize, service_ms: u64, demand: f64) -> Self {
        Self {
            now: Duration::from_millis(300),
            slots,
            service: Duration::from_millis(service_ms),
            demand,
            proxies: (0..proxies).map(|_| SimulatedProxy::default()).collect(),
            waiting: VecDeque::new(),
            working: BinaryHeap::new(),
            arrivals: 0,
            random: 7,
        }
    }

    /// Returns a random number from 0 to 1 (xorshift).
    fn random(&mut self) -> f64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) as f64 / (1u64 << 53) as f64
    }

    fn run(&mut self, seconds: f64) -> Report {
        let end = self.now + Duration::from_secs_f64(seconds);
        let mut report = Report::default();
        let mut latencies = 0.0;
        let mut held = 0;
        let mut arrivals = 0;
        let mut next = self.next_arrival();
        while self.now < end {
            let ended = self.working.peek().map(|Reverse((at, ..))| *at);
            if let Some(at) = ended.filter(|at| *at <= next) {
                self.now = at;
                let Some(Reverse((_, proxy, sent))) = self.working.pop() else { unreachable!() };
                report.responses += 1;
                latencies += (at - sent).as_secs_f64() * 1e3;
                self.respond(proxy, sent);
                continue;
            }
            self.now = next;
            next = self.next_arrival();
            arrivals += 1;
            self.arrivals += 1;
            let index = self.arrivals as usize % self.proxies.len();
            let proxy = &mut self.proxies[index];
            if proxy.in_flight >= proxy.limit.limit() {
                held += 1;
                proxy.limit.reached();
                proxy.queue = (proxy.queue + 1).min(QUEUE_MAX);
            } else {
                self.send(index);
            }
        }
        report.latency = latencies / f64::from(report.responses);
        report.held = f64::from(held) / f64::from(arrivals);
        report
    }

    fn next_arrival(&mut self) -> Duration {
        self.now + Duration::from_secs_f64(-(1.0 - self.random()).ln() / self.demand)
    }

    fn respond(&mut self, index: usize, sent: Duration) {
        let now = self.now;
        let proxy = &mut self.proxies[index];
        proxy.in_flight -= 1;
        let in_flight = proxy.in_flight;
        proxy.limit.answered(&TaskAnswer {
            sent,
            now,
            in_flight,
            tick: now.as_millis() as u64 / 100,
        });
        while self.proxies[index].queue > 0
            && self.proxies[index].in_flight < self.proxies[index].limit.limit()
        {
            self.proxies[index].queue -= 1;
            self.send(index);
        }
        self.work();
    }

    fn send(&mut self, index: usize) {
        self.proxies[index].in_flight += 1;
        self.waiting.push_back((index, self.now));
        self.work();
    }

    fn work(&mut self) {
        while self.working.len() < self.slots
            && let Some((proxy, sent)) = self.waiting.pop_front()
        {
            let time = self.service.mul_f64(0.7 + 0.6 * self.random());
            self.working.push(Reverse((self.now + time, proxy, sent)));
        }
    }
}

#[test]
fn a_task_with_enough_time_has_no_limit() {
    for proxies in [1, 4] {
        // 800 requests in a second are all that it can do.
        let mut task = Simulation::new(proxies, 8, 10, 600.0);
        // At times many requests come together, and look like an overload. Some then wait for a
        // moment.
        let report = task.run(60.0);
        assert!(report.held < 0.01 && report.latency < 12.0, "{proxies}: {report:?}");
    }
}

#[test]
fn an_overloaded_task_gets_what_it_can_do() {
    for proxies in [1, 2, 4, 8] {
        let mut task = Simulation::new(proxies, 16, 10, 400.0);
        task.run(10.0);
        task.demand = 8_000.0;
        task.run(1.0);
        let report = task.run(60.0);
        assert!(report.latency < 20.0, "{proxies}: {report:?}");
        assert!(report.responses > 60 * 1_500, "{proxies}: {report:?}");
        // When the flood is over, the limit goes.
        task.demand = 400.0;
        task.run(30.0);
        assert!(task.run(10.0).held < 0.01, "{proxies}");
    }
}

#[test]
fn a_task_that_is_slow_for_other_reasons_keeps_its_requests() {
    for proxies in [1, 4] {
        // It waits for something else, and could take any number of requests.
        let mut task = Simulation::new(proxies, 100_000, 10, 2_000.0);
        task.run(10.0);
        task.service = Duration::from_millis(60);
        let report = task.run(10.0);
        assert!(report.held < 0.15, "{proxies}: {report:?}");
        assert!(task.run(30.0).held < 0.002, "{proxies}");
        task.service = Duration::from_millis(10);
        assert!(task.run(30.0).held < 0.002, "{proxies}");
    }
}

#[test]
fn the_limit_follows_the_capacity() {
    let mut task = Simulation::new(2, 16, 10, 8_000.0);
    task.run(20.0);
    for (slots, service) in [(4, 10), (32, 10), (8, 40)] {
        task.slots = slots;
        task.service = Duration::from_millis(service);
        task.run(20.0);
        let report = task.run(30.0);
        let max_rate = slots as f64 * 1e3 / service as f64;
        assert!(report.latency < service as f64 * 2.2, "{slots}: {report:?}");
        assert!(f64::from(report.responses) > 30.0 * max_rate * 0.85, "{slots}: {report:?}");
    }
}
