//! How many requests a task gets at a time, found out from how quickly it answers.
//!
//! A task that has too much to do answers slowly, since requests wait inside it. But it may also
//! answer slowly for other reasons, and then fewer requests would only harm. To tell these apart,
//! the task gets few requests for a moment. If it then answers quickly, it was overloaded, and gets
//! as many as it answers quickly. That is how BBR finds the capacity of a network
//! (draft-ietf-ccwg-bbr, 5.3.4).
//!
//! All proxies try this at the same time, by the clock. One alone would see the requests of the
//! others wait.
//!
//! Before that, a task gets several times as many requests as it has had at a time. So a flood
//! cannot fill it for long.

use std::time::Duration;

/// The number of requests that a task gets at a time.
#[derive(Debug)]
pub struct AdaptiveLimit {
    phase: Phase,
    limit: u32,
    /// The latency without a queue, as far as it is known.
    usual: Duration,
    /// How often the task was as slow with few requests, one time after the other.
    false_alarms: u32,
    window: Window,
}

/// What is going on.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The task answers well, or slowly since this tick. The limit is far away.
    Open { slow: Option<(u64, SlowTask)> },
    /// The task gets few requests since this tick, to see how quickly it answers them. Before that
    /// it answers others, until this time at the latest.
    Draining { since: u64, before: Option<SlowTask>, until: Option<Duration> },
    /// The limit follows the latency. It was last reached at this time, and last checked in this
    /// tick.
    Limited { reached: Duration, checked: u64 },
}

/// A task that answers slowly.
#[derive(Clone, Copy, Debug)]
struct SlowTask {
    latency: Duration,
    /// Its answers in a second, which is all that it can do if it is overloaded.
    rate: f64,
}

/// The latest answers.
#[derive(Debug, Default)]
struct Window {
    since: Duration,
    /// All answers.
    answers: u32,
    /// The answers to requests that were sent since the window began.
    latencies: Vec<Duration>,
    /// Whether a request found the limit reached, in this window and in the one before.
    is_full: bool,
    was_full: bool,
}

/// An answer of the task.
#[derive(Clone, Copy, Debug)]
pub struct TaskAnswer {
    /// The time at which the request was sent.
    pub sent: Duration,
    /// The time of the answer, on the same clock.
    pub now: Duration,
    /// The requests that the task still has.
    pub in_flight: u32,
    /// The number of tenths of a second since 1970. Proxies have the same.
    pub tick: u64,
}

/// The answers that tell something of the latency.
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
/// The limit goes when it was not reached for so long.
const REACHED_WITHIN: Duration = Duration::from_secs(10);
/// How often the usual latency is measured again while there is a limit, in ticks.
const CHECK_EVERY: u64 = 100;
/// The limit of a task that answers well: so many times what it has at a time, and at least this.
const SPARE_FACTOR: f64 = 4.0;
const SPARE_MIN: u32 = 16;
/// The least grows by one for each of these. A task that takes seconds usually works on many
/// requests at a time.
const SPARE_STEP: Duration = Duration::from_millis(4);
/// A task is slow for other reasons if few requests hardly help, so many times.
const FALSE_ALARMS: u32 = 3;

