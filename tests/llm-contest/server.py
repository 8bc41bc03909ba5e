"""Serves an engine over HTTP, as vLLM does."""

import asyncio
import json
import re
import socket
import struct

from engine import CACHE_BLOCKS, Engine, Generation
from wire import HOST, LAST_CHUNK, MessageReader, chunk
from workload import BLOCK_TOKENS, find_blocks

# vllm-router asks all engines for the tokens of every prompt. One id for many tokens keeps the share of a prompt that
# matches, and costs far less.
TOKENS_PER_RENDERED_ID = 64
# sglang-router renames `max_tokens`.
OUTPUT_TOKENS = re.compile(rb'"max_(?:completion_)?tokens": ?(\d+)')
STREAM_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream; charset=utf-8\r\ntransfer-encoding: chunked\r\n\r\n"


class Server:
    engine: Engine
    listener: asyncio.Server

    def __init__(self, name: str, port: int, speed: float) -> None:
        self.name, self.port, self.speed = name, port, speed
        self.connections: set[Connection] = set()

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.port}"

    async def start(self) -> None:
        """Starts with an empty cache."""
        self.engine = Engine(self.speed)
        self.listener = await self.engine.loop.create_server(lambda: Connection(self), HOST, self.port, backlog=1024)

    def stop(self) -> None:
        """Closes the port and the idle connections. Other connections close after their answer."""
        self.listener.close()
        for connection in self.connections:
            if not connection.busy:
                connection.transport.close()

    def crash(self) -> None:
        self.listener.close()
        for connection in self.connections:
            connection.reset()

    def metrics(self) -> str:
        model = 'engine="0",model_name="simulated"'
        gauges = [
            ("num_requests_waiting", model, len(self.engine.queue)),
            ("num_requests_running", model, len(self.engine.running)),
            ("kv_cache_usage_perc", model, self.engine.cache_usage()),
            ("cache_config_info", f'block_size="{BLOCK_TOKENS}",engine="0",num_gpu_blocks="{CACHE_BLOCKS}"', 1),
        ]
        return "".join(f"# TYPE vllm:{name} gauge\nvllm:{name}{{{labels}}} {float(value)}\n" for name, labels, value in gauges)


class Connection(MessageReader):
    def __init__(self, server: Server) -> None:
        super().__init__()
        self.server = server
        self.busy = False
        self.route = ""
        self.parts: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.server.connections.add(self)
        # The port can close between the accept and this call.
        if not self.server.listener.is_serving():
            self.reset()

    def connection_lost(self, exc: Exception | None) -> None:
        self.server.connections.remove(self)
        if self.busy:
            self.server.engine.cancel(self)

    def on_head(self, start_line: list[str]) -> None:
        self.busy, self.route = True, " ".join(start_line[:2])

    def on_body(self, data: bytes) -> None:
        self.parts.append(data)

    def on_end(self) -> None:
        body, self.parts = b"".join(self.parts), []
        match self.route:
            case "POST /v1/chat/completions":
                self.generate(body)
            case "POST /v1/chat/completions/render":
                ids = (b"%d," % block.id * -(-block.tokens // TOKENS_PER_RENDERED_ID) for block in find_blocks(body))
                self.respond(b'{"token_ids":[%s]}' % b"".join(ids)[:-1])
            case "GET /health":
                self.respond(b"")
            case "GET /metrics":
                self.respond(self.server.metrics().encode(), content_type=b"text/plain; version=0.0.4")
            case _:
                self.respond(b'{"detail":"Not Found"}', b"404 Not Found")

    def generate(self, body: bytes) -> None:
        blocks, output_tokens = find_blocks(body), OUTPUT_TOKENS.search(body)
        if not blocks or not output_tokens:
            self.respond(b'{"detail":"the request needs blocks of the trace and max_tokens"}', b"400 Bad Request")
            return
        self.write(STREAM_HEAD)
        self.server.engine.submit(self, blocks, int(output_tokens[1]))

    def first_token(self, engine_seconds: float) -> None:
        """The fields `engine` and `engine_seconds` are for the report; vLLM has neither."""
        choice = {"index": 0, "delta": {"role": "assistant", "content": "Yes"}, "finish_reason": None}
        self.write(event(choices=[choice], engine=self.server.name, engine_seconds=engine_seconds))

    def last_token(self, generation: Generation) -> None:
        usage = {
            "prompt_tokens": generation.prompt_tokens,
            "total_tokens": generation.prompt_tokens + generation.output_tokens,
            "completion_tokens": generation.output_tokens,
            "prompt_tokens_details": {"cached_tokens": generation.cached_tokens},
        }
        last = event(choices=[{"index": 0, "delta": {"content": "."}, "finish_reason": "length"}])
        self.end_response(last + event(choices=[], usage=usage) + chunk(b"data: [DONE]\n\n") + LAST_CHUNK)

    def respond(self, body: bytes, status: bytes = b"200 OK", content_type: bytes = b"application/json") -> None:
        head = b"HTTP/1.1 %s\r\ncontent-type: %s\r\ncontent-length: %d\r\n\r\n" % (status, content_type, len(body))
        self.end_response(head + body)

    def end_response(self, data: bytes) -> None:
        self.write(data)
        self.busy = False
        if not self.server.listener.is_serving():
            self.transport.close()

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def reset(self) -> None:
        if not self.transport.is_closing():
            # Without lingering, a close sends RST.
            self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.transport.abort()


def event(**fields: object) -> bytes:
    common = {"id": "chatcmpl-0", "object": "chat.completion.chunk", "created": 0, "model": "simulated"}
    return chunk(b"data: %s\n\n" % json.dumps(common | fields, separators=(",", ":")).encode())
