//! Chooses the model server for a request of an LLM session. This is [`crate::spill`] for long and costly requests.
//!
//! A session belongs to the owner of its slice, which has its prompt in the cache. The load of a server is its queue in
//! tokens. If the owner's load is above the job's cap, the request goes to another server in the key's own order. That
//! server must compute the whole prompt again, so the more is cached, the longer the queue must be.
//!
//! A router cannot see what is cached. It compares the servers' reports with its own requests, and learns whether it is
//! the only router:
//!
//! * *Among others*, it takes each prompt for cached at the owner, and remembers nothing. So all routers agree.
//! * *Alone*, it knows all turns. A new session has nothing to lose, so it leaves its owner sooner, and a long one
//!   even below the cap. The session then stays with its server, until the cache there has forgotten it or its slice moves.

mod server_state;
mod placements;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::assignment::Assignment;
use crate::generation::Generation;
use crate::key_hash::SliceKey;
use crate::llm_router::placements::{Placement, Placements};
use crate::llm_router::server_state::ServerState;
use crate::region::REGION;
use crate::spill::mix;
use crate::task::{SessionId, Task, TaskPhase};
use crate::time::Time;

pub use server_state::ServerLoad;

/// One router's view of the model servers of a job.
#[derive(Clone, Debug, Default)]
pub struct LlmRouter {
    servers: BTreeMap<SessionId, ServerState>,
    /// The assignment whose tasks are in `servers`.
    generation: Generation,
    placements: Placements,
    /// The recent reports of busy servers, and the sum of this router's shares of their requests.
    reported: f64,
    reported_own: f64,
    /// The tokens of a usual prompt.
    mean_prompt: u64,
}

/// A request to a model, as far as a router knows it before the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// The key of its session.
    pub key: SliceKey,
    /// Its length in tokens, estimated.
    pub tokens: u64,
}

/// The server for a request.
#[derive(Clone, Debug)]
pub struct ServerChoice {
    /// The server.
    pub task: Arc<Task>,
    /// Whether the server does not own the key.
    pub is_spilled: bool,
    /// The tokens that wait there.
    pub load: u64,
}

/// A request at a server. Return it to [`LlmRouter::end`].
#[derive(Debug)]
pub struct LlmCall {
    server: SessionId,
    /// Zero from the first token on.
    queued_tokens: u64,
    /// The tokens that the prompt probably adds to the server's cache.
    new_tokens: u64,
}

impl LlmCall {
    /// Returns true until the server has answered or failed.
    pub const fn is_queued(&self) -> bool {
        self.queued_tokens > 0
    }
}

/// The tokens of a request, as its server counts them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenUsage {
    /// The whole prompt.
    pub prompt: u64,
    /// The part of the prompt that was in the cache, if the server says so.
    pub cached: Option<u64>,
    /// The answer.
    pub output: u64,
}

impl TokenUsage {
    /// Returns the cost in units of load. The weights are those of the usual price lists.
    pub fn cost(&self) -> f64 {
        let cached = self.cached.unwrap_or(0).min(self.prompt);
        (self.prompt - cached + cached / 10 + 4 * self.output) as f64 / UNIT_TOKENS
    }
}

impl LlmRouter {
    /// Chooses a server among those that `may_use` accepts.
    pub fn choose(
        &self,
        now: Time,
        assignment: &Assignment,
        prompt: Prompt,
        may_use: impl Fn(&Task) -> bool,
    ) -> Option<ServerChoice> {
        let mut order = key_order(assignment, prompt.key);
        order.retain(|task| may_use(task));
        let is_avoided = |task: &Arc<Task>| self.server(task.session).is_avoided(now);
        let task = match assignment.spill {
            None => *order.first()?,
            Some(cap) => {
                if !order.iter().all(|task| is_avoided(task)) {
                    order.retain(|task| !is_avoided(task));
                }
                let cap = f64::from(cap.millionths()) / 1e6;
                self.stay_or_spill(
                    now,
                    cap,
                    &order,
                    prompt,
                    self.placement(assignment, prompt.key),
                )?
            }
        };
        let is_spilled = assignment.slices.get(prompt.key).1.replicas.of(task.session).is_none();
        Some(ServerChoice { task: Arc::clone(task), is_spilled, load: self.load(now, task) as u64 })
    }

