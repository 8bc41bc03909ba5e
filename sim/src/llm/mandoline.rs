//! Mandoline's routing: the proxy's `LlmRouter` in each router, on the assignments of the
//! assigner's forecast and planner. All routers learn of a new assignment at once.

use std::collections::HashMap;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;
use mandoline_llm::server_choice::{Affinity, LlmCall, LlmRouter, Prompt, TokenUsage};
use mandoline_llm::server_state::ServerLoad;

use crate::fleet::FleetMember;
use crate::interval::Interval;
use crate::layout;
use crate::llm::engine::Call;
use crate::llm::routing::Routing;
use crate::policy::mandoline::Mandoline;
use crate::policy::{Planner, PolicyRound};

pub(super) struct MandolineRouting {
    assigner: Assigner,
    /// The session of each server, sorted.
    servers: Vec<SessionId>,
    routers: Vec<LlmRouter>,
    /// The requests in flight, by their index.
    calls: HashMap<usize, LlmCall>,
    sent: u64,
    spilled: u64,
}

impl MandolineRouting {
    pub(super) fn new(members: Vec<FleetMember>, routers: usize, spec: &JobSpec) -> Self {
        let assigner = Assigner::new(members, spec);
        Self {
            servers: assigner.planner.assignment().tasks.keys().copied().collect(),
            assigner,
            routers: vec![LlmRouter::default(); routers],
            calls: HashMap::new(),
            sent: 0,
            spilled: 0,
        }
    }
}

impl Routing for MandolineRouting {
    fn send(&mut self, call: Call<'_>) -> usize {
        let router = &mut self.routers[call.router];
        let assignment = self.assigner.planner.assignment();
        let prompt =
            Prompt { key: call.key, tokens: call.request.prompt_tokens, affinity: Affinity::Cache };
        let choice = router.choose(call.request.at, assignment, prompt, None, |_| true);
        let choice = choice.expect("all servers are serving");
        self.sent += 1;
        self.spilled += u64::from(choice.is_spilled);
        self.calls.insert(call.index, router.begin(assignment, prompt, choice.task.session));
        self.servers.binary_search(&choice.task.session).expect("no server joins")
    }

    fn answered(&mut self, call: Call<'_>) {
        let begun = self.calls.get_mut(&call.index).expect("the call is in flight");
        self.routers[call.router].answered(begun);
    }

    fn end(&mut self, call: Call<'_>, _: usize, usage: TokenUsage) {
        let begun = self.calls.remove(&call.index).expect("the call is in flight");
        self.routers[call.router].end(begun);
        self.assigner.costs.push((call.key, (usage.cost() * 1_000.0).round() as u64));
    }

    fn report(&mut self, now: Time, loads: &[ServerLoad]) {
        for router in &mut self.routers {
            for (server, load) in self.servers.iter().zip(loads) {
                router.report(now, *server, *load);
            }
        }
        self.assigner.tick(now);
    }

    fn spilled(&self) -> Option<f64> {
        Some(self.spilled as f64 / self.sent.max(1) as f64)
    }

    fn load_churn(&self) -> Option<f64> {
        Some(self.assigner.moved_cost / self.assigner.total_cost.max(1.0))
    }
}

/// Balances by the costs of the requests that have ended.
struct Assigner {
    planner: Mandoline,
    members: Vec<FleetMember>,
    balance_every: Duration,
    next_round: Time,
    /// The costs since the last round, in thousandths of a unit.
    costs: Vec<(SliceKey, u64)>,
    /// The costs of all rounds, and those on slices that the same round moved.
    total_cost: f64,
    moved_cost: f64,
}

impl Assigner {
    fn new(members: Vec<FleetMember>, spec: &JobSpec) -> Self {
        // Ticks come no more often.
        let balance_every = spec.balance_every.max(Duration::from_secs(1));
        let mut assigner = Self {
            planner: Mandoline::for_costs(spec.clone(), balance_every),
            members,
            balance_every,
            next_round: Time::ZERO + balance_every,
            costs: Vec::new(),
            total_cost: 0.0,
            moved_cost: 0.0,
        };
        assigner.balance(None);
        assigner
    }

    fn tick(&mut self, now: Time) {
        if now < self.next_round {
            return;
        }
        self.next_round = now + self.balance_every;
        let previous = Interval::new(std::mem::take(&mut self.costs));
        let before = self.planner.layout();
        self.balance(Some(&previous));
        let total = previous.total() as f64;
        self.total_cost += total;
        self.moved_cost += total * layout::churn(&before, &self.planner.layout(), &previous).load;
    }

    fn balance(&mut self, previous: Option<&Interval>) {
        let members = &self.members[..];
        let next = &Interval::default();
        let round = PolicyRound { members, previous, silent: &[], next, interval: 0 };
        self.planner.observe(&round);
        self.planner.plan(&round);
    }
}
