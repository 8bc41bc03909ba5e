//! A task's concurrency limit, derived from its latency.
//!
//! A task that has too much to do answers slowly, since requests wait inside it. But it may also
//! answer slowly for other reasons, and then fewer requests would only harm. To tell these apart,
//! the task gets few requests for a moment. If it then answers quickly, it was overloaded, and gets
//! as many as it answers quickly. That is how BBR finds the capacity of a network
//! (draft-ietf-ccwg-bbr, 5.3.4).
//!
//! All proxies run this probe in the same *tick*, a tenth of a second on the wall clock. A proxy
//! that probed alone would still measure the queue that the others cause.
//!
//! While a task is not overloaded, its limit is several times its observed concurrency. So a flood
//! cannot fill the task for long.

use std::time::Duration;

/// The number of requests that a task gets at a time.
#[derive(Debug)]
pub struct AdaptiveLimit {
    phase: Phase,
    /// `u32::MAX` until the first window is complete.
    limit: u32,
    /// The latency without a queue. `Duration::MAX` until the first window is complete.
    base_latency: Duration,
    /// Counts consecutive probes in which fewer requests did not lower the latency.
    false_alarms: u32,
    window: Window,
}

/// The phase of the algorithm.
///
/// - `Open` to `Draining`: the task is slow, and a new tick begins.
/// - `Draining` to `Limited`: the probe lowered the latency, or was a periodic check.
/// - `Draining` to `Open`: the probe hardly lowered the latency.
/// - `Limited` to `Draining`: a periodic check, every `CHECK_EVERY` ticks.
/// - `Limited` to `Open`: no request has reached the limit for `REACHED_WITHIN`.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The limit is well above the load. If the task is slow, `slow` has the tick in which that
    /// began.
    Open { slow: Option<(u64, SlowTask)> },
    /// A probe with a low limit, which began in the tick `since`. The measurement starts when the
    /// earlier requests have ended, or at `until`.
    Draining { since: u64, before: Option<SlowTask>, until: Option<Duration> },
    /// The limit follows the latency. It was last reached at this time, and last checked in this
    /// tick.
    Limited { reached: Duration, checked_tick: u64 },
}

/// A task that answers slowly.
#[derive(Clone, Copy, Debug)]
struct SlowTask {
    latency: Duration,
    /// Its responses in a second, which is all that it can do if it is overloaded.
    rate: f64,
}

/// The latest responses.
#[derive(Debug, Default)]
struct Window {
    since: Duration,
    /// All responses.
    responses: u32,
    /// The responses to requests that were sent since the window began.
    latencies: Vec<Duration>,
    /// Whether a request found the limit reached, in this window and in the one before.
    is_full: bool,
    was_full: bool,
}

/// A response of the task.
#[derive(Clone, Copy, Debug)]
pub struct TaskAnswer {
    /// The time at which the request was sent.
    pub sent: Duration,
    /// The time of the response, on the same clock.
    pub now: Duration,
    /// The requests that the task still has.
    pub in_flight: u32,
    /// The number of tenths of a second since 1970. All proxies agree on it.
    pub tick: u64,
}

/// The samples that an estimate of the latency needs.
const SAMPLES: usize = 12;
/// The most latencies to remember.
const SAMPLES_MAX: usize = 128;
/// The shortest time between two changes.
const WINDOW: Duration = Duration::from_millis(50);
/// Latencies below this are never slow. Threads that wait for a processor cost as much.
const SLACK: Duration = Duration::from_millis(5);
/// The longest time until a task has few requests. Some may take long for their own reasons.
const DRAIN_MAX: Duration = Duration::from_secs(1);
/// The fewest requests at a time. With one, the task would wait for the network after each.
const LIMIT_MIN: u32 = 2;
/// The limit is lifted if no request has reached it for this long.
const REACHED_WITHIN: Duration = Duration::from_secs(10);
/// How often the usual latency is measured again while there is a limit, in ticks.
const CHECK_EVERY: u64 = 100;
/// The limit of a healthy task is its concurrency times this factor, and at least `HEADROOM_MIN`.
const HEADROOM_FACTOR: f64 = 4.0;
const HEADROOM_MIN: u32 = 16;
/// The minimum grows by one for each such step of the base latency. A task that takes seconds
/// usually works on many requests at a time.
const HEADROOM_STEP: Duration = Duration::from_millis(4);
/// After this many probes that hardly lower the latency, overload is ruled out as the cause.
const FALSE_ALARMS: u32 = 3;

