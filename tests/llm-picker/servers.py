"""Fake model servers. They record the requests that have the header x-test."""

import socket
import threading
from collections import defaultdict
from email.message import Message
from http.client import parse_headers
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

# Only a failure waits this long, in seconds.
DEADLINE = 60
EVENTS = [b'data: {"choices":[{"delta":{"content":"token %d"}}]}\n\n' % number for number in range(20)] + [
    b'data: {"usage":{"prompt_tokens":100,"completion_tokens":20}}\n\n',
    b"data: [DONE]\n\n",
]
NOT_JSON = [b'{"cut', b" off \xff\x00", b"x" * 200_000]


class Received(NamedTuple):
    server: str
    headers: Message
    body: bytes
    trailers: Message


# By the value of x-test: what arrived, and the event that lets a paused answer go on.
RECEIVED: dict[str, Received] = {}
RESUME: defaultdict[str, threading.Event] = defaultdict(threading.Event)


class ModelServer(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, name: str, port: int, ip: str = "127.0.0.1") -> None:
        self.address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        super().__init__((ip, port), Handler)
        self.name, self.address = name, f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
        self.status = self.health = 200
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients may leave at any time."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ModelServer

    def do_GET(self) -> None:
        body, trailers = self.read_body()
        test = self.headers["x-test"]
        if test:
            RECEIVED[test] = Received(self.server.address, self.headers, body, trailers)
        if self.path == "/health":
            self.answer(self.server.health, "text/plain", [])
        elif self.path == "/metrics":
            self.answer(200, "text/plain", [b"vllm:num_requests_waiting 0\nvllm:num_requests_running 0\n"])
        elif self.path == "/not-json":
            self.answer(200, "application/json", NOT_JSON)
        elif self.headers["upgrade"]:
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            self.wfile.write(self.rfile.read(4).upper())
            self.rfile.read()
            self.close_connection = True
        else:
            status = self.server.status
            pause_before = {"/queued": 0, "/paused": 1}.get(self.path) if status == 200 else None
            self.answer(status, "text/event-stream", EVENTS, pause_before)

    do_POST = do_GET

    def read_body(self) -> tuple[bytes, Message]:
        if self.headers["transfer-encoding"] != "chunked":
            return self.rfile.read(int(self.headers["content-length"] or 0)), Message()
        pieces = []
        while length := int(self.rfile.readline(), 16):
            pieces.append(self.rfile.read(length))
            self.rfile.readline()
        return b"".join(pieces), parse_headers(self.rfile)

    def answer(self, status: int, kind: str, pieces: list[bytes], pause_before: int | None = None) -> None:
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for number, piece in enumerate([*pieces, b""]):
            if number == pause_before:
                RESUME[self.headers["x-test"]].wait(DEADLINE)
            self.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))

    def log_message(self, format: str, *args: object) -> None:
        pass
