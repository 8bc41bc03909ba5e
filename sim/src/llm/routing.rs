//! The interface of a routing policy, and the two policies that ignore load.

use mandoline_core::model::time::Time;
use mandoline_llm::server_choice::TokenUsage;
use mandoline_llm::server_state::ServerLoad;

use crate::fleet::FleetMember;
use crate::interval::Interval;
use crate::layout::Layout;
use crate::llm::engine::Call;
use crate::policy::ring::ConsistentHash;
use crate::policy::{Planner, PolicyRound};

/// All routers of one policy. Routers and servers have numbers from 0.
pub(super) trait Routing {
    /// Returns the server for a request.
    fn send(&mut self, call: Call<'_>) -> usize;

    /// Takes the first token of a response.
    fn answered(&mut self, _call: Call<'_>) {}

    /// Takes the end of a response.
    fn end(&mut self, _call: Call<'_>, _server: usize, _usage: TokenUsage) {}

    /// Takes the metrics of all servers.
    fn report(&mut self, _now: Time, _loads: &[ServerLoad]) {}

    /// Returns the share of the requests that did not go to the owner of their slice, if there are
    /// slices.
    fn spilled(&self) -> Option<f64> {
        None
    }

    /// Returns the mean share of the load that a balancing round has moved, if there are rounds.
    fn load_churn(&self) -> Option<f64> {
        None
    }
}

/// Each router takes the servers in turn.
pub(super) struct RoundRobin {
    servers: usize,
    turns: Vec<usize>,
}

impl RoundRobin {
    pub(super) fn new(servers: usize, routers: usize) -> Self {
        Self { servers, turns: (0..routers).collect() }
    }
}

impl Routing for RoundRobin {
    fn send(&mut self, call: Call<'_>) -> usize {
        self.turns[call.router] += 1;
        self.turns[call.router] % self.servers
    }
}

/// Consistent hashing of the session.
pub(super) struct SessionRing(Layout);

impl SessionRing {
    pub(super) fn new(members: &[FleetMember]) -> Self {
        let mut ring = ConsistentHash::new(VIRTUAL_NODES);
        let next = &Interval::default();
        ring.plan(&PolicyRound { members, previous: None, silent: &[], next, interval: 0 });
        Self(ring.layout())
    }
}

impl Routing for SessionRing {
    fn send(&mut self, call: Call<'_>) -> usize {
        self.0.get(call.key).1[0] as usize
    }
}

/// As the policy `ring` of `sim balance`. The shares of the servers then differ by about 3 %.
const VIRTUAL_NODES: u32 = 1_000;
