//! The policy `cache_aware` of the routers of vLLM and SGLang. Each router remembers the prompts
//! that it has sent to each server, and counts only its own requests.
//!
//! A request goes to the server with the longest beginning of its prompt. If that beginning is
//! short, or the servers are out of balance, the request goes to the server with the fewest
//! requests.

use std::cmp::Reverse;

use mandoline_llm::server_choice::TokenUsage;
use rand::Rng;
use rand_xoshiro::SplitMix64;

use crate::llm::engine::Call;
use crate::llm::prefix_cache::PrefixCache;
use crate::llm::routing::Routing;

pub(super) struct CacheAware {
    /// Each router's view of each server.
    routers: Vec<Vec<ServerView>>,
    /// Breaks ties.
    prng: SplitMix64,
}

#[derive(Clone)]
struct ServerView {
    sent: PrefixCache,
    in_flight: u64,
}

impl CacheAware {
    pub(super) fn new(servers: usize, routers: usize, block_tokens: u64, prng: SplitMix64) -> Self {
        let view = ServerView { sent: PrefixCache::new(TABLE_TOKENS, block_tokens), in_flight: 0 };
        Self { routers: vec![vec![view; servers]; routers], prng }
    }
}

impl Routing for CacheAware {
    fn send(&mut self, call: Call<'_>) -> usize {
        let views = &mut self.routers[call.router];
        let loads = views.iter().map(|view| view.in_flight);
        let min_load = loads.clone().min().unwrap_or(0);
        let max_load = loads.max().unwrap_or(0);
        let is_balanced = max_load - min_load <= BALANCE_REQUESTS
            || max_load as f64 <= BALANCE_RATIO * min_load as f64;
        let threshold = CACHE_THRESHOLD * call.request.prompt_tokens as f64;
        let best = views.iter_mut().enumerate().min_by_key(|(_, view)| {
            let matched = view.sent.cached_tokens(call.request);
            let matched = if is_balanced && matched as f64 > threshold { matched } else { 0 };
            (Reverse(matched), view.in_flight, self.prng.next_u64())
        });
        let (server, view) = best.expect("there is a server");
        view.sent.fill(call.request);
        view.in_flight += 1;
        server
    }

    fn end(&mut self, call: Call<'_>, server: usize, _: TokenUsage) {
        self.routers[call.router][server].in_flight -= 1;
    }
}

// The defaults of vllm-router 0.1.17. The first three are also those of sglang-router 0.3.2.
/// `--cache-threshold`: the share of a prompt that must match.
const CACHE_THRESHOLD: f64 = 0.3;
/// `--balance-abs-threshold` and `--balance-rel-threshold`: servers are out of balance beyond both.
const BALANCE_REQUESTS: u64 = 64;
const BALANCE_RATIO: f64 = 1.5;
/// `--max-tree-size`, at four characters a token.
const TABLE_TOKENS: u64 = 1 << 23;
