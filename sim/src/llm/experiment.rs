//! Runs a trace through the routers of one policy, and measures the result.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::time::Time;
use mandoline_llm::server_state::ServerLoad;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::fleet::Fleet;
use crate::llm::cache_aware::CacheAware;
use crate::llm::engine::{Call, Engine, EngineEvent, EngineModel};
use crate::llm::mandoline::MandolineRouting;
use crate::llm::routing::{RoundRobin, Routing, SessionRing};
use crate::llm::trace::{LlmTrace, combine};
use crate::percentile::Percentiles;

/// The conditions that are the same for all policies.
#[derive(Clone, Copy, Debug)]
pub struct LlmExperiment<'a> {
    /// The requests.
    pub trace: &'a LlmTrace,
    /// The servers.
    pub fleet: &'a Fleet,
    /// The size and the speed of each.
    pub model: EngineModel,
    /// The job, for Mandoline.
    pub spec: &'a JobSpec,
    /// Decides the keys of the sessions, and the router of each request.
    pub seed: u64,
}

/// A way to choose the server of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LlmPolicy {
    /// The servers in turn.
    RoundRobin,
    /// Consistent hashing of the session.
    Ring,
    /// A table of prompts in each router.
    CacheAware,
    /// One assignment for all routers, with spill.
    Mandoline,
}

impl LlmPolicy {
    /// All policies.
    pub const ALL: [Self; 4] = [Self::RoundRobin, Self::Ring, Self::CacheAware, Self::Mandoline];

    /// Returns the name in options and results.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Ring => "ring",
            Self::CacheAware => "cache-aware",
            Self::Mandoline => "mandoline",
        }
    }
}

/// The result of one policy.
#[derive(Clone, Copy, Debug)]
pub struct LlmOutcome {
    /// The policy.
    pub policy: LlmPolicy,
    /// The number of routers.
    pub routers: u32,
    /// The share of the prompts' tokens that were in the cache.
    pub hits: f64,
    /// The seconds from a request to its first token.
    pub first_token: Percentiles,
    /// The tokens that the busiest server has computed, over the mean.
    pub imbalance: f64,
    /// The time of the prefills in the busiest ten minutes, over the time that the servers have.
    /// Above 1, queues grow.
    pub utilization: f64,
    /// The share of the requests that did not go to the owner of their slice.
    pub spilled: Option<f64>,
    /// The mean share of the load that a balancing round has moved.
    pub load_churn: Option<f64>,
}

impl LlmExperiment<'_> {
    /// Sends each request to a random one of the routers. There must be at least one.
    pub fn run(&self, policy: LlmPolicy, routers: u32) -> LlmOutcome {
        let engine = |_| Engine::new(self.model, self.trace.block_tokens);
        let mut replay = Replay {
            routing: self.routing(policy, routers as usize),
            engines: self.fleet.members(0).into_iter().map(engine).collect(),
            next_report: Time::ZERO,
            first_token_seconds: Vec::new(),
            computed_by_window: BTreeMap::new(),
        };
        let mut prng = SplitMix64::seed_from_u64(combine(self.seed, ROUTER_STREAM));
        for (index, request) in self.trace.requests.iter().enumerate() {
            let router = prng.random_range(0..routers) as usize;
            let key = SliceKey(combine(self.seed, request.session));
            replay.send(Call { index, router, key, request });
        }
        replay.advance(Time::from_nanos(u64::MAX));
        self.measure(policy, routers, replay)
    }

    fn routing(&self, policy: LlmPolicy, routers: usize) -> Box<dyn Routing> {
        let members = self.fleet.members(0);
        match policy {
            LlmPolicy::RoundRobin => Box::new(RoundRobin::new(members.len(), routers)),
            LlmPolicy::Ring => Box::new(SessionRing::new(&members)),
            LlmPolicy::CacheAware => {
                let prng = SplitMix64::seed_from_u64(combine(self.seed, TIE_STREAM));
                Box::new(CacheAware::new(members.len(), routers, self.trace.block_tokens, prng))
            }
            LlmPolicy::Mandoline => Box::new(MandolineRouting::new(members, routers, self.spec)),
        }
    }

    fn measure(&self, policy: LlmPolicy, routers: u32, replay: Replay<'_>) -> LlmOutcome {
        let prompts: u64 = self.trace.requests.iter().map(|request| request.prompt_tokens).sum();
        let computed = replay.engines.iter().map(|engine| engine.computed_tokens);
        let total = computed.clone().sum::<u64>();
        let max_tokens = computed.max().unwrap_or(0);
        let mean = total as f64 / replay.engines.len() as f64;
        let seconds = self.trace.span().clamp(SPAN_MIN, WINDOW).as_secs_f64();
        let peak = replay.computed_by_window.into_values().max().unwrap_or(0) as f64;
        let rate = replay.engines.len() as f64 * self.model.prefill_rate as f64;
        LlmOutcome {
            policy,
            routers,
            hits: (prompts - total) as f64 / prompts.max(1) as f64,
            first_token: Percentiles::of(replay.first_token_seconds).expect("there is a request"),
            imbalance: if total == 0 { 1.0 } else { max_tokens as f64 / mean },
            utilization: peak / rate / seconds,
            spilled: replay.routing.spilled(),
            load_churn: replay.routing.load_churn(),
        }
    }
}

struct Replay<'a> {
    routing: Box<dyn Routing>,
    engines: Vec<Engine<'a>>,
    next_report: Time,
    first_token_seconds: Vec<f64>,
    /// The tokens that were not cached, by the `WINDOW` in which their requests arrived.
    computed_by_window: BTreeMap<u64, u64>,
}

impl<'a> Replay<'a> {
    fn send(&mut self, call: Call<'a>) {
        let now = call.request.at;
        self.next_report += now.since(self.next_report).saturating_sub(PAUSE_REPORTED);
        while self.next_report <= now {
            self.advance(self.next_report);
            let loads: Vec<ServerLoad> = self.engines.iter().map(Engine::load).collect();
            self.routing.report(self.next_report, &loads);
            self.next_report += REPORT_EVERY;
        }
        self.advance(now);
        self.engines[self.routing.send(call)].submit(call);
    }

    /// Passes the events up to `until` to the routers. No router decides meanwhile, so the order of
    /// servers is free.
    fn advance(&mut self, until: Time) {
        for (server, engine) in self.engines.iter_mut().enumerate() {
            while let Some(event) = engine.next_event(until) {
                match event {
                    EngineEvent::FirstToken(call, at) => {
                        self.first_token_seconds.push(at.since(call.request.at).as_secs_f64());
                        self.routing.answered(call);
                    }
                    EngineEvent::End(call, usage) => {
                        let window = call.request.at.since(Time::ZERO).as_secs() / WINDOW.as_secs();
                        *self.computed_by_window.entry(window).or_default() +=
                            usage.prompt - usage.cached.unwrap_or(0);
                        self.routing.end(call, server, usage);
                    }
                }
            }
        }
    }
}

/// As often as the proxy reads the metrics pages.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A pause in the trace has reports only in its last seconds, so the work does not grow with its
/// length. Routers have forgotten older reports anyway.
const PAUSE_REPORTED: Duration = Duration::from_secs(5);
/// A shorter trace is one burst, and the servers have time after it.
const SPAN_MIN: Duration = Duration::from_secs(60);
/// Long enough for queues to grow, and too short for a quiet night to hide them.
const WINDOW: Duration = Duration::from_secs(600);
/// Separate the random streams of one seed: any two numbers would do.
const ROUTER_STREAM: u64 = 1;
const TIE_STREAM: u64 = 2;