    /// Returns the session's server, or another one if that is worth the loss of the cache.
    fn stay_or_spill<'a>(
        &self,
        now: Time,
        cap: f64,
        order: &[&'a Arc<Task>],
        prompt: Prompt,
        placement: Option<Placement>,
    ) -> Option<&'a Arc<Task>> {
        if order.is_empty() {
            return None;
        }
        let loads: Vec<f64> = order.iter().map(|task| self.load(now, task)).collect();
        let mean = loads.iter().sum::<f64>() / loads.len() as f64;
        let may_wait =
            |slack: u64, worth: u64| cap * mean + (slack + worth.min(WORTH_MAX_TOKENS)) as f64;
        if !self.is_alone() {
            let stays =
                loads[0] <= may_wait(SHARED_SLACK_TOKENS, prompt.tokens * MAYBE_CACHED_WORTH);
            let next = loads.iter().position(|load| stays || *load <= mean);
            return Some(order[next.unwrap_or(0)]);
        }
        let short = loads.iter().copied().fold(mean, f64::min) + SHORT_QUEUE_TOKENS;
        let placed = placement.and_then(|placement| {
            let place = order.iter().position(|task| task.session == placement.server)?;
            Some((place, placement.tokens.min(prompt.tokens)))
        });
        let (home, limit) = match placed {
            Some((home, cached)) => (home, may_wait(ALONE_SLACK_TOKENS, cached * CACHED_WORTH)),
            None if prompt.tokens > LONG_TOKENS => (0, short),
            None => (0, may_wait(ALONE_SLACK_TOKENS, 0)),
        };
        if loads[home] <= limit.max(short) {
            return Some(order[home]);
        }
        // The prompt will push others out of a cache, and sessions with several turns are the likeliest to come back. With
        // more than two choices, all prompts that are being uploaded at one moment would go to the same server.
        let free = order.iter().zip(loads).filter(|(_, load)| *load <= short).take(2);
        free.map(|(task, _)| *task).min_by_key(|task| self.server(task.session).later_turn_tokens)
    }

    /// Records that a request is sent to a server.
    pub fn begin(&mut self, assignment: &Assignment, prompt: Prompt, server: SessionId) -> LlmCall {
        self.follow(assignment);
        let before = self.placement(assignment, prompt.key).filter(|it| it.server == server);
        let new_tokens = prompt.tokens.saturating_sub(before.map_or(0, |before| before.tokens));
        let queued_tokens = prompt.tokens.max(1);
        self.mean_prompt = self.mean_prompt - self.mean_prompt / 16 + prompt.tokens / 16;
        let state = self.servers.entry(server).or_default();
        state.begin(queued_tokens, new_tokens);
        if self.placements.find(prompt.key).is_some() {
            state.note_later_turn(prompt.tokens);
        }
        let (owner, tokens) = (owner(assignment, prompt.key), prompt.tokens);
        self.placements.note(prompt.key, Placement { server, owner, tokens, filled: state.filled });
        LlmCall { server, queued_tokens, new_tokens }
    }

    /// Records that a server has begun to answer, so the request has left its queue.
    pub fn answered(&mut self, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.failures = 0;
        }
    }

    /// Records that a server cannot be reached, or cannot serve. After some failures in a row it is avoided for a while.
    pub fn failed(&mut self, now: Time, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.fail(now);
        }
    }

    /// Records the end of a request.
    pub fn end(&mut self, mut call: LlmCall, usage: Option<TokenUsage>) {
        let Some(state) = self.dequeue(&mut call) else { return };
        state.in_flight = state.in_flight.saturating_sub(1);
        if let Some(TokenUsage { prompt, cached: Some(cached), .. }) = usage {
            let computed = prompt.saturating_sub(cached);
            state.filled = (state.filled + computed).saturating_sub(call.new_tokens);
        }
    }

    /// Records what a server says of its load.
    pub fn report(&mut self, now: Time, server: SessionId, load: ServerLoad) {
        let state = self.servers.entry(server).or_default();
        state.report(now, load);
        if let Some(requests) = load.requests().filter(|requests| *requests > 0) {
            // Each report has one vote, so one wrong server does not decide.
            let own = state.in_flight.min(requests) as f64 / requests as f64;
            self.reported = self.reported * REPORT_DECAY + 1.0;
            self.reported_own = self.reported_own * REPORT_DECAY + own;
        }
    }

    /// Returns true if the servers' reports show that no other router sends them requests.
    pub fn is_alone(&self) -> bool {
        self.reported >= REPORTED_MIN && self.reported_own >= ALONE_SHARE * self.reported
    }

    /// Returns the last turn of a session, if its server still has it and its slice has not moved since.
    fn placement(&self, assignment: &Assignment, key: SliceKey) -> Option<Placement> {
        let placement = self.placements.find(key)?;
        let state = self.servers.get(&placement.server)?;
        let is_cached = state.filled.saturating_sub(placement.filled) <= state.cache_tokens();
        (is_cached && placement.owner == owner(assignment, key)).then_some(placement)
    }

    /// Returns the tokens that wait at a server, for each unit of its capacity.
    fn load(&self, now: Time, task: &Task) -> f64 {
        let others_prompt = (!self.is_alone()).then_some(self.mean_prompt);
        let tokens = self.server(task.session).load(now, others_prompt);
        tokens as f64 * 1_000.0 / f64::from(task.info.capacity.thousandths())
    }

    fn server(&self, server: SessionId) -> ServerState {
        self.servers.get(&server).copied().unwrap_or_default()
    }

    fn dequeue(&mut self, call: &mut LlmCall) -> Option<&mut ServerState> {
        let state = self.servers.get_mut(&call.server)?;
        state.dequeue(std::mem::take(&mut call.queued_tokens));
        Some(state)
    }

    /// Forgets the servers that have left.
    fn follow(&mut self, assignment: &Assignment) {
        if assignment.generation > self.generation {
            self.generation = assignment.generation;
            self.servers.retain(|server, _| assignment.tasks.contains_key(server));
        }
    }
}

