"""The requests of a Mooncake trace, and the prompt text that stands for their blocks."""

import itertools
import json
import random
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

BLOCK_TOKENS = 512
TOKEN_BYTES = 4
HEAVY_ONE_IN = 100
HEAVY_COPIES = 49
HEAVY_SECONDS = 120

# Each block begins with its id and its number of tokens. The marker survives a router that rewrites the JSON.
MARKER = re.compile(rb"@(\d+):(\d+) ")
FILLER = " ".join(random.Random(0).choices(["the", "cat", "sat", "and", "saw", "one", "red", "fox"], k=8192)).encode()


class Block(NamedTuple):
    id: int
    tokens: int


class Request(NamedTuple):
    """`at` is in simulated seconds."""

    at: float
    prompt_tokens: int
    output_tokens: int
    block_ids: list[int]

    @property
    def session(self) -> str:
        return "-".join(map(str, self.block_ids[:2]))

    def body(self) -> bytes:
        """The system prompt and the first user message are one block each, so they also name the session."""
        texts = [
            block_text(Block(block_id, min(BLOCK_TOKENS, self.prompt_tokens - index * BLOCK_TOKENS)))
            for index, block_id in enumerate(self.block_ids)
        ]
        parts = [(b"system", texts[:1]), (b"user", texts[1:2]), (b"user", texts[2:])]
        messages = b",".join(b'{"role":"%s","content":"%s"}' % (role, b"".join(part)) for role, part in parts if part)
        options = b'"max_tokens":%d,"stream":true,"stream_options":{"include_usage":true}' % self.output_tokens
        return b'{"model":"simulated","messages":[%s],%s}' % (messages, options)


def block_text(block: Block) -> bytes:
    marker = b"@%d:%d " % block
    start = block.id * 997 % (len(FILLER) - BLOCK_TOKENS * TOKEN_BYTES)
    return marker + FILLER[start : start + max(0, block.tokens * TOKEN_BYTES - len(marker))]


def find_blocks(body: bytes) -> list[Block]:
    return [Block(int(block_id), int(tokens)) for block_id, tokens in MARKER.findall(body)]


def read_trace(path: Path) -> list[Request]:
    if path.suffix == ".zst":
        text = subprocess.run(["zstd", "-dc", "--", path], stdout=subprocess.PIPE, check=True).stdout
    else:
        text = path.read_bytes()
    rows = map(json.loads, text.splitlines())
    requests = [Request(row["timestamp"] / 1000, row["input_length"], row["output_length"], row["hash_ids"]) for row in rows]
    return sorted(requests, key=lambda request: request.at)


def with_heavy_sessions(requests: list[Request], seed: int) -> list[Request]:
    """Copies each request of some sessions. A copy has a new last block, unless that block names the session."""
    rng = random.Random(seed)
    sessions = sorted({request.session for request in requests})
    heavy = set(rng.sample(sessions, max(1, len(sessions) // HEAVY_ONE_IN)))
    new_ids = itertools.count(max(max(request.block_ids) for request in requests) + 1)
    copies = [
        request._replace(
            at=request.at + rng.uniform(0, HEAVY_SECONDS),
            block_ids=[*request.block_ids[:-1], next(new_ids)] if len(request.block_ids) > 2 else request.block_ids,
        )
        for request in requests
        if request.session in heavy
        for _ in range(HEAVY_COPIES)
    ]
    return sorted(requests + copies, key=lambda request: request.at)
