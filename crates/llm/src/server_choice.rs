//! One router's view of the model servers, and its choice among them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::caller::spill::mix;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::exemption::Exemption;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::region::REGION;
use mandoline_core::model::task::{SessionId, Task, TaskPhase};
use mandoline_core::model::time::Time;

use crate::alone::{self, CachedAt};
use crate::among_others;
use crate::own_share::OwnShare;
use crate::placements::{Placement, Placements};
use crate::queues::{OWNER, Queues};
use crate::server_state::{ServerLoad, ServerState};

/// One router's view of the model servers of a job.
#[derive(Clone, Debug, Default)]
pub struct LlmRouter {
    servers: BTreeMap<SessionId, ServerState>,
    /// The assignment whose tasks are in `servers`.
    generation: Generation,
    placements: Placements,
    own_share: OwnShare,
    /// The tokens of a usual prompt.
    mean_prompt: u64,
    /// The requests without a session so far.
    turn: usize,
}

/// A request to a model, as far as a router knows it before the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// The key of its session.
    pub key: SliceKey,
    /// Its length in tokens, estimated.
    pub tokens: u64,
    /// What it needs of its server.
    pub affinity: Affinity,
}

/// What ties a request to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affinity {
    /// Nothing, since the request has no session.
    None,
    /// The cache. Another server is slower, but can answer.
    Cache,
    /// State that the server stores for later requests of the session. Another server cannot answer
    /// these.
    Storage,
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
}

impl LlmCall {
    /// Returns the server that has the request.
    pub const fn server(&self) -> SessionId {
        self.server
    }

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
    ///
    /// A cached token of the prompt counts as a tenth, and a token of the answer as four.
    pub fn cost(&self) -> f64 {
        let cached = self.cached.unwrap_or(0).min(self.prompt);
        (self.prompt - cached + cached / 10 + 4 * self.output) as f64 / UNIT_TOKENS
    }
}

impl LlmRouter {
    /// Chooses a server among those that `may_use` accepts. `is_alone` overrides the guess whether
    /// this router gets all turns of its sessions.
    pub fn choose(
        &mut self,
        now: Time,
        assignment: &Assignment,
        prompt: Prompt,
        is_alone: Option<bool>,
        may_use: impl Fn(&Task) -> bool,
    ) -> Option<ServerChoice> {
        let mut order = key_order(assignment, prompt.key);
        order.retain(|task| may_use(task));
        let cap = assignment.spill.map(|cap| f64::from(cap.millionths()) / 1e6);
        let chosen = match (cap, prompt.affinity) {
            (None, _) | (_, Affinity::Storage) => OWNER,
            (Some(_), Affinity::None) => {
                self.turn = self.turn.wrapping_add(1);
                keep_if_any(&mut order, |task| !self.server(task.session).is_failing(now));
                self.queues(now, &order)?.shortest(self.turn)
            }
            (Some(cap), Affinity::Cache) => {
                keep_if_any(&mut order, |task| !self.server(task.session).is_avoided(now));
                let home = order.first()?.session;
                order.retain(|it| it.session == home || !self.server(it.session).is_failing(now));
                let queues = self.queues(now, &order)?;
                if is_alone.unwrap_or_else(|| self.own_share.is_alone()) {
                    let cached = self.cached_at(assignment, prompt.key, &order);
                    alone::choose(&queues, cap, prompt.tokens, cached)
                } else {
                    among_others::choose(&queues, cap, prompt.tokens)
                }
            }
        };
        let task = *order.get(chosen)?;
        let is_spilled = assignment.slices.get(prompt.key).1.replicas.of(task.session).is_none();
        Some(ServerChoice { task: Arc::clone(task), is_spilled, load: self.load(now, task) as u64 })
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
        if prompt.affinity != Affinity::None {
            let owner = owner(assignment, prompt.key);
            let tokens = prompt.tokens;
            let placement = Placement { server, owner, tokens, filled: state.filled };
            self.placements.note(prompt.key, placement);
        }
        LlmCall { server, queued_tokens }
    }