/// Returns the servers in a key's own order, which is the same for all routers. Its owners come first, then the others
/// of their region that take new work. The order is that of [`crate::spill`].
pub fn key_order(assignment: &Assignment, key: SliceKey) -> Vec<&Arc<Task>> {
    let owners = &assignment.slices.get(key).1.replicas;
    let is_owner = |task: &Task| owners.of(task.session).is_some();
    let mut order: Vec<&Arc<Task>> = assignment.tasks.values().collect();
    order.sort_by_cached_key(|task| {
        Reverse((is_owner(task), mix(key.0 ^ SliceKey::of(task.info.name.as_str().as_bytes()).0)))
    });
    let region = order.first().and_then(|task| task.info.labels.get(REGION));
    order.retain(|task| {
        is_owner(task) || task.phase == TaskPhase::Serving && task.info.labels.get(REGION) == region
    });
    order
}

fn owner(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    assignment.slices.get(key).1.replicas.as_slice().first().map(|replica| replica.session)
}

/// The tokens in one unit of load. The planner expects the noise of counted events, so a unit is a long prompt.
const UNIT_TOKENS: f64 = 10_000.0;
/// The queue above the cap that is no reason to leave a server: half a second of a usual server's work.
const ALONE_SLACK_TOKENS: u64 = 4_000;
/// The same among other routers, whose requests are known only late and only by their number.
const SHARED_SLACK_TOKENS: u64 = 16_000;
/// A queue counts as short up to this length above the shortest one. In `sim llm`, a wider margin delays first tokens.
const SHORT_QUEUE_TOKENS: f64 = 6_000.0;
/// A longer new prompt needs seconds by itself. So it stays with its owner only if the queue there is short.
const LONG_TOKENS: u64 = 30_000;
/// The tokens that may wait for each cached one. With less, `sim llm` shows fewer hits and hardly faster answers.
const CACHED_WORTH: u64 = 64;
/// The same for a token that may be cached or not.
const MAYBE_CACHED_WORTH: u64 = 8;
/// Half a minute of a usual server's work. In a longer queue, other prompts may push the session out of the cache anyway.
const WORTH_MAX_TOKENS: u64 = 1 << 18;
/// A router with this share of all requests is alone. Each of two has a half.
const ALONE_SHARE: f64 = 0.75;
/// The reports that are needed to tell.
const REPORTED_MIN: f64 = 30.0;
/// The last two hundred reports count.
const REPORT_DECAY: f64 = 0.995;

#[cfg(test)]
mod tests;
