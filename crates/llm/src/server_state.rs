//! What one router knows of one model server: its own requests there, and the server's last report.

use std::time::Duration;

use mandoline_core::model::time::Time;

/// The load that a model server reports, for all routers together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ServerLoad {
    /// The requests in its queue.
    pub waiting: Option<u64>,
    /// The requests that it works on.
    pub running: Option<u64>,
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
pub(crate) struct ServerState {
    /// This router's requests that have not ended.
    pub(crate) in_flight: u64,
    /// Those of them without a first token, and their prompts.
    queued: u64,
    queued_tokens: u64,
    /// The tokens that this router has put into the cache so far.
    pub(crate) filled: u64,
    cache_tokens: Option<u64>,
    /// The requests of other routers at the last report.
    others_waiting: u64,
    others_in_flight: u64,
    /// When the last report expires.
    report_ends: Time,
    /// If the last response was an error, the server counts as failing until this time.
    failing_until: Time,
    /// The requests in a row that it has rejected as invalid.
    rejections: u32,
    /// The requests in a row that it could not serve.
    failures: u32,
    /// Until this time, even the server's own sessions go elsewhere.
    avoided_until: Time,
}

impl ServerState {
    pub(crate) fn begin(&mut self, queued_tokens: u64, new_tokens: u64) {
        self.in_flight += 1;
        self.queued += 1;
        self.queued_tokens += queued_tokens;
        self.filled += new_tokens;
    }

    /// Takes a request out of the queue. Zero tokens mean that it has left already.
    pub(crate) fn dequeue(&mut self, tokens: u64) {
        self.queued = self.queued.saturating_sub(u64::from(tokens > 0));
        self.queued_tokens = self.queued_tokens.saturating_sub(tokens);
    }

    pub(crate) const fn succeed(&mut self) {
        self.rejections = 0;
        self.failures = 0;
        self.failing_until = Time::ZERO;
    }

    pub(crate) fn refuse(&mut self, now: Time) {
        self.failing_until = now + FAILING_FOR;
    }

    pub(crate) fn reject(&mut self, now: Time) {
        self.rejections = self.rejections.saturating_add(1);
        if self.rejections >= FAILURES_MAX {
            self.refuse(now);
        }
    }

    pub(crate) fn fail(&mut self, now: Time) {
        self.refuse(now);
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.avoided_until = now + AVOIDED_FOR;
        }
    }

    /// Returns true if the server must get no requests but those of its own sessions.
    pub(crate) fn is_failing(&self, now: Time) -> bool {
        now < self.failing_until
    }

    /// Returns true if even its own sessions go elsewhere.
    pub(crate) fn is_avoided(&self, now: Time) -> bool {
        now < self.avoided_until
    }

    pub(crate) fn report(&mut self, now: Time, load: ServerLoad) {
        self.others_waiting = load.waiting.unwrap_or(0).saturating_sub(self.queued);
        if let Some(requests) = load.requests() {
            self.others_in_flight = requests.saturating_sub(self.in_flight);
        }
        self.cache_tokens = load.cache_tokens.or(self.cache_tokens);
        self.report_ends = now + REPORT_LASTS;
    }

    pub(crate) fn cache_tokens(&self) -> u64 {
        self.cache_tokens.unwrap_or(USUAL_CACHE_TOKENS)
    }

    /// Returns the tokens that wait. Each request of other routers counts as a prompt of
    /// `usual_prompt` tokens.
    pub(crate) fn load(&self, now: Time, usual_prompt: u64) -> u64 {
        let own = self.queued_tokens + self.in_flight * REQUEST_TOKENS;
        if now >= self.report_ends {
            return own;
        }
        let reported = self.others_waiting * usual_prompt + self.others_in_flight * REQUEST_TOKENS;
        // A wrong report must not raise the mean of all servers without a bound.
        own + reported.min(REPORTED_TOKENS_MAX)
    }
}

/// The load of a request in addition to its prompt, since it slows all responses of its server.
const REQUEST_TOKENS: u64 = 500;
/// The cache of a server that does not name its size: a mid-size model on one large GPU.
const USUAL_CACHE_TOKENS: u64 = 1 << 19;
/// Two minutes of a usual server's work.
const REPORTED_TOKENS_MAX: u64 = 1 << 20;
/// Routers ask every second, so a few lost reports do no harm.
const REPORT_LASTS: Duration = Duration::from_secs(5);
/// A server that fails at once has no queue, so it would attract requests. Its own sessions usually
/// show that it works again. If it has none, one request in this time tries it.
const FAILING_FOR: Duration = Duration::from_secs(30);
/// One or two failures may be chance, or the fault of a client.
const FAILURES_MAX: u32 = 3;
/// Longer than health checks need to remove a dead server.
const AVOIDED_FOR: Duration = Duration::from_secs(5);