impl Default for AdaptiveLimit {
    fn default() -> Self {
        Self {
            phase: Phase::Open { slow: None },
            limit: u32::MAX,
            usual: Duration::MAX,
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
        Some(self.usual).filter(|usual| *usual < Duration::MAX)
    }

    /// Notes that a request found the limit reached.
    pub const fn reached(&mut self) {
        self.window.is_full = true;
    }

    /// Learns from an answer.
    pub fn answered(&mut self, answer: &TaskAnswer) {
        let TaskAnswer { sent, now, in_flight, tick } = *answer;
        self.window.answers += 1;
        if sent >= self.window.since {
            self.window.add(now.saturating_sub(sent));
        }
        let is_whole = self.window.latencies.len() >= SAMPLES
            && now.saturating_sub(self.window.since) >= WINDOW;
        match self.phase {
            // All proxies do this now.
            Phase::Open { slow: Some((since, slow)) } if since != tick => {
                let busy = slow.rate * self.usual.as_secs_f64();
                self.drain(now, tick, Some(slow), busy);
            }
            Phase::Limited { checked, .. } if tick / CHECK_EVERY != checked / CHECK_EVERY => {
                self.drain(now, tick, None, f64::from(self.limit));
            }
            Phase::Draining { since, before, until: Some(until) } => {
                if in_flight > self.limit && now < until {
                    return;
                }
                // Only from now on a request meets few others.
                self.phase = Phase::Draining { since, before, until: None };
            }
            Phase::Draining { since, before, .. } if is_whole && since != tick => {
                self.conclude(now, tick, before);
            }
            Phase::Open { .. } if is_whole => self.watch(now, tick),
            Phase::Limited { reached, checked } if is_whole => self.adapt(now, reached, checked),
            _ => return,
        }
        self.window.restart(now);
    }

    /// Looks whether a task without a limit is slow.
    fn watch(&mut self, now: Duration, tick: u64) {
        let latency = self.window.latency();
        let rate = self.window.rate(now);
        // It follows slow changes.
        self.usual = match latency.checked_sub(self.usual) {
            Some(more) if more <= self.usual.max(SLACK) => self.usual + more / 64,
            Some(_) => self.usual,
            // Some quick answers, such as errors, are no reason to expect more.
            None if self.usual < Duration::MAX => (self.usual * 7 + latency) / 8,
            None => latency,
        };
        // A task whose limit is reached has no reason to be slower.
        let most = if self.window.is_short() { self.usual * 5 / 4 } else { self.usual * 2 };
        if latency <= most.max(self.usual + SLACK) {
            self.false_alarms = 0;
            self.open(rate * latency.as_secs_f64());
            return;
        }
        let Phase::Open { slow } = &mut self.phase else { return };
        let since = slow.map_or(tick, |(since, _)| since);
        *slow = Some((since, SlowTask { latency, rate }));
    }

    /// Lets a task have several times as many requests as it has.
    fn open(&mut self, busy: f64) {
        self.phase = Phase::Open { slow: None };
        let least = SPARE_MIN + whole(self.usual.as_secs_f64() / SPARE_STEP.as_secs_f64());
        let spare = whole(busy * SPARE_FACTOR).max(least);
        let double = self.limit.saturating_mul(2);
        self.limit = if self.window.is_short() { double } else { spare.min(double).max(least) };
    }

    /// Gives the task half of the requests that it would need to be busy.
    fn drain(&mut self, now: Duration, since: u64, before: Option<SlowTask>, busy: f64) {
        let until = Some(now + DRAIN_MAX.max(self.usual * 16));
        self.phase = Phase::Draining { since, before, until };
        self.limit = whole(busy / 2.0);
    }

    /// Compares the latency with few requests to that before.
    fn conclude(&mut self, now: Duration, tick: u64, before: Option<SlowTask>) {
        let latency = self.window.latency();
        let limited = Phase::Limited { reached: now, checked: tick };
        match before {
            Some(before) if latency * 10 > before.latency * 6 => {
                // With some relief, other proxies may have been late, and it tries once more.
                let is_certain = latency * 10 > before.latency * 9;
                self.false_alarms += if is_certain { FALSE_ALARMS } else { 1 };
                let slow = if self.false_alarms >= FALSE_ALARMS {
                    // It is as slow with few requests, so it is not for their number.
                    self.usual = latency;
                    None
                } else {
                    Some((tick, before))
                };
                self.phase = Phase::Open { slow };
                self.limit = whole(before.rate * before.latency.as_secs_f64());
                return;
            }
            Some(before) => self.limit = whole(before.rate * latency.as_secs_f64() * 1.25),
            None => self.limit = self.limit.saturating_mul(2),
        }
        self.phase = limited;
        self.usual = latency;
        self.false_alarms = 0;
    }

    /// Moves the limit to where a task is busy, and has hardly a queue.
    fn adapt(&mut self, now: Duration, reached: Duration, checked: u64) {
        let latency = self.window.latency();
        let rate = self.window.rate(now);
        if !self.window.is_full && now.saturating_sub(reached) > REACHED_WITHIN {
            return self.open(rate * latency.as_secs_f64());
        }
        let reached = if self.window.is_full { now } else { reached };
        self.phase = Phase::Limited { reached, checked };
        // An eighth of the time may pass in a queue, so that the task does not run dry.
        let allowed = self.usual * 9 / 8 + SLACK / 10;
        if latency > allowed {
            let share = allowed.as_secs_f64() / latency.as_secs_f64();
            self.limit = whole(f64::from(self.limit) * share.max(0.5));
        } else if self.window.is_full {
            // Less than in proportion, so that proxies with a low limit catch up with others.
            self.limit += self.limit.isqrt();
        }
    }
}

/// Returns a whole limit.
fn whole(limit: f64) -> u32 {
    (limit.min(1e6).ceil() as u32).max(LIMIT_MIN)
}

impl Window {
    fn restart(&mut self, now: Duration) {
        self.since = now;
        self.answers = 0;
        self.was_full = self.is_full;
        self.is_full = false;
        self.latencies.clear();
    }

    /// Returns true if the limit was reached for some time.
    const fn is_short(&self) -> bool {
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
        let most = *self.latencies.select_nth_unstable(count / 2).1 * 2;
        let sum: Duration = self.latencies.iter().map(|latency| *latency.min(&most)).sum();
        sum / u32::try_from(count).expect("there are at most 128")
    }

    /// Returns the answers in a second.
    fn rate(&self, now: Duration) -> f64 {
        f64::from(self.answers) / now.saturating_sub(self.since).as_secs_f64().max(1e-6)
    }
}

#[cfg(test)]
mod tests;
