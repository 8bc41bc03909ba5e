"""The model of an engine: a queue, one prefill at a time, a prefix cache, and decoding."""

import asyncio
from collections import OrderedDict, deque
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from workload import BLOCK_TOKENS, Block

PREFILL_TOKENS_PER_SECOND = 8000
TOKEN_SECONDS = 0.006
TOKEN_SECONDS_PER_REQUEST = 0.00035
CACHE_TOKENS = 524_288
CACHE_BLOCKS = CACHE_TOKENS // BLOCK_TOKENS


class Stream(Protocol):
    def first_token(self, engine_seconds: float) -> None: ...

    def last_token(self, generation: "Generation") -> None: ...


@dataclass(eq=False)
class Generation:
    stream: Stream
    blocks: list[Block]
    output_tokens: int
    arrived: float
    cached_tokens: int = 0

    @cached_property
    def prompt_tokens(self) -> int:
        return sum(block.tokens for block in self.blocks)


class PrefixCache:
    def __init__(self) -> None:
        self.block_ids: OrderedDict[int, None] = OrderedDict()

    def cached_tokens(self, blocks: list[Block]) -> int:
        tokens = 0
        for block in blocks:
            if block.id not in self.block_ids:
                break
            tokens += block.tokens
        return tokens

    def fill(self, blocks: list[Block]) -> None:
        # In reverse, so that the last blocks of a prompt are evicted first.
        for block in reversed(blocks):
            self.block_ids[block.id] = None
            self.block_ids.move_to_end(block.id)
        while len(self.block_ids) > CACHE_BLOCKS:
            self.block_ids.popitem(last=False)


class Engine:
    """Each step starts at the planned end of the step before, so late timers do not add up."""

    def __init__(self, speed: float) -> None:
        self.speed = speed
        self.loop = asyncio.get_running_loop()
        self.cache = PrefixCache()
        self.queue: deque[Generation] = deque()
        self.running: set[Generation] = set()
        self.prefilling = False

    def submit(self, stream: Stream, blocks: list[Block], output_tokens: int) -> None:
        now = self.loop.time()
        self.queue.append(Generation(stream, blocks, output_tokens, now))
        if not self.prefilling:
            self.start_prefill(now)

    def cancel(self, stream: Stream) -> None:
        """Drops a queued request. A running request goes on."""
        self.queue = deque(generation for generation in self.queue if generation.stream is not stream)

    def cache_usage(self) -> float:
        return min(1.0, sum(generation.prompt_tokens for generation in self.running) / CACHE_TOKENS)

    def start_prefill(self, free_since: float) -> None:
        generation = self.queue.popleft()
        generation.cached_tokens = self.cache.cached_tokens(generation.blocks)
        self.cache.fill(generation.blocks)
        self.running.add(generation)
        self.prefilling = True
        seconds = (generation.prompt_tokens - generation.cached_tokens) / PREFILL_TOKENS_PER_SECOND
        end = max(free_since, generation.arrived) + seconds / self.speed
        self.loop.call_at(end, self.start_decoding, generation, end)

    def start_decoding(self, generation: Generation, now: float) -> None:
        generation.stream.first_token((now - generation.arrived) * self.speed)
        seconds = generation.output_tokens * (TOKEN_SECONDS + TOKEN_SECONDS_PER_REQUEST * len(self.running))
        self.loop.call_at(now + seconds / self.speed, self.finish, generation)
        self.prefilling = False
        if self.queue:
            self.start_prefill(now)

    def finish(self, generation: Generation) -> None:
        self.running.remove(generation)
        generation.stream.last_token(generation)
