"""Sends the requests of a trace at their times, and records each outcome."""

import asyncio
import json
import random
import time
from dataclasses import dataclass

from wire import HOST, MessageReader
from workload import Request

# In simulated seconds: the default request timeout of both rivals.
TIMEOUT_SECONDS = 1800
# In real seconds: at a high speed, a short stall of the machine must not count as a timeout.
MIN_TIMEOUT_SECONDS = 30


class Clock:
    """Simulated seconds since the start of the replay."""

    def __init__(self, speed: float) -> None:
        self.speed = speed
        self.start = time.monotonic()

    def now(self) -> float:
        return (time.monotonic() - self.start) * self.speed

    async def sleep_until(self, at: float) -> None:
        await asyncio.sleep(max(0, at - self.now()) / self.speed)


@dataclass
class Outcome:
    """Times are simulated. `engine` is empty until the first token arrives."""

    request: Request
    sent: float
    engine: str = ""
    first_token_seconds: float = 0
    engine_seconds: float = 0
    cached_tokens: int = 0
    error: str | None = "the connection closed early"


class Exchange(MessageReader):
    """One request on a connection of its own, so that no failure comes from reusing a closed connection."""

    def __init__(self, outcome: Outcome, clock: Clock) -> None:
        super().__init__()
        self.outcome, self.clock = outcome, clock
        self.status = ""
        self.text = b""
        self.prompt_tokens = 0
        self.closed = asyncio.Event()

    def on_head(self, start_line: list[str]) -> None:
        self.status = start_line[1]

    def on_body(self, data: bytes) -> None:
        self.text += data
        if self.status == "200":
            *events, self.text = self.text.split(b"\n\n")
            for event in events:
                if event.startswith(b"data: "):
                    self.on_event(event.removeprefix(b"data: "))

    def on_event(self, data: bytes) -> None:
        outcome = self.outcome
        if data == b"[DONE]":
            return
        fields = json.loads(data)
        if "engine" in fields:
            outcome.engine, outcome.engine_seconds = fields["engine"], fields["engine_seconds"]
            outcome.first_token_seconds = self.clock.now() - outcome.sent
        if usage := fields.get("usage"):
            outcome.cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
            self.prompt_tokens = usage["prompt_tokens"]

    def on_end(self) -> None:
        if self.status != "200":
            self.outcome.error = f"{self.status} {self.text[:120].decode(errors='replace').strip()}"
        elif self.prompt_tokens != self.outcome.request.prompt_tokens:
            self.outcome.error = "the stream ended without the usage of this prompt"
        else:
            self.outcome.error = None
        self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


async def replay(requests: list[Request], ports: list[int], clock: Clock, seed: int, stop: asyncio.Event) -> list[Outcome]:
    """Sends each request to a random router, until the requests end or `stop` is set. Waits for all answers."""
    rng = random.Random(seed)
    tasks = []
    for request in requests:
        await clock.sleep_until(request.at)
        if stop.is_set():
            break
        tasks.append(asyncio.create_task(send(request, rng.choice(ports), clock)))
    stop.set()
    return await asyncio.gather(*tasks)


async def send(request: Request, port: int, clock: Clock) -> Outcome:
    body = request.body()
    head = (
        f"POST /v1/chat/completions HTTP/1.1\r\nhost: {HOST}:{port}\r\n"
        f"content-type: application/json\r\ncontent-length: {len(body)}\r\n"
        f"x-session-id: {request.session}\r\nx-smg-routing-key: {request.session}\r\n\r\n"
    )
    outcome = Outcome(request, clock.now())
    exchange = Exchange(outcome, clock)
    try:
        async with asyncio.timeout(max(MIN_TIMEOUT_SECONDS, TIMEOUT_SECONDS / clock.speed)):
            transport, _ = await asyncio.get_running_loop().create_connection(lambda: exchange, HOST, port)
            try:
                transport.write(head.encode() + body)
                await exchange.closed.wait()
            finally:
                transport.close()
    except OSError as error:
        outcome.error = type(error).__name__
    return outcome
