//! A cache of the beginnings of prompts, which evicts the least recently used block.

use crate::llm::trace::TraceRequest;
use crate::lru::Lru;

#[derive(Clone, Debug)]
pub(super) struct PrefixCache {
    block_tokens: u64,
    blocks: Lru,
}

impl PrefixCache {
    pub(super) fn new(tokens: u64, block_tokens: u64) -> Self {
        Self { block_tokens, blocks: Lru::new(tokens / block_tokens) }
    }

    /// Returns the tokens at the beginning of a prompt that are in the cache.
    pub(super) fn cached_tokens(&self, request: &TraceRequest) -> u64 {
        let cached = request.blocks.iter().take_while(|block| self.blocks.contains(**block));
        request.prompt_tokens.min(cached.count() as u64 * self.block_tokens)
    }

    /// Adds a prompt. Its last blocks are evicted first, since they are useless without those
    /// before them.
    pub(super) fn fill(&mut self, request: &TraceRequest) {
        for block in request.blocks.iter().rev() {
            self.blocks.touch(*block);
        }
    }
}
