//! A trace of LLM requests: their times, their sessions, and their prompts as blocks of tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::time::Time;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

/// The requests of a trace.
#[derive(Clone, Debug)]
pub struct LlmTrace {
    /// The name of the file's format.
    pub format: &'static str,
    /// The rows that were left out, because their requests failed.
    pub failed: u64,
    pub(super) block_tokens: u64,
    // Invariant: not empty, in order of time, the first at zero.
    pub(super) requests: Vec<TraceRequest>,
}

#[derive(Clone, Debug)]
pub(super) struct TraceRequest {
    pub(super) at: Time,
    pub(super) session: u64,
    pub(super) prompt_tokens: u64,
    pub(super) output_tokens: u64,
    /// The ids of the prompt's blocks. Two prompts with the same id are equal up to the end of that
    /// block.
    pub(super) blocks: Vec<u64>,
}

impl LlmTrace {
    /// Returns the number of requests.
    pub const fn request_count(&self) -> usize {
        self.requests.len()
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> usize {
        self.sessions().len()
    }

    /// Returns the number of requests in the largest session.
    pub fn largest_session(&self) -> usize {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        self.requests.iter().for_each(|request| *counts.entry(request.session).or_default() += 1);
        counts.into_values().max().unwrap_or(0)
    }

    /// Returns the time from the first request to the last.
    pub fn span(&self) -> Duration {
        self.requests.last().map_or(Duration::ZERO, |last| last.at.since(Time::ZERO))
    }

    /// Makes one session in a hundred heavy, and at least one: each of its requests is followed by
    /// copies with a new last block. An agent with parallel calls sends such requests.
    pub fn add_heavy_sessions(&mut self, seed: u64) -> Result<(), TraceTooLarge> {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut sessions = Vec::from_iter(self.sessions());
        sessions.sort_by_cached_key(|_| prng.next_u64());
        sessions.truncate((sessions.len() / HEAVY_ONE_IN).max(1));
        let heavy = BTreeSet::from_iter(sessions);

        let mut size = TraceSize::default();
        let mut copies = Vec::new();
        for request in &self.requests {
            size.add(request.blocks.len())?;
            if !heavy.contains(&request.session) {
                continue;
            }
            for _ in 0..HEAVY_COPIES {
                size.add(request.blocks.len())?;
                let mut copy = request.clone();
                copy.at += HEAVY_WITHIN.mul_f64(prng.random());
                // The first two blocks may name the session.
                if let [_, _, .., last] = &mut copy.blocks[..] {
                    *last = prng.next_u64();
                }
                copies.push(copy);
            }
        }
        self.requests.extend(copies);
        self.requests.sort_by_key(|request| request.at);
        Ok(())
    }

    fn sessions(&self) -> BTreeSet<u64> {
        self.requests.iter().map(|request| request.session).collect()
    }
}

/// A trace is beyond the limits.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the trace has more than {REQUESTS_MAX} requests or {BLOCKS_MAX} blocks: give a part of it, such as with `head`"
)]
pub struct TraceTooLarge;

/// Counts a growing trace against the limits.
#[derive(Debug, Default)]
pub(super) struct TraceSize {
    requests: usize,
    blocks: usize,
}

impl TraceSize {
    /// Counts a request with this many blocks.
    pub(super) const fn add(&mut self, blocks: usize) -> Result<(), TraceTooLarge> {
        self.requests += 1;
        self.blocks += blocks;
        if self.requests > REQUESTS_MAX || self.blocks > BLOCKS_MAX {
            return Err(TraceTooLarge);
        }
        Ok(())
    }
}

/// Hashes two numbers into one.
pub(super) fn combine(first: u64, second: u64) -> u64 {
    SliceKey::of([first.to_le_bytes(), second.to_le_bytes()].as_flattened()).0
}

/// The whole trace is in memory, since each policy replays it. At both limits it needs 350 MB.
const REQUESTS_MAX: usize = 1_000_000;
const BLOCKS_MAX: usize = 32_000_000;
/// A heavy session has 50 times its load, so all of them add half to the requests.
const HEAVY_ONE_IN: usize = 100;
const HEAVY_COPIES: usize = 49;
/// About the time between two turns of a conversation.
const HEAVY_WITHIN: Duration = Duration::from_secs(120);