impl Default for AdaptiveLimit {
    fn default() -> Self {
        Self {
            phase: Phase::Open { slow: None },
            limit: u32::MAX,
            base_latency: Duration::MAX,
            false_alarms: 0,
            window: Window::default(),
        }
    }
}

impl AdaptiveLimit {
    /// Returns how many requests the task may have at a time.
    pub const fn limit(&self) -> u32 {
        self.limit
    }

    /// Returns the latency without a queue, once it is known.
    pub fn usual_latency(&self) -> Option<Duration> {
        Some(self.base_latency).filter(|base_latency| *base_latency < Duration::MAX)
    }

    /// Notes that a request found the limit reached.
    pub const fn reached(&mut self) {
        self.window.is_full = true;
    }

    /// Learns from a response.
    pub fn answered(&mut self, response: &TaskAnswer) {
        let TaskAnswer { sent, now, in_flight, tick } = *response;
        self.window.responses += 1;
        if sent >= self.window.since {
            self.window.add(now.saturating_sub(sent));
        }
        let is_complete = self.window.latencies.len() >= SAMPLES
            && now.saturating_sub(self.window.since) >= WINDOW;
        match self.phase {
            // A new tick has begun, so all proxies start their probes.
            Phase::Open { slow: Some((since, slow)) } if since != tick => {
                let concurrency = slow.rate * self.base_latency.as_secs_f64();
                self.drain(now, tick, Some(slow), concurrency);
            }
            Phase::Limited { checked_tick, .. }
                if tick / CHECK_EVERY != checked_tick / CHECK_EVERY =>
            {
                self.drain(now, tick, None, f64::from(self.limit));
            }
            Phase::Draining { since, before, until: Some(until) } => {
                if in_flight > self.limit && now < until {
                    return;
                }
                // The earlier requests are gone, so the measurement starts here.
                self.phase = Phase::Draining { since, before, until: None };
            }
            Phase::Draining { since, before, .. } if is_complete && since != tick => {
                self.conclude(now, tick, before);
            }
            Phase::Open { .. } if is_complete => self.watch(now, tick),
            Phase::Limited { reached, checked_tick } if is_complete => {
                self.adapt(now, reached, checked_tick);
            }
            _ => return,
        }
        self.window.restart(now);
    }

    /// Checks whether a task without a limit is slow.
    fn watch(&mut self, now: Duration, tick: u64) {
        let latency = self.window.latency();
        let rate = self.window.rate(now);
        // The base latency follows gradual changes.
        self.base_latency = match latency.checked_sub(self.base_latency) {
            Some(more) if more <= self.base_latency.max(SLACK) => self.base_latency + more / 64,
            Some(_) => self.base_latency,
            // Some quick responses, such as errors, are no reason to expect more.
            None if self.base_latency < Duration::MAX => (self.base_latency * 7 + latency) / 8,
            None => latency,
        };
        // A task whose limit is reached has no reason to be slower.
        let max_latency = if self.window.is_saturated() {
            self.base_latency * 5 / 4
        } else {
            self.base_latency * 2
        };
        if latency <= max_latency.max(self.base_latency + SLACK) {
            self.false_alarms = 0;
            self.open(rate * latency.as_secs_f64());
            return;
        }
        let Phase::Open { slow } = &mut self.phase else { return };
        let since = slow.map_or(tick, |(since, _)| since);
        *slow = Some((since, SlowTask { latency, rate }));
    }

    /// Lets a task have several times as many requests as it has.
    fn open(&mut self, concurrency: f64) {
        self.phase = Phase::Open { slow: None };
        let min_limit = HEADROOM_MIN
            + round_limit(self.base_latency.as_secs_f64() / HEADROOM_STEP.as_secs_f64());
        let headroom = round_limit(concurrency * HEADROOM_FACTOR).max(min_limit);
        let double = self.limit.saturating_mul(2);
        self.limit =
            if self.window.is_saturated() { double } else { headroom.min(double).max(min_limit) };
    }