    /// Records that a server has begun to answer, so the request has left its queue.
    pub fn answered(&mut self, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.succeed();
        }
    }

    /// Records that a server has rejected a request as invalid. Several in a row count as
    /// [`Self::refused`], since the server may have a shorter context than the others.
    pub fn rejected(&mut self, now: Time, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.reject(now);
        }
    }

    /// Records that a server has answered with an error. It keeps its own sessions, since the
    /// request may be to blame. But it gets no others for a while, though its queue is short.
    pub fn refused(&mut self, now: Time, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.refuse(now);
        }
    }

    /// Records that a server cannot be reached, or cannot serve. After some failures in a row its
    /// own sessions avoid it, too.
    pub fn failed(&mut self, now: Time, call: &mut LlmCall) {
        if let Some(state) = self.dequeue(call) {
            state.fail(now);
        }
    }

    /// Records the end of a request.
    pub fn end(&mut self, mut call: LlmCall) {
        if let Some(state) = self.dequeue(&mut call) {
            state.in_flight = state.in_flight.saturating_sub(1);
        }
    }

    /// Records a server's load report.
    pub fn report(&mut self, now: Time, server: SessionId, load: ServerLoad) {
        let state = self.servers.entry(server).or_default();
        state.report(now, load);
        self.own_share.record(state.in_flight, load.requests().unwrap_or(0));
    }

    fn queues(&self, now: Time, order: &[&Arc<Task>]) -> Option<Queues> {
        Queues::new(order.iter().map(|task| self.load(now, task)).collect())
    }

    fn cached_at(
        &self,
        assignment: &Assignment,
        key: SliceKey,
        order: &[&Arc<Task>],
    ) -> Option<CachedAt> {
        let placement = self.placement(assignment, key)?;
        let server = order.iter().position(|task| task.session == placement.server)?;
        Some(CachedAt { server, tokens: placement.tokens })
    }

    /// Returns the last turn of a session, if its server still has it and its slice has not moved
    /// since.
    fn placement(&self, assignment: &Assignment, key: SliceKey) -> Option<Placement> {
        let placement = self.placements.find(key)?;
        let state = self.servers.get(&placement.server)?;
        let is_cached = state.filled.saturating_sub(placement.filled) <= state.cache_tokens();
        (is_cached && placement.owner == owner(assignment, key)).then_some(placement)
    }

    /// Returns the tokens that wait at a server, for each unit of its capacity.
    fn load(&self, now: Time, task: &Task) -> f64 {
        let tokens = self.server(task.session).load(now, self.mean_prompt);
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

/// Returns the servers in a key's own order, which is the same for all routers. Its owners come
/// first, then the others of their region that take new work. The order is that of
/// [`mandoline_core::caller::spill`]. A pinned or quarantined key has only its owners.
pub fn key_order(assignment: &Assignment, key: SliceKey) -> Vec<&Arc<Task>> {
    let owners = &assignment.slices.get(key).1.replicas;
    let is_owner = |task: &Task| owners.of(task.session).is_some();
    let mut order: Vec<&Arc<Task>> = assignment.tasks.values().collect();
    order.sort_by_cached_key(|task| {
        Reverse((is_owner(task), mix(key.0 ^ SliceKey::of(task.info.name.as_str().as_bytes()).0)))
    });
    let region = order.first().and_then(|task| task.info.labels.get(REGION));
    let may_spill = !order.iter().any(|task| is_owner(task) && task.info.exemption.covers(key));
    let takes_spill = |task: &Task| {
        task.phase == TaskPhase::Serving
            && task.info.labels.get(REGION) == region
            && task.info.exemption != Exemption::Quarantine
    };
    order.retain(|task| is_owner(task) || may_spill && takes_spill(task));
    order
}

/// Keeps the good servers. If none is good, none is better than another, so all stay.
fn keep_if_any(order: &mut Vec<&Arc<Task>>, is_good: impl Fn(&Task) -> bool) {
    if order.iter().any(|task| is_good(task)) {
        order.retain(|task| is_good(task));
    }
}

fn owner(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    assignment.slices.get(key).1.replicas.as_slice().first().map(|replica| replica.session)
}

/// The tokens in one unit of load. The planner expects the noise of counted events, so a unit is a
/// long prompt.
const UNIT_TOKENS: f64 = 10_000.0;

#[cfg(test)]
mod tests;
