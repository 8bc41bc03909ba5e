//! A simulated model server: one queue, one prefill at a time, a prefix cache, and decoding beside
//! the prefill.
//!
//! The costs are those of the mock worker of SGLang's gateway.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::time::Time;
use mandoline_llm::server_choice::TokenUsage;
use mandoline_llm::server_state::ServerLoad;

use crate::llm::prefix_cache::PrefixCache;
use crate::llm::trace::TraceRequest;

/// The size and the speed of a model server.
#[derive(Clone, Copy, Debug)]
pub struct EngineModel {
    /// The size of its prefix cache.
    pub cache_tokens: u64,
    /// The tokens of prompts that it computes in a second. Not zero.
    pub prefill_rate: u64,
}

/// A request on its way through a router.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call<'a> {
    /// Its index in the trace.
    pub(super) index: usize,
    pub(super) router: usize,
    /// The key of its session.
    pub(super) key: SliceKey,
    pub(super) request: &'a TraceRequest,
}

pub(super) enum EngineEvent<'a> {
    FirstToken(Call<'a>, Time),
    End(Call<'a>, TokenUsage),
}

pub(super) struct Engine<'a> {
    model: EngineModel,
    cache: PrefixCache,
    /// Empty unless there is a prefill.
    queue: VecDeque<Call<'a>>,
    /// The request in prefill, with the time of its first token.
    prefill: Option<(Time, Running<'a>)>,
    /// The requests in decoding, by their end and their index.
    decoding: BTreeMap<(Time, usize), Running<'a>>,
    /// The tokens of all prompts so far that were not in the cache.
    pub(super) computed_tokens: u64,
}

struct Running<'a> {
    call: Call<'a>,
    usage: TokenUsage,
}

impl<'a> Engine<'a> {
    pub(super) fn new(model: EngineModel, block_tokens: u64) -> Self {
        Self {
            model,
            cache: PrefixCache::new(model.cache_tokens, block_tokens),
            queue: VecDeque::new(),
            prefill: None,
            decoding: BTreeMap::new(),
            computed_tokens: 0,
        }
    }

    /// Takes a request. All events up to its time must have been taken.
    pub(super) fn submit(&mut self, call: Call<'a>) {
        self.queue.push_back(call);
        if self.prefill.is_none() {
            self.start_prefill(call.request.at);
        }
    }

    /// Returns the next event, unless that is after `until`.
    pub(super) fn next_event(&mut self, until: Time) -> Option<EngineEvent<'a>> {
        let first_token = self.prefill.as_ref().map_or(until, |(at, _)| until.min(*at));
        if let Some(first) = self.decoding.first_entry().filter(|it| it.key().0 <= first_token) {
            let Running { call, usage } = first.remove();
            return Some(EngineEvent::End(call, usage));
        }
        let (now, running) = self.prefill.take_if(|(at, _)| *at <= until)?;
        let call = running.call;
        let token = TOKEN_TIME + TOKEN_TIME_PER_REQUEST * (self.decoding.len() as u32 + 1);
        self.decoding.insert((now + token * running.usage.output as u32, call.index), running);
        self.start_prefill(now);
        Some(EngineEvent::FirstToken(call, now))
    }

    /// Returns the figures of the server's metrics page.
    pub(super) fn load(&self) -> ServerLoad {
        ServerLoad {
            waiting: Some(self.queue.len() as u64),
            running: Some(self.decoding.len() as u64 + u64::from(self.prefill.is_some())),
            cache_tokens: Some(self.model.cache_tokens),
        }
    }

    fn start_prefill(&mut self, now: Time) {
        let Some(call) = self.queue.pop_front() else { return };
        let prompt = call.request.prompt_tokens;
        let output = call.request.output_tokens;
        let cached = self.cache.cached_tokens(call.request);
        self.cache.fill(call.request);
        self.computed_tokens += prompt - cached;
        let seconds = (prompt - cached) as f64 / self.model.prefill_rate as f64;
        let usage = TokenUsage { prompt, cached: Some(cached), output };
        self.prefill = Some((now + Duration::from_secs_f64(seconds), Running { call, usage }));
    }
}

/// The time for a token of a response, and what each running request adds to it.
const TOKEN_TIME: Duration = Duration::from_millis(6);
const TOKEN_TIME_PER_REQUEST: Duration = Duration::from_micros(350);

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends prompts of these blocks at once, to an engine that holds four blocks and computes one
    /// in a second.
    fn transcript(prompts: &[&[u64]]) -> Vec<String> {
        let request = |blocks: &&[u64]| TraceRequest {
            at: Time::ZERO,
            session: 0,
            prompt_tokens: blocks.len() as u64 * 10,
            output_tokens: 200,
            blocks: blocks.to_vec(),
        };
        let requests: Vec<TraceRequest> = prompts.iter().map(request).collect();
        let mut engine = Engine::new(EngineModel { cache_tokens: 40, prefill_rate: 10 }, 10);
        for (index, request) in requests.iter().enumerate() {
            engine.submit(Call { index, router: 0, key: SliceKey(0), request });
        }
        let mut lines = Vec::new();
        for millis in 0..10_000 {
            let now = Time::from_millis(millis);
            while let Some(event) = engine.next_event(now) {
                lines.push(match event {
                    EngineEvent::FirstToken(call, at) => format!("{at} {} answers", call.index),
                    EngineEvent::End(call, usage) => {
                        format!("{now} {} ends, {} cached", call.index, usage.cached.unwrap())
                    }
                });
            }
        }
        lines
    }

    #[test]
    fn prefills_take_turns_and_the_end_of_a_prompt_is_evicted_first() {
        let expected = [
            "3.000s 0 answers",
            "4.270s 0 ends, 0 cached",
            "5.000s 1 answers",
            "6.000s 2 answers",
            "6.270s 1 ends, 0 cached",
            "7.340s 2 ends, 20 cached",
        ];
        assert_eq!(transcript(&[&[1, 2, 3], &[8, 9], &[1, 2, 3]]), expected);
    }
}
