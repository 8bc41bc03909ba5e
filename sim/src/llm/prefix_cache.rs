//! A cache of the beginnings of prompts, which evicts the least recently used block.

use std::collections::{BTreeMap, HashMap};

use crate::llm::trace::TraceRequest;

#[derive(Clone, Debug)]
pub(super) struct PrefixCache {
    block_tokens: u64,
    blocks_max: u64,
    /// The number of each block's last use, and the same by number.
    last_use: HashMap<u64, u64>,
    by_use: BTreeMap<u64, u64>,
    uses: u64,
}

impl PrefixCache {
    pub(super) fn new(tokens: u64, block_tokens: u64) -> Self {
        let (last_use, by_use) = (HashMap::new(), BTreeMap::new());
        Self { block_tokens, blocks_max: tokens / block_tokens, last_use, by_use, uses: 0 }
    }

    /// Returns the tokens at the beginning of a prompt that are in the cache.
    pub(super) fn cached_tokens(&self, request: &TraceRequest) -> u64 {
        let cached = request.blocks.iter().take_while(|block| self.last_use.contains_key(block));
        request.prompt_tokens.min(cached.count() as u64 * self.block_tokens)
    }

    /// Adds a prompt. Its last blocks are evicted first, since they are useless without those before them.
    pub(super) fn fill(&mut self, request: &TraceRequest) {
        for block in request.blocks.iter().rev() {
            self.uses += 1;
            if let Some(before) = self.last_use.insert(*block, self.uses) {
                self.by_use.remove(&before);
            }
            self.by_use.insert(self.uses, *block);
        }
        while self.by_use.len() as u64 > self.blocks_max
            && let Some((_, block)) = self.by_use.pop_first()
        {
            self.last_use.remove(&block);
        }
    }
}
