//! What one router knows of one model server: its own requests there, and the server's last report.

use std::time::Duration;

use crate::time::Time;

/// What a model server says of its load, for all routers together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ServerLoad {
    /// The requests in its queue.
    pub waiting: Option<u64>,
    /// The requests that it works on.
    pub running: Option<u64>,
    /// The part of its cache that running requests need, from 0 to 1.
    pub cache_used: Option<f64>,
    /// The size of its cache.
    pub cache_tokens: Option<u64>,
}

impl ServerLoad {
    /// Returns the requests that wait or run, if both numbers are known.
    pub fn requests(&self) -> Option<u64> {
        Some(self.waiting? + self.running?)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServerState {
    /// This router's requests that have not ended.
    pub(super) in_flight: u64,
    /// Those of them without a first token, and their prompts.
    queued: u64,
    queued_tokens: u64,
    /// The tokens that this router has put into the cache so far.
    pub(super) filled: u64,
    /// The recent prompts of sessions that have had a turn before, up to the cache's size. The sum fades as the cache fills.
    pub(super) later_turn_tokens: u64,
    cache_tokens: Option<u64>,
    /// The requests of other routers at the last report.
    others_waiting: u64,
    others_in_flight: u64,
    cache_used: f64,
    report_ends: Time,
    /// The failed requests in a row.
    pub(super) failures: u32,
    avoided_until: Time,
}

impl ServerState {
    pub(super) fn begin(&mut self, queued_tokens: u64, new_tokens: u64) {
        self.in_flight += 1;
        self.queued += 1;
        self.queued_tokens += queued_tokens;
        self.filled += new_tokens;
        let kept = (1.0 - new_tokens as f64 / self.cache_tokens() as f64).max(0.0);
        self.later_turn_tokens = (self.later_turn_tokens as f64 * kept) as u64;
    }

    pub(super) fn note_later_turn(&mut self, tokens: u64) {
        self.later_turn_tokens = (self.later_turn_tokens + tokens).min(self.cache_tokens());
    }

    /// Takes a request out of the queue. Zero tokens mean that it has left already.
    pub(super) fn dequeue(&mut self, tokens: u64) {
        self.queued = self.queued.saturating_sub(u64::from(tokens > 0));
        self.queued_tokens = self.queued_tokens.saturating_sub(tokens);
    }

    pub(super) fn fail(&mut self, now: Time) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.avoided_until = now + AVOIDED_FOR;
        }
    }

    pub(super) fn is_avoided(&self, now: Time) -> bool {
        now < self.avoided_until
    }

    pub(super) fn report(&mut self, now: Time, load: ServerLoad) {
        self.others_waiting = load.waiting.unwrap_or(0).saturating_sub(self.queued);
        if let Some(requests) = load.requests() {
            self.others_in_flight = requests.saturating_sub(self.in_flight);
        }
        self.cache_used = load.cache_used.unwrap_or(0.0);
        self.cache_tokens = load.cache_tokens.or(self.cache_tokens);
        self.report_ends = now + REPORT_LASTS;
    }

    pub(super) fn cache_tokens(&self) -> u64 {
        self.cache_tokens.unwrap_or(USUAL_CACHE_TOKENS)
    }

    /// Returns the tokens that wait. `others_prompt` is the length of a prompt of other routers, if there may be any.
    pub(super) fn load(&self, now: Time, others_prompt: Option<u64>) -> u64 {
        let own = self.queued_tokens + self.in_flight * REQUEST_TOKENS;
        if now >= self.report_ends {
            return own;
        }
        let others = others_prompt.map_or(0, |prompt| {
            self.others_waiting * prompt + self.others_in_flight * REQUEST_TOKENS
        });
        let pressure = ((self.cache_used - CACHE_FULL) / (1.0 - CACHE_FULL)).max(0.0);
        let reported = others + (pressure * self.cache_tokens() as f64) as u64;
        // A wrong report must not raise the mean of all servers without a bound.
        own + reported.min(REPORTED_TOKENS_MAX)
    }
}

/// What a request counts for beside its prompt, since it makes all answers of its server slower.
const REQUEST_TOKENS: u64 = 500;
/// Above this use of its cache, a server will soon interrupt requests. A full cache counts as a queue of its size.
const CACHE_FULL: f64 = 0.9;
/// The cache of a server that does not name its size: a mid-size model on one large GPU.
const USUAL_CACHE_TOKENS: u64 = 1 << 19;
/// Two minutes of a usual server's work, and enough to make any request leave.
const REPORTED_TOKENS_MAX: u64 = 1 << 20;
/// Routers ask every second, so a few lost reports do no harm.
const REPORT_LASTS: Duration = Duration::from_secs(5);
/// A server that fails at once has no queue, so without this rule it would attract requests.
const FAILURES_MAX: u32 = 3;
/// Longer than health checks need to remove a dead server.
const AVOIDED_FOR: Duration = Duration::from_secs(5);