    /// Gives the task half of the requests that it would need to be busy.
    fn drain(&mut self, now: Duration, since: u64, before: Option<SlowTask>, concurrency: f64) {
        let until = Some(now + DRAIN_MAX.max(self.base_latency * 16));
        self.phase = Phase::Draining { since, before, until };
        self.limit = round_limit(concurrency / 2.0);
    }

    /// Compares the latency with few requests to that before.
    fn conclude(&mut self, now: Duration, tick: u64, before: Option<SlowTask>) {
        let latency = self.window.latency();
        let limited = Phase::Limited { reached: now, checked_tick: tick };
        match before {
            Some(before) if latency * 10 > before.latency * 6 => {
                // If the latency fell a little, other proxies may have been late. So probe again.
                let is_certain = latency * 10 > before.latency * 9;
                self.false_alarms += if is_certain { FALSE_ALARMS } else { 1 };
                let slow = if self.false_alarms >= FALSE_ALARMS {
                    // The task is equally slow with few requests, so concurrency is not the cause.
                    self.base_latency = latency;
                    None
                } else {
                    Some((tick, before))
                };
                self.phase = Phase::Open { slow };
                self.limit = round_limit(before.rate * before.latency.as_secs_f64());
                return;
            }
            Some(before) => self.limit = round_limit(before.rate * latency.as_secs_f64() * 1.25),
            None => self.limit = self.limit.saturating_mul(2),
        }
        self.phase = limited;
        self.base_latency = latency;
        self.false_alarms = 0;
    }

    /// Moves the limit to where a task is busy, and has hardly a queue.
    fn adapt(&mut self, now: Duration, reached: Duration, checked_tick: u64) {
        let latency = self.window.latency();
        let rate = self.window.rate(now);
        if !self.window.is_full && now.saturating_sub(reached) > REACHED_WITHIN {
            return self.open(rate * latency.as_secs_f64());
        }
        let reached = if self.window.is_full { now } else { reached };
        self.phase = Phase::Limited { reached, checked_tick };
        // An eighth of the time may pass in a queue, so that the task does not run dry.
        let max_latency = self.base_latency * 9 / 8 + SLACK / 10;
        if latency > max_latency {
            let share = max_latency.as_secs_f64() / latency.as_secs_f64();
            self.limit = round_limit(f64::from(self.limit) * share.max(0.5));
        } else if self.window.is_full {
            // Less than in proportion, so that proxies with a low limit catch up with others.
            self.limit += self.limit.isqrt();
        }
    }
}

/// Rounds a limit up, and keeps it within bounds.
fn round_limit(limit: f64) -> u32 {
    (limit.min(1e6).ceil() as u32).max(LIMIT_MIN)
}

impl Window {
    fn restart(&mut self, now: Duration) {
        self.since = now;
        self.responses = 0;
        self.was_full = self.is_full;
        self.is_full = false;
        self.latencies.clear();
    }

    /// Returns true if the limit was reached in this window and the one before.
    const fn is_saturated(&self) -> bool {
        self.is_full && self.was_full
    }

    fn add(&mut self, latency: Duration) {
        if self.latencies.len() < SAMPLES_MAX {
            self.latencies.push(latency);
        }
    }

    /// Returns the mean latency. Each counts as twice the median at most, since a few requests that
    /// take long say nothing of a queue.
    fn latency(&mut self) -> Duration {
        let count = self.latencies.len();
        let max_latency = *self.latencies.select_nth_unstable(count / 2).1 * 2;
        let sum: Duration = self.latencies.iter().map(|latency| *latency.min(&max_latency)).sum();
        sum / u32::try_from(count).expect("there are at most 128")
    }

    /// Returns the responses in a second.
    fn rate(&self, now: Duration) -> f64 {
        f64::from(self.responses) / now.saturating_sub(self.since).as_secs_f64().max(1e-6)
    }
}

#[cfg(test)]
mod tests;
